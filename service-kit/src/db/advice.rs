//! Adds the usual cure to the errors that a first set-up of a database runs into.

use std::io::ErrorKind;

use outbox_core::SetupError;
use outbox_core::telemetry::error_chain;
use sqlx::migrate::MigrateError;

/// The error with its causes, followed by advice if the error is a common one.
pub(crate) fn explain(error: &SetupError) -> String {
    let advice = match error {
        SetupError::NotMigrated(_) => Some("run this program's migrate command, or set MIGRATE=on"),
        SetupError::Database(cause)
        | SetupError::Migrate(
            MigrateError::Execute(cause) | MigrateError::ExecuteMigration(cause, _),
        ) => advice(cause),
        _ => None,
    };
    match advice {
        Some(advice) => format!("{}; {advice}", error_chain(error)),
        None => error_chain(error),
    }
}

fn advice(error: &sqlx::Error) -> Option<&'static str> {
    const TLS: &str = "check sslmode and sslrootcert in DATABASE_URL";
    Some(match error {
        // rustls reports a certificate that it refuses as an I/O error.
        sqlx::Error::Io(error) if error.kind() == ErrorKind::InvalidData => TLS,
        sqlx::Error::Io(error) if error.kind() == ErrorKind::NotFound => {
            "check that each file or socket that DATABASE_URL names exists"
        }
        sqlx::Error::Io(_) => {
            "check that PostgreSQL runs at the host and port in DATABASE_URL (in a container, localhost is the container itself)"
        }
        sqlx::Error::Protocol(_) => "check that the port in DATABASE_URL is PostgreSQL's",
        sqlx::Error::Tls(_) => TLS,
        // https://www.postgresql.org/docs/current/errcodes-appendix.html
        sqlx::Error::Database(error) => match &*error.code()? {
            "28P01" => {
                "check the role and the password in DATABASE_URL, and write a % in the password as %25"
            }
            "3D000" => {
                "create the database with CREATE DATABASE, or correct its name in DATABASE_URL"
            }
            "42P10" => {
                "if this database is being restored, wait until the restore has created its keys"
            }
            "42501" if error.message().contains("row-level security") => {
                "a migration has no tenant, so give its role BYPASSRLS, or see docs/rare/without-bypassrls.md"
            }
            "42501" => {
                "the role that migrates must own the database or its schema, and every other role needs the privileges in grants.sql"
            }
            _ => return None,
        },
        _ => return None,
    })
}
