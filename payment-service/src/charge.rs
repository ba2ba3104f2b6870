//! Charges the customer when `OrderCreated` arrives. This handler is where the event takes effect.
//!
//! A charge cannot be rolled back, so the call to the gateway runs outside any transaction, and its
//! response can be lost. Suppose that this happens to order 42:
//!
//! 1. The service commits a *charge intent*, a row which says "order 42 may have been charged".
//! 2. The service calls the gateway. The gateway takes the money, but the response never arrives.
//! 3. `call` fails, so the library retries the event later. The retry finds the charge intent, so
//!    the retry does not charge again, but *looks the charge up*: it asks the gateway what has
//!    become of order 42.
//! 4. The gateway reports the charge. `handle` stores the payment, appends `PaymentCaptured` and
//!    deletes the charge intent, all in one transaction.
//!
//! If the first call is still in flight during the look-up, the gateway may report nothing yet, so
//! the retry charges. But both calls carry the payment's id as their *idempotency key*, the value
//! by which a gateway recognises a repeated request, so the gateway takes the money only once.

use outbox_core::{ExternalHandler, HandlerError, Received, Transaction};

use crate::charge_intent::{self, ChargeIntents, Intent, Recording};
use crate::gateway::{Charge, ChargeRequest, ChargeStatus, GatewayError};
use crate::orders::OrderCreated;
use crate::payment::{EXPIRED, Found, Report};
use crate::settlement::Settlement;
use crate::{publish, store};

/// The handler of `OrderCreated`. The library runs `call` outside any transaction, and then runs
/// `handle` in the transaction that also records the event in the inbox.
pub struct ChargeHandler {
    settlement: Settlement,
    intents: ChargeIntents,
}

/// What `call` passes to `handle`.
pub enum Called {
    /// The payment was stored already, so `call` has not asked the gateway, and `handle` has
    /// nothing to do.
    AlreadyStored,
    /// The intent of this attempt, and the report from which `handle` makes the payment.
    Answered(Intent, Report),
}

impl ExternalHandler<OrderCreated> for ChargeHandler {
    type Output = Called;

    async fn call(&self, event: &Received<OrderCreated>) -> Result<Called, HandlerError> {
        // Step 1: record the intent. There is none to record if the payment exists already.
        let Recording::Committed(intent) = self.intents.record(event).await? else {
            return Ok(Called::AlreadyStored);
        };
        if intent.is_written_off || intent.is_overdue(self.settlement.deadline) {
            let report = self.give_up(&intent).await?;
            return Ok(Called::Answered(intent, report));
        }

        // Step 2: if an earlier call may have happened, look its charge up.
        let earlier = self.look_up(&intent).await.map_err(GatewayError::retry)?;

        // Step 3: charge, unless an earlier call has asked for the money already.
        let report = match earlier {
            None => self.charge(&event.data, &intent, None).await?,
            // The earlier call stopped halfway, before any money moved. This call completes it.
            Some(Charge {
                id,
                status: ChargeStatus::Prepared,
            }) => self.charge(&event.data, &intent, Some(id)).await?,
            Some(charge) => Report::of(charge),
        };
        Ok(Called::Answered(intent, report))
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCreated>,
        called: &Called,
    ) -> Result<(), HandlerError> {
        self.handle_batch(tx, &[(event, called)]).await
    }

    /// Stores the payments and appends their events. Under load, several events share a
    /// transaction, so that one statement can store all their payments.
    async fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[(&Received<OrderCreated>, &Called)],
    ) -> Result<(), HandlerError> {
        let mut payments = Vec::new();
        for (event, called) in events {
            let Called::Answered(intent, report) = called else {
                continue;
            };
            let context = &event.envelope.context;
            let mut payment = intent.to_payment(&event.data);
            // A restored backup may lack a payment whose outcome other services know already. The
            // payment must then get the same outcome again.
            if intent.may_have_earlier_call {
                publish::keep_published_outcome(tx, context, &mut payment).await?;
            }
            // `apply` gives the payment the status that the gateway has reported, and appends the
            // payment's event.
            self.settlement
                .apply(tx, context, &mut payment, report)
                .await?;
            payments.push(payment);
        }
        // `insert` also deletes the intents. If one payment makes this transaction fail, the
        // library commits each event on its own, so the other orders are still paid.
        let stored = store::insert(tx, &payments)
            .await
            .map_err(charge_intent::reject_second_payment)?;
        if stored < payments.len() {
            // The error rolls the transaction back, so that this charge pays for no order.
            return Err("the charge was written off during the call".into());
        }
        Ok(())
    }
}

impl ChargeHandler {
    pub fn new(settlement: Settlement) -> Self {
        Self {
            intents: ChargeIntents::new(settlement.db.clone()),
            settlement,
        }
    }

    /// Returns the charge that an earlier call has made for this order, if there is such a charge.
    ///
    /// An ordinary first attempt cannot have an earlier call, so it sends no request here. The
    /// field `Intent::may_have_earlier_call` explains when an attempt has to ask.
    async fn look_up(&self, intent: &Intent) -> Result<Option<Charge>, GatewayError> {
        if !intent.may_have_earlier_call {
            return Ok(None);
        }
        self.settlement.gateway.look_up(&intent.query()).await
    }

    /// Asks the gateway for the money. `prepared_id` names a charge that an earlier call has
    /// created but not confirmed. Every error that this function returns leads to a retry of the
    /// event.
    async fn charge(
        &self,
        order: &OrderCreated,
        intent: &Intent,
        prepared_id: Option<String>,
    ) -> Result<Report, HandlerError> {
        let request = ChargeRequest {
            payment_id: intent.payment_id,
            order_id: order.order_id,
            customer_id: order.customer_id,
            payment_method: order.payment_method.clone(),
            amount: order.total.amount,
            currency: order.total.currency.clone(),
            prepared_id,
        };
        // Some gateways, such as Stripe, create a charge in one request and confirm the charge in a
        // second. They use `self.intents` to store the charge's id between the two requests.
        let gateway = &self.settlement.gateway;
        match gateway.charge(&request, &self.intents).await {
            Ok(charge) => Ok(Report::of(charge)),
            Err(GatewayError::Rejected(reason)) => self.on_rejection(intent, reason).await,
            // The request has had no effect. If there was no other request for this order,
            // `withdraw` deletes the intent, which saves the retry a look-up.
            Err(error @ GatewayError::Unavailable { .. }) => {
                self.intents.withdraw(intent).await?;
                Err(error.retry())
            }
            // The gateway may have taken the money. The intent stays, so the retry begins with a
            // look-up.
            Err(error @ GatewayError::InDoubt { .. }) => Err(error.retry()),
        }
    }

    /// Decides what a rejection means. If no earlier call can exist, the gateway objects to the
    /// request itself, for example to its amount, so the order is declined at once.
    ///
    /// After an earlier call the meaning is less clear, because a gateway also rejects a request
    /// while the same request is still in flight. Suppose that the first call for order 42 times
    /// out, and that the gateway rejects the retry while it is still taking the money. To decline
    /// now would turn away a customer who has paid. So the event is retried for
    /// `GATEWAY_PROCESSING_TIME` after the first rejection, which gives the charge time to show up
    /// in a look-up.
    ///
    /// If no charge shows up in that time, the order is declined. `NoChargeYet` makes the service
    /// go on looking afterwards, so that a late charge is refunded.
    async fn on_rejection(&self, intent: &Intent, reason: String) -> Result<Report, HandlerError> {
        let rejection = self.intents.record_rejection(intent).await?;
        if !rejection.may_have_earlier_call {
            return Ok(Report::declining(Found::NoCharge, reason));
        }
        if rejection.age < self.settlement.processing_time {
            return Err(GatewayError::Rejected(reason).retry());
        }
        Ok(Report::declining(Found::NoChargeYet, reason))
    }

    /// Finds the outcome of an order for which no charge may start any more, because
    /// `PAYMENT_DEADLINE` has passed or the intent is written off.
    ///
    /// If an earlier call has made a charge, the payment takes its status from that charge.
    /// Otherwise the order is declined, even if the gateway does not respond, and `settlement`
    /// refunds any money that turns up later.
    async fn give_up(&self, intent: &Intent) -> Result<Report, HandlerError> {
        if intent.is_written_off {
            return Ok(Report::declining(Found::NoChargeYet, EXPIRED));
        }
        let found = match self.look_up(intent).await {
            Ok(Some(charge)) => return Ok(Report::of(charge)),
            Ok(None) if intent.may_have_earlier_call => Found::NoChargeYet,
            Ok(None) => Found::NoCharge,
            Err(error) if intent.may_be_paid() => return Err(error.retry()),
            Err(error) => Found::Error(error.to_string()),
        };
        Ok(Report::declining(found, EXPIRED))
    }
}
