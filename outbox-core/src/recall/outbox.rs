//! Compares an outbox with its own stream, which may hold events that the database has forgotten.

use std::pin::pin;

use futures::StreamExt;
use serde::de::IgnoredAny;
use sqlx::PgPool;

use super::RecallError;
use super::forgotten;
use super::generation::Generation;
use super::messages::messages_in;
use super::positions::{self, Position};
use crate::broker::{Broker, BrokerError, StoredMessage};
use crate::database::with_db_timeout;
use crate::event::Envelope;
use crate::losses::{IncidentKind, Lost, record_loss, resolve_loss};
use crate::relay::stream_loss::removed;
use crate::stream::OutboxStream;

/// The reader's name in `stream_positions`.
const OUTBOX: &str = "outbox";

/// How many messages are looked up with one statement.
const CHUNK: usize = 500;

/// An outbox beside its stream: finds the events that the outbox has forgotten.
#[derive(Debug, Clone)]
pub struct OutboxRecall {
    db: PgPool,
    stream: OutboxStream,
}

impl OutboxRecall {
    /// The outbox in `db`, which goes to `stream`.
    pub fn new(db: PgPool, stream: OutboxStream) -> Self {
        Self { db, stream }
    }

    /// The connection to the stream's broker.
    pub fn broker(&self) -> &Broker {
        self.stream.broker()
    }

    /// Compares everything in the stream that came after the last recorded position, and puts the events that the
    /// outbox does not have back into it. Returns whether the database may have gone back since that position: then a
    /// relay may still publish an event of the lost time, so compare again until every lease of that time has run out.
    ///
    /// # Errors
    /// [`RecallError`]; compare again.
    pub async fn compare(&self, generation: &Generation) -> Result<bool, RecallError> {
        let name = &self.stream.name().name;
        let broker = self.stream.broker();
        let stream = match broker.stream(name).await {
            // Everything that it will hold comes after this.
            Err(BrokerError::NoStream(_)) => {
                positions::record(&self.db, broker, OUTBOX, name, 0, generation).await?;
                return Ok(false);
            }
            stream => stream?,
        };
        let state = &stream.cached_info().state;
        let recorded = positions::recorded(&self.db, OUTBOX, name).await?;
        // Any position counts, because another instance may have recorded the last one. Position 0 stays for ever.
        let is_of_another = |position: &Position| position.sequence > 0 && position.generation != *generation;
        let may_have_gone_back = recorded.iter().any(is_of_another);
        let position = positions::last_agreed(recorded, broker, stream.cached_info()).await?;
        let from = match &position {
            Some(position) => position.sequence as u64,
            // The outbox is older than the record of positions: nothing says what it knew before.
            None if self.has_events().await? => state.last_sequence,
            None => 0,
        };
        // Retention has removed the events up to this one, and has not forgotten them.
        let from = from.max(with_db_timeout(removed(&self.db)).await? as u64);
        let range = state.first_sequence.max(from + 1)..=state.last_sequence;
        let mut chunks = pin!(messages_in(broker, name, range, CHUNK));
        let mut found = 0;
        while let Some(chunk) = chunks.next().await {
            self.adopt_unknown(chunk?, &mut found).await?;
        }
        positions::record(&self.db, broker, OUTBOX, name, state.last_sequence, generation).await?;
        Ok(may_have_gone_back)
    }

    async fn adopt_unknown(&self, messages: Vec<StoredMessage>, found: &mut i64) -> Result<(), RecallError> {
        let name = self.stream.name();
        let read = |message: StoredMessage| {
            let sequence = message.sequence as i64;
            let envelope = Envelope::read(&message.message).ok()?;
            // Messages of another source did not come from this outbox.
            (envelope.source == name.source && is_storable(&envelope.payload)).then_some((envelope, sequence))
        };
        let mut events: Vec<(Envelope, i64)> = messages.into_iter().filter_map(read).collect();
        let ids: Vec<_> = events.iter().map(|(event, _)| event.id).collect();
        let unknown = with_db_timeout(forgotten::unknown_to_outbox(&self.db, &ids)).await?;
        events.retain(|(event, _)| unknown.contains(&event.id));
        let (Some((_, first)), Some((_, last))) = (events.first(), events.last()) else { return Ok(()) };
        *found += with_db_timeout(forgotten::adopt(&self.db, &events)).await? as i64;
        let lost = Lost { first_sequence: *first, last_sequence: *last, events: *found };
        Ok(with_db_timeout(record_loss(&self.db, IncidentKind::OutboxForgot, &name.name, lost)).await?)
    }

    /// Records that the outbox and its stream agree up to now. Only for a generation of the database that was compared.
    ///
    /// # Errors
    /// [`RecallError`]; the next comparison has more to read.
    pub async fn record_position(&self, generation: &Generation) -> Result<(), RecallError> {
        let name = &self.stream.name().name;
        let broker = self.stream.broker();
        let last = broker.stream(name).await?.cached_info().state.last_sequence;
        positions::record(&self.db, broker, OUTBOX, name, last, generation).await
    }

    /// The number of forgotten events whose change is still missing. If none is left, the loss is resolved.
    pub async fn count_open(&self) -> Result<i64, sqlx::Error> {
        let open = with_db_timeout(forgotten::count_open(&self.db)).await?;
        if open == 0 {
            with_db_timeout(resolve_loss(&self.db, IncidentKind::OutboxForgot, &self.stream.name().name)).await?;
        }
        Ok(open)
    }

    async fn has_events(&self) -> Result<bool, sqlx::Error> {
        with_db_timeout(sqlx::query_scalar("SELECT EXISTS (SELECT FROM outbox_events)").fetch_one(&self.db)).await
    }
}

/// Can PostgreSQL store this payload as JSON? It can store every payload that came from an outbox.
fn is_storable(payload: &[u8]) -> bool {
    // Not an escaped backslash before these characters.
    let has_nul = String::from_utf8_lossy(payload).replace(r"\\", "").contains(r"\u0000");
    !has_nul && serde_json::from_slice::<IgnoredAny>(payload).is_ok()
}
