//! Checks the guarantees by comparing accepted orders with tables and streams.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::{self};
use futures::StreamExt;
use sqlx::PgPool;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::DURABLES;
use crate::gateway::MockGateway;
use crate::ledger::LedgerCharge;

/// Totals of a successful check.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Counts {
    /// Orders that exist.
    pub orders: usize,
    /// Events in both outboxes.
    pub events: usize,
    /// Duplicate messages in both streams.
    pub duplicates: usize,
}

/// The databases and the broker of a pair.
pub struct Checker<'a> {
    /// The database of order-service.
    pub orders_db: &'a PgPool,
    /// The database of payment-service.
    pub payments_db: &'a PgPool,
    /// The broker.
    pub jetstream: jetstream::Context,
}

#[derive(sqlx::FromRow)]
struct Order {
    id: Uuid,
    status: String,
    version: i64,
}

#[derive(sqlx::FromRow)]
struct Event {
    event_id: Uuid,
    aggregate_id: Uuid,
    aggregate_sequence: i64,
    is_published: bool,
}

impl Checker<'_> {
    /// Checks that exactly the `accepted` orders exist, each final with one payment, and that every
    /// event was published and applied in order. Returns the counts or the violations, which
    /// include work in flight.
    pub async fn check(
        &self,
        accepted: &BTreeSet<Uuid>,
    ) -> anyhow::Result<Result<Counts, Vec<String>>> {
        let mut findings = Vec::new();
        let orders: Vec<Order> = sqlx::query_as("SELECT id, status, version FROM orders")
            .fetch_all(self.orders_db)
            .await?;
        let payments: Vec<(Uuid, Uuid, String, i64)> =
            sqlx::query_as("SELECT order_id, id, status, version FROM payments")
                .fetch_all(self.payments_db)
                .await?;

        let existing: BTreeSet<Uuid> = orders.iter().map(|order| order.id).collect();
        findings.extend(
            accepted
                .difference(&existing)
                .map(|id| format!("order {id} was accepted and is lost")),
        );
        findings.extend(
            existing
                .difference(accepted)
                .map(|id| format!("order {id} was never placed")),
        );
        let mut by_order: HashMap<Uuid, &str> = HashMap::new();
        for (order, _, status, _) in &payments {
            if by_order.insert(*order, status).is_some() {
                findings.push(format!("order {order} has a second payment"));
            }
            if !existing.contains(order) {
                findings.push(format!(
                    "there is a payment for order {order}, which does not exist"
                ));
            }
        }
        for Order { id, status, .. } in &orders {
            let payment = by_order.get(id).copied();
            if !is_final_state(status, payment) {
                findings.push(format!(
                    "order {id} is {status}, its payment is {payment:?}"
                ));
            }
        }

        let order_versions = orders
            .iter()
            .map(|order| (order.id, order.version))
            .collect();
        let payment_versions = payments
            .iter()
            .map(|(_, id, _, version)| (*id, *version))
            .collect();
        let sides = [
            (
                "ORDERS",
                self.orders_db,
                self.payments_db,
                "payment-service",
                order_versions,
            ),
            (
                "PAYMENTS",
                self.payments_db,
                self.orders_db,
                "order-service",
                payment_versions,
            ),
        ];
        let mut counts = Counts {
            orders: orders.len(),
            ..Counts::default()
        };
        for (stream, producer, consumer, name, versions) in sides {
            self.check_events(stream, producer, versions, &mut counts, &mut findings)
                .await?;
            check_inbox(producer, consumer, name, &mut findings).await?;
            let early = out_of_order(producer, consumer, name).await?;
            if early > 0 {
                findings.push(format!(
                    "{name}: {early} events took effect before the one ahead of them"
                ));
            }
        }
        Ok(if findings.is_empty() {
            Ok(counts)
        } else {
            Err(findings)
        })
    }

    /// The number of redeliveries.
    pub async fn redelivered(&self) -> anyhow::Result<u64> {
        let mut redeliveries = 0;
        for (stream, durable) in DURABLES {
            let mut consumer: jetstream::consumer::PullConsumer = self
                .jetstream
                .get_consumer_from_stream(durable, stream)
                .await?;
            let delivered = consumer.info().await?.delivered;
            redeliveries += delivered
                .consumer_sequence
                .saturating_sub(delivered.stream_sequence);
        }
        Ok(redeliveries)
    }

    /// Compares the gateway's ledger with the orders and their payments. Returns the violations.
    pub async fn check_gateway(&self, gateway: &MockGateway) -> anyhow::Result<Vec<String>> {
        let mut findings = differing_charge_requests(gateway);
        findings.extend(self.check_ledger(gateway.charges()).await?);
        Ok(findings)
    }

    pub(crate) async fn check_ledger(
        &self,
        charges: Vec<LedgerCharge>,
    ) -> anyhow::Result<Vec<String>> {
        let mut findings = Vec::new();
        let orders: Vec<(Uuid, String, i64)> =
            sqlx::query_as("SELECT id, status, amount FROM orders")
                .fetch_all(self.orders_db)
                .await?;
        let payments: Vec<(Uuid, Option<String>)> =
            sqlx::query_as("SELECT order_id, charge_id FROM payments")
                .fetch_all(self.payments_db)
                .await?;
        let charge_ids: HashMap<Uuid, Option<String>> = payments.into_iter().collect();
        let mut ledger: HashMap<Uuid, Vec<LedgerCharge>> = HashMap::new();
        for charge in charges {
            ledger.entry(charge.order_id).or_default().push(charge);
        }

        for (order, status, amount) in orders {
            let charges = ledger.remove(&order).unwrap_or_default();
            if charges.iter().filter(|charge| charge.took_money()).count() > 1 {
                findings.push(format!("gateway: order {order} was charged twice"));
            }
            let own_id = charge_ids.get(&order).cloned().flatten();
            let own = charges
                .iter()
                .find(|charge| Some(&charge.id) == own_id.as_ref());
            let paying = own.filter(|charge| {
                status == "paid" && charge.status == "captured" && charge.amount == amount
            });
            if status == "paid" && paying.is_none() {
                findings.push(format!("gateway: order {order} is paid without money"));
            }
            if status == "refunded" && own.is_none_or(|charge| charge.status != "refunded") {
                findings.push(format!(
                    "gateway: order {order} is refunded, its charge is {own:?}"
                ));
            }
            let kept = charges
                .iter()
                .filter(|charge| charge.may_hold_money() && Some(*charge) != paying);
            findings.extend(
                kept.map(|charge| {
                    format!("gateway: money is kept without a paid order: {charge:?}")
                }),
            );
        }
        let strays = ledger
            .values()
            .flatten()
            .filter(|charge| charge.may_hold_money());
        findings.extend(
            strays.map(|charge| format!("gateway: money is kept without a paid order: {charge:?}")),
        );
        Ok(findings)
    }

    /// Every version has its event, every event is published, and first publications are in order.
    async fn check_events(
        &self,
        stream: &str,
        producer: &PgPool,
        versions: BTreeMap<Uuid, i64>,
        counts: &mut Counts,
        findings: &mut Vec<String>,
    ) -> anyhow::Result<()> {
        let events: Vec<Event> = sqlx::query_as(
            "SELECT event_id, event.aggregate_id::uuid, event.aggregate_sequence, published_at IS NOT NULL AS is_published
             FROM outbox_events event JOIN outbox_deliveries USING (event_id)
             ORDER BY event.aggregate_id, event.aggregate_sequence",
        )
        .fetch_all(producer)
        .await?;
        counts.events += events.len();
        let mut appended: BTreeMap<Uuid, Vec<i64>> = BTreeMap::new();
        for event in &events {
            appended
                .entry(event.aggregate_id)
                .or_default()
                .push(event.aggregate_sequence);
            if !event.is_published {
                findings.push(format!(
                    "{stream}: event {} is not published",
                    event.event_id
                ));
            }
        }
        let expected: BTreeMap<Uuid, Vec<i64>> = versions
            .into_iter()
            .map(|(id, version)| (id, (1..=version).collect()))
            .collect();
        differences(
            &format!("{stream}: events of"),
            &expected,
            &appended,
            findings,
        );

        let messages = self.messages(stream).await?;
        let mut first_publications: BTreeMap<Uuid, Vec<i64>> = BTreeMap::new();
        let mut seen = HashSet::new();
        for (event_id, aggregate, sequence) in &messages {
            if seen.insert(*event_id) {
                first_publications
                    .entry(*aggregate)
                    .or_default()
                    .push(*sequence);
            }
        }
        counts.duplicates += messages.len() - seen.len();
        // After a truncation, an in-flight event may overtake republished ones. Its consumer parks
        // it.
        let truncated =
            "SELECT EXISTS (SELECT FROM data_loss_incidents WHERE kind = 'stream_truncated')";
        if sqlx::query_scalar(truncated).fetch_one(producer).await? {
            first_publications
                .values_mut()
                .for_each(|sequences| sequences.sort_unstable());
        }
        differences(
            &format!("{stream}: first publications of"),
            &appended,
            &first_publications,
            findings,
        );
        Ok(())
    }

    /// event_id, aggregate and sequence of each message, in stream order.
    async fn messages(&self, stream: &str) -> anyhow::Result<Vec<(Uuid, Uuid, i64)>> {
        let mut stream = self.jetstream.get_stream(stream).await?;
        let length = stream.info().await?.state.messages as usize;
        let consumer = stream
            .create_consumer(pull::OrderedConfig::default())
            .await?;
        let mut messages = consumer.messages().await?.take(length);
        let mut found = Vec::with_capacity(length);
        while let Some(message) = messages.next().await {
            let message = message?;
            let headers = message.headers.clone().unwrap_or_default();
            let header = |name: &str| {
                headers
                    .get(name)
                    .map(|value| value.as_str().to_owned())
                    .unwrap_or_default()
            };
            found.push((
                header("ce-id").parse()?,
                header("ce-subject").parse()?,
                header("ce-sequence").parse()?,
            ));
        }
        Ok(found)
    }
}

/// A key protects only a request that is repeated byte for byte.
fn differing_charge_requests(gateway: &MockGateway) -> Vec<String> {
    let mut variants: BTreeMap<String, BTreeSet<_>> = BTreeMap::new();
    for call in gateway.calls().into_iter().filter(|call| !call.is_refund()) {
        variants
            .entry(call.json()["order_id"].to_string())
            .or_default()
            .insert((call.key, call.body));
    }
    let differing = variants.iter().filter(|(_, variants)| variants.len() > 1);
    differing
        .map(|(order, all)| {
            format!(
                "gateway: a charge for order {order} was sent in {} variants",
                all.len()
            )
        })
        .collect()
}

pub(crate) fn is_final_state(order: &str, payment: Option<&str>) -> bool {
    matches!(
        (order, payment),
        ("paid", Some("captured"))
            | ("declined" | "cancelled", Some("declined"))
            | ("refunded", Some("refunded"))
    )
}

/// Every event of the producer took effect, once, and nothing is left over.
async fn check_inbox(
    producer: &PgPool,
    consumer: &PgPool,
    name: &str,
    findings: &mut Vec<String>,
) -> anyhow::Result<()> {
    let appended: Vec<Uuid> = sqlx::query_scalar("SELECT event_id FROM outbox_events")
        .fetch_all(producer)
        .await?;
    let processed: Vec<Uuid> =
        sqlx::query_scalar("SELECT event_id FROM processed_events WHERE consumer = $1")
            .bind(name)
            .fetch_all(consumer)
            .await?;
    let appended = BTreeSet::from_iter(appended);
    let processed = BTreeSet::from_iter(processed);
    findings.extend(
        appended
            .difference(&processed)
            .map(|id| format!("{name}: event {id} took no effect")),
    );
    findings.extend(
        processed
            .difference(&appended)
            .map(|id| format!("{name}: event {id} was applied but is not in the outbox")),
    );
    for (table, what) in [
        ("parked_events", "parked"),
        ("dead_letters", "dead letters"),
    ] {
        let query = sqlx::AssertSqlSafe(format!("SELECT count(*) FROM {table}"));
        let remaining: i64 = sqlx::query_scalar(query).fetch_one(consumer).await?;
        if remaining > 0 {
            findings.push(format!("{name}: {remaining} {what}"));
        }
    }
    Ok(())
}

fn differences(
    what: &str,
    expected: &BTreeMap<Uuid, Vec<i64>>,
    found: &BTreeMap<Uuid, Vec<i64>>,
    findings: &mut Vec<String>,
) {
    let aggregates: BTreeSet<&Uuid> = expected.keys().chain(found.keys()).collect();
    for id in aggregates {
        let expected = expected.get(id);
        let found = found.get(id);
        if expected != found {
            findings.push(format!("{what} {id}: {found:?} and not {expected:?}"));
        }
    }
}

/// Counts events applied before their predecessor. `processed_at` is the transaction's start time,
/// which follows the predecessor's commit.
pub(crate) async fn out_of_order(
    producer: &PgPool,
    consumer: &PgPool,
    name: &str,
) -> anyhow::Result<usize> {
    let processed: HashMap<Uuid, OffsetDateTime> =
        sqlx::query_as("SELECT event_id, processed_at FROM processed_events WHERE consumer = $1")
            .bind(name)
            .fetch_all(consumer)
            .await?
            .into_iter()
            .collect();
    let events: Vec<(Uuid, Uuid)> = sqlx::query_as(
        "SELECT aggregate_id::uuid, event_id FROM outbox_events ORDER BY aggregate_id, aggregate_sequence",
    )
    .fetch_all(producer)
    .await?;
    let pairs = events.windows(2).filter(|pair| pair[0].0 == pair[1].0);
    // An event without its predecessor is out of order, too.
    let is_early =
        |pair: &&[(Uuid, Uuid)]| match (processed.get(&pair[0].1), processed.get(&pair[1].1)) {
            (Some(first), Some(second)) => second < first,
            (None, Some(_)) => true,
            (_, None) => false,
        };
    Ok(pairs.filter(is_early).count())
}
