//! A handler that records its effects, and fails as each event instructs it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt;
use outbox_core::{DomainEvent, ExternalHandler, HandlerError, Received, Transaction};
use serde::Deserialize;
use sqlx::Connection;
use tokio::sync::Notify;
use uuid::Uuid;

/// An ack wait, and thus a lease, that `CallSlowly` outlasts. The consumer extends an ack deadline
/// after a third of this time, so the machine may pause for three seconds.
pub const SHORT_ACK_WAIT: Duration = Duration::from_secs(5);

/// Writes a row for each event it is given, and fails where the event says so.
#[derive(Default, Clone)]
pub struct Recorder {
    pub calls: Arc<AtomicUsize>,
    /// Makes every call fail.
    pub is_dependency_down: Arc<AtomicBool>,
    /// Completes one `CallUntilReleased`.
    pub released: Arc<Notify>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Instruction {
    Apply,
    FailToApply,
    FailToCall,
    RejectWhenApplied,
    RejectWhenCalled,
    Panic,
    CallSlowly,
    AskForAPause,
    CallUntilReleased,
    QueryUnavailableDatabase,
    IgnoreFailedStatement,
    CancelASavepoint,
}

#[derive(Debug, thiserror::Error)]
#[error("the instruction says: fail")]
struct InstructedFailure;

impl DomainEvent for Instruction {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "ThingHappened";
}

impl ExternalHandler<Instruction> for Recorder {
    type Output = ();

    async fn call(
        &self,
        Received { data: event, .. }: &Received<Instruction>,
    ) -> Result<(), HandlerError> {
        // Before the count, so that a test which has seen the call can release it.
        let released = self.released.notified();
        self.calls.fetch_add(1, Ordering::SeqCst);
        if self.is_dependency_down.load(Ordering::SeqCst) {
            return Err(HandlerError::Unavailable(InstructedFailure.into()));
        }
        match event {
            Instruction::FailToCall => Err(outbox_core::BoxError::from(InstructedFailure).into()),
            Instruction::RejectWhenCalled => {
                Err(HandlerError::Reject("rejected by the call".into()))
            }
            Instruction::QueryUnavailableDatabase => {
                Err(anyhow::Error::from(sqlx::Error::PoolTimedOut).into())
            }
            Instruction::AskForAPause => Err(HandlerError::RetryAfter(
                Duration::from_mins(10),
                InstructedFailure.into(),
            )),
            Instruction::CallSlowly => {
                tokio::time::sleep(SHORT_ACK_WAIT + Duration::from_secs(1)).await;
                Ok(())
            }
            Instruction::CallUntilReleased => {
                released.await;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        Received {
            envelope,
            data: event,
            ..
        }: &Received<Instruction>,
        (): &(),
    ) -> Result<(), HandlerError> {
        let insert = sqlx::query(
            "INSERT INTO effects (event_id, aggregate_id, sequence) VALUES ($1, $2, $3)",
        );
        insert
            .bind(envelope.id)
            .bind(envelope.aggregate.key.parse::<Uuid>().ok())
            .bind(envelope.sequence)
            .execute(&mut **tx)
            .await?;
        match event {
            Instruction::FailToApply => return Err(InstructedFailure.into()),
            Instruction::RejectWhenApplied => {
                return Err(HandlerError::Reject("rejected by the handler".into()));
            }
            Instruction::Panic => panic!("told to panic"),
            Instruction::CancelASavepoint => {
                // As a timeout does that ends at this moment. If the reply is there already,
                // nothing is cancelled.
                while tx.begin().now_or_never().is_some() {}
            }
            Instruction::IgnoreFailedStatement => {
                let _ = sqlx::query("SELECT 1 / 0").execute(&mut **tx).await;
            }
            _ => {}
        }
        Ok(())
    }
}
