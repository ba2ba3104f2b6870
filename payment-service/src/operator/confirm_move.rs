//! The command `payment-service confirm-move`, with which an operator lets the service use another
//! gateway or account than the one that has its charges. docs/rare/move-gateway.md has the steps.
//!
//! The new gateway cannot tell whether the old one has charged an order. So the command writes every
//! charge intent off, which declines its order, and lists the money that is left to the operator.
//! In the same transaction it revokes the old settings, so an instance that still has them can begin
//! no further charge.

use std::fmt;

use outbox_core::{EventContext, Outbox, column};
use sqlx::{PgConnection, PgPool};
use uuid::Uuid;

use crate::gateway::guard::{self, Account, History, Refusal};
use crate::operator::write_off::write_intents_off;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Confirm the move. Without this flag, the command only lists what is unfinished at the old
    /// gateway.
    #[arg(long)]
    yes: bool,
    /// You have confirmed this move before, and a restore has lost the confirmation. The command then
    /// does not wait for the repair, because the new gateway has the lost charges.
    #[arg(long)]
    again: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    #[error(
        "the database has lost changes that are not repaired yet, so nothing was changed. Only the \
         gateway that has their charges can repair them, and another would charge those orders again. If \
         you had moved to this gateway before the loss, add --again. Otherwise run the service with the \
         old settings until `outboxctl incidents list` shows no open incident"
    )]
    OpenIncident,
    #[error(transparent)]
    Undecided(Refusal),
    #[error(transparent)]
    Outbox(#[from] outbox_core::Error),
    #[error("a request to the database failed")]
    Database(#[from] sqlx::Error),
}

pub async fn run(db: PgPool, account: &Account, options: &Options) -> Result<Outcome, MoveError> {
    // Without this check, a repeat of the command would decline the orders that the new gateway is
    // charging at that moment.
    if account.is_recorded(&db).await? {
        return Ok(Outcome::NoMove);
    }
    let history = History::read(&mut *db.acquire().await?).await?;
    match account.compare_with(&history).await {
        Ok(()) => return Ok(Outcome::NoMove),
        Err(Refusal::Sandbox | Refusal::OtherAccount) => {}
        Err(refusal) => return Err(MoveError::Undecided(refusal)),
    }

    // After a restore, `begin` waits until the service has found out what the database has lost.
    let outbox = Outbox::new(db);
    let mut tx = outbox.begin(&EventContext::new("confirm-move")).await?;
    if !options.again && tx.has_lost_changes().await? {
        return Err(MoveError::OpenIncident);
    }
    if !options.yes {
        return Ok(Outcome::DryRun(list_unfinished(&mut tx).await?));
    }
    guard::lock_intents(&mut tx).await?;
    let unfinished = list_unfinished(&mut tx).await?;
    write_intents_off(&mut tx, &column(&unfinished, |row| row.payment_id)).await?;
    let now = sqlx::query_scalar!(r#"SELECT clock_timestamp() AS "now!""#)
        .fetch_one(&mut *tx)
        .await?;
    guard::revoke_all(&mut tx).await?;
    account.record(&mut tx, Some(now)).await?;
    tx.commit().await?;
    Ok(Outcome::Confirmed(unfinished))
}

/// An order whose money the old gateway may hold.
pub struct Unfinished {
    order_id: Uuid,
    payment_id: Uuid,
    state: String,
    amount: i64,
    currency: String,
}

async fn list_unfinished(tx: &mut PgConnection) -> sqlx::Result<Vec<Unfinished>> {
    sqlx::query_as!(
        Unfinished,
        r#"
        SELECT order_id AS "order_id!", payment_id AS "payment_id!", 'in doubt' AS "state!",
               amount AS "amount!", currency AS "currency!"
        FROM charge_intents
        WHERE closed_at IS NULL
        UNION ALL
        SELECT order_id, id, CASE status WHEN 'pending' THEN 'pending' ELSE 'not refunded' END, amount, currency
        FROM payments
        WHERE written_off_at IS NULL
          AND (status = 'pending' OR refund_requested_at IS NOT NULL
               AND (refund_error IS NOT NULL OR status NOT IN ('declined', 'refunded')))
        ORDER BY 2
        "#,
    )
    .fetch_all(tx)
    .await
}

pub enum Outcome {
    NoMove,
    DryRun(Vec<Unfinished>),
    Confirmed(Vec<Unfinished>),
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unfinished, conclusion) = match self {
            Self::NoMove => {
                return f.write_str("These settings need no confirmation. Nothing was changed.");
            }
            Self::DryRun(unfinished) => (
                unfinished,
                "Nothing was changed. Add --yes to confirm the move, which declines the orders \
                 that are in doubt.",
            ),
            Self::Confirmed(unfinished) => (
                unfinished,
                "The move is confirmed. Save this list, and return its money at the old gateway: \
                 see docs/rare/move-gateway.md.",
            ),
        };
        writeln!(f, "Unfinished at the old gateway: {}", unfinished.len())?;
        for row in unfinished {
            writeln!(
                f,
                "{}: payment {} of {} minor units of {} for order {}",
                row.state, row.payment_id, row.amount, row.currency, row.order_id
            )?;
        }
        f.write_str(conclusion)
    }
}
