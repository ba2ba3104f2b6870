//! Keeps the service from calling another gateway or account than the one that has its charges.
//!
//! A look-up prevents a second charge only if it reaches the account that has the first. Without
//! this module:
//!
//! 1. The gateway takes the money for order 42, and goes down before it responds.
//! 2. Somebody points the service at another gateway.
//! 3. The retry finds no charge there, so the customer pays again.
//!
//! And with the sandbox in place of the real gateway, every order would be paid without money.
//!
//! So an instance calls its gateway only while the table `accepted_gateways` has the fingerprint of
//! its URL, API key and account. New settings get into that table in one of three ways:
//!
//! - No real money can have moved yet, and no move was confirmed, as when a new shop leaves the sandbox.
//! - The gateway knows a charge of this database, so only the key or the address is new.
//! - An operator confirms a move, with the command in the module `confirm_move`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use outbox_core::telemetry::error_chain;
use outbox_core::{HandlerError, with_db_timeout};
use payment_gateway::{ChargeQuery, Gateway, GatewayConfig, GatewayError, Instrumented, SANDBOX};
use service_kit::{AppState, StartError, WRONG_SETTINGS};
use sqlx::{PgConnection, PgExecutor, PgPool};
use time::OffsetDateTime;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Connect;
use crate::metrics::WRONG_KEY;

/// How often an instance checks its settings again.
const INTERVAL: Duration = Duration::from_secs(2);

/// How long an attempt waits for the first check of its settings, which is at most `INTERVAL` away.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The component of `/health/status` that fails while a ready instance charges nothing.
const COMPONENT: &str = "payment gateway";

/// Why the instance does not call its gateway.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Refusal {
    #[error(
        "PAYMENT_GATEWAY_URL is sandbox, but this database belongs to a real gateway, so nothing is \
         charged. Correct the setting. If this is a copy for staging, run `payment-service confirm-move`"
    )]
    Sandbox,
    #[error(
        "the gateway's settings name an account that knows no charge of this database, so nothing is \
         charged. Correct PAYMENT_GATEWAY_URL, GATEWAY_API_KEY or your provider's own settings, or run \
         `payment-service confirm-move`"
    )]
    OtherAccount,
    #[error("the gateway responds with 401, so nothing is charged. Correct GATEWAY_API_KEY")]
    WrongKey,
    /// The gateway has given no answer, which says nothing about the account.
    #[error("cannot tell yet whether the gateway has this database's charges: {0}")]
    Unanswered(String),
    #[error("cannot check the gateway's settings: {0}")]
    Unchecked(String),
    #[error("cannot check the gateway's settings: {0}")]
    Database(String),
}

impl From<sqlx::Error> for Refusal {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error_chain(&error))
    }
}

/// A gateway whose settings are fixed. An attempt makes all its calls through one `Account`,
/// so a key that is replaced in its file cannot redirect a call that has passed the check.
pub struct Account {
    pub gateway: Box<dyn Gateway>,
    /// The settings as their files had them.
    config: GatewayConfig,
    pub fingerprint: String,
    pub is_sandbox: bool,
    /// The result of the latest check of these settings. `None` until the first has ended.
    verdict: watch::Sender<Option<Result<(), Refusal>>>,
}

impl Account {
    /// Reads the settings, and sends no request.
    pub fn new(config: &GatewayConfig, connect: Connect) -> Result<Self, StartError> {
        let config = config.read_files()?;
        let gateway = Box::new(Instrumented(connect(&config)?));
        Ok(Self {
            fingerprint: config.fingerprint(&*gateway),
            is_sandbox: config.url == SANDBOX,
            verdict: watch::Sender::new(None),
            gateway,
            config,
        })
    }

    /// Adds these settings to `accepted_gateways`, if they need no operator.
    async fn apply_for_acceptance(&self, db: &PgPool) -> Result<(), Refusal> {
        if self.is_recorded(db).await? {
            return Ok(());
        }
        let history = History::read(&mut *db.acquire().await?).await?;
        self.compare_with(&history).await?;

        let mut tx = db.begin().await?;
        lock_intents(&mut tx).await?;
        if self.is_recorded(&mut *tx).await? {
            return Ok(());
        }
        // Since the comparison, an operator may have confirmed a move, or an instance with other
        // settings may have begun the first charge.
        let current = History::read(&mut tx).await?;
        if current.moved_at != history.moved_at || (history.is_blank() && current != history) {
            return Err(Refusal::Unchecked("they have just changed".to_owned()));
        }
        if history.is_blank() {
            revoke_all(&mut tx).await?;
        }
        self.record(&mut tx, history.moved_at).await?;
        Ok(tx.commit().await?)
    }

    /// Succeeds if this account can carry the history on without a confirmed move.
    pub async fn compare_with(&self, history: &History) -> Result<(), Refusal> {
        if self.is_sandbox && (history.has_real_gateway || !history.is_blank()) {
            return Err(Refusal::Sandbox);
        }
        let made_up = ChargeQuery::recorded(Uuid::now_v7(), Some("none"));
        // Right after a move there is no charge to ask for. If that were enough, an instance that
        // still runs with the old settings would undo the move.
        if history.is_blank() && history.moved_at.is_none() {
            // A mistyped key must not take the place of one that works.
            let is_wrong_key = history.has_real_gateway
                && self.gateway.look_up(&made_up).await.err() == Some(GatewayError::WrongKey);
            return (!is_wrong_key).ok_or(Refusal::WrongKey);
        }
        self.find_any(&history.charges, &made_up).await
    }

    /// Succeeds if the gateway knows one of `charges`, which proves that this is their account.
    ///
    /// Otherwise each answer "no such charge" speaks for another account, and each error for an
    /// outage. One error alone must not decide, because a gateway can keep failing for one charge, for
    /// example after it has erased that customer. So the majority decides.
    async fn find_any(
        &self,
        charges: &[KnownCharge],
        made_up: &ChargeQuery<'_>,
    ) -> Result<(), Refusal> {
        let look_up = async |charge: &KnownCharge| {
            let query = ChargeQuery::recorded(charge.payment_id, charge.charge_id.as_deref());
            (
                charge.charge_id.is_some(),
                self.gateway.look_up(&query).await,
            )
        };
        let mut answers: FuturesUnordered<_> = charges.iter().map(look_up).collect();
        let mut missing = 0;
        let mut errors = Vec::new();
        while let Some((must_exist, answer)) = answers.next().await {
            match answer {
                Ok(Some(_)) => return Ok(()),
                Ok(None) if must_exist => missing += 1,
                Ok(None) => {}
                Err(error) => errors.push(error),
            }
        }
        // With so few answers, only a made-up charge can show whether the gateway and the key work.
        // If the only charge keeps failing, we and `confirm-move` would otherwise wait for ever.
        if errors.len() <= 1 && missing == 0 {
            match self.gateway.look_up(made_up).await {
                Ok(_) => missing += 1,
                Err(GatewayError::WrongKey) => return Err(Refusal::WrongKey),
                Err(_) => {}
            }
        }
        if errors.contains(&GatewayError::WrongKey) {
            return Err(Refusal::WrongKey);
        }
        if errors.len() > missing {
            return Err(Refusal::Unanswered(errors[0].to_string()));
        }
        Err(Refusal::OtherAccount)
    }

    pub async fn is_recorded(&self, db: impl PgExecutor<'_>) -> sqlx::Result<bool> {
        sqlx::query_scalar!(
            r#"SELECT EXISTS (SELECT FROM accepted_gateways WHERE fingerprint = $1) AS "is_recorded!""#,
            self.fingerprint,
        )
        .fetch_one(db)
        .await
    }

    pub async fn record(
        &self,
        tx: &mut PgConnection,
        moved_at: Option<OffsetDateTime>,
    ) -> sqlx::Result<()> {
        sqlx::query!(
            r#"
            WITH sandbox AS (DELETE FROM accepted_gateways WHERE is_sandbox)
            INSERT INTO accepted_gateways (fingerprint, is_sandbox, prepares_charges, moved_at)
            VALUES ($1, $2, $3, $4)
            "#,
            self.fingerprint,
            self.is_sandbox,
            self.gateway.prepares_charges(),
            moved_at,
        )
        .execute(tx)
        .await?;
        Ok(())
    }
}

/// Waits for the intents that are being written, and holds new ones back until `tx` ends. The
/// statement that records an intent checks `accepted_gateways` itself. So `tx` either sees an
/// instance's intent, or that instance sees what `tx` has revoked.
pub async fn lock_intents(tx: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query!("LOCK TABLE charge_intents IN SHARE ROW EXCLUSIVE MODE")
        .execute(tx)
        .await?;
    Ok(())
}

pub async fn revoke_all(tx: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query!("DELETE FROM accepted_gateways")
        .execute(tx)
        .await?;
    Ok(())
}

/// What the database knows of its gateway, since the last confirmed move.
#[derive(PartialEq, Eq)]
pub struct History {
    has_real_gateway: bool,
    moved_at: Option<OffsetDateTime>,
    /// The newest stored charges of a real gateway, and then some charges that are in doubt.
    charges: Vec<KnownCharge>,
}

#[derive(PartialEq, Eq)]
struct KnownCharge {
    payment_id: Uuid,
    charge_id: Option<String>,
}

impl History {
    pub async fn read(db: &mut PgConnection) -> sqlx::Result<Self> {
        let accepted = sqlx::query!(
            r#"
            SELECT coalesce(bool_or(NOT is_sandbox), false) AS "has_real_gateway!", max(moved_at) AS moved_at,
                   bool_or(NOT is_sandbox AND NOT prepares_charges) AS charges_without_id
            FROM accepted_gateways
            "#,
        )
        .fetch_one(&mut *db)
        .await?;
        // An intent without an id may hold money only at a real gateway that does not prepare its
        // charges. If no gateway is on record, it may have been such a one.
        let charges = sqlx::query_as!(
            KnownCharge,
            r#"
            SELECT id AS "payment_id!", charge_id FROM (
                SELECT id, charge_id, created_at FROM payments
                WHERE charge_id NOT LIKE 'sandbox-%' AND written_off_at IS NULL
                ORDER BY id DESC LIMIT 10
            ) AS newest
            WHERE created_at >= coalesce($1::timestamptz, '-infinity')
            UNION ALL (
                SELECT payment_id, charge_id FROM charge_intents
                WHERE closed_at IS NULL AND (charge_id IS NOT NULL OR coalesce($2, true))
                ORDER BY created_at LIMIT 10
            )
            "#,
            accepted.moved_at,
            accepted.charges_without_id,
        )
        .fetch_all(db)
        .await?;
        Ok(Self {
            has_real_gateway: accepted.has_real_gateway,
            moved_at: accepted.moved_at,
            charges,
        })
    }

    fn is_blank(&self) -> bool {
        self.charges.is_empty()
    }
}

/// Gives the handlers the gateway of the current settings, if the database accepts those settings.
/// Only the task [`watch`](Self::watch) makes the check, and the handlers read its latest result.
pub struct Guard {
    config: GatewayConfig,
    connect: Connect,
    latest: Mutex<Arc<Account>>,
}

impl Guard {
    pub fn new(config: GatewayConfig, connect: Connect) -> Result<Self, StartError> {
        Ok(Self {
            latest: Mutex::new(Arc::new(Account::new(&config, connect)?)),
            config,
            connect,
        })
    }

    /// Returns the account that an attempt may call. The check can be two seconds old, so the
    /// statement that records an intent checks `accepted_gateways` again.
    ///
    /// # Errors
    /// `Unavailable` while the settings are refused. The event is not at fault, so it waits for the
    /// right settings and never becomes a dead letter.
    pub async fn account(&self) -> Result<Arc<Account>, HandlerError> {
        let retry = |refusal: Refusal| HandlerError::Unavailable(refusal.into());
        let account = self.read_settings().map_err(retry)?;
        let mut verdicts = account.verdict.subscribe();
        let _ = timeout(FIRST_CHECK_TIMEOUT, verdicts.wait_for(Option::is_some)).await;
        match verdicts.borrow().clone() {
            Some(verdict) => verdict.map(|()| account).map_err(retry),
            None => Err(retry(Refusal::Unchecked("no check has ended yet".into()))),
        }
    }

    /// Returns the account of the settings that were last read, whether or not they are accepted.
    pub fn unchecked(&self) -> Arc<Account> {
        Arc::clone(&self.latest())
    }

    /// A setting in a file can change while the service runs.
    fn read_settings(&self) -> Result<Arc<Account>, Refusal> {
        let invalid = |error: StartError| Refusal::Unchecked(error.to_string());
        let mut latest = self.latest();
        let is_unchanged = self.config.is_unchanged_since(&latest.config);
        if !is_unchanged.map_err(|error| invalid(error.into()))? {
            *latest = Arc::new(Account::new(&self.config, self.connect).map_err(invalid)?);
        }
        Ok(Arc::clone(&latest))
    }

    fn latest(&self) -> MutexGuard<'_, Arc<Account>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the task that checks the settings, and reports them for as long as they are refused.
    pub fn watch(
        self: Arc<Self>,
        state: AppState,
        shutdown: CancellationToken,
    ) -> impl Future<Output = ()> {
        state.health.fail(WRONG_SETTINGS, "not checked yet");
        async move {
            shutdown.run_until_cancelled(self.report(&state)).await;
        }
    }

    async fn report(&self, AppState { db, health, .. }: &AppState) {
        let mut has_been_accepted = false;
        let mut is_refused = false;
        loop {
            health.set_warning(COMPONENT, self.unchecked().gateway.warning());
            let result = self.check(db).await;
            match &result {
                Err(refusal @ (Refusal::Sandbox | Refusal::OtherAccount | Refusal::WrongKey)) => {
                    if !is_refused {
                        tracing::error!("{refusal}");
                    }
                    is_refused = true;
                    // A key in a file reaches all running instances at once. If they turned unready,
                    // nobody would serve reads and webhooks. So only the gauge raises the alert.
                    if has_been_accepted && matches!(refusal, Refusal::WrongKey) {
                        metrics::gauge!(WRONG_KEY).set(1.0);
                        health.fail(COMPONENT, refusal.to_string());
                    } else {
                        health.fail(WRONG_SETTINGS, refusal.to_string());
                        health.recover(COMPONENT);
                    }
                }
                Ok(()) => {
                    has_been_accepted = true;
                    is_refused = false;
                    metrics::gauge!(WRONG_KEY).set(0.0);
                    health.recover(WRONG_SETTINGS);
                    health.recover(COMPONENT);
                }
                // An outage of the gateway must not stop a release, nor take the API down with it.
                // The instance still charges nothing.
                Err(refusal @ Refusal::Unanswered(_)) if !is_refused => {
                    health.fail(COMPONENT, refusal.to_string());
                    health.recover(WRONG_SETTINGS);
                }
                // The key's file may be empty or unreadable, which stops all charges too.
                Err(refusal @ Refusal::Unchecked(_)) if has_been_accepted => {
                    metrics::gauge!(WRONG_KEY).set(1.0);
                    health.fail(COMPONENT, refusal.to_string());
                }
                Err(_) => health.report(COMPONENT, &result),
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Checks the current settings once, and gives the handlers the result. This also notices that a
    /// move or a restore has removed the settings from `accepted_gateways`.
    pub async fn check(&self, db: &PgPool) -> Result<(), Refusal> {
        let account = self.read_settings()?;
        let result = with_db_timeout(account.apply_for_acceptance(db)).await;
        // A failed statement says nothing about the settings. If it replaced the last result, one
        // closed connection would stop all charges until the next check.
        if !matches!(result, Err(Refusal::Database(_))) {
            account.verdict.send_replace(Some(result.clone()));
        }
        result
    }
}
