//! Charges the customer when `OrderCreated` arrives. This handler is where the event takes effect.
//!
//! A charge cannot be rolled back, so the call to the gateway runs outside any transaction, and its
//! response can be lost. Suppose that this happens to order 42:
//!
//! - The service commits a *charge intent*, a row which says "order 42 may have been charged".
//! - The service calls the gateway. The gateway takes the money, but the response never arrives.
//! - `call` fails, so the library retries the event later. The retry finds the charge intent, so
//!   the retry does not charge again, but *looks the charge up*: it asks the gateway what has
//!   become of order 42.
//! - The gateway reports the charge. `handle` stores the payment, appends `PaymentCaptured` and
//!   deletes the charge intent, all in one transaction.
//!
//! If the first call is still in flight during the look-up, the gateway may report nothing yet, so
//! the retry charges. But both calls carry the payment's id as their *idempotency key*, the value
//! by which a gateway recognises a repeated request, so the gateway takes the money only once.

use outbox_core::{ExternalHandler, HandlerError, Received, Transaction};
use payment_gateway::{Charge, ChargeRequest, ChargeStatus, Gateway, GatewayError};

use crate::charge_intent::{self, ChargeIntents, Intent};
use crate::gateway::retry;
use crate::orders::OrderCreated;
use crate::payment::{EXPIRED, Report};
use crate::settlement::Settlement;
use crate::{outbox, store};

/// The handler of `OrderCreated`. The library runs `call` outside any transaction, and then runs
/// `handle` in the transaction that also records the event in the inbox.
pub struct ChargeHandler {
    settlement: Settlement,
    intents: ChargeIntents,
}

impl ExternalHandler<OrderCreated> for ChargeHandler {
    /// The intent of this attempt, and what the gateway has reported. The output is `None` if the
    /// payment was stored already, so that `handle` has nothing to do.
    type Output = Option<(Intent, Report)>;

    async fn call(&self, event: &Received<OrderCreated>) -> Result<Self::Output, HandlerError> {
        let account = self.settlement.guard.account().await?;
        // Step 1: record the intent. There is none to record if the payment exists already.
        let Some(intent) = self.intents.record(event, &account.fingerprint).await? else {
            return Ok(None);
        };
        // Steps 2 and 3: look for an earlier charge, and charge if there is none.
        let gateway = &*account.gateway;
        let report = self.ask_gateway(gateway, &event.data, &intent).await?;
        Ok(Some((intent, report)))
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCreated>,
        output: &Self::Output,
    ) -> Result<(), HandlerError> {
        let Some((intent, report)) = output else {
            return Ok(());
        };
        let context = &event.envelope.context;
        let mut payment = intent.to_payment(&event.data);
        // A restored backup may lack a payment whose outcome other services know already. The
        // payment must then get the same outcome again.
        if intent.may_have_earlier_call {
            outbox::keep_published_outcome(tx, context, &mut payment).await?;
        }
        self.settlement
            .apply(tx, context, &mut payment, report)
            .await?;
        charge_intent::replace_with(tx, &payment).await
    }
}

impl ChargeHandler {
    pub fn new(settlement: Settlement) -> Self {
        Self {
            intents: ChargeIntents::new(settlement.outbox.clone()),
            settlement,
        }
    }

    /// Gets the order charged, at most once, and returns what the gateway has reported. `intent`
    /// must be committed.
    async fn ask_gateway(
        &self,
        gateway: &dyn Gateway,
        order: &OrderCreated,
        intent: &Intent,
    ) -> Result<Report, HandlerError> {
        // Rarely, it is too late to charge. You can skip this case on a first reading.
        if intent.is_written_off || intent.is_overdue(self.settlement.deadline) {
            return self.give_up(gateway, intent).await;
        }

        // Step 2: if an earlier call may have happened, look its charge up.
        let earlier = self.look_up(gateway, intent).await?;

        // Step 3: charge, unless an earlier call has asked for the money already.
        match earlier {
            // Add a rule: to decline a payment, return `self.on_rejection(intent, reason)` in this
            // arm. Never decline before the look-up. If an earlier call has taken the money and lost
            // its response, the order would be declined, and the shop would keep that money.
            None => self.charge(gateway, order, intent, None).await,
            // The earlier call stopped halfway, before any money moved. This call completes it.
            Some(Charge {
                id,
                status: ChargeStatus::Prepared,
            }) => self.charge(gateway, order, intent, Some(id)).await,
            Some(charge) => Ok(Report::Charge(charge)),
        }
    }

    /// Returns the charge that an earlier call has made for this order, if there is such a charge.
    ///
    /// An ordinary first attempt cannot have an earlier call, so it sends no request here. The
    /// field `Intent::may_have_earlier_call` explains when an attempt has to ask.
    async fn look_up(
        &self,
        gateway: &dyn Gateway,
        intent: &Intent,
    ) -> Result<Option<Charge>, HandlerError> {
        if !intent.may_have_earlier_call {
            return Ok(None);
        }
        let result = gateway.look_up(&intent.query()).await;
        if result.is_err() {
            self.withdraw_before_first_charge(intent).await?;
        }
        result.map_err(retry)
    }

    /// Deletes the intent of a failed look-up, but only in a shop that has never had a real charge. Its
    /// first URL or key may be mistyped. The intent would then name a charge that no account knows, and
    /// `guard` would take the right settings for another account.
    async fn withdraw_before_first_charge(&self, intent: &Intent) -> Result<(), HandlerError> {
        if !store::may_have_real_charge(&self.settlement.outbox).await? {
            self.intents.withdraw(intent).await?;
        }
        Ok(())
    }

    /// Asks the gateway for the money. `prepared_id` names a charge that an earlier call has
    /// created but not confirmed. Every error that this function returns leads to a retry of the
    /// event.
    async fn charge(
        &self,
        gateway: &dyn Gateway,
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
        match gateway.charge(&request, &self.intents).await {
            Ok(charge) => Ok(Report::Charge(charge)),
            Err(GatewayError::Rejected(reason)) => self.on_rejection(intent, reason).await,
            // The request has had no effect. If there was no other request for this order,
            // `withdraw` deletes the intent, which saves the retry a look-up.
            Err(error @ (GatewayError::Unavailable { .. } | GatewayError::WrongKey)) => {
                self.intents.withdraw(intent).await?;
                Err(retry(error))
            }
            // The gateway may have taken the money. The intent stays, so the retry begins with a
            // look-up.
            Err(error @ GatewayError::InDoubt { .. }) => Err(retry(error)),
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
        match self.intents.record_rejection(intent).await? {
            None => Ok(Report::NoCharge(reason)),
            Some(age) if age < self.settlement.processing_time => {
                Err(retry(GatewayError::Rejected(reason)))
            }
            Some(_) => Ok(Report::NoChargeYet(reason)),
        }
    }

    /// Finds the outcome of an order for which no charge may start any more, because
    /// `PAYMENT_DEADLINE` has passed or the intent is written off.
    ///
    /// If an earlier call has made a charge, the payment takes its status from that charge.
    /// Otherwise the order is declined, and `settlement` refunds any money that turns up later.
    async fn give_up(
        &self,
        gateway: &dyn Gateway,
        intent: &Intent,
    ) -> Result<Report, HandlerError> {
        let reason = EXPIRED.to_owned();
        if intent.is_written_off {
            return Ok(Report::NoChargeYet(reason));
        }
        if !intent.may_have_earlier_call {
            return Ok(Report::NoCharge(reason));
        }
        match self.look_up(gateway, intent).await {
            Ok(Some(charge)) => Ok(Report::Charge(charge)),
            Ok(None) => Ok(Report::NoChargeYet(reason)),
            Err(error) if intent.may_be_paid() => Err(error),
            Err(error) => Ok(Report::Expired(error.to_string())),
        }
    }
}
