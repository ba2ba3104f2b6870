//! The metrics of a service, in one table beside those of outbox-core, and their recorder.

use std::sync::OnceLock;
use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
pub use outbox_core::telemetry::metric::*;

outbox_core::metrics_table! {
    HTTP_SECONDS: Histogram "http_request_duration_seconds" ["method", "route", "status"] "Duration of HTTP requests, by route template. Status 499: the client disconnected first.";
    HTTP_RESPONSES: Counter "http_responses_total" ["outcome"] "HTTP requests that have ended; outcome is server_error (5xx) or other. Unlike the histogram, this counter starts at 0, so an alert sees the first failures.";
    LOG_DROPPED: Counter "log_dropped_lines_total" [] "Log lines dropped because standard error was blocked or failed.";
    BUILD_INFO: Gauge "process_build_info" ["program", "version"] "Always 1. The labels say which release runs.";
    READY: Gauge "process_ready" [] "1 if /health/ready succeeds, and otherwise 0. A separate relay does not have this gauge.";
    TASK_UP: Gauge "process_task_up" ["task"] "1 while a supervised task runs, 0 when it has ended.";
}

/// The metrics that all services share.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    outbox_core::telemetry::metric::ALL.iter().chain(ALL)
}

const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Without upkeep, an unscraped recorder keeps every sample.
pub(crate) async fn upkeep_loop(metrics: PrometheusHandle) {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        metrics.run_upkeep();
    }
}

/// Installs the recorder on first use.
pub(crate) fn handle() -> PrometheusHandle {
    static HANDLE: OnceLock<PrometheusHandle> = OnceLock::new();
    let install = || {
        let seconds = [
            0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 60.0, 600.0,
        ];
        let numbers = [
            1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1_000.0,
        ];
        let buckets = |builder: PrometheusBuilder, suffix: &str, buckets: &[f64]| {
            builder
                .set_buckets_for_metric(Matcher::Suffix(suffix.to_owned()), buckets)
                .unwrap_or_default()
        };
        let builder = buckets(PrometheusBuilder::new(), "_seconds", &seconds);
        let builder = buckets(builder, "_events", &numbers);
        let builder = buckets(builder, "_attempts", &numbers);
        let recorder = builder.build_recorder();
        let handle = recorder.handle();
        // If the host application has a recorder, that one stays and ours stays empty.
        if metrics::set_global_recorder(recorder).is_ok() {
            all().for_each(describe);
            metrics::counter!(LOG_DROPPED).increment(0);
        }
        handle
    };
    HANDLE.get_or_init(install).clone()
}

/// The metrics as a Markdown table, for tests that keep the documentation up to date.
pub fn markdown_table<'a>(metrics: impl IntoIterator<Item = &'a Metric>) -> String {
    let row = |metric: &Metric| {
        let labels: Vec<String> = metric
            .labels
            .iter()
            .map(|label| format!("`{label}`"))
            .collect();
        format!(
            "| `{}` | {:?} | {} | {} |\n",
            metric.name,
            metric.kind,
            labels.join(", "),
            metric.help
        )
    };
    let head = "| Metric | Kind | Labels | Meaning |\n|---|---|---|---|\n";
    head.to_owned() + &metrics.into_iter().map(row).collect::<String>()
}

/// Registers the help text of a metric with the installed recorder.
fn describe(metric: &Metric) {
    match metric.kind {
        Kind::Counter => metrics::describe_counter!(metric.name, metric.help),
        Kind::Gauge => metrics::describe_gauge!(metric.name, metric.help),
        Kind::Histogram => metrics::describe_histogram!(metric.name, metric.help),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_lists_every_metric_as_it_is() {
        let page = include_str!("../../../docs/metrics.md");
        let table = markdown_table(all());
        assert!(
            page.contains(&table),
            "docs/metrics.md must contain\n{table}"
        );
    }
}
