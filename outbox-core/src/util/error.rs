//! Errors in messages.

use std::error::Error;

use sqlx::error::DatabaseError;

/// Formats an error and its sources on one line, without repetitions and without the source line
/// that sqlx appends.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let reason = error.to_string();
        if !text.contains(&reason) {
            text = format!("{text}: {reason}");
        }
        if let Some(db_error) = error.downcast_ref::<Box<dyn DatabaseError>>() {
            text = text.replace(&reason, db_error.message());
        }
        cause = error.source();
    }
    text
}
