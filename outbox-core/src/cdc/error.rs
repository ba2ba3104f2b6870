//! Why the WAL cannot be read, and what an operator can change.

use pgwire_replication::PgWireError;

use super::decode::DecodeError;

/// Why the WAL cannot be read. Polling publishes every event meanwhile.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// Another relay of this outbox reads the WAL.
    #[error("another relay reads the write-ahead log")]
    Taken,
    /// PostgreSQL refused the connection, the slot or the stream, or it ended the stream.
    #[error("{source}{}", advice(.source))]
    Replication {
        /// PostgreSQL's reason, or the client's.
        #[from]
        source: PgWireError,
    },
    /// The outbox has no publication, and the role of the relay cannot create it.
    #[error("the outbox has no publication; the owner of its tables must run: {statement}")]
    NoPublication {
        /// The SQL statement that creates the publication.
        statement: String,
        /// The error that the relay got when it ran the statement.
        source: sqlx::Error,
    },
    /// The publication would omit events.
    #[error("publication {name}: {problem}; change it, or create another one for this table")]
    IncompatiblePublication {
        /// The name of the publication.
        name: String,
        /// The required change.
        problem: String,
    },
    /// A query failed or timed out.
    #[error("the database of the outbox cannot be read")]
    Database(#[from] sqlx::Error),
    /// A message about the outbox cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The reader has created a slot, but the outbox's database does not have it. So the
    /// replication connection must lead to another database.
    #[error("REPLICATION_URL does not lead to the database at DATABASE_URL")]
    OtherDatabase,
    /// PostgreSQL would take the relay for a standby, and confirm commits that no standby has.
    #[error(
        "synchronous_standby_names includes the relay: list each standby by name in that setting, and do not use *"
    )]
    Standby,
    /// The reader's slot is gone. PostgreSQL drops the slot of a relay that is frozen, and after a
    /// failover the new primary does not have the slot.
    #[error(
        "the replication slot is gone: the relay was silent for too long, or PostgreSQL failed over"
    )]
    SlotGone,
    /// The slot retained more of the WAL than the settings allow.
    #[error(
        "the replication slot retained {retained} bytes of the write-ahead log; the limit is {limit}"
    )]
    RetentionLimit {
        /// What the slot retained, in bytes.
        retained: i64,
        /// The limit, in bytes.
        limit: i64,
    },
}

impl WalError {
    /// The label of this failure in the metrics.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::Taken | Self::Replication { .. } | Self::SlotGone => "refused",
            Self::NoPublication { .. } | Self::IncompatiblePublication { .. } => "unpublished",
            Self::Database(_) => "database",
            Self::Decode(_) => "table",
            Self::OtherDatabase => "address",
            Self::Standby => "standby",
            Self::RetentionLimit { .. } => "size",
        }
    }
}

/// The remedy for a known PostgreSQL error.
fn advice(error: &PgWireError) -> &'static str {
    let error = error.to_string();
    let remedies = [
        (
            "wal_level",
            "; set wal_level = logical and restart PostgreSQL",
        ),
        (
            "SQLSTATE 42501",
            "; run: ALTER ROLE <the role of REPLICATION_URL> REPLICATION",
        ),
        (
            "SQLSTATE 53400",
            "; drop an unused slot or raise max_replication_slots",
        ),
        ("max_wal_senders", "; raise max_wal_senders"),
        (
            "tls-rustls",
            "; this build has no TLS for REPLICATION_URL: build with the feature wal-tls, or set sslmode=disable",
        ),
        (
            "auth method code: 5",
            "; the server asks for an MD5 password, which CDC cannot send: set the password of \
             REPLICATION_URL's role again, with password_encryption = 'scram-sha-256'",
        ),
        (
            "message too large",
            "; polling marks an event of more than 8 MiB as failed, and the reader starts again",
        ),
        (
            "SQLSTATE 57014",
            "; a transaction that began before the reader is still open",
        ),
    ];
    remedies
        .iter()
        .find(|(sign, _)| error.contains(sign))
        .map_or("", |(_, advice)| advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_an_md5_password_names_the_remedy() {
        let refusal = PgWireError::Auth("unsupported auth method code: 5".to_owned());
        let error = WalError::from(refusal).to_string();
        assert!(
            error.contains("MD5") && error.contains("scram-sha-256"),
            "{error}"
        );
    }
}
