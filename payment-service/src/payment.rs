//! The payment, and how it follows its charge at the gateway. Nothing here does I/O.
//!
//! ```text
//! pending --> captured --> refund_pending --> refunded
//!    |            |                              ^
//!    v            +------------------------------+
//! declined
//! ```

use std::time::Duration;

use serde::Serialize;
use time::OffsetDateTime;
use utoipa::ToSchema;
use uuid::Uuid;

use crate::events::Money;
use crate::gateway::{Charge, ChargeRequest, ChargeStatus};

/// The bounds of the wait between two look-ups of a payment.
const MIN_CHECK_DELAY: Duration = Duration::from_secs(2);
const MAX_CHECK_DELAY: Duration = Duration::from_mins(10);

/// `pending` → `captured` | `declined`; `captured` → `refund_pending` → `refunded`. Each pending
/// state may be skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema, sqlx::Type)]
#[serde(rename_all = "snake_case")]
#[sqlx(type_name = "text", rename_all = "snake_case")]
pub enum Status {
    Pending,
    Captured,
    Declined,
    RefundPending,
    Refunded,
}

/// A payment as the service stores and shows it.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Payment {
    pub id: Uuid,
    pub order_id: Uuid,
    #[serde(skip)]
    pub customer_id: Option<Uuid>,
    pub status: Status,
    pub amount: Money,
    /// The gateway's id of the charge, which only the gateway and this service know.
    #[serde(skip)]
    pub charge_id: Option<String>,
    pub reason: Option<String>,
    #[serde(skip)]
    pub refund_requested_at: Option<OffsetDateTime>,
    #[serde(skip)]
    pub refund_error: Option<String>,
    /// The number of the payment's events: 0 while it is pending.
    pub version: i64,
    #[serde(with = "time::serde::rfc3339")]
    pub created_at: OffsetDateTime,
    #[serde(with = "time::serde::rfc3339")]
    pub updated_at: OffsetDateTime,
    /// The database's clock when the row was read. Ages are measured against it.
    #[serde(skip)]
    pub read_at: OffsetDateTime,
}

impl Payment {
    /// A pending payment. The database replaces its times when it is stored.
    pub fn new(request: &ChargeRequest) -> Self {
        let now = OffsetDateTime::now_utc();
        Self {
            id: request.payment_id,
            order_id: request.order_id,
            customer_id: request.customer_id,
            status: Status::Pending,
            amount: Money {
                amount: request.amount,
                currency: request.currency.clone(),
            },
            charge_id: None,
            reason: None,
            refund_requested_at: None,
            refund_error: None,
            version: 0,
            created_at: now,
            updated_at: now,
            read_at: now,
        }
    }

    /// Follows what the gateway has reported. Returns true if the version has risen, so that an
    /// event is due.
    ///
    /// Reports can arrive out of order, because the calls run outside the transaction. So no report
    /// undoes an event.
    #[must_use]
    pub fn follow(&mut self, charge: &Charge) -> bool {
        self.charge_id.get_or_insert_with(|| charge.id.clone());
        let wants_refund = self.refund_requested_at.is_some();
        match &charge.status {
            ChargeStatus::Declined(reason) => return self.close(reason),
            ChargeStatus::Refunded => return self.close("refunded"),
            // After a refund request a pending payment is never captured: the request may already
            // have taken effect.
            ChargeStatus::Captured | ChargeStatus::RefundFailed(_) if !wants_refund => {
                return self.capture();
            }
            ChargeStatus::RefundPending if wants_refund => {
                self.refund_error = None;
                self.replace_status(Status::Captured, Status::RefundPending);
            }
            ChargeStatus::RefundFailed(reason) => {
                self.refund_error = Some(reason.clone());
                self.replace_status(Status::RefundPending, Status::Captured);
            }
            ChargeStatus::Created
            | ChargeStatus::Pending
            | ChargeStatus::Captured
            | ChargeStatus::RefundPending => {}
        }
        false
    }

    /// Returns true if the payment was pending.
    #[must_use]
    pub fn capture(&mut self) -> bool {
        if self.status != Status::Pending {
            return false;
        }
        self.reason = None;
        self.advance(Status::Captured)
    }

    /// The gateway holds no money. Returns true unless the payment says so already.
    #[must_use]
    pub fn close(&mut self, reason: &str) -> bool {
        self.refund_error = None;
        match self.status {
            Status::Pending => {
                // If the service has cancelled the charge, its own reason says more than the
                // gateway's.
                self.reason.get_or_insert_with(|| reason.to_owned());
                self.advance(Status::Declined)
            }
            Status::Captured | Status::RefundPending => self.advance(Status::Refunded),
            Status::Declined | Status::Refunded => false,
        }
    }

    fn advance(&mut self, status: Status) -> bool {
        self.status = status;
        self.version += 1;
        true
    }

    fn replace_status(&mut self, from: Status, to: Status) {
        if self.status == from {
            self.status = to;
        }
    }

    /// Returns true if the service must ask for a refund now. `seen` is the result of a look-up;
    /// `None` if it found no charge.
    pub fn needs_refund(&self, seen: Option<&ChargeStatus>, deadline: Duration) -> bool {
        if let Some(
            ChargeStatus::Declined(_) | ChargeStatus::Refunded | ChargeStatus::RefundPending,
        ) = seen
        {
            return false;
        }
        let wants_refund = self.refund_requested_at.is_some();
        match self.status {
            Status::Pending => {
                let is_undecided = matches!(
                    seen,
                    None | Some(ChargeStatus::Created | ChargeStatus::Pending)
                );
                wants_refund || (is_undecided && self.age() >= deadline)
            }
            Status::Captured => wants_refund,
            // Not every gateway shows a pending refund on its charge, or that it has failed. After
            // the deadline the service asks again.
            Status::RefundPending => {
                seen == Some(&ChargeStatus::Captured) && self.refund_age() >= deadline
            }
            // The charge has appeared after the payment was declined, or a bank has sent the refund
            // back.
            Status::Declined | Status::Refunded => seen.is_some(),
        }
    }

    /// Returns the time until the next look-up, or `None` if the payment and its charge are final.
    pub fn next_check(&self, seen: Option<&ChargeStatus>, deadline: Duration) -> Option<Duration> {
        let wants_refund = self.refund_requested_at.is_some();
        let is_open = match (self.status, seen) {
            (Status::Pending | Status::RefundPending, _) => true,
            (Status::Captured, _) => wants_refund || seen == Some(&ChargeStatus::RefundPending),
            (Status::Declined | Status::Refunded, Some(seen)) => seen.may_hold_money(),
            // It was declined after a call in doubt, and that call may still be in flight.
            (Status::Declined | Status::Refunded, None) => {
                self.charge_id.is_none() && self.age() < deadline
            }
        };
        if !is_open {
            return None;
        }
        // Half of the wait so far is an exponential backoff that needs no counter.
        let waited = if wants_refund {
            self.refund_age()
        } else {
            self.age()
        };
        let backoff = (waited / 2).min(MAX_CHECK_DELAY);
        let until_deadline = deadline.checked_sub(waited).unwrap_or(Duration::MAX);
        Some(backoff.min(until_deadline).max(MIN_CHECK_DELAY))
    }

    fn age(&self) -> Duration {
        self.elapsed_since(self.created_at)
    }

    /// The time since the first refund request; zero without one.
    pub fn refund_age(&self) -> Duration {
        self.refund_requested_at
            .map_or(Duration::ZERO, |requested_at| {
                self.elapsed_since(requested_at)
            })
    }

    fn elapsed_since(&self, time: OffsetDateTime) -> Duration {
        (self.read_at - time).try_into().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_hours(24);

    fn pending() -> Payment {
        Payment::new(&ChargeRequest {
            key: Uuid::nil(),
            payment_id: Uuid::nil(),
            order_id: Uuid::nil(),
            customer_id: None,
            payment_method: None,
            amount: 100,
            currency: "EUR".to_owned(),
            charge_id: None,
        })
    }

    fn follow(payment: &mut Payment, status: ChargeStatus) -> bool {
        payment.follow(&Charge {
            id: "ch".to_owned(),
            status,
        })
    }

    #[test]
    fn a_late_report_undoes_no_event() {
        let mut payment = pending();
        assert!(follow(&mut payment, ChargeStatus::Captured));
        assert!(!follow(&mut payment, ChargeStatus::Pending));
        assert!(follow(&mut payment, ChargeStatus::Refunded));
        assert!(!follow(&mut payment, ChargeStatus::Captured));
        assert_eq!((payment.status, payment.version), (Status::Refunded, 2));
    }

    #[test]
    fn a_pending_payment_is_not_captured_after_a_refund_request() {
        let mut payment = pending();
        payment.refund_requested_at = Some(payment.read_at);
        assert!(!follow(&mut payment, ChargeStatus::Captured));
        assert!(payment.needs_refund(Some(&ChargeStatus::Captured), DEADLINE));
        assert!(follow(&mut payment, ChargeStatus::Refunded));
        assert_eq!(payment.status, Status::Declined);
    }

    #[test]
    fn the_deadline_cancels_only_a_charge_that_is_still_pending() {
        let mut payment = pending();
        assert!(!payment.needs_refund(Some(&ChargeStatus::Pending), DEADLINE));
        payment.read_at += DEADLINE;
        assert!(payment.needs_refund(Some(&ChargeStatus::Pending), DEADLINE));
        assert!(!payment.needs_refund(Some(&ChargeStatus::Captured), DEADLINE));
    }

    #[test]
    fn look_ups_back_off_and_meet_the_deadline() {
        let delay_at = |seconds| {
            let mut payment = pending();
            payment.read_at += Duration::from_secs(seconds);
            payment
                .next_check(Some(&ChargeStatus::Pending), DEADLINE)
                .unwrap()
                .as_secs()
        };
        assert_eq!([0, 60, 3_600, 86_370].map(delay_at), [2, 30, 600, 30]);
    }
}
