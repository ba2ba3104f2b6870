//! The three parts of a shop, each of which a mistake can replace.

use std::ops::RangeInclusive;

use anyhow::Result;
use futures::FutureExt;
use futures::future::LocalBoxFuture;

use super::process::Process;
use super::shop::Shop;
use super::{plain, with_outbox_core};

type Change = dyn for<'a> Fn(&'a Process, i64, &'static str) -> LocalBoxFuture<'a, Result<()>>;
type Loop = dyn for<'a> Fn(&'a Process) -> LocalBoxFuture<'a, Result<()>>;

/// What a shop runs.
pub struct Parts {
    /// Serves a customer: changes an order to a status.
    pub change_order: Box<Change>,
    /// Brings the events of committed changes to the stream.
    pub relay: Box<Loop>,
    /// Charges the customers for the events of the stream.
    pub consume: Box<Loop>,
}

impl Parts {
    pub fn plain() -> Self {
        Self {
            change_order: change(plain::change_order),
            relay: run(plain::relay),
            consume: run(plain::consume),
        }
    }

    pub fn with_outbox_core() -> Self {
        Self {
            change_order: change(with_outbox_core::change_order),
            relay: run(with_outbox_core::relay),
            consume: run(with_outbox_core::consume),
        }
    }

    /// Customers place these orders, one after the other.
    pub async fn place(&self, shop: &Shop, orders: RangeInclusive<i64>) -> Result<()> {
        for order in orders {
            (self.change_order)(&shop.service, order, "placed").await?;
        }
        Ok(())
    }

    pub fn with_change_order(
        self,
        part: impl AsyncFn(&Process, i64, &'static str) -> Result<()> + Copy + 'static,
    ) -> Self {
        Self {
            change_order: change(part),
            ..self
        }
    }

    pub fn with_relay(self, part: impl AsyncFn(&Process) -> Result<()> + Copy + 'static) -> Self {
        Self {
            relay: run(part),
            ..self
        }
    }

    pub fn with_consumer(
        self,
        part: impl AsyncFn(&Process) -> Result<()> + Copy + 'static,
    ) -> Self {
        Self {
            consume: run(part),
            ..self
        }
    }
}

fn change(
    part: impl AsyncFn(&Process, i64, &'static str) -> Result<()> + Copy + 'static,
) -> Box<Change> {
    Box::new(move |process, order, status| {
        async move { part(process, order, status).await }.boxed_local()
    })
}

fn run(part: impl AsyncFn(&Process) -> Result<()> + Copy + 'static) -> Box<Loop> {
    Box::new(move |process| async move { part(process).await }.boxed_local())
}
