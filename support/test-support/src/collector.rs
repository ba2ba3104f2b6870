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
use tokio::net::TcpListener;

use crate::eventually;
use crate::things::WAIT_TIMEOUT;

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
    bodies: Arc<Mutex<Vec<Bytes>>>,
}

impl Collector {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let bodies = Arc::<Mutex<Vec<Bytes>>>::default();
        let received = Arc::clone(&bodies);
        let receive = async move |body: Bytes| received.lock().unwrap().push(body);
        let router = Router::new().route("/v1/traces", post(receive));
        tokio::spawn(axum::serve(listener, router).into_future());
        Self { url, bodies }
    }

    /// The value for `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Every byte that has arrived, so that a test can search all parts of the spans for a secret.
    pub fn raw_text(&self) -> String {
        String::from_utf8_lossy(&self.bodies.lock().unwrap().concat()).into_owned()
    }

    /// The spans so far. Those of one process are in the order in which they ended.
    pub fn spans(&self) -> Vec<Span> {
        let bodies = self.bodies.lock().unwrap().clone();
        bodies.into_iter().flat_map(decode).collect()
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

fn decode(body: Bytes) -> Vec<Span> {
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
