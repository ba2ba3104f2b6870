//! The payment, and the rules by which its status follows its charge at the gateway.
//!
//! The handlers put what the gateway has said into a `Report`. This module decides what the report
//! changes, whether a refund is needed, and when to look the charge up again. Nothing here does
//! I/O, so you can test the rules without a database or a gateway.
//!
//! schema.sql has the diagram of the statuses, above the table `payments`.

use std::time::Duration;

use payment_gateway::{Charge, ChargeStatus, MAX_DISPUTE_TIME, Topic};
use serde::{Serialize, Serializer};
use time::OffsetDateTime;
use utoipa::ToSchema;
use uuid::Uuid;

use crate::events::Money;

/// The reason with which a payment is declined if it still has no outcome at `PAYMENT_DEADLINE`.
pub const EXPIRED: &str = "expired";

/// The error of a refunded payment whose money is at the gateway again, for no stated reason.
pub const CAME_BACK: &str = "the money has come back, from a refund or after a bank's new decision";

/// The decline codes that the API and the events show as `generic_decline`. These codes would tell
/// an attacker that the card has been reported, so Stripe asks merchants to hide them:
/// <https://docs.stripe.com/declines/codes>. Only the table `payments` has the true code.
const HIDDEN_REASONS: [&str; 4] = [
    "fraudulent",
    "lost_card",
    "merchant_blacklist",
    "stolen_card",
];

/// The shortest and the longest wait between two look-ups of a payment.
const MIN_CHECK_DELAY: Duration = Duration::from_secs(2);
const MAX_CHECK_DELAY: Duration = Duration::from_mins(10);

/// The look-ups of a payment that is written off end after this many errors in a row. They take more
/// than half an hour, so that they outlast an ordinary outage of the gateway.
pub const MAX_ERRORS_AFTER_WRITE_OFF: u32 = 12;

/// A refund that stays pending for this long raises the alert. `outboxctl_problems()` has the same
/// limit for a payment that is `refund_pending`.
const MAX_REFUND_TIME: Duration = Duration::from_hours(14 * 24);

/// `pending` → `captured` | `declined`; `captured` → `refund_pending` → `refunded`. Each pending
/// state may be skipped, and a refund that fails leads from `refund_pending` back to `captured`.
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
    #[serde(serialize_with = "serialize_reason")]
    pub reason: Option<String>,
    /// From this time on, the money can only go back.
    #[serde(skip)]
    pub refund_requested_at: Option<OffsetDateTime>,
    /// Why the customer does not have the money back. While this is set, an alert fires.
    #[serde(skip)]
    pub refund_error: Option<String>,
    /// When a look-up last showed an open dispute.
    #[serde(skip)]
    pub disputed_at: Option<OffsetDateTime>,
    /// Set if an operator has taken the refund over.
    #[serde(skip)]
    pub written_off_at: Option<OffsetDateTime>,
    /// The number of the payment's events: 0 while it is pending.
    pub version: i64,
    /// `PAYMENT_DEADLINE` counts from this time.
    #[serde(skip)]
    pub ordered_at: OffsetDateTime,
    #[serde(with = "time::serde::rfc3339")]
    pub created_at: OffsetDateTime,
    #[serde(with = "time::serde::rfc3339")]
    pub updated_at: OffsetDateTime,
    /// The database's clock when the row was read. Ages are measured against this time.
    #[serde(skip)]
    pub read_at: OffsetDateTime,
}

/// What one attempt has learnt from the gateway about a payment. A handler's `call` makes the
/// report, and its `handle` applies the report to the payment.
pub enum Report {
    /// The payment's charge, in its current state.
    Charge(Charge),
    /// There is no charge and no call in flight. The payment is declined for this reason.
    NoCharge(String),
    /// There is no charge now, and the payment is declined for this reason. But an earlier call may
    /// still be in flight, so the service has to look again later.
    NoChargeYet(String),
    /// The deadline has passed, and this error keeps the service from finding a charge. The payment
    /// is declined, but the service must assume that the gateway holds the money.
    Expired(String),
    /// The gateway has not done what the service asked, because of this error. The payment keeps
    /// its status.
    Error(String),
    /// The payment is written off, and this many look-ups in a row have failed. Nothing changes.
    Unanswered { errors: u32 },
}

impl Report {
    /// Returns the count of [`Self::Unanswered`], and 0 for any other report.
    pub fn errors(&self) -> u32 {
        match self {
            Self::Unanswered { errors } => *errors,
            _ => 0,
        }
    }

    pub fn is_disputed(&self) -> bool {
        matches!(self, Self::Charge(charge) if charge.status == ChargeStatus::Disputed)
    }
}

impl Payment {
    /// Returns a pending payment. `now` must come from the database's clock, like all the times of
    /// a payment.
    pub fn new(id: Uuid, order_id: Uuid, amount: Money, now: OffsetDateTime) -> Self {
        Self {
            id,
            order_id,
            customer_id: None,
            status: Status::Pending,
            amount,
            charge_id: None,
            reason: None,
            refund_requested_at: None,
            refund_error: None,
            disputed_at: None,
            written_off_at: None,
            version: 0,
            ordered_at: now,
            created_at: now,
            updated_at: now,
            read_at: now,
        }
    }

    /// Changes the payment as the report says. Each change that other services must hear of raises
    /// `version` by one, and the caller appends one event for each new version.
    ///
    /// Reports can arrive out of order, because the calls to the gateway run outside the
    /// transaction. So a report never undoes a change that has an event. For example, if a slow
    /// look-up reports "captured" after the payment has become `refunded`, the payment stays
    /// `refunded`.
    pub fn follow(&mut self, report: &Report) {
        match report {
            Report::Charge(charge) => self.follow_charge(charge),
            Report::NoCharge(reason) | Report::NoChargeYet(reason) => self.decline(reason),
            Report::Expired(_) => self.decline(EXPIRED),
            Report::Error(_) | Report::Unanswered { .. } => {}
        }
        if self.wants_refund() || matches!(self.status, Status::Declined | Status::Refunded) {
            self.follow_refund(report);
        }
    }

    fn follow_charge(&mut self, charge: &Charge) {
        self.charge_id.get_or_insert_with(|| charge.id.clone());
        match &charge.status {
            ChargeStatus::Declined(reason) => {
                self.decline(reason);
                self.complete_refund();
            }
            ChargeStatus::Refunded => {
                self.decline("refunded");
                self.complete_refund();
            }
            // Once a refund has been requested, a pending payment is never captured. The refund may
            // already have taken effect, and the order would then be paid without money.
            ChargeStatus::Captured | ChargeStatus::Disputed | ChargeStatus::RefundFailed(_)
                if !self.wants_refund() =>
            {
                self.capture();
            }
            ChargeStatus::RefundPending if self.wants_refund() => {
                self.replace_status(Status::Captured, Status::RefundPending);
            }
            // A dispute ends a pending refund.
            ChargeStatus::Disputed | ChargeStatus::RefundFailed(_) => {
                self.replace_status(Status::RefundPending, Status::Captured);
            }
            ChargeStatus::Prepared
            | ChargeStatus::Pending
            | ChargeStatus::Captured
            | ChargeStatus::RefundPending => {}
        }
    }

    /// Updates `refund_error` for a payment whose money belongs to the customer. The error raises
    /// the alert, so the error is set when the money is stuck at the gateway, and cleared when the
    /// gateway holds no money, has accepted the refund, or waits for the end of a dispute.
    fn follow_refund(&mut self, report: &Report) {
        let is_waiting = matches!(
            report,
            Report::Charge(Charge {
                status: ChargeStatus::RefundPending | ChargeStatus::Disputed,
                ..
            })
        );
        self.refund_error = match report {
            Report::NoCharge(_) | Report::NoChargeYet(_) => None,
            // Each request has another id, which would make each repeated error a change.
            Report::Expired(error) | Report::Error(error) => {
                let cause = |error: &str| error.split(" (Request-Id ").next().map(str::to_owned);
                let earlier = self.refund_error.take_if(|it| cause(it) == cause(error));
                earlier.or_else(|| Some(error.clone()))
            }
            Report::Unanswered { .. } => self.refund_error.take(),
            Report::Charge(charge) => match &charge.status {
                // A declined or refunded payment keeps its status, so only this error can show that
                // its refund is overdue.
                ChargeStatus::RefundPending if self.is_refund_overdue() => {
                    Some("the refund is pending".to_owned())
                }
                ChargeStatus::Disputed if self.refund_age() >= MAX_DISPUTE_TIME => {
                    Some("a dispute has held the refund up for 180 days".to_owned())
                }
                ChargeStatus::Declined(_)
                | ChargeStatus::Disputed
                | ChargeStatus::RefundPending
                | ChargeStatus::Refunded => None,
                ChargeStatus::RefundFailed(reason) if reason == CAME_BACK => Some(reason.clone()),
                ChargeStatus::RefundFailed(reason) => Some(format!(
                    "the refund has failed and is not repeated: {reason}"
                )),
                _ if self.status == Status::Declined => {
                    Some("the order is declined, and its charge is not cancelled yet".to_owned())
                }
                _ => self.refund_error.take(),
            },
        };
        if self.refund_error.is_some() || is_waiting {
            self.refund_requested_at.get_or_insert(self.read_at);
        }
    }

    /// Marks a pending payment as captured. Does nothing to any other payment.
    pub fn capture(&mut self) {
        if self.status == Status::Pending {
            self.reason = None;
            self.advance(Status::Captured);
        }
    }

    /// Marks a pending payment as declined. Does nothing to any other payment.
    pub fn decline(&mut self, reason: &str) {
        if self.status == Status::Pending {
            // If the service itself has cancelled the charge, the payment has a reason already,
            // such as `expired`. That reason says more than the gateway's, so it stays.
            self.reason.get_or_insert_with(|| reason.to_owned());
            self.advance(Status::Declined);
        }
    }

    /// Marks a captured payment as refunded, whether or not its refund was pending. Does nothing to
    /// any other payment.
    pub fn complete_refund(&mut self) {
        if matches!(self.status, Status::Captured | Status::RefundPending) {
            self.advance(Status::Refunded);
        }
    }

    /// Makes a change that needs an event.
    fn advance(&mut self, status: Status) {
        self.status = status;
        self.version += 1;
    }

    /// Makes a change that needs no event. Other services hear of a refund only when the refund is
    /// complete, so a payment can move between `captured` and `refund_pending` in both directions.
    fn replace_status(&mut self, from: Status, to: Status) {
        if self.status == from {
            self.status = to;
        }
    }

    /// Returns true if the payment is still pending at its deadline.
    pub fn is_overdue(&self, deadline: Duration) -> bool {
        self.status == Status::Pending && self.elapsed_since(self.ordered_at) >= deadline
    }

    /// Returns true if the service must ask for a refund, now that a look-up has shown the status
    /// `charge`. If the charge has taken no money yet, the refund request cancels the charge.
    pub fn needs_refund(&self, charge: &ChargeStatus, deadline: Duration) -> bool {
        // `RefundFailed` is missing from this list on purpose. A bank that has sent one refund back
        // would send the next refund back too, so an operator has to return that money.
        let is_refundable = matches!(
            charge,
            ChargeStatus::Prepared | ChargeStatus::Pending | ChargeStatus::Captured
        );
        if !is_refundable || self.written_off_at.is_some() {
            return false;
        }
        let is_captured = *charge == ChargeStatus::Captured;
        match self.status {
            // The deadline cancels only a charge that is still open. A charge that turns out to be
            // captured pays for the order, even after the deadline.
            Status::Pending => self.wants_refund() || (self.is_overdue(deadline) && !is_captured),
            Status::Captured => self.wants_refund(),
            // Not every gateway shows on the charge that a refund is pending or has failed. So if
            // the charge still looks captured a whole `deadline` after the refund request, the
            // service asks again.
            Status::RefundPending => is_captured && self.refund_age() >= deadline,
            // The charge has appeared after the payment was declined, so its money pays for
            // nothing.
            Status::Declined => true,
            Status::Refunded => false,
        }
    }

    /// Returns the time until the next look-up, or `None` if the payment and its charge are final.
    pub fn next_check(&self, report: &Report, deadline: Duration) -> Option<Duration> {
        if !self.needs_check(report, deadline) {
            return None;
        }
        if let Report::Unanswered { errors } = report {
            return Some(MAX_CHECK_DELAY.min(MIN_CHECK_DELAY * 2_u32.pow(errors - 1)));
        }
        // Waiting for half of the time that has passed gives an exponential backoff without a
        // counter. For example, a payment that has been pending for 60 seconds is looked up again
        // 30 seconds later.
        let waited = self.elapsed_since(self.refund_requested_at.unwrap_or(self.created_at));
        let backoff = (waited / 2).min(MAX_CHECK_DELAY);
        // The wait is cut short at the deadline, so that an overdue payment is noticed on time.
        let used = match self.status {
            Status::Pending => self.elapsed_since(self.ordered_at),
            _ => waited,
        };
        let until_deadline = deadline.checked_sub(used).unwrap_or(Duration::MAX);
        Some(backoff.min(until_deadline).max(MIN_CHECK_DELAY))
    }

    /// Returns true if the payment or its charge may still change, so that another look-up is
    /// needed.
    fn needs_check(&self, report: &Report, deadline: Duration) -> bool {
        match (self.status, report) {
            (Status::Pending, _) | (_, Report::Unanswered { .. }) => true,
            _ if self.written_off_at.is_some() => false,
            (Status::RefundPending, _) => true,
            (Status::Captured, Report::Charge(charge)) => {
                self.wants_refund()
                    || matches!(
                        charge.status,
                        ChargeStatus::RefundPending | ChargeStatus::Disputed
                    )
            }
            (Status::Captured, _) => self.wants_refund(),
            // In the remaining cases the payment is declined or refunded, so the gateway should
            // hold no money. The service keeps looking for as long as it cannot be sure of that.
            (_, Report::Charge(charge)) => charge.status.may_hold_money(),
            (_, Report::Expired(_) | Report::Error(_)) => true,
            (_, Report::NoChargeYet(_)) => self.elapsed_since(self.created_at) < deadline,
            (_, Report::NoCharge(_)) => false,
        }
    }

    /// Returns false if the payment is final, and a webhook with this topic only confirms that. For
    /// example, "captured" is no news for a captured payment, but a refund in the dashboard is.
    pub fn may_change_by(&self, topic: Topic) -> bool {
        match self.status {
            _ if self.refund_error.is_some() || topic == Topic::Dispute => true,
            Status::Pending | Status::RefundPending => true,
            Status::Captured => self.wants_refund() || topic == Topic::Refund,
            Status::Declined => matches!(topic, Topic::Captured | Topic::RefundFailed),
            Status::Refunded => topic == Topic::RefundFailed,
        }
    }

    fn wants_refund(&self) -> bool {
        self.refund_requested_at.is_some()
    }

    /// Returns the time since the refund was first requested, or zero if no refund was requested.
    pub fn refund_age(&self) -> Duration {
        self.refund_requested_at
            .map_or(Duration::ZERO, |requested_at| {
                self.elapsed_since(requested_at)
            })
    }

    /// The time of a dispute does not count, because no refund is possible then.
    fn is_refund_overdue(&self) -> bool {
        let due_since = self.refund_requested_at.max(self.disputed_at);
        self.wants_refund()
            && due_since.is_some_and(|time| self.elapsed_since(time) >= MAX_REFUND_TIME)
    }

    fn elapsed_since(&self, time: OffsetDateTime) -> Duration {
        (self.read_at - time).try_into().unwrap_or_default()
    }
}

/// Returns the decline reason as the customer and other services may see it. For example,
/// `stolen_card` becomes `generic_decline`, and `insufficient_funds` stays as it is.
pub fn public_reason(reason: &str) -> &str {
    if HIDDEN_REASONS.contains(&reason) {
        "generic_decline"
    } else {
        reason
    }
}

fn serialize_reason<S: Serializer>(reason: &Option<String>, to: S) -> Result<S::Ok, S::Error> {
    reason.as_deref().map(public_reason).serialize(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_hours(24);

    fn pending() -> Payment {
        let amount = Money {
            amount: 100,
            currency: "EUR".to_owned(),
        };
        Payment::new(Uuid::nil(), Uuid::nil(), amount, OffsetDateTime::UNIX_EPOCH)
    }

    fn report(status: ChargeStatus) -> Report {
        Report::Charge(Charge {
            id: "ch".to_owned(),
            status,
        })
    }

    /// Applies a report with this status, and returns the payment's new version.
    fn follow(payment: &mut Payment, status: ChargeStatus) -> i64 {
        payment.follow(&report(status));
        payment.version
    }

    #[test]
    fn a_late_report_undoes_no_event() {
        let mut payment = pending();
        assert_eq!(follow(&mut payment, ChargeStatus::Captured), 1);
        assert_eq!(follow(&mut payment, ChargeStatus::Pending), 1);
        assert_eq!(follow(&mut payment, ChargeStatus::Refunded), 2);
        assert_eq!(follow(&mut payment, ChargeStatus::Captured), 2);
        assert_eq!(payment.status, Status::Refunded);
        assert_eq!(payment.refund_error, None);
    }

    #[test]
    fn a_pending_payment_is_not_captured_after_a_refund_request() {
        let mut payment = pending();
        payment.refund_requested_at = Some(payment.read_at);
        assert_eq!(follow(&mut payment, ChargeStatus::Captured), 0);
        assert!(payment.needs_refund(&ChargeStatus::Captured, DEADLINE));
        assert_eq!(follow(&mut payment, ChargeStatus::Refunded), 1);
        assert_eq!(payment.status, Status::Declined);
    }

    #[test]
    fn the_deadline_cancels_only_a_charge_that_is_still_pending() {
        let mut payment = pending();
        assert!(!payment.needs_refund(&ChargeStatus::Pending, DEADLINE));
        payment.read_at += DEADLINE;
        assert!(payment.needs_refund(&ChargeStatus::Pending, DEADLINE));
        assert!(!payment.needs_refund(&ChargeStatus::Captured, DEADLINE));
    }

    #[test]
    fn a_failed_refund_of_a_paid_order_is_no_problem() {
        let mut payment = pending();
        follow(&mut payment, ChargeStatus::Captured);
        follow(&mut payment, ChargeStatus::RefundFailed("closed".into()));
        assert_eq!(payment.refund_error, None);
        assert_eq!(payment.refund_requested_at, None);
    }

    #[test]
    fn money_that_has_come_back_is_not_called_a_failed_refund() {
        let mut payment = pending();
        follow(&mut payment, ChargeStatus::Captured);
        follow(&mut payment, ChargeStatus::Refunded);
        follow(&mut payment, ChargeStatus::RefundFailed(CAME_BACK.into()));
        assert_eq!(payment.refund_error.as_deref(), Some(CAME_BACK));
    }

    #[test]
    fn the_time_of_a_dispute_makes_no_refund_overdue() {
        let mut payment = pending();
        payment.decline(EXPIRED);
        follow(&mut payment, ChargeStatus::Disputed);
        payment.read_at += 5 * MAX_REFUND_TIME;
        payment.disputed_at = Some(payment.read_at);
        follow(&mut payment, ChargeStatus::RefundPending);
        assert_eq!(payment.refund_error, None);

        payment.read_at += MAX_REFUND_TIME;
        follow(&mut payment, ChargeStatus::RefundPending);
        assert_eq!(payment.refund_error.unwrap(), "the refund is pending");
    }

    #[test]
    fn a_dispute_holds_a_refund_up_for_at_most_180_days_without_an_alert() {
        for status in [Status::Captured, Status::Declined] {
            let mut payment = Payment {
                status,
                refund_requested_at: Some(pending().read_at),
                ..pending()
            };
            payment.read_at += Duration::from_hours(179 * 24);
            follow(&mut payment, ChargeStatus::Disputed);
            assert_eq!(payment.refund_error, None);

            payment.read_at += Duration::from_hours(24);
            follow(&mut payment, ChargeStatus::Disputed);
            assert!(payment.refund_error.unwrap().contains("dispute"));
        }
    }

    #[test]
    fn look_ups_back_off_and_meet_the_deadline() {
        let delay_at = |seconds| {
            let mut payment = pending();
            payment.read_at += Duration::from_secs(seconds);
            payment
                .next_check(&report(ChargeStatus::Pending), DEADLINE)
                .unwrap()
                .as_secs()
        };
        assert_eq!([0, 60, 3_600, 86_370].map(delay_at), [2, 30, 600, 30]);
        let after = |errors| pending().next_check(&Report::Unanswered { errors }, DEADLINE);
        let total: Duration = (1..MAX_ERRORS_AFTER_WRITE_OFF).filter_map(after).sum();
        assert_eq!(total.as_secs() / 60, 37);
    }

    #[test]
    fn an_error_that_differs_only_in_its_request_id_changes_nothing() {
        let mut payment = pending();
        payment.status = Status::Declined;
        for (error, stored) in [
            ("a (Request-Id 1)", "a (Request-Id 1)"),
            ("a (Request-Id 2)", "a (Request-Id 1)"),
            ("b (Request-Id 3)", "b (Request-Id 3)"),
        ] {
            payment.follow(&Report::Error(error.to_owned()));
            assert_eq!(payment.refund_error.as_deref(), Some(stored));
        }
    }
}
