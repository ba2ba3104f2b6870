//! Logs, traces and metrics.

mod ids;
mod logs;
pub mod metrics;
mod panics;
pub(crate) mod traces;

use std::io::IsTerminal;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use opentelemetry_sdk::trace::SdkTracerProvider;
use outbox_core::telemetry::TRACE;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};
use tracing_appender::non_blocking::{NonBlocking, WorkerGuard};
use tracing_subscriber::filter::{EnvFilter, ParseError, Targets, filter_fn};
use tracing_subscriber::layer::{Context, Filter, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

use self::ids::{StoreIds, WithIds};
use crate::config::{LogFormat, ProcessArgs};
use crate::start::{StartError, print_error};

/// Flushes spans and logs on drop.
#[derive(Debug)]
pub struct Telemetry {
    provider: Option<SdkTracerProvider>,
    /// The panic hook writes to the log's queue for as long as this reference exists.
    queue_for_panics: Option<Arc<NonBlocking>>,
    log_guard: Option<WorkerGuard>,
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        if let Some(provider) = &self.provider
            && let Err(error) = provider.shutdown_with_timeout(Duration::from_secs(2))
        {
            tracing::debug!(%error, "the exporter lost the last spans");
        }
        drop(self.queue_for_panics.take());
        logs::flush(self.log_guard.take());
    }
}

/// Installs logging and the optional span exporter, once per process.
pub fn start(config: &ProcessArgs, service: &str) -> Result<Telemetry, StartError> {
    let (queue, guard) = logs::queue();
    let (subscriber, provider) = subscriber(config, service, queue.clone())?;
    traces::install_propagator();
    let queue = Arc::new(queue);
    if subscriber.try_init().is_ok() {
        panics::install_hook(Arc::downgrade(&queue));
    }
    // The error of `try_init` does not tell, because it may only be about a logger for the crate log.
    if !tracing::dispatcher::get_default(Dispatch::is::<StoreIds>) {
        // Our unused subscriber has raised the highest level, which `may_export_spans` reads.
        tracing::callsite::rebuild_interest_cache();
        warn_of_unused_settings();
    }
    Ok(Telemetry {
        provider,
        queue_for_panics: Some(queue),
        log_guard: Some(guard),
    })
}

fn warn_of_unused_settings() {
    let warning = "the program has installed a tracing subscriber of its own, so LOG_FORMAT, RUST_LOG \
                   and OTEL_EXPORTER_OTLP_ENDPOINT have no effect, unless that subscriber reads them";
    // Without RUST_LOG, `tracing_subscriber::fmt::init` logs only errors.
    if tracing::enabled!(Level::WARN) {
        tracing::warn!("{warning}");
    } else {
        print_error(warning);
    }
}

fn subscriber(
    config: &ProcessArgs,
    service: &str,
    queue: NonBlocking,
) -> Result<(Dispatch, Option<SdkTracerProvider>), StartError> {
    let invalid_filter = |error: ParseError| StartError::setting("RUST_LOG", error);
    let export = traces::Endpoint::find(config.otel_exporter_otlp_endpoint.as_deref());
    // The spans of requests and events always exist, because log lines get their ids from them. Our
    // other spans have the level `trace`, and only an exporter needs them.
    let span_level = if export.is_some() { "trace" } else { "info" };
    let spans = format!("{TRACE}={span_level}")
        .parse()
        .map_err(invalid_filter)?;
    // Without a default level, as in `payment_service=debug`, not even an error of another crate
    // would be logged. A default level in RUST_LOG comes later, and so replaces this one.
    let filter = EnvFilter::try_new(format!("warn,{}", config.rust_log))
        .map_err(invalid_filter)?
        .add_directive(spans);
    let log = fmt::layer()
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(move || logs::writer(&queue));
    let finished = Arc::new(OnceLock::new());
    let with_ids = WithIds {
        format: config.log_format,
        subscriber: Arc::clone(&finished),
    };
    let log = match config.log_format {
        LogFormat::Pretty => log.event_format(with_ids).boxed(),
        LogFormat::Json => log.json().event_format(with_ids).boxed(),
    };
    let (provider, tracer) = export
        .map(|endpoint| traces::exporter(endpoint, service))
        .transpose()?
        .unzip();
    let exporter = tracer.map(|tracer| {
        tracing_opentelemetry::layer()
            .with_tracer(tracer)
            .with_filter(ExportFilter)
    });
    let log = log.with_filter(filter_fn(|metadata| metadata.target() != TRACE));
    // RUST_LOG is a global filter. A layer's own filter drops the next event after sqlx has asked
    // it about a disabled level. RUST_LOG also comes last, so that tracing learns the highest level,
    // and a disabled `debug!` costs only one comparison.
    let subscriber: Dispatch = tracing_subscriber::registry()
        .with(StoreIds)
        // The exporter comes before the log. The log formats a line's fields, and a span within such
        // a `Display` would overwrite the answer of `ExportFilter` too.
        .with(exporter)
        .with(log)
        .with(filter_fn(without_payloads(&config.rust_log)))
        .with(filter)
        .into();
    finished.get_or_init(|| subscriber.downgrade());
    Ok((subscriber, provider))
}

/// Decides what the exporter gets, of all that RUST_LOG has enabled.
struct ExportFilter;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Filter<S> for ExportFilter {
    /// A span of the level `debug` or `trace` must be ours, or be within an exported span.
    /// Otherwise the background work of dependencies would be exported too, and the exporter's own
    /// HTTP client could cause new spans with each export.
    fn enabled(&self, metadata: &Metadata<'_>, context: &Context<'_, S>) -> bool {
        *metadata.level() <= Level::INFO
            || metadata.target() == TRACE
            || context.lookup_current().is_some()
    }

    /// The exporter gets no log line, because a line can quote data.
    ///
    /// Refusing the line in `enabled` would not do. tracing-subscriber keeps that answer in one bit
    /// for each thread, and then evaluates the line's fields. In `info!(email, total = total())`, a
    /// span within `total` overwrites the bit. This method is asked after the fields.
    fn event_enabled(&self, _: &Event<'_>, _: &Context<'_, S>) -> bool {
        false
    }
}

/// Returns a filter that caps the NATS client at the level `info`, except where a directive that
/// names the client asks for more.
///
/// At `debug` and `trace`, the client logs whole messages. Without the cap, `RUST_LOG=debug` would
/// copy the payloads of events into the log, with any personal data in them. Adding the directive
/// `async_nats=info` would not do, because that would also turn lines on under `RUST_LOG=error`.
fn without_payloads(rust_log: &str) -> impl Fn(&Metadata<'_>) -> bool + use<> {
    const NATS_CLIENT: &str = "async_nats";
    let asked_for: Targets = rust_log
        .split(',')
        .map(str::trim)
        .filter(|directive| directive.starts_with(NATS_CLIENT))
        .filter_map(|directive| directive.parse::<Targets>().ok())
        .flatten()
        .collect();
    move |line| {
        *line.level() <= Level::INFO
            || !line.target().starts_with(NATS_CLIENT)
            || asked_for.would_enable(line.target(), line.level())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dispatch(rust_log: &str, endpoint: Option<&str>) -> Dispatch {
        let config = ProcessArgs {
            log_format: LogFormat::Json,
            rust_log: rust_log.to_owned(),
            otel_exporter_otlp_endpoint: endpoint.map(str::to_owned),
            shutdown_grace: Duration::from_secs(1),
        };
        subscriber(&config, "a-test", logs::queue().0)
            .expect("the settings are good")
            .0
    }

    /// Whether the process makes a span if it exports to `endpoint` and logs everything.
    fn makes_spans(endpoint: Option<&str>) -> bool {
        tracing::dispatcher::with_default(&dispatch("trace", endpoint), || {
            !tracing::trace_span!(target: TRACE, "publish", otel.kind = "producer").is_disabled()
        })
    }

    /// Whether a line of this target and level is logged.
    macro_rules! is_logged {
        ($rust_log:expr, $target:literal, $level:ident) => {
            tracing::dispatcher::with_default(&dispatch($rust_log, None), || {
                tracing::event_enabled!(target: $target, Level::$level)
            })
        };
    }

    #[test]
    fn warnings_are_logged_unless_a_default_level_says_otherwise() {
        for rust_log in ["warning", "payment_service=debug"] {
            assert!(is_logged!(rust_log, "outbox_core", WARN), "{rust_log}");
            assert!(!is_logged!(rust_log, "outbox_core", INFO), "{rust_log}");
        }
        for rust_log in ["off", "error", "payment_service=debug,error"] {
            assert!(!is_logged!(rust_log, "outbox_core", WARN), "{rust_log}");
        }
    }

    #[test]
    fn the_nats_client_logs_payloads_only_where_a_directive_asks_for_them() {
        for (rust_log, expected) in [
            ("debug", false),
            ("debug,async_nats::connector=off", false),
            ("debug,async_nats::connector=debug", false),
            ("info,async_nats::jetstream=debug", true),
            ("info,async_nats=debug", true),
            ("async_nats", true),
        ] {
            let is_logged = is_logged!(rust_log, "async_nats::jetstream", DEBUG);
            assert_eq!(is_logged, expected, "{rust_log}");
        }
    }

    #[test]
    fn a_disabled_level_is_refused_before_it_reaches_a_layer() {
        let notice = tracing::dispatcher::with_default(&dispatch("info", None), || {
            tracing::info_span!(target: "sqlx", "notice").metadata()
        });
        for endpoint in [None, Some("http://127.0.0.1:1")] {
            assert!(
                !dispatch("info,sqlx=error", endpoint)
                    .enabled(notice.expect("the span is enabled"))
            );
        }
    }

    #[test]
    fn without_an_exporter_a_publish_has_no_span() {
        assert!(!makes_spans(None));
        assert!(!makes_spans(Some("")));
        assert!(makes_spans(Some("http://127.0.0.1:1")));
    }
}
