//! The queries and repairs behind `outboxctl`.
//!
//! You need not stop the service for any of them: each function that changes data is safe beside
//! running relays, consumers and other operators. It also records the change in the *audit log*,
//! which is the table `operator_actions`.

mod action;
mod audit;
mod erase;
mod error;
mod history;
mod hooks;
mod ignore;
mod impact;
mod inbox;
mod incidents;
mod list;
mod names;
mod operator;
mod pauses;
mod published;
mod purge;
mod rebuild;
mod repair;
mod replay;
mod republish;
mod resolve;
mod selection;
mod status;
mod stream_messages;
mod stream_status;
mod timeouts;
mod unhandled;

pub use action::{EventAction, RecordedAction, TouchedEvent, action_details, actions};
pub use audit::{
    Audit, Finding, FindingKind, Loss, LossAudit, SubscriptionAudit, audit, audit_losses,
};
pub use erase::{Erased, erase};
pub use error::OperatorError;
pub use history::{InboxState, SequenceRow, ServiceHistory, Subject, history};
pub use hooks::{ExternalStep, external_steps, required_timeouts};
pub use ignore::{IgnoredType, ignore};
pub use impact::{Impact, TypeImpact};
pub use inbox::{
    InboxCount, InboxEvent, InboxFilter, InboxMessage, InboxTable, count_inbox_events,
    inbox_events, inbox_messages, subscriptions,
};
pub use incidents::{Incident, IncidentReport, LostChanges, incidents, resolve_incidents};
pub use list::{EventRow, Filter, State, list};
pub use names::{ensure_aggregate, ensure_own_aggregate, full_name, is_known, stored_spelling};
pub use operator::{DryRun, Operator, TimeBound};
pub use pauses::{Pause, pauses};
pub use published::{not_in_outbox, not_published, published};
pub use purge::{purge, purgeable};
pub use rebuild::{Rebuild, rebuild};
pub use repair::{Repaired, release, requeue};
pub use replay::{Replayed, replay};
pub use republish::{Republished, republish};
pub use resolve::{Resolution, Resolved, resolve, resolve_events};
pub use selection::Selection;
pub use status::{
    BlockedAggregate, CdcStatus, Gap, Lease, MAX_LISTED, NO_HANDLER, ParkedCount, Status,
    SubscriptionCount, status,
};
pub use stream_messages::message_of;
pub use stream_status::{ConsumerStatus, StreamStatus, consumer_status, stream_status};
pub use timeouts::{
    CancelledTimeouts, ScheduledTimeout, TimeoutFilter, cancel_timeouts, scheduled_timeouts,
};
pub use unhandled::{Unhandled, unhandled};

pub use outbox_core::internal::shared::IncidentKind;
pub use outbox_core::internal::shared::OldTransaction;
pub use outbox_core::internal::shared::format_duration;
