//! Tools for PostgreSQL that the outbox, the relay and the consumer share: migrations and the checks
//! before them, timeouts, the classification of errors, the records of restarts and of lost data, and
//! a batcher that lets concurrent calls share one commit.

mod acquire;
pub(crate) mod background_pool;
pub(crate) mod batcher;
pub(crate) mod database_epoch;
mod error_class;
pub(crate) mod incidents;
mod indexed;
pub(crate) mod lease;
mod live_connection;
pub(crate) mod migrate;
mod ping;
pub(crate) mod pooler;
pub(crate) mod preflight;
mod refusal;
mod source;
mod timeout;
mod timestamp;
mod values;

pub use self::acquire::acquire;
pub use self::error_class::DbErrorClass;
pub(crate) use self::error_class::{is_refusal, is_rollback, is_stale_plan, may_be_lock_timeout};
pub(crate) use self::indexed::{begin_indexed, execute_indexed};
pub use self::live_connection::{ConnectionFailure, on_live_connection};
pub use self::migrate::{
    check_migrations, ensure_migrated, migrations, run_library_migrations, run_migrations,
};
pub use self::ping::{PING_TIMEOUT, check_released, ping};
pub use self::pooler::IS_DIRECT_SESSION;
pub use self::preflight::preflight;
pub use self::refusal::WriteRefusal;
pub use self::source::{read_source, write_source};
pub(crate) use self::timeout::{STATEMENT_TIMEOUT, lower_timeouts_sql};
pub use self::timeout::{timeout_error, with_db_timeout, with_timeout};
pub use self::timestamp::Timestamp;
pub(crate) use self::values::replace_nul;
pub use self::values::{column, interval};
