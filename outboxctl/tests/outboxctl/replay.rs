//! outboxctl replay and republish.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use outbox_core::nats::MESSAGE_ID;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use test_support::outboxctl::{by_aggregate, capture, published_outbox, run_at_a_terminal};
use test_support::things::{WAIT_TIMEOUT, drain, messages};
use test_support::{assert_contains, eventually};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

#[tokio::test]
async fn a_replay_keeps_its_rate_and_the_order_of_each_aggregate() {
    let (outbox, ctl) = published_outbox(30).await;
    let started = Instant::now();
    let replayed = ctl
        .json(&[
            "replay", "--since", "1h", "--until", "0.001s", "--rate", "60", "--yes",
        ])
        .await;
    assert_eq!(replayed["result"]["replayed"]["sent"], 90);
    let took = started.elapsed();
    assert!(
        took > Duration::from_millis(1300),
        "90 events at 60 a second took {took:?}"
    );
    let again = by_aggregate(&outbox.published().await[90..]);
    assert_eq!(again.len(), 30);
    assert!(
        again.values().all(|sequences| *sequences == [1, 2, 3]),
        "{again:?}"
    );

    let shown =
        run_at_a_terminal(&ctl, &["replay", "--since", "1h", "--rate", "60", "--yes"]).await;
    assert_contains(
        &shown,
        &["\rpublished again 6 of 90", "published again 90 of 90"],
    );

    let aggregate = again.keys().next().unwrap();
    let one = ctl
        .json(&["replay", "--aggregate", &aggregate.to_string(), "--yes"])
        .await;
    assert_eq!(one["result"]["replayed"]["sent"], 3);
    let first = outbox.published().await[0].id;
    let refused = ctl
        .run(&[
            "replay",
            &first.to_string(),
            &Uuid::now_v7().to_string(),
            "--yes",
        ])
        .await;
    assert_eq!(refused.code, 1, "{refused:?}");
    assert_contains(
        &refused.out,
        &["published 1 event again", "this outbox does not have"],
    );

    let waiting = outbox.append(Uuid::now_v7(), 1).await;
    let refused = ctl.run(&["replay", &waiting.to_string(), "--yes"]).await;
    refused.assert_out(1, "is not published");
}

#[tokio::test]
async fn a_replay_that_was_stopped_can_be_resumed() {
    let (outbox, ctl) = published_outbox(20).await;
    // At this rate the replay would take 30 seconds, so the signal comes long before its end.
    let replay = [
        "replay",
        "--type",
        "ThingHappened",
        "--yes",
        "--json",
        "--rate",
        "2",
    ];
    let mut command = ctl.command(&replay).await;
    command
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped());
    let child = command.spawn().unwrap();
    let pid = Pid::from_raw(child.id().unwrap() as i32).unwrap();
    eventually(WAIT_TIMEOUT, "some are sent", async || {
        match outbox.published().await.len() {
            sent if sent >= 60 + 4 => Ok(()),
            sent => Err(sent),
        }
    })
    .await;
    kill_process(pid, Signal::INT).unwrap();
    let stopped = capture(child.wait_with_output().await.unwrap());
    assert_eq!(stopped.code, 1, "{stopped:?}");
    let replayed = stopped.json()["result"]["replayed"].clone();
    let sent = replayed["sent"].as_i64().unwrap();
    let last = replayed["last"].as_str().unwrap().to_owned();
    assert!((4..60).contains(&sent), "{replayed}");
    let (_, _, recorded, has_ended, details) = ctl.actions().await.pop().unwrap();
    assert_eq!(
        (recorded, has_ended, &details["last"]),
        (sent, false, &json!(last)),
        "how far it came is in the audit log"
    );

    let resume = [&replay[..3], &["--after", &last]].concat();
    assert_eq!(
        ctl.json(&resume).await["result"]["impact"]["events"],
        60 - sent,
        "a dry run counts the rest"
    );
    let rest = ctl.json(&[&resume[..], &["--yes"]].concat()).await;
    assert_eq!(rest["result"]["replayed"]["sent"], 60 - sent);
    let again = by_aggregate(&outbox.published().await[60..]);
    assert!(
        again.len() == 20 && again.values().all(|sequences| *sequences == [1, 2, 3]),
        "{again:?}"
    );
    let nowhere = ctl
        .run(&[
            "replay",
            "--since",
            "1h",
            "--after",
            &Uuid::now_v7().to_string(),
            "--yes",
        ])
        .await;
    assert_eq!(
        (nowhere.code, nowhere.err.lines().count()),
        (1, 1),
        "{nowhere:?}"
    );
}

#[tokio::test]
async fn a_lost_stream_is_republished_and_a_second_run_changes_nothing() {
    let (outbox, ctl) = published_outbox(20).await;
    let name = &outbox.name.name;
    let before = outbox.published().await;
    outbox.jetstream.delete_stream(name).await.unwrap();

    let replay = ctl.run(&["replay", "--since", "1h", "--yes"]).await;
    assert_eq!(
        (replay.code, replay.err.lines().count()),
        (1, 1),
        "a replay does not create the stream: {replay:?}"
    );

    let (dry, rebuilt) = ctl.dry_run_then_apply(&["republish"]).await;
    assert_eq!(
        (&dry["result"]["events"], &rebuilt["result"]["events"]),
        (&json!(60), &json!(60))
    );
    assert_eq!(
        ctl.last_action().await,
        ("alice".into(), "republish".into(), 60, true)
    );
    let stop = CancellationToken::new();
    let relay = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    outbox.await_all_published().await;
    stop.cancel();
    relay.await.unwrap();

    let after = outbox.published().await;
    let sorted = |mut events: Vec<outbox_core::Envelope>| {
        events.sort_by_key(|event| (event.aggregate.key.parse::<Uuid>().unwrap(), event.sequence));
        events
    };
    assert!(
        by_aggregate(&after)
            .values()
            .all(|sequences| *sequences == [1, 2, 3])
    );
    assert_eq!(sorted(after), sorted(before), "the same events");

    let again = ctl.json(&["republish", "--yes"]).await;
    assert_eq!(again["result"]["events"], 0);
    // A stream that lost some of its messages gets those, although their message ids are still in
    // its window.
    let stream = outbox.jetstream.get_stream(name).await.unwrap();
    for sequence in [2, 30, 31] {
        stream.delete_message(sequence).await.unwrap();
    }
    assert_eq!(
        ctl.json(&["republish", "--yes"]).await["result"]["events"],
        3
    );
    drain(&outbox.relay()).await;
    assert_eq!(stream.get_info().await.unwrap().state.messages, 60);
}

#[tokio::test]
async fn operators_replay_and_republish_at_once_while_a_relay_runs() {
    let (outbox, ctl) = published_outbox(20).await;
    let stop = CancellationToken::new();
    let relay = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    let new = Uuid::now_v7();
    let writer = async {
        for sequence in 1..=30 {
            outbox.append(new, sequence).await;
        }
    };
    let replay = ["replay", "--until", "1ms", "--rate", "200", "--yes"];
    let (one, other, ()) = futures::join!(ctl.json(&replay), ctl.json(&replay), writer);
    let sent = [&one, &other].map(|replay| replay["result"]["replayed"]["sent"].as_i64().unwrap());
    assert!(sent.iter().all(|sent| (60..=90).contains(sent)), "{sent:?}");
    // Each replay in an order of its own, under message ids of its own: event_id and action.
    let replayed = messages(&outbox.jetstream, &outbox.name.name)
        .await
        .into_iter()
        .filter_map(|message| {
            let (_, action) = message.headers[MESSAGE_ID].split_once(':')?;
            Some((
                action.to_owned(),
                outbox_core::Envelope::read(&message).unwrap(),
            ))
        });
    let mut replays: BTreeMap<String, Vec<outbox_core::Envelope>> = BTreeMap::new();
    replayed.for_each(|(action, event)| replays.entry(action).or_default().push(event));
    assert_eq!(replays.len(), 2);
    for events in replays.values() {
        for (aggregate, sequences) in by_aggregate(events) {
            assert!(
                sequences.iter().copied().eq(1..=sequences.len() as i64),
                "{aggregate}: {sequences:?}"
            );
            assert!(
                aggregate == new || sequences.len() == 3,
                "{aggregate}: {sequences:?}"
            );
        }
    }

    outbox.delete_stream().await;
    let rebuild = ["republish", "--yes"];
    let writer = async {
        for sequence in 31..=60 {
            outbox.append(new, sequence).await;
        }
    };
    futures::join!(ctl.json(&rebuild), ctl.json(&rebuild), writer);
    outbox.await_all_published().await;
    stop.cancel();
    relay.await.unwrap();
    let rebuilt = outbox.published().await;
    let ids: BTreeSet<Uuid> = rebuilt.iter().map(|event| event.id).collect();
    assert_eq!(
        (rebuilt.len(), ids.len()),
        (60 + 60, 60 + 60),
        "each event once"
    );
}
