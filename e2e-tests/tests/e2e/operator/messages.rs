//! An operator can list, show and resolve any message that a publisher has sent.

use std::collections::BTreeMap;

use arbitrary::Unstructured;
use e2e_tests::Pair;
use outbox_core::nats::WireMessage;
use serde_json::json;
use test_support::malformed::{self, RawMessage};
use test_support::{await_eq, eventually};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::orders::{event_of, paid};
use crate::support::outboxctl::{orders_ctl, payments_ctl};

const MALFORMED_COUNT: usize = 300;

/// The creation of an order that does not exist.
fn order_created() -> WireMessage {
    let event = Uuid::now_v7().to_string();
    let order = Uuid::now_v7();
    let headers = [
        ("Nats-Msg-Id", event.as_str()),
        ("ce-aggregatetype", "order"),
        ("ce-dataschemaversion", "1"),
        ("ce-id", &event),
        ("ce-sequence", "1"),
        ("ce-source", "/order-service"),
        ("ce-specversion", "1.0"),
        ("ce-subject", &order.to_string()),
        ("ce-type", "OrderCreated"),
    ];
    WireMessage {
        subject: "orders.OrderCreated".to_owned(),
        headers: BTreeMap::from(headers.map(|(name, value)| (name.to_owned(), value.to_owned()))),
        payload: json!({"order_id": order, "total": {"amount": 100, "currency": "EUR"}})
            .to_string()
            .into(),
        stream_sequence: None,
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn any_message_can_be_listed_shown_resolved_and_audited() {
    let pair = Pair::start().await;
    let seed: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..))
        .take(500_000)
        .collect();
    let mut u = Unstructured::new(&seed);
    let messages: Vec<_> = (0..MALFORMED_COUNT)
        .map(|_| RawMessage::any(&mut u, &order_created()).unwrap())
        .collect();
    malformed::publish(&pair.nats, &messages).await;
    // Behind all of them.
    let other_order = paid(&pair).await.id;

    let ctl = payments_ctl(&pair);
    // The other order may have overtaken them.
    let dead_letters = eventually(WAIT_TIMEOUT, "many are dead letters", async || {
        let dead_letters = ctl.json(&["dead-letters", "list"]).await;
        let count = dead_letters.as_array().unwrap().len();
        if count > MALFORMED_COUNT / 10 {
            Ok(dead_letters)
        } else {
            Err(count)
        }
    })
    .await;
    let ids: Vec<&str> = dead_letters
        .as_array()
        .unwrap()
        .iter()
        .map(|l| l["dead_letter_id"].as_str().unwrap())
        .collect();
    for arguments in [
        &["dead-letters", "list"][..],
        &["dead-letters", "list", "--wide"],
        &["status"],
    ] {
        let output = ctl.run(arguments).await;
        assert!(
            output.err.is_empty() && !output.out.is_empty(),
            "{output:?}"
        );
    }
    for id in ids.iter().step_by(ids.len() / 20) {
        assert_eq!(ctl.run(&["dead-letters", "show", id]).await.code, 0);
        assert_eq!(
            ctl.json(&["dead-letters", "show", id])
                .await
                .as_array()
                .unwrap()
                .len(),
            1
        );
    }
    ctl.run(&["dead-letters", "retry", "--all", "--yes", "--json"])
        .await
        .json();
    await_eq("every dead letter is discarded", json!([]), async || {
        let discard = ["dead-letters", "discard", "--all", "--yes", "--json"];
        ctl.run(&discard).await.json();
        ctl.json(&["dead-letters", "list"]).await
    })
    .await;

    // Reading the whole stream works, too. The malformed messages are no events of order-service,
    // and the audit says so.
    let ctl = orders_ctl(&pair);
    let event = event_of(&pair, other_order, "OrderCreated")
        .await
        .to_string();
    ctl.json(&["show", &event]).await;
    ctl.json(&["replay", &event, "--yes"]).await;
    assert_eq!(ctl.json(&["republish"]).await["dry_run"], true);
    let audit = ctl
        .run(&["audit", "--json", "--audit-recheck-delay=200ms"])
        .await;
    assert!(
        !audit.json()["findings"].to_string().contains(&event),
        "{audit:?}"
    );
}
