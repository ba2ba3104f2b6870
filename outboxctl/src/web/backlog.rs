//! The backlog of the last minutes, as a chart.
//!
//! The samples live in the memory of the UI, so the chart starts empty after a restart. For a
//! longer history, use the metrics.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use maud::{Html, html};
use tokio::time::sleep;

use super::Ui;
use super::live::IDLE_FACTOR;
use crate::admin::OperatorError;
use crate::format::counted;
use crate::status::ServiceStatus;

/// How far the chart reaches back.
const WINDOW: Duration = Duration::from_mins(3);

const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(15);

/// The height of the drawing. Its width is [`WINDOW`] in seconds.
const HEIGHT: u64 = 100;

/// The top of the scale is at least this, so that a single event in flight does not look like an
/// outage.
const MIN_SCALE: u64 = 20;

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    /// `None` if a server did not respond. The chart then has a gap, because a zero would claim
    /// that nothing waits.
    events: Option<u64>,
}

/// The samples within [`WINDOW`], oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct BacklogHistory(Arc<Mutex<VecDeque<Sample>>>);

/// Samples the backlog for the chart, also while nobody looks at it. Never returns.
pub async fn sample_backlog(ui: Ui) {
    loop {
        let started_at = Instant::now();
        let (services, errors) = ui.statuses().await;
        ui.backlog.record(Sample {
            at: Instant::now(),
            events: backlog(&services, &errors),
        });
        sleep((started_at.elapsed() * IDLE_FACTOR).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL))
            .await;
    }
}

/// The events that wait in all services, or `None` if a server does not respond.
pub(super) fn backlog(services: &[ServiceStatus], errors: &[OperatorError]) -> Option<u64> {
    let sum: Option<u64> = services.iter().map(backlog_of).sum();
    sum.filter(|_| errors.is_empty())
}

/// The events that wait for a service: in its outbox, in the broker, or parked in its inbox.
fn backlog_of(service: &ServiceStatus) -> Option<u64> {
    if !service.broker.errors.is_empty() {
        return None;
    }
    let unpublished: i64 = service.database.states.values().sum();
    let parked: i64 = service
        .database
        .parked
        .iter()
        .map(|count| count.events)
        .sum();
    let undelivered: u64 = service
        .broker
        .consumes
        .iter()
        .map(|consumer| consumer.pending + consumer.ack_pending)
        .sum();
    Some((unpublished + parked).unsigned_abs() + undelivered)
}

impl BacklogHistory {
    fn record(&self, sample: Sample) {
        let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        samples.retain(|old| sample.at - old.at <= WINDOW);
        samples.push_back(sample);
    }

    fn samples(&self) -> Vec<Sample> {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        samples.iter().copied().collect()
    }

    /// Draws the samples, with the newest at the right edge. `now` is the backlog that the rest of the
    /// page shows, because the newest sample may be 15 seconds old.
    pub fn chart(&self, now: Option<u64>) -> Html {
        // Without this sample, a peak that the page has shown could be gone at its next update.
        if now > peak_of(&self.samples()) {
            self.record(Sample {
                at: Instant::now(),
                events: now,
            });
        }
        let samples = self.samples();
        let Some(newest) = samples.last() else {
            return html! {};
        };
        let peak = peak_of(&samples).unwrap_or_default();
        let now = now.map_or("unknown".to_owned(), |events| {
            counted(events as i64, "event")
        });
        let summary = format!("Now {now}, peak {peak}");
        let measured = samples
            .split(|sample| sample.events.is_none())
            .filter(|run| !run.is_empty());
        html! {
            section.backlog {
                h2 { "Backlog" }
                p { (summary) }
                svg role="img" aria-label={ "The backlog over time. " (summary) }
                    viewBox={ "0 0 " (WINDOW.as_secs()) " " (HEIGHT) } preserveAspectRatio="none" {
                    @for run in measured { (area(run, newest.at, peak.max(MIN_SCALE))) }
                }
                p.axis { span { (WINDOW.as_secs() / 60) " minutes ago" } span { "now" } }
            }
        }
    }
}

fn peak_of(samples: &[Sample]) -> Option<u64> {
    samples.iter().filter_map(|sample| sample.events).max()
}

/// A line through consecutive samples, and the area below it. In SVG, y grows downwards.
fn area(run: &[Sample], newest: Instant, scale: u64) -> Html {
    let x = |sample: &Sample| WINDOW.saturating_sub(newest - sample.at).as_secs();
    let y = |sample: &Sample| HEIGHT - sample.events.unwrap_or_default() * HEIGHT / scale;
    let line: String = run
        .iter()
        .map(|sample| format!("{},{} ", x(sample), y(sample)))
        .collect();
    let left = run.first().map_or(0, x);
    let right = run.last().map_or(0, x);
    html! {
        polygon points=(format!("{left},{HEIGHT} {line}{right},{HEIGHT}")) {}
        polyline points=(line.trim_end()) {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_drops_old_samples_and_has_a_gap_for_an_unknown_one() {
        let history = BacklogHistory::default();
        let start = Instant::now();
        let samples = [
            (0, Some(999)),
            (100, Some(0)),
            (120, Some(40)),
            (150, None),
            (190, Some(20)),
            (200, Some(1)),
        ];
        for (seconds, events) in samples {
            history.record(Sample {
                at: start + Duration::from_secs(seconds),
                events,
            });
        }
        let chart = history.chart(Some(2)).into_string();
        assert!(chart.contains("Now 2 events, peak 40"), "{chart}");
        assert!(
            chart.contains(r#"<polyline points="80,100 100,0">"#),
            "{chart}"
        );
        assert!(
            chart.contains(r#"<polyline points="170,50 180,98">"#),
            "{chart}"
        );
    }
}
