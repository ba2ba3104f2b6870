//! Adds the ids of the current request or event to each log line.
//!
//! tracing-subscriber can print the spans around a line, but it prints all their attributes, and in
//! JSON it prints them twice, below `span` and `spans`. You would then need one query for your own
//! lines and another for ours, which have `correlation_id` at the top level. So the log does not
//! see our spans. Instead, [`StoreIds`] keeps the ids of each, and [`WithIds`] appends them to a line.

use std::fmt;
use std::sync::{Arc, OnceLock};

use outbox_core::telemetry::TRACE;
use serde_json::Value;
use tracing::dispatcher::WeakDispatch;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, Registry};

use crate::config::LogFormat;

const CORRELATION_ID: &str = "correlation_id";
const NAMES: [&str; 4] = [CORRELATION_ID, "event_id", "aggregate_id", "trace_id"];

/// The name and the value of each id of one span.
#[derive(Clone, Default)]
struct Ids(Vec<(&'static str, String)>);

impl Visit for Ids {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if NAMES.contains(&field.name()) {
            self.0.retain(|(name, _)| *name != field.name());
            self.0.push((field.name(), format!("{value:?}")));
        }
    }
}

/// A layer that stores [`Ids`] with the span of each request and each consumed event.
pub struct StoreIds;

impl Layer<Registry> for StoreIds {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        if attributes.metadata().target() == TRACE
            && attributes.fields().field(CORRELATION_ID).is_some()
            && let Some(span) = context.span(id)
        {
            let mut ids = Ids::default();
            attributes.record(&mut ids);
            span.extensions_mut().insert(ids);
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, Registry>) {
        if let Some(span) = context.span(id)
            && let Some(ids) = span.extensions_mut().get_mut::<Ids>()
        {
            values.record(ids);
        }
    }
}

/// Formats a line as tracing-subscriber does, and appends the ids.
pub struct WithIds {
    pub format: LogFormat,
    /// The finished subscriber, through which we find the spans that the log layer does not see.
    pub subscriber: Arc<OnceLock<WeakDispatch>>,
}

impl WithIds {
    /// Returns the ids of the nearest span that has any, or `None` outside requests and events.
    fn ids_around(&self, line: &Event<'_>) -> Option<Ids> {
        let subscriber = self.subscriber.get()?.upgrade()?;
        let registry = subscriber.downcast_ref::<Registry>()?;
        let span = if line.is_contextual() {
            registry.span(registry.current_span().id()?)?
        } else {
            registry.span(line.parent()?)?
        };
        span.scope()
            .find_map(|span| span.extensions().get::<Ids>().cloned())
    }
}

impl<S, N> FormatEvent<S, N> for WithIds
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        line: &Event<'_>,
    ) -> fmt::Result {
        let Ids(ids) = self.ids_around(line).unwrap_or_default();
        // If the line has a field with the name of an id, that field wins.
        let ids = ids
            .into_iter()
            .filter(|(name, _)| line.metadata().fields().field(name).is_none());
        let standard = tracing_subscriber::fmt::format().with_ansi(writer.has_ansi_escapes());
        let mut text = String::new();
        match self.format {
            LogFormat::Pretty => {
                standard.format_event(context, Writer::new(&mut text), line)?;
                writer.write_str(text.trim_end())?;
                for (name, id) in ids {
                    write!(writer, " {name}={id:?}")?;
                }
                writeln!(writer)
            }
            LogFormat::Json => {
                let json = standard.json().flatten_event(true);
                json.format_event(context, Writer::new(&mut text), line)?;
                writer.write_str(text.trim_end().strip_suffix('}').ok_or(fmt::Error)?)?;
                for (name, id) in ids {
                    write!(writer, r#","{name}":{}"#, Value::String(id))?;
                }
                writeln!(writer, "}}")
            }
        }
    }
}
