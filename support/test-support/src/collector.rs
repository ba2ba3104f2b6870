//! A trace collector, which takes OTLP over HTTP and keeps the spans for a test to look at.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
pub use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use prost::Message;

use crate::things::WAIT_TIMEOUT;
use crate::{FakeServer, eventually};

/// An exported span. All ids are hexadecimal, as in a `traceparent`.
#[derive(Debug, Clone)]
pub struct Span {
    pub name: String,
    pub service: String,
    pub kind: SpanKind,
    pub trace: String,
    pub id: String,
    pub parent: String,
    pub links: Vec<String>,
    pub attributes: BTreeMap<String, String>,
    has_failed: bool,
}

impl Span {
    pub fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.get(name).map(String::as_str)
    }

    /// Returns the `error.type` of a failed span. Panics if that attribute and the status disagree.
    pub fn error(&self) -> Option<&str> {
        let error_type = self.attribute("error.type");
        assert_eq!(self.has_failed, error_type.is_some(), "{self:?}");
        error_type
    }
}

#[derive(Debug)]
pub struct Collector {
    url: String,
    received: Arc<Mutex<Received>>,
    _server: FakeServer,
}

#[derive(Debug, Default)]
struct Received {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl Collector {
    pub async fn start() -> Self {
        let received = Arc::<Mutex<Received>>::default();
        let shared = Arc::clone(&received);
        let receive = async move |body: Bytes| {
            let spans = decode(&body);
            let mut received = shared.lock().unwrap();
            received.bytes.extend(body);
            received.spans.extend(spans);
        };
        let router = Router::new().route("/v1/traces", post(receive));
        let server = FakeServer::start(|listener| axum::serve(listener, router)).unwrap();
        Self {
            url: server.url(),
            received,
            _server: server,
        }
    }

    /// The value for `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Every byte that has arrived, so that a test can search all parts of the spans for a secret.
    pub fn raw_text(&self) -> String {
        String::from_utf8_lossy(&self.received.lock().unwrap().bytes).into_owned()
    }

    /// The spans so far. Those of one process are in the order in which they ended.
    pub fn spans(&self) -> Vec<Span> {
        self.received.lock().unwrap().spans.clone()
    }

    /// Waits for a span of this name that meets the condition.
    pub async fn await_span(&self, name: &str, condition: impl Fn(&Span) -> bool) -> Span {
        eventually(WAIT_TIMEOUT, &format!("{name} is exported"), async || {
            let mut spans = self.spans();
            spans.retain(|span| span.name == name);
            spans
                .iter()
                .find(|span| condition(span))
                .cloned()
                .ok_or(spans)
        })
        .await
    }
}

fn decode(body: &[u8]) -> Vec<Span> {
    let request = ExportTraceServiceRequest::decode(body).expect("it is OTLP");
    let mut spans = Vec::new();
    for process in request.resource_spans {
        let resource = to_map(process.resource.unwrap_or_default().attributes);
        for span in process
            .scope_spans
            .into_iter()
            .flat_map(|scope| scope.spans)
        {
            spans.push(Span {
                service: resource["service.name"].clone(),
                kind: span.kind(),
                name: span.name,
                trace: to_hex(&span.trace_id),
                id: to_hex(&span.span_id),
                parent: to_hex(&span.parent_span_id),
                links: span
                    .links
                    .iter()
                    .map(|link| to_hex(&link.span_id))
                    .collect(),
                attributes: to_map(span.attributes),
                has_failed: span.status.unwrap_or_default().code() == StatusCode::Error,
            });
        }
    }
    spans
}

fn to_map(attributes: Vec<KeyValue>) -> BTreeMap<String, String> {
    let to_entry = |attribute: KeyValue| match attribute.value.and_then(|any| any.value) {
        Some(Value::StringValue(text)) => (attribute.key, text),
        other => (attribute.key, format!("{other:?}")),
    };
    attributes.into_iter().map(to_entry).collect()
}

fn to_hex(id: &[u8]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}
