//! An example of a timeout and of a call to another system: a day after each parcel was created, the
//! service asks another system to follow the parcel up, if its status is still `new`.
//!
//! If your service needs neither, delete this file, and then the lines that the compiler points to.
//! The compiler does not point to these, so remove them yourself:
//!
//! - the column `follow_up` in the first migration, unless you have deployed that migration;
//! - the setting `follow_up_url` in `config.rs`, and in the tests `FOLLOW_UP_URL` with its `ThirdParty`;
//! - the dependencies `reqwest` and `tracing` in `Cargo.toml`, unless your own code uses them.
//!
//! Then run `cargo dev sqlx`, which removes this file's statements from `.sqlx`.

use std::time::Duration;

use outbox_core::{
    CallLimits, DomainEvent, ExternalHandler, HandlerError, Handlers, Received, Transaction,
    timeouts,
};
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode, Url};
use serde::{Deserialize, Serialize};
use service_kit::StartError;
use service_kit::config::secret;
use sqlx::PgPool;
use uuid::Uuid;

const DELAY: Duration = Duration::from_secs(24 * 60 * 60);

const URL_SETTING: &str = "FOLLOW_UP_URL";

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
///
/// If you add a second type of timeout, register its handler in the last line of this function,
/// because the service refuses to start if you call `with_timeouts` twice.
pub fn handlers(db: PgPool, other_system: OtherSystem) -> Handlers {
    let handler = FollowUpHandler { db, other_system };
    // Each call may take 10 s, and 16 run at once.
    let limits = CallLimits::from_timeout(Duration::from_secs(10)).with_concurrency(16);
    Handlers::new().on_external(handler, &limits)
}

/// How to reach the system that follows parcels up.
#[allow(missing_debug_implementations, reason = "it would print the URL")]
pub struct OtherSystem {
    http: Client,
    url_setting: Option<String>,
}

impl OtherSystem {
    /// Fails if `url_setting` is invalid.
    pub fn new(url_setting: Option<String>) -> Result<Self, StartError> {
        let url = url_setting.as_deref().map(read_url).transpose()?;
        // By default, reqwest follows a redirect with a GET that has no body. If a proxy sent us to
        // its login page, we would take the 200 of that page for the other system's answer.
        let mut http = Client::builder().redirect(Policy::none());
        // A proxy from HTTP_PROXY cannot reach a server on this machine, such as the fake of a test.
        if let Some("localhost" | "127.0.0.1") = url.as_ref().and_then(Url::host_str) {
            http = http.no_proxy();
        }
        let http = http
            .build()
            .map_err(|error| StartError::setting(URL_SETTING, error))?;
        Ok(Self { http, url_setting })
    }
}

/// Reads the URL, from a file if the setting has the form `file:PATH`. No error quotes the URL.
fn read_url(setting: &str) -> Result<Url, StartError> {
    match Url::parse(&secret(URL_SETTING, setting)?) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(url),
        Ok(_) => Err(StartError::setting(URL_SETTING, "must be an HTTP URL")),
        Err(error) => Err(StartError::setting(URL_SETTING, error)),
    }
}

struct FollowUpHandler {
    db: PgPool,
    other_system: OtherSystem,
}

impl FollowUpHandler {
    /// Returns true if the parcel needs its follow-up. A stored timeout does not prove that: after
    /// a rollback, a release that does not know the timeout changes the status and cancels nothing.
    ///
    /// The statement also records that we are asking. Otherwise the other system could act, its
    /// response could be lost, the status could change, and the retry would never store the decision.
    async fn claim(&self, timeout: &FollowUpDue) -> Result<bool, HandlerError> {
        let query = sqlx::query_scalar!(
            "UPDATE parcels SET follow_up = coalesce(follow_up, CASE WHEN status = 'new' THEN 'asking' END)
             WHERE id = $1 RETURNING follow_up",
            timeout.parcel_id
        );
        let follow_up = query.fetch_one(&self.db).await?;
        Ok(follow_up.is_some_and(|state| state != "not needed"))
    }
}

/// What the other system has decided.
enum Decision {
    Accepted,
    Refused,
    NotNeeded,
}

impl ExternalHandler<FollowUpDue> for FollowUpHandler {
    type Output = Decision;

    /// Runs outside any transaction, and runs again if the service crashes before `handle` has
    /// committed. The other system recognises the second call by its idempotency key, so the key
    /// must be the same each time.
    async fn call(&self, timeout: &Received<FollowUpDue>) -> Result<Decision, HandlerError> {
        let OtherSystem { http, url_setting } = &self.other_system;
        let Some(setting) = url_setting else {
            // With `Ok`, the timeout would count as done, and setting the URL would not bring it back.
            return Err(HandlerError::Unavailable("FOLLOW_UP_URL is not set".into()));
        };
        // Each call reads the URL again, so that you can replace a key in it without a restart.
        let url = read_url(setting).map_err(|error| HandlerError::Unavailable(error.into()))?;
        if !self.claim(&timeout.data).await? {
            return Ok(Decision::NotNeeded);
        }
        let key = timeout.envelope.id;
        let request = http.post(url).header("Idempotency-Key", key.to_string());
        let response = request.json(&timeout.data).send().await;
        // The error is logged and stored, and would otherwise quote the URL with any token in it.
        let response = response.map_err(reqwest::Error::without_url);
        let response = response.map_err(|error| HandlerError::Unavailable(error.into()))?;
        let status = response.status();
        // This line gets the correlation id and the ids of the event and its aggregate by itself.
        // Keep payloads out of your logs, because they may hold personal data.
        tracing::info!(status = status.as_u16(), "the other system has responded");
        decision_of(status)
    }

    /// Stores the result of `call`, in the transaction that records the timeout as done.
    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<FollowUpDue>,
        decision: &Decision,
    ) -> Result<(), HandlerError> {
        let id = timeout.data.parcel_id;
        let follow_up = match decision {
            Decision::Accepted => "accepted",
            Decision::Refused => "refused",
            Decision::NotNeeded => "not needed",
        };
        let query = sqlx::query!(
            "UPDATE parcels SET follow_up = $2 WHERE id = $1",
            id,
            follow_up
        );
        // An `UPDATE` that finds no row is no error, so the timeout would count as done without a
        // trace. That happens, for example, if row-level security hides the parcel.
        if query.execute(&mut **tx).await?.rows_affected() == 0 {
            tracing::warn!(
                follow_up,
                "the parcel was not found, so its follow-up is not stored"
            );
        }
        Ok(())
    }
}

/// Says what a status means. Check each case against the documentation of your other system.
fn decision_of(status: StatusCode) -> Result<Decision, HandlerError> {
    let problem = format!("the other system responds with {status}");
    match status.as_u16() {
        200..300 => Ok(Decision::Accepted),
        // A refusal, such as a declined card, is an answer and no failure. So `handle` stores it.
        402 => Ok(Decision::Refused),
        // A later try can succeed, so these are retried without a limit. A 409 often says that the
        // first request with this key is still in flight.
        408 | 409 | 429 | 500.. => Err(HandlerError::Unavailable(problem.into())),
        // A redirect or a 401 is no fault of the event, and somebody will correct the setting.
        300..=399 | 401 => Err(HandlerError::Unavailable(problem.into())),
        // Our request is wrong, and would stay wrong in every retry. An operator gets a dead letter.
        // That includes a 404, even if its cause is a wrong path in the setting.
        _ => Err(HandlerError::Reject(problem)),
    }
}
