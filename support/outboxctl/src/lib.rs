//! What the program `outboxctl` shows of an outbox and an inbox, and what it repairs there.
//!
//! - [`Operator::full_status`], [`Operator::list`] and [`FullHistory::of`] only read.
//! - [`Operator::requeue`], [`Operator::release`] and [`Operator::purge`] repair the outbox.
//! - [`Operator::replay`] publishes events again, and [`Operator::rebuild`] has the relay do so.
//! - [`Operator::accept`] closes a loss that nothing can repair.
//! - [`Operator::recover`] accepts what a database from a backup has forgotten.
//! - [`Operator::dead_letters`], [`Operator::retry`] and [`Operator::discard`] are about the inbox.
//! - [`audit()`] compares everything that two services have sent to each other.
//!
//! Every method that changes data is safe beside running relays, consumers and other operators, and records
//! the change in `operator_actions`.

mod action;
mod audit;
mod audit_flow;
mod audit_rows;
mod audit_side;
mod broker_status;
mod dead_letters;
mod error;
mod finding;
mod full_history;
mod full_status;
mod history;
mod hooks;
mod inbox;
mod list;
mod losses;
mod operator;
pub mod page;
mod parked;
mod problems;
mod published;
mod purge;
pub mod readable;
mod rebuild;
mod recover;
mod repair;
mod replay;
mod request;
mod scope;
mod selection;
mod settle;
mod status;
mod story;
mod stream_messages;
mod stream_status;

pub use action::RecordedAction;
pub use audit::audit;
pub use broker_status::BrokerStatus;
pub use dead_letters::{DeadLetter, DeadLetterContents};
pub use error::{OperatorError, SettingError};
pub use finding::{Audit, Finding, FindingKind};
pub use full_history::{Delivery, EventMessage, FullHistory};
pub use full_status::FullStatus;
pub use history::{InboxRecord, SequenceRow, ServiceHistory};
pub use list::{EventRow, Filter, State};
pub use losses::Incident;
pub use operator::{DryRun, Moment, Operator};
pub use parked::ParkedEvent;
pub use recover::{Recovered, RowBehind};
pub use repair::Repaired;
pub use replay::Resent;
pub use scope::{Scope, TypeScope};
pub use selection::Selection;
pub use service_kit::OldTransaction;
pub use settle::Settled;
pub use status::{BlockedAggregate, Lease, LogReading, ParkedCount, Status};
pub use story::{Place, Step, Story};
pub use stream_messages::MessagePlace;
pub use stream_status::{ConsumerStatus, StreamStatus};
