//! The command `payment-service audit`, which compares the gateway's charges with the service's
//! payments. The audit only reads.
//!
//! A charge can change without the service's knowledge, for example when somebody refunds the
//! charge in the provider's dashboard. The audit reports each such difference as a *finding*, and
//! works in three steps:
//!
//! 1. Read the gateway's list one page at a time, and compare each charge with its payment.
//! 2. Look up the charge of each recently changed payment that the list did not cover.
//! 3. Add the unrefunded charges that the service itself knows of, from `outboxctl_problems()`.
//!
//! The service keeps running meanwhile, so a payment that changes during the audit is left to the
//! next audit.

use std::collections::HashSet;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use futures::TryStreamExt;
use outbox_core::telemetry::error_chain;
use outbox_core::with_db_timeout;
use payment_gateway::{ChargeQuery, ChargeStatus, Gateway, GatewayError, ListedCharge};
use serde::Serialize;
use service_kit::Database;
use service_kit::config::duration;
use sqlx::PgPool;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::SERVICE;
use crate::payment::Status;

/// The exit code if the audit could not compare charges and payments. Exit code 1 means that there
/// are findings, and 2 that a setting is wrong.
const COULD_NOT_COMPARE: u8 = 3;

/// The audit stops after this many findings, because so many findings usually have one cause, such
/// as the API key of another account.
const MAX_FINDINGS: usize = 1_000;

const CHARGE_WITHOUT_PAYMENT: &str = "charge_without_payment";

/// How many times the audit sends a request before giving up. The wait between two attempts doubles
/// each time, unless the gateway asks for a particular wait.
const MAX_ATTEMPTS: u32 = 6;
const MAX_RETRY_DELAY: Duration = Duration::from_mins(2);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// How many days back to compare charges and payments, such as `7` or `7d`. The default is
    /// above 30 days, because a bank can send a refund back for that long. The flag is `--since`.
    #[arg(long, env = "AUDIT_SINCE", default_value = "35d", value_name = "DAYS", value_parser = days)]
    since: Duration,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long the audit waits before it first repeats a failed request to the gateway.
    #[arg(long, env, default_value = "1s", value_parser = duration)]
    audit_retry_delay: Duration,
}

fn days(text: &str) -> Result<Duration, String> {
    match text.parse::<u32>() {
        Ok(days) => duration(&format!("{days}d")),
        Err(_) => duration(text),
    }
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// The number of charges that were compared, or `None` if the gateway cannot list its charges.
    charges: Option<usize>,
    findings: Vec<Finding>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Finding {
    kind: &'static str,
    /// The payment's id.
    id: Uuid,
    detail: String,
}

#[derive(Debug, thiserror::Error)]
enum AuditError {
    #[error("cannot read the database at DATABASE_URL")]
    Database(#[from] sqlx::Error),
    #[error("cannot read the charges at PAYMENT_GATEWAY_URL")]
    Gateway(#[from] GatewayError),
    #[error("cannot write the report")]
    Output(#[from] std::io::Error),
}

/// Prints the report, and returns the exit code.
pub async fn run(database: Database, gateway: &dyn Gateway, options: &Options) -> ExitCode {
    let audit = async {
        let db = with_db_timeout(database.connect()).await?;
        let report = Audit::start(db, gateway, options).await?.compare().await?;
        print(&report, options.json)?;
        Ok::<_, AuditError>(report)
    };
    match audit.await {
        Ok(report) if !report.findings.is_empty() => ExitCode::FAILURE,
        Ok(report) if report.charges.is_some() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::from(COULD_NOT_COMPARE),
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "{SERVICE}: {}", error_chain(&error));
            ExitCode::from(COULD_NOT_COMPARE)
        }
    }
}

struct Audit<'a> {
    db: PgPool,
    gateway: &'a dyn Gateway,
    retry_delay: Duration,
    /// The audit covers the *window* from `since` to `started_at`. Both times are on the database's
    /// clock, because they are compared with the times in `payments`.
    since: OffsetDateTime,
    started_at: OffsetDateTime,
    /// The payments whose charge the gateway has listed.
    listed: HashSet<Uuid>,
    findings: Vec<Finding>,
}

impl<'a> Audit<'a> {
    async fn start(db: PgPool, gateway: &'a dyn Gateway, options: &Options) -> sqlx::Result<Self> {
        let now = sqlx::query_scalar!(r#"SELECT now() AS "now!""#);
        let started_at = with_db_timeout(now.fetch_one(&db)).await?;
        Ok(Self {
            db,
            gateway,
            retry_delay: options.audit_retry_delay,
            since: started_at - options.since,
            started_at,
            listed: HashSet::new(),
            findings: Vec::new(),
        })
    }

    async fn compare(mut self) -> Result<Report, AuditError> {
        let charges = self.compare_listed_charges().await?;
        if charges.is_some() {
            self.compare_unlisted_payments().await?;
        }
        let problems = sqlx::query!(
            r#"SELECT payment_id AS "id!", problem AS "detail!" FROM outboxctl_problems()"#
        );
        for problem in with_db_timeout(problems.fetch_all(&self.db)).await? {
            self.add("charge_not_refunded", problem.id, problem.detail);
        }
        self.findings.sort();
        Ok(Report {
            charges,
            findings: self.findings,
        })
    }

    /// Compares each charge in the gateway's list with its payment. Returns the number of charges,
    /// or `None` if the gateway has no list.
    async fn compare_listed_charges(&mut self) -> Result<Option<usize>, AuditError> {
        let mut charges = 0;
        let mut cursor: Option<String> = None;
        loop {
            let list = || self.gateway.list(self.since, cursor.as_deref());
            let Some(page) = with_retries(self.retry_delay, list).await? else {
                return Ok(None);
            };
            charges += page.charges.len();
            with_db_timeout(self.compare_page(page.charges)).await?;
            if page.next.is_none() || self.findings.len() >= MAX_FINDINGS {
                return Ok(Some(charges));
            }
            if page.next == cursor {
                return Err(GatewayError::in_doubt("the list repeats its cursor").into());
            }
            cursor = page.next;
        }
    }

    async fn compare_page(&mut self, page: Vec<ListedCharge>) -> sqlx::Result<()> {
        let payment_ids: Vec<Uuid> = page.iter().map(|listed| listed.payment_id).collect();
        // One statement reads both `payments` and `charge_intents`. With two statements, an intent
        // could become a payment in between, and its charge would seem to have neither.
        let rows = sqlx::query!(
            r#"
            SELECT payments.charge_id AS "charge_id?", status AS "status?: Status",
                   amount AS "amount?", currency AS "currency?",
                   coalesce(refund_requested_at IS NOT NULL, false) AS "wants_refund!",
                   coalesce(updated_at >= $2 OR written_off_at IS NOT NULL, false)
                       OR EXISTS (SELECT FROM charge_intents WHERE payment_id = listed.id) AS "is_skipped!"
            FROM unnest($1::uuid[]) WITH ORDINALITY AS listed (id, position)
            LEFT JOIN payments ON payments.id = listed.id
            ORDER BY position
            "#,
            &payment_ids,
            self.started_at,
        )
        .fetch_all(&self.db)
        .await?;
        for (listed, row) in std::iter::zip(page, rows) {
            let ListedCharge {
                charge,
                payment_id,
                order_id,
                amount,
                currency,
                overpaid,
            } = listed;
            // A difference would mean nothing here, because the charge is still in flight, has
            // changed since the audit began, or is known to an operator already.
            if row.is_skipped {
                continue;
            }
            let is_own_charge = row.charge_id.as_ref() == Some(&charge.id);
            let Some(status) = row.status.filter(|_| is_own_charge) else {
                if holds_money(&charge.status) {
                    let detail = format!(
                        "charge {}: {amount} minor units of {currency} for order {order_id}",
                        charge.id
                    );
                    self.add(CHARGE_WITHOUT_PAYMENT, payment_id, detail);
                }
                continue;
            };
            self.listed.insert(payment_id);
            if (row.amount, row.currency.as_ref()) != (Some(amount), Some(&currency)) {
                let detail =
                    format!("the gateway has another total: {amount} minor units of {currency}");
                self.add("charge_differs", payment_id, detail);
            }
            if overpaid > 0 {
                let detail = format!(
                    "refunds or lost disputes have returned {overpaid} minor units of {currency} too much for order {order_id}"
                );
                self.add("charge_returned_twice", payment_id, detail);
            }
            self.compare_status(payment_id, status, row.wants_refund, &charge.status);
        }
        Ok(())
    }

    /// Looks up the charge of each payment that has changed within the window, but whose charge was
    /// not in the list. Usually such a charge is older than the window: for example, the order was
    /// paid 40 days ago and refunded yesterday.
    async fn compare_unlisted_payments(&mut self) -> Result<(), AuditError> {
        let payments = sqlx::query!(
            r#"
            SELECT id, status AS "status: Status", charge_id AS "charge_id!",
                   refund_requested_at IS NOT NULL AS "wants_refund!"
            FROM payments
            WHERE status NOT IN ('pending', 'declined') AND written_off_at IS NULL
              AND updated_at >= $1 AND updated_at < $2
            "#,
            self.since,
            self.started_at,
        )
        .fetch(&self.db)
        .try_filter(|payment| std::future::ready(!self.listed.contains(&payment.id)));
        let unlisted: Vec<_> = with_db_timeout(payments.try_collect()).await?;
        for payment in unlisted {
            if self.findings.len() >= MAX_FINDINGS {
                break;
            }
            let query = ChargeQuery::recorded(payment.id, Some(&payment.charge_id));
            match with_retries(self.retry_delay, || self.gateway.look_up(&query)).await? {
                Some(charge) => {
                    self.compare_status(
                        payment.id,
                        payment.status,
                        payment.wants_refund,
                        &charge.status,
                    );
                }
                None => {
                    let detail = format!("the gateway does not know charge {}", payment.charge_id);
                    self.add("payment_without_charge", payment.id, detail);
                }
            }
        }
        Ok(())
    }

    /// Adds a finding if the status of a payment contradicts the status of its charge.
    ///
    /// A payment that is waiting for its next look-up is expected to lag behind its charge, so such
    /// a payment agrees with any status. If a refund takes too long, `outboxctl_problems()` reports
    /// the payment instead.
    fn compare_status(
        &mut self,
        id: Uuid,
        payment: Status,
        wants_refund: bool,
        charge: &ChargeStatus,
    ) {
        let agrees = match payment {
            Status::Pending | Status::RefundPending => true,
            Status::Captured => {
                wants_refund
                    || matches!(
                        charge,
                        ChargeStatus::Captured
                            | ChargeStatus::Disputed
                            | ChargeStatus::RefundFailed(_)
                    )
            }
            Status::Declined | Status::Refunded => {
                let is_waiting =
                    matches!(charge, ChargeStatus::RefundPending | ChargeStatus::Disputed);
                !holds_money(charge) || (wants_refund && is_waiting)
            }
        };
        if !agrees {
            let detail = format!("the charge is {charge:?}, and the payment is {payment:?}");
            self.add("charge_differs", id, detail);
        }
    }

    fn add(&mut self, kind: &'static str, id: Uuid, detail: String) {
        self.findings.push(Finding { kind, id, detail });
    }
}

/// Returns true if the charge has the customer's money, or may yet take the money. A prepared
/// charge does not count, because the service confirms a charge only while its intent is open, and
/// the audit skips open intents.
fn holds_money(charge: &ChargeStatus) -> bool {
    charge.may_hold_money() && *charge != ChargeStatus::Prepared
}

/// Repeats a failed request, because one 429 among hundreds of pages must not end the audit. A crate
/// for retries would be no shorter, because the gateway can ask for its own wait.
async fn with_retries<T, F: Future<Output = Result<T, GatewayError>>>(
    first_delay: Duration,
    request: impl Fn() -> F,
) -> Result<T, GatewayError> {
    let mut delay = first_delay;
    for _ in 1..MAX_ATTEMPTS {
        match request().await {
            Ok(response) => return Ok(response),
            Err(error) => {
                let wait = error.retry_after().unwrap_or(delay);
                tokio::time::sleep(wait.min(MAX_RETRY_DELAY)).await;
            }
        }
        delay *= 2;
    }
    request().await
}

fn print(report: &Report, json: bool) -> std::io::Result<()> {
    if report.findings.len() >= MAX_FINDINGS {
        let note =
            format!("the audit has stopped after {MAX_FINDINGS} findings; there may be more");
        writeln!(std::io::stderr(), "{SERVICE}: {note}")?;
    }
    // An operator who refunded such a charge would undo a good payment of the other installation.
    let has_unknown_charge = report
        .findings
        .iter()
        .any(|finding| finding.kind == CHARGE_WITHOUT_PAYMENT);
    if has_unknown_charge {
        let note = "if another installation of this service uses the same account at the provider, each of its \
                    charges is listed as charge_without_payment; rule that out before you refund one";
        writeln!(std::io::stderr(), "{SERVICE}: {note}")?;
    }
    let mut out = std::io::stdout().lock();
    if json {
        return writeln!(out, "{}", serde_json::to_string_pretty(report)?);
    }
    for Finding { kind, id, detail } in &report.findings {
        // `detail` can contain text from the gateway, so control characters are escaped before they
        // reach the terminal.
        writeln!(out, "{kind} {id}: {}", detail.escape_debug())?;
    }
    match report.charges {
        Some(charges) => writeln!(
            out,
            "charges compared: {charges}, findings: {}",
            report.findings.len()
        ),
        None => writeln!(
            out,
            "No charge was compared: the gateway is the sandbox, or does not list its charges."
        ),
    }
}
