//! Compares the charges of the payment gateway with the payments: all that the audit and the status know of money.

use std::collections::HashMap;

use serde::Serialize;
use sqlx::{FromRow, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::audit_side::Side;
use crate::error::OperatorError;
use crate::finding::{Audit, FindingKind};
use crate::gateway::{ListedCharge, PaymentGateway};

/// The service that charges.
const SOURCE: &str = "/payment-service";

/// A charge without a payment, whose money the gateway has not returned.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct UnrefundedCharge {
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub amount: i64,
    pub currency: String,
    pub refused_at: String,
    /// Why the last attempt failed.
    pub last_error: Option<String>,
}

/// The charges that payment-service could not refund; none for another service.
pub(crate) async fn unrefunded_charges(db: &PgPool) -> Result<Vec<UnrefundedCharge>, sqlx::Error> {
    if !has_charges(db).await? {
        return Ok(Vec::new());
    }
    sqlx::query_as(UNREFUNDED).fetch_all(db).await
}

/// An older release has no such table.
async fn has_charges(db: &PgPool) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar("SELECT to_regclass('unsettled_charges') IS NOT NULL").fetch_one(db).await
}

/// The service refunds within seconds, unless the gateway does not.
const UNREFUNDED: &str = "
SELECT payment_id, order_id, amount, currency, to_json(refused_at) #>> '{}' AS refused_at, last_error
FROM unsettled_charges
WHERE refused_at IS NOT NULL AND refunded_at IS NULL
  AND (last_error IS NOT NULL OR refused_at < now() - interval '1 minute')
ORDER BY refused_at";

/// What the gateway did for these events and when; nothing for another service than the one that charges.
pub(crate) async fn charge_steps(
    db: &PgPool,
    events: &[Uuid],
) -> Result<Vec<(Uuid, OffsetDateTime, String)>, sqlx::Error> {
    if !has_charges(db).await? {
        return Ok(Vec::new());
    }
    sqlx::query_as(CHARGE_STEPS).bind(events).fetch_all(db).await
}

/// A payment has the id of the event that asked for it.
const CHARGE_STEPS: &str = "
SELECT id, created_at,
       CASE WHEN charge_id IS NULL THEN 'declined: ' || reason ELSE 'took the money: charge ' || charge_id END
FROM payments
WHERE id = ANY ($1)
UNION ALL
SELECT id, updated_at, 'returned the money of charge ' || charge_id
FROM payments
WHERE id = ANY ($1) AND status = 'refunded'
UNION ALL
SELECT payment_id, coalesce(refused_at, requested_at),
       CASE WHEN refused_at IS NULL THEN 'asked for the money, no answer yet'
            ELSE 'may hold money without a payment, not refunded: ' || coalesce(last_error, 'not tried yet') END
FROM unsettled_charges
WHERE payment_id = ANY ($1) AND refunded_at IS NULL";

#[derive(FromRow)]
struct Payment {
    id: Uuid,
    status: String,
    amount: i64,
    currency: String,
    charge_id: String,
}

/// Reports money without a payment. With a gateway that lists its charges, it compares each of them.
pub(crate) async fn compare_charges(
    audit: &mut Audit,
    side: &Side<'_>,
    gateway: Option<&PaymentGateway>,
) -> Result<(), OperatorError> {
    if side.stream.source != SOURCE || !has_charges(side.db).await? {
        return Ok(());
    }
    let service = side.service();
    for charge in unrefunded_charges(side.db).await? {
        let error = charge.last_error.as_deref().unwrap_or("payment-service has not tried yet");
        let detail = format!("{} {} of order {}: {error}", charge.amount, charge.currency, charge.order_id);
        audit.find(FindingKind::ChargeNotRefunded, service, charge.payment_id, detail);
    }
    let Some(gateway) = gateway else { return Ok(()) };
    // The gateway first: a charge that it lists is already in the database.
    let Some(charges) = gateway.charges().await? else {
        audit.note("the payment gateway does not list its charges: they are not compared".to_owned());
        return Ok(());
    };
    audit.count("payment gateway: charges".to_owned(), charges.len() as i64);
    let unsettled: Vec<Uuid> = sqlx::query_scalar(UNSETTLED).fetch_all(side.db).await?;
    let payments: Vec<Payment> = sqlx::query_as(CHARGED_PAYMENTS).fetch_all(side.db).await?;
    let mut payments: HashMap<String, Payment> =
        payments.into_iter().map(|payment| (payment.charge_id.clone(), payment)).collect();
    for charge in charges {
        match payments.remove(&charge.id) {
            Some(payment) => {
                if let Some(difference) = difference(&charge, &payment) {
                    audit.find(FindingKind::ChargeDiffers, service, payment.id, difference);
                }
            }
            None if charge.status == "captured" && !unsettled.contains(&charge.payment_id) => {
                let ListedCharge { id, order_id, amount, currency, .. } = &charge;
                let detail = format!("charge {id}: {amount} {currency} of order {order_id}");
                audit.find(FindingKind::ChargeWithoutPayment, service, charge.payment_id, detail);
            }
            None => {}
        }
    }
    for payment in payments.into_values() {
        let detail = format!("the gateway does not list charge {}", payment.charge_id);
        audit.find(FindingKind::PaymentWithoutCharge, service, payment.id, detail);
    }
    Ok(())
}

fn difference(charge: &ListedCharge, payment: &Payment) -> Option<String> {
    let of_gateway = (&charge.status, charge.amount, &charge.currency);
    let of_payment = (&payment.status, payment.amount, &payment.currency);
    let describe = |(status, amount, currency): (&String, i64, &String)| format!("{status}, {amount} {currency}");
    (of_gateway != of_payment)
        .then(|| format!("the gateway has {}, the payment is {}", describe(of_gateway), describe(of_payment)))
}

const CHARGED_PAYMENTS: &str = "
SELECT id, status, amount, currency, charge_id
FROM payments
WHERE charge_id IS NOT NULL";

/// Their events are still to take effect, or their refund is reported already.
const UNSETTLED: &str = "
SELECT payment_id
FROM unsettled_charges
WHERE refunded_at IS NULL";
