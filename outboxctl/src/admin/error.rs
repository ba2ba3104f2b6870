//! The error type of all operator commands.

use std::time::Duration;

use outbox_core::nats::PublishFailure;
use outbox_core::telemetry::error_chain;
use outbox_core::{BrokerError, SetupError, WireError};
use uuid::Uuid;

/// Why an operator's command failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OperatorError {
    /// A database is unreachable, or it refused a statement.
    #[error("{}", reason(.0))]
    Database(sqlx::Error),
    /// An error to which [`Operator::context`](super::Operator::context) has added the database
    /// that it came from.
    #[error("{database}: {reason}")]
    NamedDatabase {
        /// The setting, the name of the database, and its host and port.
        database: String,
        /// What is wrong.
        reason: String,
    },
    /// Two settings that should name different services lead to the same one.
    #[error("{one} and {other} both lead to {service}: name the database of the other service")]
    SameService {
        /// The first setting.
        one: String,
        /// The second setting.
        other: String,
        /// The service.
        service: String,
    },
    /// The broker is unreachable, or it refused a request.
    #[error("{}", broker_problem(.0))]
    Broker(#[from] BrokerError),
    /// No service has migrated this database.
    #[error("the database has no outbox")]
    NoOutbox,
    /// The command could give wrong results on this database, because its migrations do not match
    /// this release, or because its pooler loses prepared statements.
    #[error("{0}")]
    Unsupported(String),
    /// No service that publishes has ever run on this database.
    #[error(
        "the database does not name its service, because no service that publishes events has started on it"
    )]
    NoSource,
    /// The outbox has no such event.
    #[error("event {0} is not in this outbox")]
    NoEvent(Uuid),
    /// No broker will ever accept this row as a message.
    #[error("event {event_id} cannot be sent")]
    Unsendable {
        /// The event.
        event_id: Uuid,
        /// What is wrong with its row.
        source: WireError,
    },
    /// The stream did not accept an event.
    #[error("event {event_id} was not published")]
    NotPublished {
        /// The event.
        event_id: Uuid,
        /// The broker's reason.
        source: PublishFailure,
    },
    /// The subscription is mistyped, or belongs to another service. Nothing was changed.
    #[error("this service has no subscription {name}; it has: {}", listed(known))]
    NoSubscription {
        /// What the operator has typed.
        name: String,
        /// The subscriptions of this service.
        known: Vec<String>,
    },
    /// The input is invalid, or a precondition does not hold. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// A server stopped responding.
    #[error("timed out after {}", super::format_duration(*.0))]
    TimedOut(Duration),
}

impl From<sqlx::Error> for OperatorError {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error)
    }
}

impl From<SetupError> for OperatorError {
    fn from(error: SetupError) -> Self {
        match error {
            SetupError::Database(error) => Self::Database(error),
            error => Self::Unsupported(error_chain(&error)),
        }
    }
}

fn listed(names: &[String]) -> String {
    match names {
        [] => "none".to_owned(),
        names => names.join(", "),
    }
}

fn reason(error: &sqlx::Error) -> String {
    match error {
        sqlx::Error::Database(db_error) => match db_error.code().as_deref() {
            // No such table or column.
            Some("42P01" | "42703") => format!(
                "{} (an older release may have migrated this database)",
                db_error.message()
            ),
            _ => db_error.message().to_owned(),
        },
        sqlx::Error::PoolTimedOut => "no connection in time".to_owned(),
        error => error_chain(error),
    }
}

/// Names the setting, because a command most often finds no broker when that setting is missing.
fn broker_problem(error: &BrokerError) -> String {
    match error {
        BrokerError::NotConnected { .. } => format!("NATS_URL: {error}"),
        _ => error.to_string(),
    }
}
