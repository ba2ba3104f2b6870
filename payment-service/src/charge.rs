//! Charges on `OrderCreated`.
//!
//! The call runs outside any transaction, so a crash or a lost response can separate it from its
//! result:
//!
//! 1. The service commits a charge intent, which says that a call may follow.
//! 2. It calls the gateway. The gateway takes the money, and its response is lost.
//! 3. The event is retried, and finds the intent. So the service looks the payment up before it
//!    charges.
//! 4. One transaction stores the payment, appends its event, and deletes the intent.

use outbox_core::{ExternalHandler, HandlerError, Received, Transaction};

use crate::charge_intent::{self, ChargeIntents, Intent, NewIntent};
use crate::gateway::{Charge, ChargeRequest, ChargeStatus, GatewayError, Known};
use crate::orders::OrderCreated;
use crate::payment::Payment;
use crate::settlement::Settlement;
use crate::{publish, restore, store};

pub struct ChargeHandler {
    settlement: Settlement,
    intents: ChargeIntents,
}

/// A request, and what the gateway has made of it.
pub struct Charged {
    request: ChargeRequest,
    intent: Intent,
    outcome: Outcome,
}

enum Outcome {
    Charge(Charge),
    /// The gateway refuses the request for this reason, and has made no charge.
    Rejected(String),
}

impl ExternalHandler<OrderCreated> for ChargeHandler {
    /// `None` if the payment is stored already.
    type Output = Option<Charged>;

    async fn call(&self, event: &Received<OrderCreated>) -> Result<Option<Charged>, HandlerError> {
        let Some(mut intent) = self.intents.record(NewIntent::of(event)).await? else {
            return Ok(None);
        };
        let request = ChargeRequest {
            key: intent.idempotency_key(),
            payment_id: event.envelope.id,
            order_id: event.data.order_id,
            customer_id: event.data.customer_id,
            payment_method: event.data.payment_method.clone(),
            amount: event.data.total.amount,
            currency: event.data.total.currency.clone(),
            charge_id: intent.charge_id.clone(),
        };
        let existing = if intent.is_repeat {
            self.look_up(&intent, event).await?
        } else {
            None
        };
        let mut response = match existing {
            Some(charge) => Ok(charge),
            None => self.settlement.gateway.charge(&request).await,
        };
        if let Ok(Charge {
            id,
            status: ChargeStatus::Created,
        }) = &response
        {
            // Two instances may have created one each. Only the charge whose id is stored gets
            // confirmed.
            let charge_id = Some(self.intents.save_charge_id(&intent, id).await?);
            response = self
                .settlement
                .gateway
                .charge(&ChargeRequest {
                    charge_id,
                    ..request.clone()
                })
                .await;
        }
        let outcome = match response {
            Ok(charge) => Outcome::Charge(charge),
            Err(error) => Outcome::Rejected(self.on_error(&mut intent, error).await?),
        };
        Ok(Some(Charged {
            request,
            intent,
            outcome,
        }))
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCreated>,
        charged: &Option<Charged>,
    ) -> Result<(), HandlerError> {
        let Some(Charged {
            request,
            intent,
            outcome,
        }) = charged
        else {
            return Ok(());
        };
        let context = &event.envelope.context;
        let mut payment = Payment::new(request);
        if intent.is_repeat {
            restore::repeat_outcome(tx, context, &mut payment).await?;
        }
        if outcome.apply_to(&mut payment) {
            publish::append(tx, context, &payment)?;
        }
        if !store::insert(tx, &payment, intent)
            .await
            .map_err(charge_intent::reject_second_payment)?
        {
            return Err(ABANDONED.into());
        }
        match outcome {
            Outcome::Charge(charge) => {
                self.settlement
                    .schedule_check(tx, context, &payment, Some(&charge.status))
                    .await
            }
            // An earlier call could still take the money.
            Outcome::Rejected(_) if intent.is_repeat => {
                self.settlement
                    .schedule_check(tx, context, &payment, None)
                    .await
            }
            Outcome::Rejected(_) => Ok(()),
        }
    }

    /// Optional: one statement for all payments that are final at once, which nearly all are.
    async fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[(&Received<OrderCreated>, &Option<Charged>)],
    ) -> Result<(), HandlerError> {
        let mut payments = Vec::new();
        for &(event, charged) in events {
            match charged.as_ref().and_then(Charged::to_final_payment) {
                Some(payment) => {
                    publish::append(tx, &event.envelope.context, &payment)?;
                    payments.push(payment);
                }
                None => self.handle(tx, event, charged).await?,
            }
        }
        if !payments.is_empty() && !store::insert_batch(tx, &payments).await? {
            return Err(ABANDONED.into());
        }
        Ok(())
    }
}

const ABANDONED: &str = "the charge was abandoned meanwhile, and its money is refunded";

impl ChargeHandler {
    pub fn new(settlement: Settlement) -> Self {
        Self {
            intents: ChargeIntents::new(settlement.db.clone(), settlement.retention),
            settlement,
        }
    }

    /// Returns the charge that an earlier call has made.
    async fn look_up(
        &self,
        intent: &Intent,
        event: &Received<OrderCreated>,
    ) -> Result<Option<Charge>, HandlerError> {
        let is_on_record = event
            .envelope
            .appended_at()
            .is_some_and(|time| time > intent.complete_since);
        let known = match &intent.charge_id {
            Some(id) => Known::Id(id),
            None if is_on_record => Known::Unconfirmed,
            None => Known::Nothing,
        };
        let look_up = self.settlement.gateway.look_up(intent.payment_id, known);
        let mut charges = look_up.await.map_err(GatewayError::retry)?;
        charges.retain(|charge| !intent.closed_charges.contains(&charge.id));
        Ok(Charge::furthest(charges))
    }

    /// Returns the reason if the order must be declined. Otherwise the event is retried.
    async fn on_error(
        &self,
        intent: &mut Intent,
        error: GatewayError,
    ) -> Result<String, HandlerError> {
        match &error {
            // Gateways also reject a request because the same one is still in flight. So after a
            // call in doubt, a rejection counts only when that call has had time to end, and the
            // look-up still finds nothing.
            GatewayError::Rejected(reason) => {
                let rejected_for = self.intents.record_rejection(intent).await?;
                if !intent.is_repeat || rejected_for >= self.settlement.processing_time {
                    return Ok(reason.clone());
                }
            }
            GatewayError::Unavailable { .. } => self.intents.withdraw(intent).await?,
            GatewayError::InDoubt { .. } => {}
        }
        Err(error.retry())
    }
}

impl Outcome {
    /// Returns true if an event is due.
    fn apply_to(&self, payment: &mut Payment) -> bool {
        match self {
            Self::Charge(charge) => payment.follow(charge),
            Self::Rejected(reason) => payment.close(reason),
        }
    }
}

impl Charged {
    /// `None` if the payment needs more than a row and an event.
    ///
    /// A repeat qualifies too, because after a restart of the database the whole backlog consists
    /// of them. If a restore makes its event differ from the published one, the outbox refuses it,
    /// and each event goes to `handle`.
    fn to_final_payment(&self) -> Option<Payment> {
        let is_in_doubt = self.intent.is_repeat && matches!(self.outcome, Outcome::Rejected(_));
        let mut payment = Payment::new(&self.request);
        let has_event = self.outcome.apply_to(&mut payment);
        (has_event && !is_in_doubt && self.intent.closed_charges.is_empty()).then_some(payment)
    }
}
