//! The command `payment-service write-off`, with which an operator takes a refund over.
//!
//! Some money can never go back through the gateway, for example because the customer's card is
//! closed. An operator then returns the money another way, but first *writes the payment off*, so
//! that the service does not refund the charge as well. The service also stops reporting the
//! payment. The runbook has the steps, under ChargesNotRefunded.
//!
//! If the order's event has not taken effect yet, there is only a charge intent under the payment's
//! id. The command then writes the intent off, and `store::insert` passes that on to the payment.

use std::fmt;

use outbox_core::{EventContext, Outbox, Transaction};
use sqlx::{PgConnection, PgPool};
use uuid::Uuid;

use crate::events::PaymentCaptured;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The id of the payment, which is the first id in its line of `outboxctl status`.
    pub payment_id: Uuid,
    /// Write the payment off. Without this flag, the command only shows the payment.
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum WriteOffError {
    #[error("there is no such payment")]
    NotFound,
    #[error(
        "outboxctl status does not report this payment, so nothing was changed. A write-off would \
         keep a later refund from the customer"
    )]
    NotReported,
    #[error(
        "this payment is pending and can still pay for its order, so nothing was changed. Repair the \
         gateway, and the service settles the payment by itself. Or first run `order-service cancel \
         {order_id} --yes`, and repeat the write-off when payment-service has received the cancellation"
    )]
    MayPayOrder { order_id: Uuid },
    #[error(
        "this payment was published as captured before the database lost it, so nothing was changed. \
         Return no money, because the charge has paid for its order. The payment comes back when the \
         gateway that took the money answers. If its event is a dead letter, retry that event"
    )]
    PublishedAsCaptured,
    #[error(transparent)]
    Outbox(#[from] outbox_core::Error),
    #[error("a request to the database failed")]
    Database(#[from] sqlx::Error),
}

pub async fn run(db: PgPool, options: &Options) -> Result<Summary, WriteOffError> {
    // The command appends no event, but needs two other things from `begin`. The commit is
    // synchronous, so a crash cannot undo a write-off on which the operator has acted. And after a
    // restore, `begin` waits until the outbox is reconciled, as every other change does.
    let mut tx = Outbox::new(db)
        .begin(&EventContext::new("write-off"))
        .await?;
    let summary = write_off(&mut tx, options).await?;
    tx.commit().await?;
    Ok(summary)
}

/// Writes the payment off in `tx`, unless this is a dry run.
pub async fn write_off(tx: &mut Transaction, options: &Options) -> Result<Summary, WriteOffError> {
    let id = options.payment_id;
    // An attempt may be replacing the intent with its payment right now, so the intent comes first.
    // In the other order, we could find no payment yet, the attempt could commit, and we would then
    // find no intent any more. In this order, either we wait for the attempt and then see its
    // payment, or the attempt waits for us and then sees the write-off.
    let intent = lock_intent(tx, id).await?;
    let payment = lock_payment(tx, id).await?;
    // After a restore, a paid order has only an intent until the gateway has answered a look-up. A
    // write-off could not decline that order any more, so the order would stay paid without money.
    if payment.is_none() && tx.find_event::<PaymentCaptured>(id, 1).await?.is_some() {
        return Err(WriteOffError::PublishedAsCaptured);
    }
    let record = payment.or(intent).ok_or(WriteOffError::NotFound)?;

    // We ask only now that we have the locks, because the attempt may have paid the order.
    let problem = sqlx::query_scalar!(
        r#"SELECT problem AS "problem!" FROM outboxctl_problems() WHERE payment_id = $1"#,
        id,
    )
    .fetch_optional(&mut **tx)
    .await?;
    let outcome = match problem {
        None if record.is_written_off => Outcome::AlreadyWrittenOff,
        // Suppose that a typo names the payment of order 42, which is paid. If we wrote that payment
        // off and the customer cancelled next week, there would be no refund and no alert.
        None => return Err(WriteOffError::NotReported),
        // The same would happen if the payment of order 42 is pending, and is reported only because
        // the gateway does not answer. The next answer may be "captured", which pays the order.
        Some(_) if record.may_pay_order => {
            let order_id = record.order_id;
            return Err(WriteOffError::MayPayOrder { order_id });
        }
        Some(_) if options.yes => {
            mark_written_off(tx, id).await?;
            Outcome::WrittenOff
        }
        Some(_) => Outcome::DryRun,
    };
    Ok(Summary {
        id,
        record,
        problem,
        outcome,
    })
}

/// What a payment or its charge intent says about the money.
#[derive(Debug)]
struct Record {
    order_id: Uuid,
    amount: i64,
    currency: String,
    charge_id: Option<String>,
    is_written_off: bool,
    /// True if the charge could pay for the order even after a write-off. A pending payment can,
    /// until its refund is requested. An intent cannot, because its write-off declines the order.
    may_pay_order: bool,
}

async fn lock_intent(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<Option<Record>> {
    sqlx::query_as!(
        Record,
        r#"
        SELECT order_id, amount, currency, charge_id,
               closed_at IS NOT NULL AS "is_written_off!",
               false AS "may_pay_order!"
        FROM charge_intents
        WHERE payment_id = $1
        FOR UPDATE
        "#,
        id,
    )
    .fetch_optional(tx)
    .await
}

async fn lock_payment(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<Option<Record>> {
    sqlx::query_as!(
        Record,
        r#"
        SELECT order_id, amount, currency, charge_id, written_off_at IS NOT NULL AS "is_written_off!",
               status = 'pending' AND refund_requested_at IS NULL AS "may_pay_order!"
        FROM payments
        WHERE id = $1
        FOR UPDATE
        "#,
        id,
    )
    .fetch_optional(tx)
    .await
}

/// Writes these intents off. That takes three columns, which schema.sql explains.
pub async fn write_intents_off(tx: &mut PgConnection, payment_ids: &[Uuid]) -> sqlx::Result<()> {
    sqlx::query!(
        r#"
        UPDATE charge_intents
        SET abandoned_at = now(), closed_at = now(), last_error = 'written off'
        WHERE payment_id = ANY ($1) AND closed_at IS NULL
        "#,
        payment_ids,
    )
    .execute(tx)
    .await?;
    Ok(())
}

/// Marks the locked intent or payment.
async fn mark_written_off(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<()> {
    write_intents_off(tx, &[id]).await?;
    // Rarely both rows exist, for example if somebody has stored the payment by hand. If only the
    // intent was reported, the payment is healthy and must stay refundable.
    sqlx::query!(
        r#"
        UPDATE payments SET written_off_at = now()
        WHERE id = $1 AND EXISTS (SELECT FROM outboxctl_problems() WHERE payment_id = $1)
        "#,
        id,
    )
    .execute(tx)
    .await?;
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    DryRun,
    WrittenOff,
    AlreadyWrittenOff,
}

/// What the command prints.
#[derive(Debug)]
pub struct Summary {
    id: Uuid,
    record: Record,
    /// The payment's line in `outboxctl status`, before the write-off.
    problem: Option<String>,
    outcome: Outcome,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let record = &self.record;
        writeln!(f, "payment: {}\norder:   {}", self.id, record.order_id)?;
        writeln!(
            f,
            "amount:  {} minor units of {}",
            record.amount, record.currency
        )?;
        // The charge's id and the problem contain text from the gateway, so control characters are
        // replaced before they reach the terminal.
        let unknown = "unknown, so search the provider for the id of the payment";
        let charge = record.charge_id.as_deref().unwrap_or(unknown);
        writeln!(f, "charge:  {}", charge.replace(char::is_control, " "))?;
        if let Some(problem) = &self.problem {
            writeln!(f, "problem: {}", problem.replace(char::is_control, " "))?;
        }
        f.write_str(match self.outcome {
            Outcome::DryRun => {
                "Nothing was changed. Add --yes to write the payment off, so that the service \
                 neither refunds nor reports it."
            }
            Outcome::WrittenOff => {
                "The payment is now written off. Before you return any money, wait for a refund that \
                 may be in flight: see ChargesNotRefunded in the runbook."
            }
            Outcome::AlreadyWrittenOff => "The payment is already written off. Nothing was changed.",
        })
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::{ExternalHandler, Received};
    use test_support::{await_rows, things::run};

    use super::*;
    use crate::charge::ChargeHandler;
    use crate::charge_intent::Intent;
    use crate::orders::OrderCreated;
    use crate::payment::Report;
    use crate::tests::{begin, database, order_created, sandbox_settlement};

    const PAYMENTS: &str = "SELECT status, written_off_at IS NOT NULL FROM payments";

    /// An operator has retried a dead letter, and the `call` of that attempt has returned.
    struct Attempt {
        db: PgPool,
        handler: ChargeHandler,
        event: Received<OrderCreated>,
        output: Option<(Intent, Report)>,
    }

    impl Attempt {
        async fn start() -> Self {
            let db = database().await;
            let handler = ChargeHandler::new(sandbox_settlement(&db).await);
            let event = order_created(Uuid::now_v7(), 100);
            let output = handler.call(&event).await.unwrap();
            run(&db, "UPDATE charge_intents SET is_dead_letter = true").await;
            Self {
                db,
                handler,
                event,
                output,
            }
        }

        /// Makes the attempt store a payment that `outboxctl status` reports.
        fn without_an_answer(mut self) -> Self {
            let (_, report) = self.output.as_mut().unwrap();
            *report = Report::Expired("timeout".to_owned());
            self
        }

        /// Replaces the intent with its payment, and leaves the commit to the test.
        async fn handle(&self) -> Result<Transaction, outbox_core::HandlerError> {
            let mut tx = begin(&self.db).await;
            self.handler
                .handle(&mut tx, &self.event, &self.output)
                .await?;
            Ok(tx)
        }

        fn options(&self) -> Options {
            Options {
                payment_id: self.event.envelope.id,
                yes: true,
            }
        }

        async fn write_off(&self) -> Result<Outcome, WriteOffError> {
            let mut tx = begin(&self.db).await;
            let summary = write_off(&mut tx, &self.options()).await?;
            tx.commit().await?;
            Ok(summary.outcome)
        }

        /// Commits `tx` as soon as another transaction waits for one of its locks.
        async fn commit_when_awaited(&self, tx: Transaction) {
            let waiting = "SELECT count(*) FROM pg_stat_activity
                           WHERE datname = current_database() AND wait_event_type = 'Lock'";
            await_rows(&self.db, waiting, &["1"]).await;
            tx.commit().await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_write_off_that_waits_for_an_attempt_refuses_its_healthy_payment() {
        let attempt = Attempt::start().await;
        let tx = attempt.handle().await.unwrap();

        let (result, ()) = tokio::join!(attempt.write_off(), attempt.commit_when_awaited(tx));

        let is_refused = matches!(result, Err(WriteOffError::NotReported));
        assert!(is_refused, "{result:?}");
        await_rows(&attempt.db, PAYMENTS, &["captured,f"]).await;
    }

    #[tokio::test]
    async fn a_write_off_that_waits_for_an_attempt_reaches_its_reported_payment() {
        let attempt = Attempt::start().await.without_an_answer();
        let tx = attempt.handle().await.unwrap();

        let (result, ()) = tokio::join!(attempt.write_off(), attempt.commit_when_awaited(tx));

        assert_eq!(result.unwrap(), Outcome::WrittenOff);
        await_rows(&attempt.db, PAYMENTS, &["declined,t"]).await;
    }

    #[tokio::test]
    async fn an_attempt_that_waits_for_a_write_off_pays_no_order() {
        let mut attempt = Attempt::start().await;
        let mut tx = begin(&attempt.db).await;
        write_off(&mut tx, &attempt.options()).await.unwrap();

        let (result, ()) = tokio::join!(attempt.handle(), attempt.commit_when_awaited(tx));

        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.contains("written off during the call"), "{error}");
        let repeat = attempt.write_off().await.unwrap();
        assert_eq!(repeat, Outcome::AlreadyWrittenOff);

        attempt.output = attempt.handler.call(&attempt.event).await.unwrap();
        attempt.handle().await.unwrap().commit().await.unwrap();
        await_rows(&attempt.db, PAYMENTS, &["declined,t"]).await;
        let repeat = attempt.write_off().await.unwrap();
        assert_eq!(repeat, Outcome::AlreadyWrittenOff);
    }

    #[tokio::test]
    async fn a_write_off_refuses_a_payment_whose_problem_ends_at_that_moment() {
        let attempt = Attempt::start().await.without_an_answer();
        attempt.handle().await.unwrap().commit().await.unwrap();
        let mut tx = begin(&attempt.db).await;
        sqlx::query("UPDATE payments SET refund_error = NULL")
            .execute(&mut *tx)
            .await
            .unwrap();

        let (result, ()) = tokio::join!(attempt.write_off(), attempt.commit_when_awaited(tx));

        let is_refused = matches!(result, Err(WriteOffError::NotReported));
        assert!(is_refused, "{result:?}");
        await_rows(&attempt.db, PAYMENTS, &["declined,f"]).await;
    }

    #[tokio::test]
    async fn a_write_off_refuses_the_intent_of_a_payment_that_was_published_as_captured() {
        let mut attempt = Attempt::start().await;
        attempt.handle().await.unwrap().commit().await.unwrap();
        // As after a restore: the outbox has the event back, and an attempt has left a new intent.
        run(&attempt.db, "DELETE FROM payments").await;
        attempt.output = attempt.handler.call(&attempt.event).await.unwrap();
        let unanswered = "UPDATE charge_intents SET created_at = now() - interval '2 hours'";
        run(&attempt.db, unanswered).await;

        let result = attempt.write_off().await;

        let is_refused = matches!(result, Err(WriteOffError::PublishedAsCaptured));
        assert!(is_refused, "{result:?}");
        let recovered =
            "INSERT INTO recovered_events (event_id) SELECT event_id FROM outbox_events";
        run(&attempt.db, recovered).await;
        attempt.handle().await.unwrap().commit().await.unwrap();
        await_rows(&attempt.db, PAYMENTS, &["captured,f"]).await;
    }

    #[tokio::test]
    async fn the_write_off_of_an_intent_spares_a_healthy_payment_with_the_same_id() {
        let attempt = Attempt::start().await;
        let by_hand = "INSERT INTO payments (id, order_id, status, amount, currency, charge_id, version)
                       SELECT payment_id, order_id, 'captured', amount, currency, 'pi_1', 1 FROM charge_intents";
        run(&attempt.db, by_hand).await;

        assert_eq!(attempt.write_off().await.unwrap(), Outcome::WrittenOff);

        await_rows(&attempt.db, "SELECT * FROM outboxctl_problems()", &[]).await;
        await_rows(&attempt.db, PAYMENTS, &["captured,f"]).await;
    }
}
