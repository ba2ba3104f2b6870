//! The service's only background task of its own. Every five seconds, the monitor has `abandoned`
//! review the charge intents, and updates the gauge behind the alert ChargesNotRefunded.
//!
//! The monitor never calls the gateway, so the alert stays up to date while the gateway is down.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::db::with_db_timeout;
use outbox_core::telemetry::metric::APPENDED;
use outbox_core::{AppendError, DomainEvent};
use service_kit::AppState;
use tokio_util::sync::CancellationToken;

use crate::abandoned;
use crate::events::{PaymentCaptured, PaymentDeclined};
use crate::gateway::Gateway;
use crate::metrics::UNREFUNDED_CHARGES;

const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct Monitor {
    state: AppState,
    gateway: Arc<dyn Gateway>,
    /// How long an order may stay unpaid after it was placed (`PAYMENT_DEADLINE`).
    deadline: Duration,
}

impl Monitor {
    pub fn new(state: AppState, gateway: Arc<dyn Gateway>, deadline: Duration) -> Self {
        // The alert PaymentsDeclined compares how much these two counters have increased. Both must
        // therefore exist from the start: if a counter first appeared with the value 50, Prometheus
        // would see no increase, and would miss those 50 events.
        for event_type in [PaymentCaptured::TYPE, PaymentDeclined::TYPE] {
            metrics::counter!(APPENDED, "event_type" => event_type).increment(0);
        }
        let monitor = Self {
            state,
            gateway,
            deadline,
        };
        monitor.show_gateway_warning();
        monitor
    }

    pub async fn run(self, shutdown: CancellationToken) {
        let work = async {
            loop {
                let result = with_db_timeout(self.run_once()).await;
                self.state.health.report("payment monitor", &result);
                let pause = if result.is_ok() {
                    INTERVAL
                } else {
                    RETRY_INTERVAL
                };
                tokio::time::sleep(pause).await;
            }
        };
        shutdown.run_until_cancelled(work).await;
    }

    pub async fn run_once(&self) -> Result<(), AppendError> {
        // The warning depends on the API key, and a key in a file can change while the service
        // runs.
        self.show_gateway_warning();
        let reviewed = abandoned::review_intents(&self.state.outbox, self.deadline).await;
        // An error of the review is returned only at the end, because the gauge must stay up to
        // date even while the review fails.
        let problems =
            sqlx::query_scalar!(r#"SELECT count(*) AS "count!" FROM outboxctl_problems()"#)
                .fetch_one(&self.state.db)
                .await?;
        metrics::gauge!(UNREFUNDED_CHARGES).set(problems as f64);
        reviewed
    }

    fn show_gateway_warning(&self) {
        let warning = self.gateway.warning();
        self.state.health.set_warning("payment gateway", warning);
    }
}
