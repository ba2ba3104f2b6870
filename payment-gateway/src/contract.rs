//! What every implementation of [`Gateway`] must do, as a function for the provider's test.

use std::assert_matches;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::{
    Charge, ChargeQuery, ChargeRequest, ChargeStatus, Gateway, GatewayError, PaymentMethod,
    PreparedCharges, RefundRequest,
};

/// How long a refund or a cancellation may take to show in a look-up.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(30);

/// An amount in euro cents and a payment method for each outcome, as the provider's test mode has them.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// A charge that takes the money at once.
    pub captured: (i64, &'a str),
    /// A charge that is declined at once.
    pub declined: (i64, &'a str),
    /// A charge that stays pending for some seconds at least.
    pub pending: (i64, &'a str),
}

/// Charges, looks up, refunds and cancels, so give `gateway` a test account. Fails with the error of
/// a call that must succeed.
///
/// # Panics
/// If a result breaks the contract.
pub async fn assert_contract(
    gateway: &dyn Gateway,
    inputs: Inputs<'_>,
) -> Result<(), GatewayError> {
    let unknown = gateway.look_up(&unrecorded(Uuid::now_v7())).await?;
    assert_eq!(unknown, None, "an unknown payment has no charge");
    assert_captured(gateway, new_request(inputs.captured)).await?;

    let request = new_request(inputs.declined);
    let declined = gateway.charge(&request, &FirstCharge::default()).await?;
    assert_matches!(&declined.status, ChargeStatus::Declined(reason) if !reason.is_empty());
    // A provider may forget the reason when the charge is cancelled.
    for query in queries(&request, &declined) {
        let found = gateway.look_up(&query).await?;
        assert_matches!(found, Some(Charge { ref id, status: ChargeStatus::Declined(_) }) if *id == declined.id);
    }

    let request = new_request(inputs.pending);
    let pending = gateway.charge(&request, &FirstCharge::default()).await?;
    assert_eq!(pending.status, ChargeStatus::Pending);
    assert_current(gateway, &request, &pending).await?;
    let status = refund(gateway, &request, &pending.id).await?;
    // The cancellation may finish later, but one that is reported as finished must show at once.
    if !status.may_hold_money() {
        let found = gateway.look_up(&queries(&request, &pending)[0]).await?;
        assert_matches!(found, Some(ref charge) if !charge.status.may_hold_money());
    }
    await_no_money(gateway, &request, &pending).await
}

async fn assert_captured(
    gateway: &dyn Gateway,
    mut request: ChargeRequest,
) -> Result<(), GatewayError> {
    let prepared = FirstCharge::default();
    let captured = gateway.charge(&request, &prepared).await?;
    request.prepared_id = prepared.0.get().cloned();
    assert_eq!(captured.status, ChargeStatus::Captured);
    assert_current(gateway, &request, &captured).await?;
    let repeat = gateway.charge(&request, &prepared).await?;
    assert_eq!(repeat, captured, "a repeat makes no second charge");
    assert_current(gateway, &request, &captured).await?;

    // A provider with one step must find a charge whose response was lost.
    if request.prepared_id.is_none() {
        let query = ChargeQuery::recorded(request.payment_id, None);
        assert_eq!(gateway.look_up(&query).await?.as_ref(), Some(&captured));
    }

    let accepted = refund(gateway, &request, &captured.id).await?;
    assert_matches!(
        accepted,
        ChargeStatus::Refunded | ChargeStatus::RefundPending
    );
    await_no_money(gateway, &request, &captured).await?;
    let again = refund(gateway, &request, &captured.id).await;
    assert_matches!(
        again,
        Ok(ChargeStatus::Refunded) | Err(GatewayError::Rejected(_))
    );
    let refunded = Charge {
        status: ChargeStatus::Refunded,
        ..captured
    };
    assert_current(gateway, &request, &refunded).await?;

    let foreign = refund(gateway, &request, "pi_unknown").await;
    assert!(
        foreign.is_err(),
        "a charge of another gateway is not refunded"
    );
    let query = ChargeQuery::recorded(request.payment_id, Some("pi_unknown"));
    assert_eq!(gateway.look_up(&query).await?, None, "nor is it found");

    let since = OffsetDateTime::now_utc() - Duration::from_hours(1);
    let mut cursor = None;
    while let Some(page) = gateway.list(since, cursor.as_deref()).await? {
        if let Some(listed) = page
            .charges
            .iter()
            .find(|it| it.payment_id == request.payment_id)
        {
            assert_eq!(
                (&listed.charge, listed.order_id),
                (&refunded, request.order_id)
            );
            assert_eq!((listed.amount, &*listed.currency), (request.amount, "EUR"));
            break;
        }
        assert!(page.next.is_some(), "the list has the charge");
        cursor = page.next;
    }
    Ok(())
}

/// Keeps the first charge that a provider prepares, as the service's charge intent does.
#[derive(Debug, Default)]
pub struct FirstCharge(OnceLock<String>);

#[async_trait]
impl PreparedCharges for FirstCharge {
    async fn choose(&self, _: Uuid, charge_id: &str) -> Result<String, GatewayError> {
        Ok(self.0.get_or_init(|| charge_id.to_owned()).clone())
    }
}

/// Returns a request with new ids, for an amount in euro cents and a payment method.
pub fn new_request((amount, method): (i64, &str)) -> ChargeRequest {
    ChargeRequest {
        payment_id: Uuid::now_v7(),
        order_id: Uuid::now_v7(),
        customer_id: Some(Uuid::new_v4()),
        payment_method: Some(PaymentMethod(method.to_owned())),
        amount,
        currency: "EUR".to_owned(),
        prepared_id: None,
    }
}

/// Asks for a refund of the charge with this `id`, under a new idempotency key.
pub async fn refund(
    gateway: &dyn Gateway,
    charge: &ChargeRequest,
    id: &str,
) -> Result<ChargeStatus, GatewayError> {
    let request = RefundRequest {
        key: Uuid::new_v4(),
        payment_id: charge.payment_id,
        order_id: charge.order_id,
        charge_id: id.to_owned(),
        amount: charge.amount,
        currency: charge.currency.clone(),
    };
    gateway.refund(&request).await
}

async fn await_no_money(
    gateway: &dyn Gateway,
    request: &ChargeRequest,
    charge: &Charge,
) -> Result<(), GatewayError> {
    let query = ChargeQuery::recorded(request.payment_id, Some(&charge.id));
    let started_at = Instant::now();
    loop {
        match gateway.look_up(&query).await? {
            Some(found) if !found.status.may_hold_money() => return Ok(()),
            found => assert!(
                started_at.elapsed() < COMPLETION_TIMEOUT,
                "the refund does not complete: {found:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// The query for a payment of which the service may have lost every record.
fn unrecorded(payment_id: Uuid) -> ChargeQuery<'static> {
    ChargeQuery {
        payment_id,
        charge_id: None,
        unrecorded_until: Some(Instant::now()),
    }
}

/// The two ways to find a charge: by its id, and by the payment alone.
fn queries<'a>(request: &ChargeRequest, charge: &'a Charge) -> [ChargeQuery<'a>; 2] {
    [
        ChargeQuery::recorded(request.payment_id, Some(&charge.id)),
        unrecorded(request.payment_id),
    ]
}

/// Asserts that a look-up finds exactly this charge.
async fn assert_current(
    gateway: &dyn Gateway,
    request: &ChargeRequest,
    charge: &Charge,
) -> Result<(), GatewayError> {
    for query in queries(request, charge) {
        let found = gateway.look_up(&query).await?;
        assert_eq!(found.as_ref(), Some(charge), "{query:?}");
    }
    Ok(())
}
