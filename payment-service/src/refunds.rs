//! Returns the money of charges that have no payment.

use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use outbox_core::{Backoff, error_chain, with_db_timeout};
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;

use crate::gateway::{ChargeOutcome, Gateway, GatewayError};
use crate::unsettled::{self, RefusedCharge};
use crate::{SERVICE, orders};

/// How many charges are refunded side by side.
const WIDTH: usize = 16;

/// Refunds every charge whose event will not take effect.
///
/// Several instances may refund the same charge: they use the same keys, so that the gateway refunds it once.
#[derive(Debug)]
pub struct Refunds {
    db: PgPool,
    gateway: Gateway,
}

impl Refunds {
    /// Refunds the charges in `db` through `gateway`.
    pub fn new(db: PgPool, gateway: Gateway) -> Self {
        Self { db, gateway }
    }

    /// Refunds until `shutdown`. A charge that cannot be refunded stays on record, and is tried again.
    pub async fn run(self, interval: Duration, shutdown: CancellationToken) {
        let backoff = Backoff { base: interval, max: 12 * interval };
        let refunding = async {
            let mut failures = 0;
            loop {
                match self.run_once().await {
                    Ok(0) => failures = 0,
                    Ok(_) => failures += 1,
                    Err(error) => tracing::debug!(error = error_chain(&error), "refunds wait for the database"),
                }
                tokio::time::sleep(backoff.delay(failures + 1)).await;
            }
        };
        shutdown.run_until_cancelled(refunding).await;
    }

    /// Tries to refund each refused charge once. Returns how many are left.
    ///
    /// # Errors
    /// The database's. Call it again: the gateway refunds no charge twice.
    pub async fn run_once(&self) -> Result<usize, sqlx::Error> {
        with_db_timeout(unsettled::refuse(&self.db, SERVICE, &orders::stream().source)).await?;
        let refused = with_db_timeout(unsettled::refused(&self.db)).await?;
        let refunding: Vec<_> = refused.iter().map(|refused| self.refund(refused)).collect();
        let is_settled: Vec<bool> = stream::iter(refunding).buffer_unordered(WIDTH).try_collect().await?;
        let left = is_settled.iter().filter(|is_settled| !**is_settled).count();
        metrics::gauge!(crate::metrics::UNREFUNDED_CHARGES).set(left as f64);
        Ok(left)
    }

    /// Returns whether the gateway holds no money of this charge any more.
    async fn refund(&self, refused: &RefusedCharge) -> Result<bool, sqlx::Error> {
        let RefusedCharge { charge, charge_key, refund_key, .. } = refused;
        let (payment_id, order_id) = (charge.payment_id, charge.order_id);
        let refunded = match self.find_charge(refused).await {
            Ok(None) => {
                with_db_timeout(unsettled::close(&self.db, payment_id, *charge_key)).await?;
                return Ok(true);
            }
            Ok(Some(charge_id)) => {
                if !with_db_timeout(unsettled::keep_charge_id(&self.db, *charge_key, &charge_id)).await? {
                    return Ok(true);
                }
                self.gateway.refund(*refund_key, &charge.refund(charge_id)).await
            }
            Err(error) => Err(error),
        };
        match &refunded {
            Ok(()) => tracing::warn!(event_id = %payment_id, %order_id, "a charge without a payment is refunded"),
            Err(error) => tracing::error!(
                event_id = %payment_id, %order_id, error = error_chain(error),
                "a charge without a payment is not refunded yet; the service tries again"
            ),
        }
        with_db_timeout(unsettled::record_refund(&self.db, *refund_key, refunded.as_ref().err())).await?;
        Ok(refunded.is_ok())
    }

    /// The gateway's id of the charge; `None` if it holds no money of it.
    async fn find_charge(&self, refused: &RefusedCharge) -> Result<Option<String>, GatewayError> {
        if refused.charge_id.is_some() {
            return Ok(refused.charge_id.clone());
        }
        // The service may have died before it learned whether there is a charge, and its id. The same key tells.
        match self.gateway.charge(refused.charge_key, &refused.charge).await {
            Ok(ChargeOutcome::Captured { charge_id }) => Ok(Some(charge_id)),
            Ok(ChargeOutcome::Declined { .. }) => Ok(None),
            Err(error) if error.is_final() => Ok(None),
            Err(error) => Err(error),
        }
    }
}
