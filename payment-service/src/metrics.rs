//! The metrics that payment-service exports about its gateway, besides the metrics that every
//! service has. A test checks that docs/gateway.md lists them.

outbox_core::metrics_table! {
    GATEWAY_CALLS: Counter "gateway_calls_total" ["call", "outcome"] "Requests to the payment gateway: charge, look_up or refund; outcome is done, declined, rejected or transient.";
    UNREFUNDED_CHARGES: Gauge "gateway_unrefunded_charges" [] "Charges without a paid order that need an operator: their refund has failed or is overdue, their outcome is unknown, or their event is a dead letter.";
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_documentation_lists_every_metric() {
        let table = service_kit::telemetry::metrics::markdown_table(super::ALL);
        assert!(
            include_str!("../../docs/gateway.md").contains(&table),
            "docs/gateway.md must contain\n{table}"
        );
    }
}
