//! The books of the fake gateway: its charges, and where their money is.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use uuid::Uuid;

/// A charge at the fake gateway.
#[derive(Debug, Clone, PartialEq)]
#[expect(missing_docs, reason = "the fields are those of docs/protocol.md")]
pub struct LedgerCharge {
    pub id: String,
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub amount: i64,
    pub currency: String,
    pub status: &'static str,
    pub reason: Option<&'static str>,
    /// The status that it takes by itself, and when. Until then, a look-up shows nothing of it.
    pub(crate) next: Option<(Instant, &'static str)>,
}

impl LedgerCharge {
    /// Whether the customer has paid, at least for a while.
    pub fn took_money(&self) -> bool {
        matches!(self.status, "captured" | "disputed" | "refunded")
    }

    /// Whether the gateway has the money, or may yet take it.
    pub fn may_hold_money(&self) -> bool {
        matches!(self.status, "captured" | "disputed" | "pending")
    }

    fn to_json(&self) -> Value {
        let is_disputed = self.status == "disputed";
        let status = if is_disputed { "captured" } else { self.status };
        json!({"id": self.id, "payment_id": self.payment_id, "order_id": self.order_id, "amount": self.amount,
               "currency": self.currency, "status": status, "disputed": is_disputed, "reason": self.reason})
    }
}

/// What becomes of a request that the gateway accepts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Outcome {
    Success,
    Declined(&'static str),
    /// It succeeds after this time.
    Pending(Duration),
    /// A charge is declined after this time.
    PendingThenDeclined(Duration),
}

#[derive(Default)]
pub(crate) struct Ledger {
    charges: Vec<LedgerCharge>,
    /// Whether a look-up has the optional field `refund_pending`.
    pub shows_pending_refunds: bool,
}

const PAGE_SIZE: usize = 10;

impl Ledger {
    /// The charges as they are now, oldest first.
    pub fn charges(&mut self) -> &mut [LedgerCharge] {
        let now = Instant::now();
        for charge in &mut self.charges {
            if let Some((_, status)) = charge.next.take_if(|(at, _)| *at <= now) {
                charge.status = status;
            }
        }
        &mut self.charges
    }

    /// Makes a charge, whatever charges the payment has already. Returns the response.
    pub fn charge(&mut self, key: &str, request: &Value, outcome: Outcome) -> Value {
        let after = |delay, status| Some((Instant::now() + delay, status));
        let (status, reason, next) = match outcome {
            Outcome::Success => ("captured", None, None),
            Outcome::Declined(reason) => ("declined", Some(reason), None),
            Outcome::Pending(delay) => ("pending", None, after(delay, "captured")),
            Outcome::PendingThenDeclined(delay) => {
                ("pending", Some("do_not_honor"), after(delay, "declined"))
            }
        };
        let mut id = format!("ch-{key}");
        while self.charges.iter().any(|charge| charge.id == id) {
            id.push_str("-again");
        }
        let uuid = |field: &str| {
            request[field]
                .as_str()
                .and_then(|id| id.parse().ok())
                .unwrap_or_default()
        };
        self.charges.push(LedgerCharge {
            id: id.clone(),
            payment_id: uuid("payment_id"),
            order_id: uuid("order_id"),
            amount: request["amount"].as_i64().unwrap_or_default(),
            currency: request["currency"].as_str().unwrap_or_default().to_owned(),
            status,
            reason,
            next,
        });
        json!({"id": id, "status": status, "reason": reason})
    }

    /// Refunds a captured charge, or cancels a pending one. Returns the response, or the reason for
    /// a rejection.
    pub fn refund(
        &mut self,
        key: &str,
        request: &Value,
        outcome: Outcome,
    ) -> Result<Value, &'static str> {
        let charge = self
            .charges()
            .iter_mut()
            .find(|charge| request["charge_id"] == charge.id);
        let charge = charge.ok_or("no_such_charge")?;
        let status = match (charge.status, outcome) {
            ("declined", _) => return Err("charge_not_captured"),
            ("disputed", _) => return Err("charge_disputed"),
            ("refunded", _) => return Err("charge_already_refunded"),
            ("captured", _) if charge.next.is_some() => return Err("charge_already_refunded"),
            (_, Outcome::Declined(reason)) => {
                return Ok(json!({"status": "failed", "reason": reason}));
            }
            // The cancellation finishes later.
            ("pending", Outcome::PendingThenDeclined(delay)) => {
                charge.next = Some((Instant::now() + delay, "declined"));
                "pending"
            }
            ("pending", _) => {
                (charge.status, charge.reason, charge.next) = ("declined", Some("cancelled"), None);
                "refunded"
            }
            (_, Outcome::Pending(delay)) => {
                charge.next = Some((Instant::now() + delay, "refunded"));
                "pending"
            }
            // The refund fails later, and the charge stays captured.
            (_, Outcome::PendingThenDeclined(_)) => "pending",
            (_, Outcome::Success) => {
                charge.status = "refunded";
                "refunded"
            }
        };
        Ok(json!({"id": format!("re-{key}"), "status": status}))
    }

    pub fn set_status(&mut self, order_id: Uuid, status: &'static str) {
        for charge in self
            .charges
            .iter_mut()
            .filter(|charge| charge.order_id == order_id)
        {
            charge.status = status;
            charge.next = None;
        }
    }

    /// The response to `GET /charges?payment_id=…`.
    pub fn look_up(&mut self, payment_id: Uuid) -> Value {
        let shows_pending_refunds = self.shows_pending_refunds;
        let mut charges = Vec::new();
        for charge in self
            .charges()
            .iter()
            .filter(|charge| charge.payment_id == payment_id)
        {
            let mut entry = charge.to_json();
            if shows_pending_refunds {
                entry["refund_pending"] = matches!(charge.next, Some((_, "refunded"))).into();
            }
            charges.push(entry);
        }
        json!({"charges": charges})
    }

    /// The response to `GET /charges?after=…`.
    pub fn list(&mut self, after: Option<&str>) -> Value {
        let charges = self.charges();
        let start = charges
            .iter()
            .position(|charge| after == Some(&charge.id))
            .map_or(0, |index| index + 1);
        let end = charges.len().min(start + PAGE_SIZE);
        let next = (end < charges.len()).then(|| &charges[end - 1].id);
        // The account has a charge of another application on each page.
        let foreign = json!({"id": "foreign", "status": "disputed", "order_id": "A-17"});
        let page = charges[start..end].iter().map(LedgerCharge::to_json);
        json!({"charges": page.chain([foreign]).collect::<Vec<_>>(), "next": next})
    }
}
