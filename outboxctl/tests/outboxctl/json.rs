//! Scripts depend on the JSON and the exit codes of outboxctl, so `json.txt` records both.
//!
//! If this test fails because you have added a field, run it again with `UPDATE_EXPECT=1`. If a line
//! of that file disappears or changes, you have broken a promise of docs/stability.md.

use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use expect_test::expect_file;
use outbox_core::timeouts;
use serde_json::{Value, json};
use test_support::outboxctl::{Ctl, fail, published_outbox};
use test_support::things::{TestOutbox, ThingHappened, begin, drain, run};
use uuid::Uuid;

/// The aggregate whose three events are published. Commands name it by this key.
const PUBLISHED: Uuid = Uuid::from_u128(1);

/// The ids of the only dead letter, and of the only parked event.
const DEAD_LETTER: Uuid = Uuid::from_u128(2);
const PARKED: Uuid = Uuid::from_u128(3);

const MAPS: [&str; 4] = [".checked", ".counts", ".headers", ".payload"];

const INTRODUCTION: &str = "\
What each command of outboxctl prints with --json, in the situations that json.rs sets up.
A field that is null here has a value in other situations, and some others can be null too.

";

/// An empty list would hide the fields of its items, so this fills the lists: the subscription
/// `ledger` has applied event 1, has event 2 as a dead letter, and has parked another aggregate's
/// event 5. The database has lost the change of event 3.
const TROUBLE: &str = "
    CREATE TABLE ledger_lines ();
    CREATE PUBLICATION outbox_events FOR TABLE outbox_events;
    CREATE VIEW published AS
        SELECT 'ledger' AS consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type
        FROM outbox_events, outbox_source WHERE aggregate_id = '@PUBLISHED@';
    INSERT INTO inbox_subscriptions (consumer, stream, projection_tables)
        SELECT 'ledger', stream, '{ledger_lines}' FROM outbox_source;
    INSERT INTO processed_events (consumer, event_id)
        SELECT consumer, event_id FROM published WHERE aggregate_sequence = 1;
    INSERT INTO inbox_sequences (consumer, source, aggregate_type, aggregate_id, last_sequence)
        SELECT consumer, source, aggregate_type, aggregate_id, 1 FROM published WHERE aggregate_sequence = 1;
    INSERT INTO dead_letters
        SELECT '@DEAD_LETTER@', *, NULL, 2, 'things', '{}', '{}', 'ledger is down' FROM published WHERE aggregate_sequence = 2;
    INSERT INTO parked_events (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                               stream_sequence, subject, headers, payload, reason, next_attempt_at, parked_at,
                               is_predecessor_missing)
        SELECT consumer, '@PARKED@', source, aggregate_type, 'other', 5, event_type, 3, 'things',
               jsonb_build_object('ce-specversion', '1.0', 'ce-id', '@PARKED@', 'ce-source', source, 'ce-type', event_type,
                                  'ce-aggregatetype', aggregate_type, 'ce-subject', 'other', 'ce-sequence', '5',
                                  'ce-dataschemaversion', '1'),
               '{}', 'gap', now() + interval '1 hour', now() - interval '1 hour', true
        FROM published WHERE aggregate_sequence = 3;
    UPDATE parked_events SET paused_until = now() + interval '1 hour';
    INSERT INTO inbox_rebuilds (consumer, next_sequence) VALUES ('balances', 1);
    UPDATE inbox_timeouts SET due_at = now() - interval '1 hour';
    INSERT INTO data_loss_incidents (incident_id, kind, stream, first_sequence, last_sequence, events, subscriptions)
        SELECT gen_random_uuid(), 'outbox_rolled_back', stream, 3, 3, 1, '{ledger}' FROM outbox_source;
    INSERT INTO recovered_events (event_id) SELECT event_id FROM published WHERE aggregate_sequence = 3";

async fn healthy_service() -> (TestOutbox, Ctl) {
    let (outbox, ctl) = published_outbox(0).await;
    for sequence in 1..=3 {
        outbox.append(PUBLISHED, sequence).await;
    }
    drain(&outbox.relay()).await;
    (outbox, ctl)
}

async fn service_in_trouble() -> (TestOutbox, Ctl) {
    let (outbox, ctl) = healthy_service().await;
    let [failed, leased] = [Uuid::now_v7(), Uuid::now_v7()];
    for (aggregate, sequence) in [(failed, 1), (failed, 2), (leased, 1)] {
        outbox.append(aggregate, sequence).await;
    }
    fail(&outbox, failed, 1).await;
    outbox.lease_to_a_frozen_relay(leased, 1, "1h").await;

    let mut tx = begin(&outbox.db).await;
    let tomorrow = Duration::from_hours(24);
    timeouts::schedule(&mut tx, 42, tomorrow, &ThingHappened(json!({})))
        .await
        .unwrap();
    tx.commit().await.unwrap();

    let ledger = pull::Config {
        durable_name: Some("ledger".into()),
        ..Default::default()
    };
    let broker = &outbox.jetstream;
    broker
        .create_consumer_on_stream(ledger, &outbox.name.name)
        .await
        .unwrap();
    run(&outbox.db, &with_ids(TROUBLE)).await;
    (outbox, ctl)
}

fn with_ids(text: &str) -> String {
    text.replace("@PUBLISHED@", &PUBLISHED.to_string())
        .replace("@DEAD_LETTER@", &DEAD_LETTER.to_string())
        .replace("@PARKED@", &PARKED.to_string())
}

/// Adds a line such as `.blocked[].successors: number` for each value within `value`.
fn add_fields(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    let kind = match value {
        // The keys of these objects are data, such as the name of a stream.
        Value::Object(_) if MAPS.iter().any(|name| path.ends_with(name)) => "object",
        Value::Object(fields) => {
            for (name, field) in fields {
                add_fields(&format!("{path}.{name}"), field, lines);
            }
            return;
        }
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                add_fields(&format!("{path}[]"), item, lines);
            }
            return;
        }
        Value::Array(_) => "array",
        Value::String(_) => "string",
        Value::Number(_) => "number",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    lines.insert(format!("{path}: {kind}\n"));
}

async fn describe(ctl: &Ctl, command: &str) -> String {
    let arguments = with_ids(command) + " --json";
    let output = ctl.run(&Vec::from_iter(arguments.split(' '))).await;
    let mut lines = BTreeSet::new();
    add_fields("", &output.json(), &mut lines);
    let fields = String::from_iter(lines);
    format!(
        "$ outboxctl {command} (exit code {})\n{fields}\n",
        output.code
    )
}

#[tokio::test]
async fn every_command_keeps_its_fields_and_its_exit_code() {
    let mut text = INTRODUCTION.to_owned();
    let (outbox, ctl) = service_in_trouble().await;
    for command in [
        "status",
        "list",
        "show @PUBLISHED@",
        "requeue --all-failed",
        "release frozen",
        "rebuild ledger",
        "dead-letters list",
        "dead-letters show @DEAD_LETTER@",
        "dead-letters retry --all", // refused, because the message has no headers
        "parked list",
        "parked discard --all",
        "ignore ThingHappened --subscription ledger",
        "timeouts list",
        "timeouts cancel --aggregate 42",
        "audit",
        "incidents list",
        "incidents resolve outbox_rolled_back",
    ] {
        text += &describe(&ctl, command).await;
    }
    let stream = outbox.jetstream.get_stream(&outbox.name.name).await;
    stream.unwrap().delete_message(3).await.unwrap();
    text += &describe(&ctl, "audit --losses --audit-recheck-delay=1ms").await;

    let (_outbox, ctl) = healthy_service().await;
    for command in ["status", "audit"] {
        ctl.json(&[command]).await;
    }
    for command in [
        "republish",
        "erase thing @PUBLISHED@",
        "replay --since 1h",
        "replay --since 1h --yes",
        "purge --older-than 1ms",
        "purge --older-than 1ms --yes",
    ] {
        text += &describe(&ctl, command).await;
    }
    expect_file!["json.txt"].assert_eq(&text);
}
