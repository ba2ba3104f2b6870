//! Common mistakes with events. Each runs under the fault that exposes it, and so does a shop built
//! on outbox-core.

mod faults;
mod mistakes;
mod parts;
mod plain;
mod process;
mod report;
mod shop;
mod with_outbox_core;

use std::mem::take;

use clap::ValueEnum;
use faults::Fault;
use futures::future::LocalBoxFuture;
use futures::{FutureExt, StreamExt};
use parts::Parts;
pub use report::{Anomaly, Report, Row};
use shop::Shop;
use test_support::Nats;

/// A usual mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Mistake {
    /// Commit the order, then publish its event
    DualWrite,
    /// Publish the event, then commit the order
    PublishFirst,
    /// Commit, then publish with retries
    RetryPublish,
    /// Mark an event as sent, then send it
    MarkBeforeAck,
    /// Acknowledge a message before the commit
    AckBeforeCommit,
    /// Give a message a new id each time it is sent
    NoEventId,
    /// Publish inside the transaction
    PublishInTransaction,
    /// Share an outbox without SKIP LOCKED
    NoSkipLocked,
    /// Remember the highest id that was sent
    HighestId,
    /// Number events with MAX + 1, without a lock
    MaxSequence,
    /// Run parallel relays on a FIFO stream
    ParallelRelays,
    /// Charge for every message that arrives
    NoInbox,
    /// Leave duplicates to the broker
    DuplicateWindow,
    /// Take events in the order of their arrival
    AnyOrder,
    /// Delete an event once the broker has it
    DeleteAtOnce,
    /// Keep every event, and poll without a partial index
    DeleteNever,
    /// Read another service's tables through CDC
    ReadTables,
    /// Start a relay without a supervisor
    UnsupervisedRelay,
}

/// The results of both shops under the same fault. An error means that a run has not finished, for
/// example on an overloaded machine, and says nothing about its shop.
#[derive(Debug)]
pub struct Comparison {
    /// The mistake.
    pub mistake: Mistake,
    /// The shop that makes it.
    pub with_mistake: anyhow::Result<Report>,
    /// The shop built on outbox-core.
    pub with_outbox_core: anyhow::Result<Report>,
}

impl Mistake {
    /// Every mistake.
    pub fn all() -> &'static [Self] {
        Self::value_variants()
    }

    /// The fault that exposes it.
    fn fault(self) -> Fault {
        match self {
            Self::DualWrite => Fault::RequestDiesAfterCommit,
            Self::PublishFirst => Fault::RequestDiesBeforeCommit,
            Self::RetryPublish | Self::MarkBeforeAck | Self::UnsupervisedRelay => Fault::FullStream,
            Self::AckBeforeCommit | Self::AnyOrder => Fault::BillingDies,
            Self::NoEventId | Self::DuplicateWindow => Fault::LateAck,
            Self::PublishInTransaction => Fault::SlowBroker,
            Self::NoSkipLocked | Self::ParallelRelays => Fault::FrozenRelay,
            Self::HighestId => Fault::LateCommit,
            Self::MaxSequence => Fault::TwoRequestsAtOnce,
            Self::NoInbox => Fault::FrozenBilling,
            Self::DeleteAtOnce => Fault::EmptyBroker,
            Self::DeleteNever => Fault::LongHistory,
            Self::ReadTables => Fault::RenamedColumn,
        }
    }

    /// A shop that makes this mistake, and no other.
    fn parts(self) -> Parts {
        let plain = Parts::plain();
        match self {
            Self::DualWrite => plain.with_change_order(mistakes::dual_write::change_order),
            Self::PublishFirst => plain.with_change_order(mistakes::publish_first::change_order),
            Self::RetryPublish => plain.with_change_order(mistakes::retry_publish::change_order),
            Self::MarkBeforeAck => plain.with_relay(mistakes::mark_before_ack::relay),
            Self::AckBeforeCommit => plain.with_consumer(mistakes::ack_before_commit::consume),
            Self::NoEventId => plain.with_relay(mistakes::no_event_id::relay),
            Self::PublishInTransaction => {
                plain.with_change_order(mistakes::publish_in_transaction::change_order)
            }
            Self::NoSkipLocked => plain.with_relay(mistakes::no_skip_locked::relay),
            Self::HighestId => plain.with_relay(mistakes::highest_id::relay),
            Self::MaxSequence => plain.with_change_order(mistakes::max_sequence::change_order),
            Self::ParallelRelays => plain.with_relay(mistakes::parallel_relays::relay),
            Self::NoInbox => plain.with_consumer(mistakes::no_inbox::consume),
            Self::DuplicateWindow => plain.with_consumer(mistakes::duplicate_window::consume),
            Self::AnyOrder => plain.with_consumer(mistakes::any_order::consume),
            Self::DeleteAtOnce => plain.with_relay(mistakes::delete_at_once::relay),
            Self::DeleteNever => plain.with_relay(mistakes::delete_never::relay),
            Self::ReadTables => plain.with_consumer(mistakes::read_tables::consume),
            Self::UnsupervisedRelay => plain.with_relay(mistakes::unsupervised_relay::relay),
        }
    }

    /// The name on the command line, such as `dual-write`.
    pub fn name(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }

    /// A one-line description.
    pub fn title(self) -> String {
        let value = self.to_possible_value();
        value
            .and_then(|value| value.get_help().map(ToString::to_string))
            .unwrap_or_default()
    }

    /// A description of the fault.
    pub fn fault_title(self) -> &'static str {
        self.fault().title()
    }

    /// The code that makes the mistake.
    pub fn file(self) -> String {
        format!(
            "support/mistakes/src/mistakes/{}.rs",
            self.name().replace('-', "_")
        )
    }

    async fn compare(self) -> Comparison {
        let with_mistake = self.parts();
        let with_outbox_core = Parts::with_outbox_core();
        let (with_mistake, with_outbox_core) = tokio::join!(
            run(self.fault(), &with_mistake),
            run(self.fault(), &with_outbox_core)
        );
        Comparison {
            mistake: self,
            with_mistake,
            with_outbox_core,
        }
    }
}

/// How many mistakes run at once. Most of the time, they wait.
const MAX_CONCURRENCY: usize = 9;

/// Compares each mistake with outbox-core. The future is boxed, so that it is compiled only once.
pub fn compare(mistakes: &[Mistake]) -> LocalBoxFuture<'_, Vec<Comparison>> {
    let comparisons = mistakes
        .iter()
        .map(|mistake| mistake.compare().boxed_local());
    futures::stream::iter(comparisons)
        .buffered(MAX_CONCURRENCY)
        .collect()
        .boxed_local()
}

async fn run(fault: Fault, parts: &Parts) -> anyhow::Result<Report> {
    let own_nats = if fault == Fault::EmptyBroker {
        Some(Nats::start().await?)
    } else {
        None
    };
    let mut shop = Shop::open(own_nats).await?;
    fault.inject(&mut shop, parts).await?;
    let measured = take(&mut *shop.measured.lock().await);
    Ok(Report::read(&shop.db, measured).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[ignore = "long drill"]
    async fn a_run_whose_events_are_still_on_their_way_is_not_judged() {
        let gets_no_cpu = async |_: &process::Process| std::future::pending().await;
        let parts = Parts::with_outbox_core().with_consumer(gets_no_cpu);
        let error = run(Fault::RequestDiesAfterCommit, &parts)
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "events are still on their way");
    }
}
