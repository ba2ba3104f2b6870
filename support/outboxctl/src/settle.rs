//! Settles dead letters: retries them, or discards them.
//!
//! Each aggregate has a transaction of its own, under the lock that consumers take too, so that no consumer sees
//! half of the change. A dry run is the same transactions, rolled back.

use outbox_core::Envelope;
use outbox_core::tools::holds_earlier_event;
use serde::Serialize;
use serde_json::{Value, json};
use sqlx::PgConnection;
use uuid::Uuid;

use crate::dead_letters::{DeadLetter, StoredDeadLetter};
use crate::error::OperatorError;
use crate::inbox;
use crate::operator::{DryRun, Operator};
use crate::selection::Selection;

/// What happened to dead letters, or would happen.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Settled {
    /// The dead letters that were retried or discarded.
    pub settled: Vec<DeadLetter>,
    /// The dead letters that could not be, and why.
    pub refused: Vec<(DeadLetter, String)>,
    /// Selected ids that name no dead letter.
    pub unknown: Vec<Uuid>,
    /// Sequences that never arrived and are given up together with a dead letter: aggregate, first, last.
    pub given_up: Vec<(Uuid, i64, i64)>,
}

/// What happened to one dead letter.
enum Outcome {
    Settled {
        /// The dead letter as it goes on record.
        record: Value,
        given_up: Option<(Uuid, i64, i64)>,
    },
    Refused(String),
    /// Another operator settled it first.
    Gone,
}

impl Outcome {
    fn of(deleted: Option<Value>, given_up: Option<(Uuid, i64, i64)>) -> Self {
        deleted.map_or(Self::Gone, |record| Self::Settled { record, given_up })
    }
}

impl Operator {
    /// Returns dead letters to their consumer: each becomes a parked event that is due, with no attempts
    /// counted. The events parked behind it take effect after it.
    ///
    /// # Errors
    /// [`OperatorError::Database`]; the aggregates before the error are settled.
    pub async fn retry(&self, selection: &Selection, dry_run: DryRun) -> Result<Settled, OperatorError> {
        self.settle("dead-letters retry", selection, dry_run, retry_one).await
    }

    /// Gives dead letters up: their aggregates continue as if the events had taken effect. The record keeps
    /// each dead letter with its whole message.
    ///
    /// # Errors
    /// [`OperatorError::Database`]; the aggregates before the error are settled.
    pub async fn discard(&self, selection: &Selection, dry_run: DryRun) -> Result<Settled, OperatorError> {
        self.settle("dead-letters discard", selection, dry_run, discard_one).await
    }

    async fn settle(
        &self,
        what: &str,
        selection: &Selection,
        dry_run: DryRun,
        settle_one: impl AsyncFn(&mut PgConnection, &StoredDeadLetter) -> Result<Outcome, sqlx::Error>,
    ) -> Result<Settled, OperatorError> {
        let letters = self.read_dead_letters(selection).await?;
        let mut settled = Settled { unknown: unknown_ids(selection, &letters), ..Settled::default() };
        for letters in letters.chunk_by(are_of_one_aggregate) {
            let mut tx = self.db.begin().await?;
            let (mut records, mut given_up) = (Vec::new(), Vec::new());
            for stored in letters {
                match settle_one(&mut tx, stored).await? {
                    Outcome::Settled { record, given_up: gap } => {
                        records.push(record);
                        given_up.extend(gap);
                        settled.settled.push(stored.letter.clone());
                    }
                    Outcome::Refused(reason) => settled.refused.push((stored.letter.clone(), reason)),
                    Outcome::Gone => {}
                }
            }
            if dry_run == DryRun::No && !records.is_empty() {
                let how_many = records.len();
                let details = json!({"asked": selection.as_json(), "letters": records, "given_up": given_up});
                self.record(&mut tx, what, how_many, details).await?;
                tx.commit().await?;
            }
            settled.given_up.extend(given_up);
        }
        Ok(settled)
    }
}

fn unknown_ids(selection: &Selection, found: &[StoredDeadLetter]) -> Vec<Uuid> {
    let is_found = |id: &Uuid| {
        found.iter().any(|stored| stored.letter.dead_letter_id == *id || stored.letter.event_id == Some(*id))
    };
    selection.ids.iter().flatten().filter(|id| !is_found(id)).copied().collect()
}

fn are_of_one_aggregate(a: &StoredDeadLetter, b: &StoredDeadLetter) -> bool {
    let (a, b) = (&a.letter, &b.letter);
    (&a.consumer, &a.source, a.aggregate_id) == (&b.consumer, &b.source, b.aggregate_id)
}

async fn retry_one(tx: &mut PgConnection, stored: &StoredDeadLetter) -> Result<Outcome, sqlx::Error> {
    let letter = &stored.letter;
    let envelope = match stored.envelope() {
        Ok(envelope) => envelope,
        Err(error) => return Ok(Outcome::Refused(format!("{error}; it can only be discarded"))),
    };
    let last = inbox::lock_sequence(tx, &letter.consumer, &envelope).await?;
    // Another operator may have retried it, and the event may even have taken effect since.
    if !inbox::has_dead_letter(tx, letter.dead_letter_id).await? {
        return Ok(Outcome::Gone);
    }
    if envelope.aggregate.sequence <= last {
        let reason = format!("its aggregate is already at sequence {last}; it can only be discarded");
        return Ok(Outcome::Refused(reason));
    }
    // Parked first: the parked event is a copy of the dead letter.
    inbox::park_dead_letter(tx, letter.dead_letter_id, &envelope).await?;
    Ok(Outcome::of(inbox::delete_dead_letter(tx, letter.dead_letter_id).await?, None))
}

async fn discard_one(tx: &mut PgConnection, stored: &StoredDeadLetter) -> Result<Outcome, sqlx::Error> {
    let (id, consumer) = (stored.letter.dead_letter_id, stored.letter.consumer.as_str());
    // A message without an identity holds up no aggregate.
    let Ok(envelope) = stored.envelope() else {
        return Ok(Outcome::of(inbox::delete_dead_letter(tx, id).await?, None));
    };
    let last = inbox::lock_sequence(tx, consumer, &envelope).await?;
    if !inbox::has_dead_letter(tx, id).await? {
        return Ok(Outcome::Gone);
    }
    if envelope.aggregate.sequence <= last {
        // Another event has this sequence. Record this event's id, or its next delivery would conflict again.
        inbox::remember(tx, consumer, &envelope).await?;
        return Ok(Outcome::of(inbox::delete_dead_letter(tx, id).await?, None));
    }
    if holds_earlier_event(tx, consumer, &envelope).await? {
        let reason = "an earlier event of its aggregate is parked or a dead letter: that one comes first";
        return Ok(Outcome::Refused(reason.to_owned()));
    }
    let deleted = inbox::delete_dead_letter(tx, id).await?;
    if deleted.is_some() {
        inbox::skip_to(tx, consumer, &envelope).await?;
    }
    Ok(Outcome::of(deleted, missing_before(&envelope, last)))
}

/// The sequences between the last that took effect and this event: they never arrived.
fn missing_before(envelope: &Envelope, last: i64) -> Option<(Uuid, i64, i64)> {
    let aggregate = envelope.aggregate;
    (aggregate.sequence > last + 1).then_some((aggregate.id, last + 1, aggregate.sequence - 1))
}
