//! The readiness probe, which tells whether this instance can store a payment.
//!
//! The service's real work is in a handler. If the probe only read a payment, as a request does, a
//! release whose `INSERT` no longer fits its table would get ready. It would replace every working
//! instance, and would then charge customers without storing their payments. So the probe also runs
//! the statements of a charge, and rolls them back. It never calls the gateway.

use outbox_core::{BoxError, EventContext, Outbox};
use uuid::Uuid;

use crate::charge_intent::{self, NewIntent};
use crate::events::Money;
use crate::orders::OrderCreated;
use crate::outbox::append_since;
use crate::payment::Payment;
use crate::store;

pub async fn run(outbox: Outbox) -> Result<(), BoxError> {
    store::find(outbox.pool(), Uuid::nil()).await?;

    // All ids are new, so the probe waits neither for another instance's probe nor for the repair
    // after a failover.
    let context = EventContext::new("probe");
    let mut tx = outbox.begin_new(&context).await?;
    let order = OrderCreated {
        order_id: Uuid::now_v7(),
        customer_id: Some(Uuid::nil()),
        total: Money {
            amount: 100,
            currency: "EUR".to_owned(),
        },
        payment_method: None,
    };
    // The probe must not depend on the gateway's settings, so it accepts some of its own.
    let fingerprint = format!("probe-{}", order.order_id);
    sqlx::query!(
        "INSERT INTO accepted_gateways (fingerprint, is_sandbox, prepares_charges) VALUES ($1, true, false)",
        fingerprint,
    )
    .execute(&mut *tx)
    .await?;
    let new = NewIntent {
        payment_id: Uuid::now_v7(),
        order: order.clone(),
        position: (order.order_id.to_string(), 1),
        ordered_at: None,
        fingerprint,
    };
    let intent = charge_intent::insert(&mut *tx, &[new]).await?.pop();
    let intent = intent.flatten().ok_or("the charge intent was not stored")?;

    // This payment belongs to a second order. The first order's payment would delete the intent, and
    // PostgreSQL checks no deferred key of a deleted row.
    let id = Uuid::now_v7();
    let mut payment = Payment {
        customer_id: order.customer_id,
        charge_id: Some(format!("probe-{id}")),
        ..Payment::new(id, Uuid::now_v7(), order.total, intent.requested_at)
    };
    payment.capture();
    append_since(&mut tx, &context, &payment, 0)?;
    store::insert(&mut tx, &payment).await?;
    Ok(tx.dry_run().await?)
}
