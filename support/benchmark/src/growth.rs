//! How the time and the memory of outboxctl grow with ten times the data. Each row has the small
//! size as its baseline, so a ratio of 1 is flat, and a ratio of 10 is linear.

use anyhow::ensure;
use outbox_core::db::write_source;
use test_support::outboxctl::Ctl;
use test_support::rows::run;
use test_support::things::TestOutbox;

use crate::Bench;
use crate::usage::{Usage, run_to_end};

const ORDERS: u64 = 20_000;
const EVENTS_OF_ONE_AGGREGATE: u64 = 500;
const DEAD_LETTERS: u64 = 5_000;
const LARGE_DEAD_LETTERS: u64 = 60;
const LARGE_PAYLOAD_BYTES: u64 = 1_000_000;

/// The highest ratios that count as flat and as linear. Both leave room for noise.
const FLAT: f64 = 2.0;
const LINEAR: f64 = 15.0;

pub async fn growth(bench: &mut Bench) -> anyhow::Result<()> {
    let mut sizes = Vec::new();
    for factor in [1, 10] {
        sizes.push(measure(bench, factor).await?);
    }
    for (small, large) in std::iter::zip(&sizes[0], &sizes[1]) {
        bench
            .row(large.metric, large.unit, large.value)
            .baseline(small.value)
            .at_most(large.target);
    }
    Ok(())
}

struct Figure {
    metric: &'static str,
    unit: &'static str,
    value: f64,
    target: f64,
}

impl Figure {
    fn time(metric: &'static str, usage: &Usage, target: f64) -> Self {
        Self {
            metric,
            unit: "ms",
            value: usage.seconds * 1e3,
            target,
        }
    }

    fn memory(metric: &'static str, usage: &Usage) -> Self {
        Self {
            metric,
            unit: "MB",
            value: usage.megabytes,
            target: FLAT,
        }
    }
}

async fn measure(bench: &Bench, factor: u64) -> anyhow::Result<Vec<Figure>> {
    let nats = bench.nats().await?;
    let outbox = TestOutbox::at(&bench.postgres, &nats).await;
    outbox.stream().ensure().await?;
    write_source(&outbox.db, &outbox.name).await?;
    let ctl = Ctl::new(&outbox.db, nats.url());
    // With fewer rows, a quick run would mostly measure the start of the program.
    let count = |small: u64| factor * (small / bench.smaller.isqrt()).max(1);
    let insert = async |sql: &str| {
        run(&ctl.db, sql).await;
        run(&ctl.db, "VACUUM ANALYZE").await;
    };
    let mut figures = Vec::new();

    insert(&orders(count(ORDERS))).await;
    for (metric, command) in [
        ("show", "show 7"),
        ("list --aggregate", "list --aggregate order/7"),
    ] {
        figures.push(Figure::time(metric, &fastest(&ctl, command).await?, FLAT));
    }

    insert(&parked(count(EVENTS_OF_ONE_AGGREGATE), "'busy'", "n")).await;
    let discard = once(&ctl, "parked discard --aggregate busy --yes").await?;
    figures.push(Figure::time(
        "discard within one aggregate",
        &discard,
        LINEAR,
    ));
    let show = fastest(&ctl, "show busy").await?;
    figures.push(Figure::time("show after that discard", &show, LINEAR));

    insert(&dead_letters(
        count(LARGE_DEAD_LETTERS),
        LARGE_PAYLOAD_BYTES,
    ))
    .await;
    let dry_run = once(&ctl, "dead-letters retry --all").await?;
    figures.push(Figure::memory("dry run, large messages", &dry_run));

    run(&ctl.db, "TRUNCATE dead_letters").await;
    insert(&dead_letters(count(DEAD_LETTERS), 100)).await;
    let dry_run = once(&ctl, "dead-letters retry --all").await?;
    figures.push(Figure::time("dry run, many messages", &dry_run, LINEAR));

    insert(&parked(count(DEAD_LETTERS), "n::text", "2")).await;
    for command in ["parked list", "dead-letters list"] {
        figures.push(Figure::memory(command, &once(&ctl, command).await?));
    }
    Ok(figures)
}

async fn once(ctl: &Ctl, command: &str) -> anyhow::Result<Usage> {
    let arguments = Vec::from_iter(command.split(' '));
    let (output, usage) = run_to_end(ctl.command(&arguments).await).await?;
    ensure!(output.status.success(), "outboxctl {command} has failed");
    Ok(usage)
}

/// A look-up takes so little time that one pause of the machine would decide its ratio.
async fn fastest(ctl: &Ctl, command: &str) -> anyhow::Result<Usage> {
    let mut fastest = once(ctl, command).await?;
    for _ in 0..4 {
        let usage = once(ctl, command).await?;
        if usage.seconds < fastest.seconds {
            fastest = usage;
        }
    }
    Ok(fastest)
}

/// Each order has two published events.
fn orders(count: u64) -> String {
    format!(
        "WITH event AS (
             INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version, payload)
             SELECT gen_random_uuid(), 'order', n, sequence, 'OrderChanged', 1, '{{}}'
             FROM generate_series(1, {count}) n, generate_series(1, 2) sequence
             RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
         )
         INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, published_at)
         SELECT *, created_at FROM event"
    )
}

fn parked(count: u64, key: &str, sequence: &str) -> String {
    format!(
        "INSERT INTO parked_events ({COLUMNS}, reason) SELECT *, 'gap' FROM ({}) message",
        messages(count, key, sequence, 100)
    )
}

fn dead_letters(count: u64, bytes: u64) -> String {
    format!(
        "INSERT INTO dead_letters ({COLUMNS}, reason, dead_letter_id) SELECT *, 'refused', event_id FROM ({}) message",
        messages(count, "n::text", "1", bytes)
    )
}

const COLUMNS: &str = "consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type, subject, headers, payload";

/// Selects [`COLUMNS`]. `key` and `sequence` are SQL expressions of the row's number `n`.
fn messages(count: u64, key: &str, sequence: &str, bytes: u64) -> String {
    format!(
        "SELECT 'ledger', id AS event_id, '/shop', 'order', key, sequence, 'OrderChanged', 'shop.OrderChanged',
                jsonb_build_object('ce-specversion', '1.0', 'ce-id', id, 'ce-source', '/shop', 'ce-type', 'OrderChanged',
                                   'ce-aggregatetype', 'order', 'ce-subject', key, 'ce-sequence', sequence::text,
                                   'ce-dataschemaversion', '1'),
                convert_to(to_json(repeat('x', {bytes}))::text, 'UTF8')
         FROM (SELECT gen_random_uuid() AS id, {key}::text AS key, {sequence} AS sequence FROM generate_series(1, {count}) n) event"
    )
}
