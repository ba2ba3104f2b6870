//! What the program `outboxctl` and its web UI show. The queries and repairs are in `outbox_core::admin`.

mod broker_status;
mod full_history;
mod full_status;
pub mod page;
mod problems;
pub mod readable;
mod story;

use std::time::Duration;

pub use broker_status::BrokerStatus;
pub use full_history::{Delivery, EventMessage, FullHistory};
pub use full_status::{FullStatus, full_status};
pub use outbox_core::admin::*;
use service_kit::{ConnectionSettings, StartError};
use sqlx::postgres::PgPoolOptions;
pub use story::{Place, Step, Story};

/// Connects to the database at `url` when it is first needed. `setting` names the URL in errors, and `who` is the name on record.
pub fn connect(setting: &str, url: &str, who: &str) -> Result<Operator, StartError> {
    // A query over all retained events takes minutes.
    let settings = ConnectionSettings::new(setting, url, "outboxctl")?
        .with([("statement_timeout", "15min"), ("work_mem", "64MB")]);
    // A session keeps a little memory for each statement that it ran.
    let pool = PgPoolOptions::new()
        .max_connections(4)
        .acquire_timeout(Duration::from_secs(5))
        .max_lifetime(Duration::from_secs(300));
    Ok(Operator::new(settings.without_kept_plans().pool(pool), setting, who))
}
