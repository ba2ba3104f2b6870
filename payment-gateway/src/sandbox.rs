//! A provider for development, which runs inside the service and moves no money. You choose the
//! outcome of a charge with the order's amount or its payment method.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use hashlink::LruCache;
use uuid::Uuid;

use super::{
    Charge, ChargeQuery, ChargeRequest, ChargeStatus, Gateway, GatewayError, PreparedCharges,
    RefundRequest,
};

/// The sandbox declines an amount that ends in these digits, such as 513.
const DECLINED_ENDING: i64 = 13;

/// It also declines this payment method, as Stripe does in its test mode.
const DECLINED_METHOD: &str = "pm_card_chargeDeclined";

/// A charge of this amount stays pending for [`PENDING_TIME`], and is then captured.
const PENDING_AMOUNT: i64 = 1414;
const PENDING_TIME: Duration = Duration::from_secs(3);

/// payment-service tells the sandbox's charges from real ones by this prefix.
const ID_PREFIX: &str = "sandbox-";

/// How many charges the sandbox keeps in memory. If the service asks by id for a charge that the
/// sandbox has forgotten, or that another process has made, the sandbox reports that charge as
/// captured.
const CAPACITY: usize = 10_000;

/// A provider for development, which moves no money.
#[derive(Debug)]
pub struct Sandbox {
    charges: Mutex<LruCache<Uuid, Entry>>,
}

#[derive(Debug)]
struct Entry {
    status: ChargeStatus,
    created_at: Instant,
}

#[async_trait]
impl Gateway for Sandbox {
    fn account(&self) -> Vec<&str> {
        Vec::new()
    }

    async fn charge(
        &self,
        request: &ChargeRequest,
        _: &dyn PreparedCharges,
    ) -> Result<Charge, GatewayError> {
        if let Some(charge) = self
            .find(request.payment_id)
            .filter(|charge| charge.status.may_hold_money())
        {
            return Ok(charge);
        }
        let method = request.payment_method.as_ref().map(|method| &*method.0);
        let status = match request.amount {
            _ if method == Some(DECLINED_METHOD) => {
                ChargeStatus::Declined("card_declined".to_owned())
            }
            PENDING_AMOUNT => ChargeStatus::Pending,
            amount if amount % 100 == DECLINED_ENDING => {
                ChargeStatus::Declined("insufficient_funds".to_owned())
            }
            _ => ChargeStatus::Captured,
        };
        self.store(request.payment_id, &status);
        Ok(Charge {
            id: id_of(request.payment_id),
            status,
        })
    }

    async fn look_up(&self, query: &ChargeQuery<'_>) -> Result<Option<Charge>, GatewayError> {
        let id = id_of(query.payment_id);
        if query.charge_id.is_some_and(|known| known != id) {
            return Ok(None);
        }
        let uncached = query.charge_id.map(|_| Charge {
            id,
            status: ChargeStatus::Captured,
        });
        Ok(self.find(query.payment_id).or(uncached))
    }

    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError> {
        // The charge may come from a real provider that the service used before. If the sandbox
        // accepted the refund, the order would count as refunded while that provider keeps the
        // money.
        if request.charge_id != id_of(request.payment_id) {
            return Err(GatewayError::Rejected(
                "the sandbox did not make this charge".to_owned(),
            ));
        }
        let status = match self.find(request.payment_id).map(|charge| charge.status) {
            Some(ChargeStatus::Pending) => ChargeStatus::Declined("cancelled".to_owned()),
            Some(declined @ ChargeStatus::Declined(_)) => declined,
            _ => ChargeStatus::Refunded,
        };
        self.store(request.payment_id, &status);
        Ok(status)
    }

    fn warning(&self) -> Option<&'static str> {
        Some("PAYMENT_GATEWAY_URL is sandbox: it approves payments and moves no money")
    }
}

impl Default for Sandbox {
    fn default() -> Self {
        Self {
            charges: Mutex::new(LruCache::new(CAPACITY)),
        }
    }
}

impl Sandbox {
    fn find(&self, payment_id: Uuid) -> Option<Charge> {
        let mut charges = self.charges();
        let entry = charges.get_mut(&payment_id)?;
        if entry.status == ChargeStatus::Pending && entry.created_at.elapsed() >= PENDING_TIME {
            entry.status = ChargeStatus::Captured;
        }
        Some(Charge {
            id: id_of(payment_id),
            status: entry.status.clone(),
        })
    }

    fn store(&self, payment_id: Uuid, status: &ChargeStatus) {
        self.charges().insert(
            payment_id,
            Entry {
                status: status.clone(),
                created_at: Instant::now(),
            },
        );
    }

    fn charges(&self) -> MutexGuard<'_, LruCache<Uuid, Entry>> {
        self.charges.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn id_of(payment_id: Uuid) -> String {
    format!("{ID_PREFIX}{payment_id}")
}
