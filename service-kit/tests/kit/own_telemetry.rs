//! A team's own log lines have ids, its spans are exported, and a trace shows a failure.

use std::collections::BTreeSet;

use futures::future::join_all;
use outbox_core::Envelope;
use serde_json::{Value, json};
use test_support::collector::{Collector, Span};
use test_support::processes::await_log_line;
use test_support::requests::{send, send_repeating_503};
use test_support::things::{WAIT_TIMEOUT, messages};
use test_support::{Nats, Service, eventually, http_client};

use crate::start_notes;

/// Enough for some events to share a transaction.
const NOTE_COUNT: usize = 20;

/// Each place in which notes-app calls its function `work`, and our span around that place.
const PLACES: [(&str, &str); 5] = [
    ("route", "GET /notes/{note}"),
    ("run_detached", "PUT /notes/{note}"),
    ("call", "process NoteTaken"),
    ("handle", "process NoteTaken"),
    ("timeout", "process ReminderDue"),
];

async fn start_exporting(collector: &Collector, rust_log: &str) -> (Service, Nats) {
    start_notes(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url()),
        ("OTEL_BSP_SCHEDULE_DELAY", "50"),
        ("LOG_FORMAT", "json"),
        ("RUST_LOG", rust_log),
    ])
    .await
}

/// Takes and reads all notes at once, and returns the lines that `work` logs for them. The requests
/// for note 7 have the correlation id `request-7`.
async fn work_on_notes(service: &Service) -> Vec<Value> {
    let http = http_client();
    join_all((0..NOTE_COUNT).map(async |note| {
        let url = service.url(&format!("/notes/{note}"));
        for request in [http.put(&url), http.get(&url)] {
            let request = request.header("x-request-id", format!("request-{note}"));
            let response = send_repeating_503(request).await;
            assert_eq!(response.status, 200, "{response:?}");
        }
    }))
    .await;
    eventually(WAIT_TIMEOUT, "each note reaches each place", async || {
        let mut lines = Vec::new();
        let mut reached = BTreeSet::new();
        for line in service
            .log()
            .lines()
            .filter(|line| line.contains("working"))
        {
            let line: Value = serde_json::from_str(line).map_err(|_| line.to_owned())?;
            reached.insert(format!("{} {}", line["note"], line["place"]));
            lines.push(line);
        }
        let is_done = reached.len() == NOTE_COUNT * PLACES.len();
        is_done.then_some(lines).ok_or(format!("{reached:?}"))
    })
    .await
}

#[tokio::test]
async fn each_line_has_its_own_ids_and_no_other_attribute_even_if_only_warnings_are_logged() {
    let (service, nats) = start_notes(&[("LOG_FORMAT", "json"), ("RUST_LOG", "warn")]).await;
    let lines = work_on_notes(&service).await;
    let published = messages(&nats.jetstream().await.unwrap(), "NOTES").await;
    let events = Vec::from_iter(
        published
            .iter()
            .map(|message| Envelope::read(message).unwrap()),
    );

    for line in lines {
        let note = line["note"].as_str().unwrap();
        let place = line["place"].as_str().unwrap();
        let event = events.iter().find(|event| event.aggregate.key == note);
        let event_id = json!(event.unwrap().id);
        let mut expected = json!({
            "timestamp": line["timestamp"], "level": "WARN", "target": "notes_app::handlers",
            "message": "working", "place": place, "note": note,
            "correlation_id": format!("request-{note}"),
        });
        match place {
            "call" | "handle" => {
                expected["aggregate_id"] = note.into();
                expected["event_id"] = event_id;
            }
            "timeout" => {
                assert_ne!(line["event_id"], event_id, "a timeout has its own id");
                expected["aggregate_id"] = note.into();
                expected["event_id"] = line["event_id"].clone();
            }
            _ => {}
        }
        assert_eq!(line, expected);
    }
    let ours = await_log_line(&service, &["the handler failed"]).await;
    assert_eq!(ours.matches("correlation_id").count(), 1, "{ours}");
}

#[tokio::test]
async fn a_line_ends_with_its_ids_in_both_formats_and_a_client_cannot_forge_a_field() {
    for (format, ending) in [
        ("pretty", r#" note="7" correlation_id="a\"b""#),
        ("json", r#","correlation_id":"a\"b"}"#),
    ] {
        let (service, _nats) = start_notes(&[("LOG_FORMAT", format)]).await;
        let read = http_client().get(service.url("/notes/7"));
        send(read.header("x-request-id", "a\"b")).await;
        let line = await_log_line(&service, &["working"]).await;
        assert!(line.ends_with(ending), "{line}");
    }
}

#[tokio::test]
async fn each_span_is_a_child_of_its_request_or_event_and_each_line_names_its_trace() {
    let collector = Collector::start().await;
    let (service, _nats) = start_exporting(&collector, "info").await;
    for line in work_on_notes(&service).await {
        // A request that was repeated has one line and one trace for each attempt.
        let is_of_line = |span: &Span| {
            span.attribute("note") == line["note"].as_str()
                && span.attribute("place") == line["place"].as_str()
                && line["trace_id"] == span.trace
        };
        let span = collector.await_span("work", is_of_line).await;
        let (_, name) = PLACES
            .iter()
            .find(|(place, _)| line["place"] == *place)
            .unwrap();
        let parent = collector
            .await_span(name, |other| other.id == span.parent)
            .await;

        let correlation_id = format!("request-{}", span.attributes["note"]);
        assert_eq!(parent.attributes["correlation_id"], correlation_id);
        assert_eq!(line["correlation_id"], correlation_id, "{line}");
        assert_eq!(line["event_id"].as_str(), parent.attribute("event_id"));
        assert_eq!(line["spans"], json!([line["span"]]), "ours are left out");
    }
    assert!(
        !collector.raw_text().contains("working"),
        "a line is exported"
    );
}

#[tokio::test]
async fn a_line_whose_fields_make_a_span_is_not_exported_and_marks_no_span() {
    let collector = Collector::start().await;
    let (service, _nats) = start_exporting(&collector, "info").await;
    send(http_client().get(service.url("/price"))).await;

    let request = collector.await_span("GET /price", |_| true).await;
    collector.await_span("total", |_| true).await;
    assert!(!collector.raw_text().contains("alice@shop.example"));
    assert_eq!(request.error(), None);
    await_log_line(&service, &["priced late"]).await;
}

#[tokio::test]
async fn a_debug_span_is_exported_within_a_request_and_an_idle_service_exports_nothing() {
    let collector = Collector::start().await;
    let (service, _nats) = start_exporting(&collector, "trace").await;
    send(http_client().get(service.url("/greeting"))).await;
    collector.await_span("GET /greeting", |_| true).await;

    service.terminate(WAIT_TIMEOUT).await.unwrap();
    let names = Vec::from_iter(collector.spans().into_iter().map(|span| span.name));
    assert_eq!(names, ["greet", "GET /greeting"]);
}

#[tokio::test]
async fn the_endpoint_for_traces_works_alone_and_wins_over_the_general_one() {
    for general in ["", "http://127.0.0.1:1"] {
        let collector = Collector::start().await;
        let for_traces = format!("{}/v1/traces", collector.url());
        let (service, _nats) = start_notes(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", general),
            ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", &for_traces),
            ("OTEL_BSP_SCHEDULE_DELAY", "50"),
        ])
        .await;
        send(http_client().get(service.url("/greeting"))).await;
        collector.await_span("GET /greeting", |_| true).await;
    }
}

#[tokio::test]
async fn a_5xx_is_an_error_and_a_4xx_is_none() {
    let collector = Collector::start().await;
    let (service, _nats) = start_exporting(&collector, "info").await;
    for (path, status, name, error) in [
        ("/fails", 502, "GET /fails", Some("502")),
        ("/notes/%00", 404, "GET /notes/{note}", None),
    ] {
        assert_eq!(
            send(http_client().get(service.url(path))).await.status,
            status
        );
        assert_eq!(collector.await_span(name, |_| true).await.error(), error);
    }
}

#[tokio::test]
async fn a_failed_attempt_and_a_failed_publish_are_errors_and_a_duplicate_is_none() {
    let collector = Collector::start().await;
    let (service, nats) = start_exporting(&collector, "info").await;
    let jetstream = nats.jetstream().await.unwrap();
    let attempt = async |outcome: &str| {
        let has_outcome = |span: &Span| span.attribute("outcome") == Some(outcome);
        collector.await_span("process NoteTaken", has_outcome).await
    };
    let publish = async |note: &str| {
        send(http_client().put(service.url(&format!("/notes/{note}")))).await;
        let is_of_note = |span: &Span| span.attribute("aggregate_id") == Some(note);
        collector.await_span("publish NoteTaken", is_of_note).await
    };
    assert_eq!(publish("first").await.error(), None);
    assert_eq!(attempt("parked").await.error(), Some("retry"));
    assert_eq!(attempt("applied").await.error(), None);

    let stream = jetstream.get_stream("NOTES").await.unwrap();
    let mut copy = stream.get_raw_message(1).await.unwrap();
    copy.headers.insert("Nats-Msg-Id", "another");
    let ack = jetstream.publish_with_headers(copy.subject, copy.headers, copy.payload);
    ack.await.unwrap().await.unwrap();
    assert_eq!(attempt("duplicate").await.error(), None);

    let mut config = stream.cached_info().config.clone();
    config.max_message_size = 10;
    jetstream.update_stream(config).await.unwrap();
    assert_eq!(publish("too-large").await.error(), Some("permanent"));
}

#[tokio::test]
async fn a_subscriber_of_the_program_gets_the_ids_and_causes_one_warning() {
    for (has_own, rust_log, warnings) in [
        ("true", "info", 1),
        ("true", "error,notes_app=warn", 1),
        ("false", "info", 0),
    ] {
        let (service, _nats) = start_notes(&[
            ("OWN_SUBSCRIBER", has_own),
            ("RUST_LOG", rust_log),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1"),
        ])
        .await;
        let read = http_client().get(service.url("/notes/7"));
        send(read.header("x-request-id", "request-7")).await;
        let line = await_log_line(&service, &["working"]).await;
        assert!(
            line.contains("request-7") && !line.contains("otel"),
            "{line}"
        );

        let log = service.log();
        let warning = "OTEL_EXPORTER_OTLP_ENDPOINT have no effect";
        assert_eq!(log.matches(warning).count(), warnings, "{log}");
    }
}
