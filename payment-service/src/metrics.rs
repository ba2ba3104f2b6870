//! The metrics that payment-service exports about its gateway, besides the metrics that every
//! service has. service-kit serves whatever you record with the crate `metrics`.

use payment_gateway::GATEWAY_CALLS;

pub const UNREFUNDED_CHARGES: &str = "gateway_unrefunded_charges";
pub const WRONG_KEY: &str = "gateway_wrong_key";

/// Gives the metrics their help texts in `/metrics`. The texts would be lost before
/// `Service::serve` has installed the recorder, so call this from a task or a handler's factory.
pub fn describe() {
    metrics::describe_counter!(
        GATEWAY_CALLS,
        "Requests to the payment gateway: charge, look_up or refund; outcome is done, declined, \
         rejected or transient."
    );
    metrics::describe_gauge!(
        UNREFUNDED_CHARGES,
        "Charges without a paid order that need an operator: their refund has failed or is overdue, \
         their outcome is unknown, or their event is a dead letter."
    );
    metrics::describe_gauge!(
        WRONG_KEY,
        "1 while the key in the file of a running instance is refused or cannot be read."
    );
}
