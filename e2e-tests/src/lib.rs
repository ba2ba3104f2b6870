//! The services under test, and what tests and `cargo dev` use to drive and check them.

mod api;
mod auditor;
mod checker;
mod clients;
mod gateway;
mod ledger;
mod nemesis;
mod pair;
mod provider;
mod report;
mod schedule;
pub mod stripe;
mod tally;

pub use api::{Api, Money, Order, Payment, order_body};
pub use auditor::{Auditor, Verdict};
pub use checker::{Checker, Counts};
pub use gateway::{Call, MockGateway, Reply};
pub use ledger::LedgerCharge;
pub use nemesis::run_nemesis;
pub use pair::{DURABLES, Pair, PairBuilder, STREAMS};
pub use provider::Provider;
pub use report::Report;
pub use tally::{Tally, tally};
pub use test_support::{Service, program, workspace};
