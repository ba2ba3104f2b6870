//! Classifies database errors by their cause.
//!
//! Whoever handles an error needs to know whether the database or the work is at fault. After an
//! outage or a lock timeout the same work can succeed, but a value that violates a constraint will
//! probably be refused again.

use std::error::Error;

use sqlx::error::DatabaseError;
use sqlx::postgres::{PgDatabaseError, PgSeverity};

use super::WriteRefusal;

/// The SQLSTATE of a statement that a timeout or another session has cancelled.
const CANCELLED: &str = "57014";

/// The cause of a database error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DbErrorClass {
    /// A type or a constraint refuses the values, or a row cannot be decoded.
    Data,
    /// A table, a privilege, a cached plan or a setting is missing or stale, or the database is
    /// read-only. The problem may be limited to this session, so another connection may work.
    Session,
    /// A lock or a statement timed out, or the transaction was a deadlock's victim.
    Contention,
    /// The server is unreachable or out of resources.
    Unavailable,
    /// The library refused the write, for one of three reasons: the database has not been compared
    /// with its stream since a restart or a restore, the database has lost changes of the
    /// aggregate, or the service's other instances use another database.
    WriteBarrier,
    /// Anything else, such as the exception of a trigger.
    Other,
}

impl DbErrorClass {
    /// Classifies the `WriteRefusal` or the `sqlx::Error` among `error` and its sources. Returns
    /// `None` if there is neither.
    pub fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        use sqlx::Error as E;
        match find(error) {
            Some(WriteRefusal::Busy) => return Some(Self::Unavailable),
            Some(_) => return Some(Self::WriteBarrier),
            None => {}
        }
        Some(match find(error)? {
            E::Database(error) => Self::of_sqlstate(&error.code().unwrap_or_default()),
            E::RowNotFound | E::Encode(_) | E::Decode(_) | E::ColumnDecode { .. } => Self::Data,
            E::Io(_)
            | E::Tls(_)
            | E::Protocol(_)
            | E::PoolTimedOut
            | E::PoolClosed
            | E::WorkerCrashed => Self::Unavailable,
            _ => Self::Other,
        })
    }

    /// Returns true if the fault is known to lie with the database and not with the work, so that
    /// the same work may succeed later.
    pub fn is_transient(self) -> bool {
        !matches!(self, Self::Data | Self::Other)
    }

    /// Returns true if the server has closed the connection, so that another connection may work. A
    /// timeout does not count.
    pub fn is_closed_connection(error: &(dyn Error + 'static)) -> bool {
        match find(error) {
            Some(sqlx::Error::Io(error)) => error.kind() != std::io::ErrorKind::TimedOut,
            // The codes for a shutdown, the crash of another session, and `idle_session_timeout`.
            Some(sqlx::Error::Database(error)) => {
                matches!(error.code().as_deref(), Some("57P01" | "57P02" | "57P05"))
            }
            _ => false,
        }
    }

    /// Classifies an SQLSTATE, whose first two characters name its class. The codes are listed in
    /// <https://www.postgresql.org/docs/current/errcodes-appendix.html>.
    fn of_sqlstate(code: &str) -> Self {
        match (code, code.get(..2).unwrap_or_default()) {
            // not_null_violation. The data need not be at fault, because a newer migration may have
            // added a column that this release does not fill.
            ("23502", _) => Self::Other,
            // 25P02 is in_failed_sql_transaction: the caller ignored a failed statement, so the
            // work is at fault.
            ("25P02", _) | (_, "22" | "23") => Self::Data,
            (CANCELLED, _) | (_, "40" | "55") => Self::Contention,
            (_, "08" | "53" | "57" | "58") => Self::Unavailable,
            (_, "0A" | "0L" | "0P" | "25" | "26" | "28" | "34" | "3D" | "3F" | "42" | "XX") => {
                Self::Session
            }
            // The library's own SQL functions raise this class.
            (_, "OB") => Self::WriteBarrier,
            _ => Self::Other,
        }
    }
}

/// Returns true if the application or the database has refused some of a transaction's work, so that
/// nothing has committed and the rest of the work may succeed without that part.
pub(crate) fn is_refusal(error: &(dyn Error + 'static)) -> bool {
    match DbErrorClass::of(error) {
        Some(DbErrorClass::Unavailable) => false,
        // Only lost changes concern a single aggregate.
        Some(DbErrorClass::WriteBarrier) => {
            matches!(find(error), Some(WriteRefusal::LostChanges(_)))
        }
        _ => server_error(error).is_none_or(proves_rollback),
    }
}

/// Returns true if a `COMMIT` with this error has certainly rolled back. A cancel proves nothing, because
/// PostgreSQL can raise it while it logs the duration of a commit that has succeeded.
pub(crate) fn is_rollback(error: &sqlx::Error) -> bool {
    server_error(error).is_some_and(|error| proves_rollback(error) && error.code() != CANCELLED)
}

/// A `FATAL` error, a connection's error and an internal error prove nothing, because a pooler sends
/// those when it loses its server, even after the commit.
fn proves_rollback(error: &PgDatabaseError) -> bool {
    error.severity() == PgSeverity::Error
        && DbErrorClass::of_sqlstate(error.code()) != DbErrorClass::Unavailable
        && !error.code().starts_with("XX")
}

/// Returns true for a lock timeout, and for a cancel that may be one. A statement can wait twice for one
/// row, and if its timer fires between the two waits, PostgreSQL reports a cancel by the user.
pub(crate) fn may_be_lock_timeout(error: &(dyn Error + 'static)) -> bool {
    server_error(error).is_some_and(|error| match error.code() {
        // `NOWAIT` fails with the same SQLSTATE, but in another routine of the server.
        "55P03" => error.routine() == Some("ProcessInterrupts"),
        CANCELLED => !error.message().contains("statement timeout"),
        _ => false,
    })
}

/// Returns true if a migration has changed the result type of a prepared statement. Such a
/// statement keeps failing for as long as its connection lives.
///
/// The SQLSTATE is only the general `feature_not_supported`, so we recognise the error by the
/// server routine that raised it, as PostgreSQL's JDBC driver does.
pub(crate) fn is_stale_plan(error: &(dyn Error + 'static)) -> bool {
    server_error(error).is_some_and(|error| error.routine() == Some("RevalidateCachedQuery"))
}

/// Returns the server's error among the sources of `error`. It is there even if
/// `#[error(transparent)]` has left the `sqlx::Error` out.
fn server_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a PgDatabaseError> {
    find::<Box<dyn DatabaseError>>(error)?.try_downcast_ref()
}

/// Returns the first `E` among `error` and its sources.
fn find<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    std::iter::successors(Some(error), |error| (*error).source())
        .find_map(|error| error.downcast_ref())
}
