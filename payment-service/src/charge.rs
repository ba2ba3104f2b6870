//! Charges the customer on `OrderCreated`.
//!
//! A charge cannot be rolled back, so the call to the gateway runs outside any transaction, and its
//! response can be lost. Suppose that this happens to order 42:
//!
//! - The service commits a *charge intent*, a row which says "order 42 may have been charged".
//! - The service calls the gateway. The gateway takes the money, but the response never arrives.
//! - `call` fails, so the library retries the event later. The retry finds the charge intent, and
//!   therefore asks the gateway what has become of order 42, in place of charging again.
//! - The gateway reports the charge. `handle` stores the payment, appends `PaymentCaptured` and
//!   deletes the charge intent, all in one transaction.
//!
//! If the first call is still in flight during the look-up, the gateway may report nothing yet. The
//! retry then charges, but both calls have the payment's id as their idempotency key, so the gateway
//! takes the money only once.

use outbox_core::{ExternalHandler, HandlerError, Received, Transaction};

use crate::charge_intent::{self, ChargeIntents, Intent};
use crate::gateway::{Charge, ChargeRequest, ChargeStatus, GatewayError};
use crate::orders::OrderCreated;
use crate::payment::{EXPIRED, Found, Report};
use crate::settlement::Settlement;
use crate::{publish, store};

pub struct ChargeHandler {
    settlement: Settlement,
    intents: ChargeIntents,
}

/// What `call` passes to `handle`.
pub enum Called {
    /// The payment exists already, so the gateway was not asked.
    AlreadyStored,
    /// What the gateway has said about this intent.
    Answered(Intent, Report),
}

impl ExternalHandler<OrderCreated> for ChargeHandler {
    type Output = Called;

    async fn call(&self, event: &Received<OrderCreated>) -> Result<Called, HandlerError> {
        // Step 1: record the intent. There is none to record if the payment exists already.
        let Some(intent) = self.intents.record(event).await? else {
            return Ok(Called::AlreadyStored);
        };
        if intent.is_too_late(self.settlement.deadline) {
            let report = self.give_up(&intent).await?;
            return Ok(Called::Answered(intent, report));
        }

        // Step 2: if an earlier call may have happened, look its charge up.
        let earlier = self.look_up(&intent).await.map_err(GatewayError::retry)?;

        // Step 3: charge, unless an earlier call has asked for the money already.
        let report = match earlier {
            None => self.charge(&event.data, &intent, None).await?,
            // The earlier call has stopped halfway, before any money moved, so this call completes it.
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

    /// Under load, several events share a transaction, and one statement stores all their payments.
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
            // If this event has been handled before, other services know its outcome already.
            if intent.may_have_earlier_call {
                publish::keep_published_outcome(tx, context, &mut payment).await?;
            }
            // This sets the payment's status, and appends its event.
            self.settlement
                .apply(tx, context, &mut payment, report)
                .await?;
            payments.push(payment);
        }
        // This also deletes the intents. After an error, the library commits each event on its own.
        let stored = store::insert(tx, &payments)
            .await
            .map_err(charge_intent::reject_second_payment)?;
        if stored < payments.len() {
            // This is rare: see the module `abandoned`.
            return Err("the charge was abandoned during the call, and is being refunded".into());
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

    /// Returns the charge that an earlier call has made. A first attempt needs no request for that.
    async fn look_up(&self, intent: &Intent) -> Result<Option<Charge>, GatewayError> {
        if !intent.may_have_earlier_call {
            return Ok(None);
        }
        self.settlement.gateway.look_up(&intent.query()).await
    }

    /// Asks the gateway for the money. Every error that this function returns leads to a retry.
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
        // A gateway that charges in two requests stores its id in the intent between them.
        let gateway = &self.settlement.gateway;
        match gateway.charge(&request, &self.intents).await {
            Ok(charge) => Ok(Report::of(charge)),
            Err(GatewayError::Rejected(reason)) => self.on_rejection(intent, reason).await,
            // The request has had no effect. If it was the only one so far, the retry needs no look-up.
            Err(error @ GatewayError::Unavailable { .. }) => {
                self.intents.withdraw(intent).await?;
                Err(error.retry())
            }
            // The response is lost. The intent stays, so the retry begins with a look-up.
            Err(error @ GatewayError::InDoubt { .. }) => Err(error.retry()),
        }
    }

    /// Declines the order if the gateway refuses its request, for example because of its amount.
    ///
    /// A gateway also refuses a request while the same request is still in flight. So if there may
    /// be an earlier call, the event is retried for `GATEWAY_PROCESSING_TIME` after the first
    /// rejection, so that the earlier call can show up in a look-up. `NoChargeYet` then has the service
    /// go on looking after it has declined the order.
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

    /// After `PAYMENT_DEADLINE` the service starts no charge. If an earlier call has made a charge,
    /// the payment follows that charge. Otherwise the order is declined, even if the gateway does not
    /// respond, and `settlement` refunds any money that turns up later.
    async fn give_up(&self, intent: &Intent) -> Result<Report, HandlerError> {
        let found = match self.look_up(intent).await {
            Ok(Some(charge)) => return Ok(Report::of(charge)),
            Ok(None) if intent.may_have_earlier_call => Found::NoChargeYet,
            Ok(None) => Found::NoCharge,
            // The one exception: the library says that this event may have been handled before. The
            // order may then be paid already, and only the gateway knows with which charge.
            Err(error) if intent.query().needs_search() => return Err(error.retry()),
            Err(error) => Found::Error(error.to_string()),
        };
        Ok(Report::declining(found, EXPIRED))
    }
}
