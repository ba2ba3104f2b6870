//! The services under test, and what tests and `cargo dev` use to drive and check them.

mod api;
mod auditor;
mod checker;
mod clients;
mod gateway;
mod ledger;
mod localstripe;
mod nemesis;
mod pair;
mod provider;
mod report;
mod schedule;
mod stripe;
mod stripe_account;
mod tally;

pub use api::{Api, Money, Order, Payment};
pub use auditor::{Auditor, Verdict};
pub use checker::{Checker, Counts};
pub use gateway::{Call, MockGateway, Reply};
pub use ledger::LedgerCharge;
pub use localstripe::LocalStripe;
pub use nemesis::run_nemesis;
pub use pair::{DURABLES, Pair, PairBuilder, STREAMS};
pub use report::Report;
pub use stripe::{
    FakeStripe, Step, StripeCall, StripeReply, TimedChange, WEBHOOK_SECRET, send_webhook,
};
pub use stripe_account::StripeIntent;
pub use tally::{Tally, tally};
pub use test_support::{Service, program, workspace};
