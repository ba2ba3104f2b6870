//! Timeouts: messages that a service schedules for itself, such as "release this reservation in 15
//! minutes".
//!
//! You schedule a timeout in the transaction of a business change, so the timeout and the change
//! commit together. Register the timeout's handler with
//! [`Runtime::with_timeouts`](crate::Runtime::with_timeouts). The timeout takes effect once, about a second
//! after it is due. A timeout has no place in the order of events: it waits for no event, and no
//! event waits for the timeout.
//!
//! A timeout with a short delay can take up to ten seconds if the process that scheduled it dies,
//! or has no handler for it. That is because other processes are not woken by the commit, and find
//! the timeout only at their next poll.
//!
//! After a restart or a restore of the database, timeouts wait while the library repairs what was
//! lost, because a lost change may have cancelled one of them. After that, a timeout still waits for
//! as long as its own aggregate lacks a change. So give a timeout the `AGGREGATE` and the key of the
//! events that can cancel it. `docs/rare/restore-effects.md` lists the cases in which a cancelled
//! timeout runs all the same.
//!
//! A timeout never passes through the broker. It waits in the table `inbox_timeouts`, and when it
//! is due, it becomes a parked event of the subscription `timeouts`. So a handler that fails gets
//! the same retries and dead letters as the handler of any other event.
//!
//! # Examples
//!
//! ```
//! use std::time::Duration;
//!
//! use outbox_core::timeouts::{self, Cancellation};
//! use outbox_core::{DomainEvent, Transaction};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct ReservationExpired;
//!
//! impl DomainEvent for ReservationExpired {
//!     const AGGREGATE: &'static str = "reservation";
//!     const TYPE: &'static str = "ReservationExpired";
//! }
//!
//! /// Call this only when you insert the reservation, because a second call starts the 15 minutes again.
//! async fn reserve(tx: &mut Transaction, id: &str) -> anyhow::Result<()> {
//!     timeouts::schedule(tx, id, Duration::from_secs(15 * 60), &ReservationExpired).await?;
//!     Ok(())
//! }
//!
//! /// The caller commits `tx` only if this succeeds.
//! async fn confirm(tx: &mut Transaction, id: &str) -> anyhow::Result<()> {
//!     // A repeated request finds no timeout to cancel, although the reservation has not expired.
//!     let status = sqlx::query_scalar("SELECT confirmed FROM reservations WHERE id = $1 FOR UPDATE");
//!     let is_confirmed: bool = status.bind(id).fetch_one(&mut **tx).await?;
//!     if is_confirmed {
//!         return Ok(());
//!     }
//!     let update = sqlx::query("UPDATE reservations SET confirmed = true WHERE id = $1");
//!     update.bind(id).execute(&mut **tx).await?;
//!     match timeouts::cancel::<ReservationExpired>(tx, id).await? {
//!         Cancellation::Cancelled => Ok(()),
//!         Cancellation::NothingToCancel => anyhow::bail!("the reservation has expired"),
//!     }
//! }
//! ```

mod cancellable;
mod dispatcher;

use std::time::Duration;

use serde::Serialize;
use sqlx::types::Json;
use uuid::Uuid;

pub use self::dispatcher::Dispatcher;
use crate::consumer::subscription::TIMEOUTS;
use crate::db::interval;
use crate::event::{AggregateId, DomainEvent, Envelope};
use crate::outbox::{Error, Transaction, derived, json};

/// Schedules `message` to be handled `delay` from now, by the database's clock.
///
/// `key` says what the timeout is about, such as the id of a reservation. The handler finds the key
/// in `envelope.aggregate.key`.
///
/// The new timeout replaces a timeout of the same type and key that could still be
/// [cancelled](cancel). For example, if you schedule `ReservationExpired` for reservation 42 twice,
/// only the second timeout takes effect.
///
/// Fails if `tx` has no event context, if `key` is not a valid aggregate id, if `message` cannot be
/// turned into a message of up to 8 MiB, or if the database fails.
pub async fn schedule<E: DomainEvent + Serialize>(
    tx: &mut Transaction,
    key: impl ToString,
    delay: Duration,
    message: &E,
) -> Result<(), Error> {
    let context = tx.context.clone().ok_or(Error::NoContext)?;
    let aggregate = Some(AggregateId::new(E::AGGREGATE, key))
        .filter(AggregateId::is_valid)
        .ok_or(Error::InvalidAggregate)?;
    let envelope = Envelope {
        id: context.id_seed.map_or_else(Uuid::now_v7, |seed| {
            derived::event_id(seed, E::TYPE, &aggregate, 0)
        }),
        source: TIMEOUTS.to_owned(),
        event_type: E::TYPE.to_owned(),
        version: E::VERSION,
        aggregate,
        sequence: 1,
        time: String::new(),
        context,
        attributes: Default::default(),
        payload: json::to_json(message)?.into(),
    };
    let mut message = envelope.to_message(TIMEOUTS)?;
    message.set_ordered(false);
    sqlx::query(SCHEDULE)
        .bind(E::TYPE)
        .bind(&envelope.aggregate.key)
        .bind(envelope.id)
        .bind(interval(delay))
        .bind(Json(message.headers))
        .bind(&*envelope.payload)
        .execute(&mut **tx)
        .await?;
    tx.has_scheduled = true;
    Ok(())
}

const SCHEDULE: &str = "
    INSERT INTO inbox_timeouts VALUES ($1, $2, $3, now() + $4, $5, $6)
    ON CONFLICT (key, event_type) WHERE NOT is_started
    DO UPDATE SET (event_id, due_at, headers, payload) = ($3, now() + $4, $5, $6)";

/// What [`cancel`] has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cancellation {
    /// Once your transaction commits, the timeout makes no call and has no effect.
    Cancelled,
    /// No such timeout is scheduled, or the timeout has already taken effect, or its external call
    /// has started. In the last case the other system may have acted, so the timeout runs to its
    /// end, with retries if necessary.
    NothingToCancel,
}

/// Cancels the timeout of type `E` with this key.
///
/// Check the result, because the timeout's handler may have been faster. The cancellation and the
/// handler never both succeed.
pub async fn cancel<E: DomainEvent>(
    tx: &mut Transaction,
    key: impl ToString,
) -> Result<Cancellation, Error> {
    let deleted = sqlx::query(
        "DELETE FROM inbox_timeouts WHERE event_type = $1 AND key = $2 AND NOT is_started",
    )
    // Plan this statement anew each time. A plan that was cached while the table was small would
    // scan the whole table throughout a burst.
    .persistent(false)
    .bind(E::TYPE)
    .bind(key.to_string())
    .execute(&mut **tx)
    .await?;
    Ok(match deleted.rows_affected() {
        0 => Cancellation::NothingToCancel,
        _ => Cancellation::Cancelled,
    })
}
