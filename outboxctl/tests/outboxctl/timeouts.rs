//! outboxctl timeouts, and the timeouts in the web UI.

use std::time::Duration;

use outbox_core::config::ConsumerConfig;
use outbox_core::timeouts::{Dispatcher, schedule};
use outbox_core::{DomainEvent, Handler, HandlerError, Handlers, Outbox, Received, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use test_support::assert_contains;
use test_support::outboxctl::{Ctl, published_outbox};
use test_support::things::{begin, run};
use test_support::ui_server::{UiServer, WITH_CHANGES};
use uuid::Uuid;

use crate::support::load_page;

#[derive(Serialize, Deserialize)]
struct Reminder {
    email: String,
}

impl DomainEvent for Reminder {
    const AGGREGATE: &'static str = "booking";
    const TYPE: &'static str = "Reminder";
}

struct Reject;

impl Handler<Reminder> for Reject {
    async fn handle(
        &self,
        _: &mut Transaction,
        _: &Received<Reminder>,
    ) -> Result<(), HandlerError> {
        Err(HandlerError::Reject("no such mailbox".into()))
    }
}

/// Returns the id of the timeout.
async fn schedule_reminder(ctl: &Ctl, key: &str, days: u64) -> String {
    let mut tx = begin(&ctl.db).await;
    let reminder = Reminder {
        email: "ada@example.com".into(),
    };
    schedule(&mut tx, key, Duration::from_hours(24 * days), &reminder)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let listed = ctl.json(&["timeouts", "list", "--aggregate", key]).await;
    listed[0]["event_id"].as_str().unwrap().to_owned()
}

fn keys(timeouts: &Value) -> Vec<&str> {
    let timeouts = timeouts.as_array().unwrap().iter();
    timeouts
        .map(|timeout| timeout["aggregate_id"].as_str().unwrap())
        .collect()
}

#[tokio::test]
async fn timeouts_are_listed_by_due_time_and_only_the_selected_ones_are_cancelled() {
    let (_outbox, ctl) = published_outbox(0).await;
    let id = schedule_reminder(&ctl, "42", 150).await;
    schedule_reminder(&ctl, "43", 1).await;
    for (filter, expected) in [
        (&[][..], &["43", "42"][..]),
        (&["--limit", "1"], &["43"]),
        (&[&id], &["42"]),
        (&["--aggregate", "booking/42"], &["42"]),
        (&["--aggregate", "room/42"], &[]),
        (&["--type", "Reminder"], &["43", "42"]),
        (&["--type", "Other"], &[]),
    ] {
        let listed = ctl.json(&[&["timeouts", "list"], filter].concat()).await;
        assert_eq!(keys(&listed), expected, "{filter:?}");
    }
    let text = ctl.run(&["timeouts", "list"]).await.out;
    assert_contains(&text, &[&id, "Reminder, version 1, of booking/42"]);

    assert_eq!(ctl.run(&["timeouts", "cancel", "--yes"]).await.code, 2);
    let (dry, applied) = ctl
        .dry_run_then_apply(&["timeouts", "cancel", "--aggregate", "booking/42"])
        .await;
    assert_eq!(dry["result"], applied["result"]);
    assert_eq!(keys(&applied["result"]["cancelled"]), ["42"]);
    assert_eq!(keys(&ctl.json(&["timeouts", "list"]).await), ["43"]);

    let [(operator, command, count, _, details)] = &ctl.actions().await[..] else {
        panic!("the audit log must have one action");
    };
    assert_eq!(
        (&**operator, &**command, *count),
        ("alice", "timeouts cancel", 1)
    );
    assert_eq!(details["timeouts"][0]["event_id"], id);
    assert!(!details.to_string().contains("payload"), "{details}");
}

#[tokio::test]
async fn a_timeout_that_the_service_has_taken_is_not_cancelled() {
    let (_outbox, ctl) = published_outbox(0).await;
    let id = schedule_reminder(&ctl, "42", 0).await;
    let handlers = Handlers::new().on(Reject);
    let outbox = Outbox::new(ctl.db.clone());
    let dispatcher = Dispatcher::new(outbox, handlers, ConsumerConfig::default()).unwrap();
    assert_eq!(dispatcher.run_once().await.unwrap(), 1);

    assert_eq!(ctl.json(&["timeouts", "list"]).await, json!([]));
    let output = ctl.run(&["timeouts", "cancel", &id, "--yes"]).await;
    output.assert_out(1, "no scheduled timeout has the id");
    assert_eq!(ctl.json(&["dead-letters", "list"]).await[0]["event_id"], id);
}

#[tokio::test]
async fn neither_the_cli_nor_the_web_ui_drops_a_timeout_that_the_service_requires() {
    let (_outbox, ctl) = published_outbox(0).await;
    let dead = schedule_reminder(&ctl, "42", 0).await;
    let outbox = Outbox::new(ctl.db.clone());
    let dispatcher = Dispatcher::new(
        outbox,
        Handlers::new().on(Reject),
        ConsumerConfig::default(),
    );
    dispatcher.unwrap().run_once().await.unwrap();
    let scheduled = schedule_reminder(&ctl, "43", 1).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let preview = "/change?service=things&repair=discard";
    assert!(load_page(&ui, preview).await.contains("Discard 1"));

    let require = "CREATE FUNCTION outboxctl_required_timeouts() RETURNS TABLE (event_type text)
                   LANGUAGE sql AS $$ VALUES ('Reminder') $$";
    run(&ctl.db, require).await;
    let page = load_page(&ui, &format!("/dead-letters/{dead}")).await;
    assert!(
        page.contains("Retry…") && !page.contains("Discard…"),
        "{page}"
    );
    let refusal = "requires each Reminder";
    let page = load_page(&ui, preview).await;
    assert!(
        page.contains(refusal) && !page.contains("Discard 1"),
        "{page}"
    );
    for command in [
        ["dead-letters", "discard", &dead, "--yes", "--json"],
        ["timeouts", "cancel", &scheduled, "--yes", "--json"],
    ] {
        let output = ctl.run(&command).await;
        assert!(
            output.code == 1 && format!("{output:?}").contains(refusal),
            "{output:?}"
        );
    }
    assert_eq!(keys(&ctl.json(&["dead-letters", "list"]).await), ["42"]);
    assert_eq!(keys(&ctl.json(&["timeouts", "list"]).await), ["43"]);
}

#[tokio::test]
async fn erase_names_the_command_that_cancels_the_timeout_in_its_way() {
    let (_outbox, ctl) = published_outbox(0).await;
    let id = schedule_reminder(&ctl, "42", 150).await;
    let erase = ["erase", "booking", "42", "--yes"];
    let refused = ctl.run(&erase).await;
    assert!(
        refused.code == 1
            && refused.err.contains("the timeout Reminder is due at")
            && refused
                .err
                .contains(&format!("outboxctl timeouts cancel {id} --yes")),
        "{refused:?}"
    );
    ctl.json(&["timeouts", "cancel", &id, "--yes"]).await;
    ctl.json(&erase).await;
}

#[tokio::test]
async fn the_timeline_shows_when_the_timeouts_of_its_aggregate_are_due() {
    let (_outbox, ctl) = published_outbox(0).await;
    let event = Uuid::now_v7().to_string();
    let append = format!(
        "SELECT outbox_append('booking', 42, 1, 'Booked', '{{}}', event_id => '{event}');
         SELECT outbox_append('room', 43, 1, 'Built', '{{}}')"
    );
    run(&ctl.db, &append).await;
    // Booking 43 has no event, and the last timeout has an event's id as its key.
    let due_times = [
        ("42", "2100-01-01T09:30:00Z"),
        ("43", "2100-02-02T09:30:00Z"),
        (&event, "2100-03-03T09:30:00Z"),
    ];
    for (key, due_at) in due_times {
        schedule_reminder(&ctl, key, 1).await;
        let update = format!("UPDATE inbox_timeouts SET due_at = '{due_at}' WHERE key = '{key}'");
        run(&ctl.db, &update).await;
    }

    let ui = UiServer::start(&ctl, &[]).await;
    let shown_keys = async |subject: &str| {
        let page = load_page(&ui, &format!("/timeline?of={subject}")).await;
        assert!(!page.contains("No service knows"), "{page}");
        let is_shown = |due_at: &str| page.contains(&format!(">{due_at}</time>"));
        let shown = due_times.iter().filter(|(_, due_at)| is_shown(due_at));
        let keys: Vec<&str> = shown.map(|(key, _)| *key).collect();
        assert_eq!(page.matches(">Reminder<").count(), keys.len(), "{page}");
        keys
    };
    for subject in ["42", "booking/42", &event] {
        assert_eq!(shown_keys(subject).await, ["42", &event], "{subject}");
    }
    assert_eq!(shown_keys("booking/43").await, ["43"]);
    assert_eq!(shown_keys("room/43").await, [""; 0]);

    ctl.json(&["timeouts", "cancel", "--aggregate", "booking/42", "--yes"])
        .await;
    assert_eq!(shown_keys("42").await, [&event]);
}
