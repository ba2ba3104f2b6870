//! An example of a timeout and of a call to another system: a day after each parcel was created, the
//! service asks another system to follow the parcel up.
//!
//! If your service needs neither, delete this file, and then the lines that the compiler points to.

use std::time::Duration;

use outbox_core::{
    CallLimits, DomainEvent, ExternalHandler, HandlerError, Handlers, Received, Transaction,
    timeouts,
};
use reqwest::{Client, Url};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const DELAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A *timeout*, which is a message that the service schedules for itself.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct FollowUpDue {
    pub parcel_id: Uuid,
}

impl DomainEvent for FollowUpDue {
    const AGGREGATE: &'static str = "parcel";
    const TYPE: &'static str = "FollowUpDue";
}

/// Schedules the follow-up of the parcel. The timeout commits together with the rest of `tx`.
pub async fn schedule(tx: &mut Transaction, id: Uuid) -> Result<(), outbox_core::Error> {
    timeouts::schedule(tx, id, DELAY, &FollowUpDue { parcel_id: id }).await
}

/// Registers one handler for each type of timeout.
pub fn handlers(url: Option<Url>) -> Handlers {
    // The workspace builds reqwest without a provider of cryptography.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let handler = FollowUpHandler {
        http: Client::new(),
        url,
    };
    // Each call may take 10 s, and 16 run at once.
    let limits = CallLimits::from_timeout(Duration::from_secs(10)).with_concurrency(16);
    Handlers::new().on_external(handler, &limits)
}

struct FollowUpHandler {
    http: Client,
    url: Option<Url>,
}

impl ExternalHandler<FollowUpDue> for FollowUpHandler {
    type Output = ();

    /// Runs outside any transaction, and runs again if the service crashes before `handle` has
    /// committed. The other system recognises the second call by its idempotency key, so the key
    /// must be the same each time.
    async fn call(&self, timeout: &Received<FollowUpDue>) -> Result<(), HandlerError> {
        let Some(url) = self.url.clone() else {
            tracing::info!(?timeout.data, "FOLLOW_UP_URL is not set, so nobody is asked");
            return Ok(());
        };
        let key = timeout.envelope.id;
        let request = self
            .http
            .post(url)
            .header("Idempotency-Key", key.to_string());
        let response = request.json(&timeout.data).send().await;
        // `Unavailable` is retried without a limit, so an outage makes no dead letter. If a status
        // of the other system means that the request can never succeed, return `Reject` for it.
        response
            .and_then(|response| response.error_for_status())
            .map_err(|error| HandlerError::Unavailable(error.into()))?;
        Ok(())
    }

    /// Stores the result of `call`, in the transaction that records the timeout as done.
    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<FollowUpDue>,
        (): &(),
    ) -> Result<(), HandlerError> {
        let id = timeout.data.parcel_id;
        sqlx::query!(
            "UPDATE parcels SET followed_up_at = now() WHERE id = $1",
            id
        )
        .execute(&mut **tx)
        .await?;
        Ok(())
    }
}
