//! What an operator reads and repairs, as `outboxctl` and its web UI offer it.
//!
//! Each function that changes data is safe beside running relays, consumers and other operators, and records the change in
//! `operator_actions`.

mod action;
mod audit;
mod audit_flow;
mod audit_rows;
mod audit_side;
mod dead_letters;
mod error;
mod finding;
mod history;
mod hooks;
mod incidents;
mod list;
mod operator;
mod parked;
mod published;
mod purge;
mod repair;
mod replay;
mod republish;
mod request;
mod resolve;
mod scope;
mod selection;
mod status;
mod stream_messages;
mod stream_status;

pub use action::{RecordedAction, actions};
pub use audit::audit;
pub use dead_letters::{DeadLetter, DeadLetterContents, Queue, dead_letters, is_finished, open_dead_letters};
pub use error::OperatorError;
pub use finding::{Audit, Finding, FindingKind};
pub use history::{InboxRecord, SequenceRow, ServiceHistory, find, history};
pub use hooks::{ExternalStep, external_steps};
pub use incidents::{Incident, IncidentReport, LostChanges, incidents, resolve_incidents};
pub use list::{EventRow, Filter, State, list};
pub use operator::{DryRun, Moment, Operator};
pub use parked::{ParkedEvent, parked};
pub use published::{not_published, published};
pub use purge::{purge, purgeable};
pub use repair::{Repaired, release, requeue};
pub use replay::{Resent, replay};
pub use republish::{Republished, republish};
pub use request::with_followers;
pub use resolve::{Resolution, Resolved, resolve};
pub use scope::{Scope, TypeScope};
pub use selection::Selection;
pub use status::{BlockedAggregate, Lease, LogReading, ParkedCount, Status, status};
pub use stream_messages::{MessagePlace, message_of};
pub use stream_status::{ConsumerStatus, StreamStatus, consumer_status, stream_status};

pub use crate::gauges::OldTransaction;
pub use crate::incidents::IncidentKind;

mod rebuild;
pub use rebuild::{Rebuild, rebuild};
