//! Tracing: one trace from the request to everything that follows from it.

use e2e_tests::{MockGateway, Order, Pair, Reply, Service};
use test_support::collector::{Collector, Span, SpanKind};
use test_support::eventually;
use test_support::sql::run_with;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::post_order;
use crate::support::orders::refuse_charges_of;

/// Places an order as part of a trace.
async fn place_traced(pair: &Pair, amount: i64, correlation_id: &str) -> Order {
    let body = e2e_tests::order_body(Uuid::new_v4(), amount, "EUR");
    let request = post_order(&pair.orders[0], &body);
    let request = request.header(
        "traceparent",
        "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
    );
    request
        .header("x-request-id", correlation_id)
        .send()
        .await
        .unwrap()
        .json()
        .await
        .unwrap()
}

#[tokio::test]
#[ignore = "long drill"]
async fn one_trace_leads_from_the_request_through_both_services_and_back() {
    let collector = Collector::start().await;
    let pair = Pair::builder()
        .own_servers()
        .setting("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url())
        .start()
        .await;
    // Another process publishes the event than the one that took the request, and later.
    pair.nats.stop().await.unwrap();
    let order = place_traced(&pair, 100, "a-request").await;
    assert!(
        pair.orders[0]
            .terminate(WAIT_TIMEOUT)
            .await
            .unwrap()
            .success()
    );
    pair.orders[0].restart().await.unwrap();
    pair.nats.restart().await.unwrap();
    pair.orders[0].wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    pair.await_status(order.id, "paid").await;

    // A span, what it is, and what it was caused by.
    let expected = [
        ("POST /orders", "order-service", SpanKind::Server, ""),
        (
            "publish OrderCreated",
            "order-service",
            SpanKind::Producer,
            "POST /orders",
        ),
        (
            "process OrderCreated",
            "payment-service",
            SpanKind::Consumer,
            "POST /orders",
        ),
        (
            "charge",
            "payment-service",
            SpanKind::Client,
            "process OrderCreated",
        ),
        (
            "publish PaymentCaptured",
            "payment-service",
            SpanKind::Producer,
            "process OrderCreated",
        ),
        (
            "process PaymentCaptured",
            "order-service",
            SpanKind::Consumer,
            "process OrderCreated",
        ),
        (
            "publish OrderPaid",
            "order-service",
            SpanKind::Producer,
            "process PaymentCaptured",
        ),
        (
            "process OrderPaid",
            "payment-service",
            SpanKind::Consumer,
            "process PaymentCaptured",
        ),
    ];
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let request = "00f067aa0ba902b7";
    for (name, service, kind, cause) in expected {
        let span = eventually(
            WAIT_TIMEOUT,
            &format!("{name} is exported as a child of {cause:?}"),
            async || {
                let spans = collector.spans();
                let named = |name: &'static str| spans.iter().filter(move |span| span.name == name);
                let is_child = |span: &Span| match cause {
                    "" => span.parent == request,
                    _ => named(cause).any(|cause| cause.id == span.parent),
                };
                named(name)
                    .next()
                    .filter(|_| named(name).all(is_child))
                    .cloned()
                    .ok_or_else(|| spans.clone())
            },
        )
        .await;
        assert_eq!(
            (&*span.service, span.kind, &*span.trace),
            (service, kind, trace),
            "{name}"
        );
        if matches!(kind, SpanKind::Producer | SpanKind::Consumer) {
            assert_eq!(
                span.links,
                std::slice::from_ref(&span.parent),
                "{name} is linked to its cause"
            );
            for attribute in [
                "messaging.system",
                "messaging.operation.name",
                "messaging.message.id",
            ] {
                assert!(
                    span.attributes.contains_key(attribute),
                    "{attribute} is not in {span:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_trace_tells_a_failed_charge_from_its_retry_and_from_a_decline() {
    let gateway = MockGateway::start(|call| match (call.attempt, call.amount()) {
        (1, 500) => Reply::Status(500),
        (_, 402) => Reply::Declined("generic_decline"),
        _ => Reply::Done,
    })
    .await;
    let collector = Collector::start().await;
    let pair = Pair::builder()
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .payment_setting("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url())
        .payment_setting("OTEL_BSP_SCHEDULE_DELAY", "50")
        .start()
        .await;
    // One order at a time, because on a slow disk one handler could wait too long for a lock of the
    // other, and its event would be parked.
    let retried = pair.place(500, "EUR").await;
    pair.await_status(retried.id, "paid").await;
    pair.place(402, "EUR").await;

    for (charge_outcome, charge_error, attempt_outcome, attempt_error) in [
        ("transient", Some("in_doubt"), "parked", Some("unavailable")),
        ("done", None, "applied", None),
        ("declined", None, "applied", None),
    ] {
        let has_outcome = |span: &Span| span.attribute("outcome") == Some(charge_outcome);
        let charge = collector.await_span("charge", has_outcome).await;
        assert_eq!(charge.error(), charge_error);
        let is_parent = |span: &Span| span.id == charge.parent;
        let attempt = collector
            .await_span("process OrderCreated", is_parent)
            .await;
        assert_eq!(attempt.attribute("outcome"), Some(attempt_outcome));
        assert_eq!(attempt.error(), attempt_error);
    }
}

#[tokio::test]
async fn a_charge_carries_its_trace_to_the_http_gateway() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let collector = Collector::start().await;
    let pair = Pair::builder()
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .payment_setting("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url())
        .payment_setting("OTEL_BSP_SCHEDULE_DELAY", "50")
        .start()
        .await;
    place_traced(&pair, 100, "a-request").await;

    let charge = collector.await_span("charge", |_| true).await;
    assert_eq!(
        gateway.calls()[0].headers["traceparent"],
        format!("00-4bf92f3577b34da6a3ce929d0e0e4736-{}-01", charge.id)
    );
}

/// The log's lines about an event; every line of it must be JSON.
fn lines_about(service: &Service, correlation_id: &str) -> Vec<serde_json::Value> {
    let log = service.log();
    let lines = log
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")));
    lines
        .filter(|line: &serde_json::Value| line["correlation_id"] == correlation_id)
        .collect()
}

#[tokio::test]
async fn a_failure_is_one_json_line_with_component_and_reason() {
    let gateway = MockGateway::start(|call| match (call.attempt, call.amount()) {
        (1, 300) => Reply::Status(503),
        _ => Reply::Done,
    })
    .await;
    let pair = Pair::builder()
        .setting("LOG_FORMAT", "json")
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .payment_setting("CONSUMER_MAX_ATTEMPTS", "1")
        .start()
        .await;
    refuse_charges_of(&pair, 400).await;
    let retried = place_traced(&pair, 300, "retried").await;
    pair.await_status(retried.id, "paid").await;
    let rejected = place_traced(&pair, 400, "rejected").await;
    let aggregate = Uuid::new_v4();
    let unsendable = "WITH event AS (
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version, payload, headers)
        VALUES (gen_random_uuid(), 'order', $1, 1, 'Not a token', 1, '{}',
                '{\"correlationid\": \"unsendable\", \"traceparent\": \"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01\"}') RETURNING *)
        INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
        SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM event";
    run_with(&pair.orders_db, unsendable, aggregate).await;

    let orders = &pair.orders[0];
    let payments = &pair.payments[0];
    for (service, correlation_id, aggregate, level, attempts, error) in [
        (payments, "retried", retried.id, "WARN", 0, "503"),
        (payments, "rejected", rejected.id, "ERROR", 1, "refused"),
        (orders, "unsendable", aggregate, "ERROR", 1, "Not a token"),
    ] {
        let lines = eventually(WAIT_TIMEOUT, "the failure is logged", async || {
            let lines = lines_about(service, correlation_id);
            if lines.is_empty() {
                Err(service.log_tail())
            } else {
                Ok(lines)
            }
        })
        .await;
        let [line] = &lines[..] else {
            panic!("one failure is one line: {lines:#?}")
        };
        let text = |name: &str| {
            line[name]
                .as_str()
                .unwrap_or_else(|| panic!("{name} is not in {line}"))
                .to_owned()
        };
        assert_eq!(
            (text("level").as_str(), text("aggregate_id")),
            (level, aggregate.to_string()),
            "{line}"
        );
        assert_eq!(text("trace_id"), "4bf92f3577b34da6a3ce929d0e0e4736");
        assert!(
            text("event_id").parse::<Uuid>().is_ok() && text("error").contains(error),
            "{line}"
        );
        assert_eq!(line["attempts"], attempts, "{line}");
    }
}
