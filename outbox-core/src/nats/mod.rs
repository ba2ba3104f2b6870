//! NATS JetStream: the connection, a service's stream, and the message that carries an event.
//!
//! An application needs only [`Broker`](crate::Broker). The rest is for tools and tests that
//! publish or read messages themselves.

pub(crate) mod broker;
pub(crate) mod message;
pub(crate) mod scan;
pub(crate) mod settings;
pub(crate) mod stream;
pub(crate) mod subject;
mod validate;
pub(crate) mod wire;

pub use self::broker::{BrokerError, REQUEST_TIMEOUT, url_credentials};
pub use self::message::StoredMessage;
pub use self::stream::{Ack, FailureKind, OutboxStream, PublishFailure};
pub use self::wire::{EVENT_ID, MESSAGE_ID, WireError};
pub use crate::event::WireMessage;
