//! Decodes what PostgreSQL's plugin `pgoutput` sends about inserts into `outbox_events`.
//!
//! The crate `pg_walstream` does that too, but has 60,000 lines and brings a second crypto library.
//! pgwire-replication handles only the connection, and leaves the rows to this module.
//!
//! The messages: <https://www.postgresql.org/docs/current/protocol-logicalrep-message-formats.html>

use bytes::{Buf, Bytes, TryGetError};

const TABLE: &str = "outbox_events";

/// The object ids of PostgreSQL's types, which are the same in every database. We accept both
/// `text` and `varchar`, and both `integer` and `bigint`, so that CDC keeps working if an
/// administrator changes a column from one to the other.
const TEXT: &[u32] = &[25, 1043];
const INTEGER: &[u32] = &[23, 20];
const UUID: &[u32] = &[2950];
const JSONB: &[u32] = &[3802];
const TIME: &[u32] = &[1184];

/// The columns that the relay reads, each with its possible types.
const COLUMNS: [(&str, &[u32]); 9] = [
    ("event_id", UUID),
    ("aggregate_type", TEXT),
    ("aggregate_id", TEXT),
    ("aggregate_sequence", INTEGER),
    ("event_type", TEXT),
    ("event_version", INTEGER),
    ("payload", JSONB),
    ("headers", JSONB),
    ("created_at", TIME),
];

/// One row's values for `COLUMNS`, in that order and in PostgreSQL's binary format.
pub(crate) type Values = [Bytes; COLUMNS.len()];

/// Why a message cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The table has changed in a way that this release does not know.
    #[error("{TABLE} has no column {0} of the expected type")]
    Column(&'static str),
    /// The message does not have the documented form.
    #[error("PostgreSQL sent a malformed message about {TABLE}")]
    Malformed,
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Malformed
    }
}

/// Decodes the messages of one replication connection.
///
/// An `Insert` message has only values, without the names of their columns. PostgreSQL sends the
/// names in a `Relation` message, before the table's first row and again after each change to the
/// table, so the decoder remembers the latest such message.
#[derive(Debug)]
pub(crate) struct Decoder {
    schema: String,
    relation: Option<Relation>,
}

#[derive(Debug)]
struct Relation {
    relation: u32,
    /// The index of each of `COLUMNS` in a row.
    indexes: [usize; COLUMNS.len()],
}

impl Decoder {
    pub fn new(schema: String) -> Self {
        Self {
            schema,
            relation: None,
        }
    }

    /// Returns the row that `message` inserts; `None` for every other message and every other
    /// table.
    pub fn decode(&mut self, mut message: Bytes) -> Result<Option<Values>, DecodeError> {
        match message.try_get_u8()? {
            b'R' => {
                self.read_relation(&mut message)?;
                Ok(None)
            }
            b'I' => match &self.relation {
                Some(shape) if message.try_get_u32()? == shape.relation => {
                    Ok(Some(shape.read(message)?))
                }
                _ => Ok(None),
            },
            _ => Ok(None),
        }
    }

    fn read_relation(&mut self, message: &mut Bytes) -> Result<(), DecodeError> {
        let relation = message.try_get_u32()?;
        if text_until_nul(message)? != self.schema || text_until_nul(message)? != TABLE {
            return Ok(());
        }
        let _replica_identity = message.try_get_u8()?;
        let mut columns = Vec::new();
        for _ in 0..message.try_get_u16()? {
            let _flags = message.try_get_u8()?;
            columns.push((text_until_nul(message)?, message.try_get_u32()?));
            let _type_modifier = message.try_get_u32()?;
        }
        let mut indexes = [0; COLUMNS.len()];
        for (index, (name, types)) in indexes.iter_mut().zip(COLUMNS) {
            let found = columns
                .iter()
                .position(|column| column.0 == name && types.contains(&column.1));
            *index = found.ok_or(DecodeError::Column(name))?;
        }
        self.relation = Some(Relation { relation, indexes });
        Ok(())
    }
}

impl Relation {
    fn read(&self, mut row: Bytes) -> Result<Values, DecodeError> {
        let _new_row = row.try_get_u8()?;
        let mut columns = Vec::new();
        for _ in 0..row.try_get_u16()? {
            columns.push(binary_value(&mut row)?);
        }
        let mut values = Values::default();
        for (value, index) in values.iter_mut().zip(self.indexes) {
            *value = columns
                .get(index)
                .cloned()
                .flatten()
                .ok_or(DecodeError::Malformed)?;
        }
        Ok(values)
    }
}

/// Reads the next column of `row`, and returns `None` if it is NULL.
fn binary_value(row: &mut Bytes) -> Result<Option<Bytes>, DecodeError> {
    match row.try_get_u8()? {
        b'n' => Ok(None),
        b'b' => {
            let length = row.try_get_u32()? as usize;
            if length > row.len() {
                return Err(DecodeError::Malformed);
            }
            Ok(Some(row.split_to(length)))
        }
        _ => Err(DecodeError::Malformed),
    }
}

fn text_until_nul(message: &mut Bytes) -> Result<String, DecodeError> {
    let end = message
        .iter()
        .position(|byte| *byte == 0)
        .ok_or(DecodeError::Malformed)?;
    let text =
        String::from_utf8(message.split_to(end).to_vec()).map_err(|_| DecodeError::Malformed)?;
    message.advance(1);
    Ok(text)
}
