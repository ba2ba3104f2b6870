//! The reasons for which the library holds a write back, although the database works.

/// Why the library has refused a write. The same write can succeed later.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteRefusal {
    /// The database has restarted or was restored, and no [`Runtime`](crate::Runtime) has compared
    /// the outbox with the stream since. That usually takes a moment.
    #[error("the database is not reconciled with its stream yet")]
    NotReconciled,
    /// The database has lost changes that were already published, and they are not repaired yet.
    /// The text is for your log.
    #[error("{0}")]
    LostChanges(String),
    /// The other instances of your service use another database, or this process has not asked
    /// them yet.
    #[error(
        "this process takes no writes while the service's other instances may use another database"
    )]
    SecondDatabase,
    /// Other transactions have used up the
    /// [connection limit](crate::Outbox::with_connection_limit) for as long as the pool's acquire
    /// timeout.
    #[error("too many transactions are open")]
    Busy,
}

impl WriteRefusal {
    /// Returns the refusal if one of the library's SQL functions has raised `error`.
    pub(crate) fn raised_in(error: &sqlx::Error) -> Option<Self> {
        let error = error.as_database_error()?;
        match &*error.code()? {
            "OB001" => Some(Self::NotReconciled),
            "OB002" => Some(Self::LostChanges(error.message().to_owned())),
            _ => None,
        }
    }
}
