//! Who makes a lost change again, if the change has scheduled a timeout or was made by one: a
//! handler whenever that handler runs again, and otherwise the repairer. A timeout whose
//! cancellation was lost waits for the repair.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::Consumer;
use outbox_core::telemetry::Health;
use outbox_core::testing::{TestInbox, envelope, make_timeout_due};
use outbox_core::timeouts::{self, Dispatcher};
use outbox_core::{
    BoxError, CallLimits, DomainEvent, Envelope, ExternalHandler, Handler, HandlerError, Handlers,
    Outbox, Outcome, Received, Repairer, Runtime, RuntimeConfig, Subscription, Transaction,
};
use outboxctl::admin;
use serde::{Deserialize, Serialize};
use serde_json::json;
use test_support::things::{TestOutbox, ThingHappened, WAIT_TIMEOUT, context, drain, run};
use test_support::{await_rows, eventually};
use uuid::Uuid;

use super::restore::{await_open_barrier, begin_new_epoch, lose_everything, reconcile, unresolved};
use crate::support::Running;

const RESERVATIONS: &str = "SELECT key, status FROM reservations ORDER BY key";
const REPAIRED: &str = "SELECT event_type FROM repairs ORDER BY id";

#[derive(Serialize, Deserialize)]
struct Reserved;

impl DomainEvent for Reserved {
    const AGGREGATE: &'static str = "reservation";
    const TYPE: &'static str = "Reserved";
}

#[derive(Serialize, Deserialize)]
struct Confirmed;

impl DomainEvent for Confirmed {
    const AGGREGATE: &'static str = "reservation";
    const TYPE: &'static str = "Confirmed";
}

/// Both the timeout, and the event that its handler appends.
#[derive(Serialize, Deserialize)]
struct Expired;

impl DomainEvent for Expired {
    const AGGREGATE: &'static str = "reservation";
    const TYPE: &'static str = "Expired";
}

async fn store_reservation(tx: &mut Transaction, key: &str) -> Result<(), HandlerError> {
    sqlx::query("INSERT INTO reservations VALUES ($1, 'held')")
        .bind(key)
        .execute(&mut **tx)
        .await?;
    Ok(timeouts::schedule(tx, key, Duration::from_secs(3600), &Expired).await?)
}

async fn store_expiry(tx: &mut Transaction, key: &str) -> sqlx::Result<()> {
    sqlx::query("UPDATE reservations SET status = 'expired' WHERE key = $1")
        .bind(key)
        .execute(&mut **tx)
        .await?;
    Ok(())
}

struct Reservations;

impl Handler<ThingHappened> for Reservations {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<ThingHappened>,
    ) -> Result<(), HandlerError> {
        let key = &event.envelope.aggregate.key;
        store_reservation(tx, key).await?;
        tx.append(key, 1, &Reserved)?;
        Ok(())
    }
}

impl Handler<Expired> for Reservations {
    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<Expired>,
    ) -> Result<(), HandlerError> {
        let key = &timeout.envelope.aggregate.key;
        store_expiry(tx, key).await?;
        tx.append(key, 2, &Expired)?;
        Ok(())
    }
}

impl Repairer for Reservations {
    const AGGREGATE: &'static str = "reservation";

    async fn repair(&self, tx: &mut Transaction, event: &Envelope) -> Result<(), BoxError> {
        let key = &event.aggregate.key;
        sqlx::query("INSERT INTO repairs (event_type) VALUES ($1)")
            .bind(&event.event_type)
            .execute(&mut **tx)
            .await?;
        if event.event_type == Reserved::TYPE {
            store_reservation(tx, key).await.unwrap();
        } else if event.event_type == Confirmed::TYPE {
            timeouts::cancel::<Expired>(tx, key).await?;
        } else {
            timeouts::cancel::<Expired>(tx, key).await?;
            store_expiry(tx, key).await?;
        }
        Ok(())
    }
}

/// A service that holds reservations until they expire.
struct Service {
    fixture: TestOutbox,
    outbox: Outbox,
}

impl Service {
    async fn new() -> Self {
        let fixture = TestOutbox::new().await;
        let tables = "CREATE TABLE reservations (key text PRIMARY KEY, status text);
                      CREATE TABLE repairs (id bigserial, event_type text)";
        run(&fixture.db, tables).await;
        let outbox = Outbox::new(fixture.db.clone());
        Self { fixture, outbox }
    }

    async fn reserve_by_request(&self, key: &str) {
        let mut tx = self.outbox.begin(&context()).await.unwrap();
        store_reservation(&mut tx, key).await.unwrap();
        tx.append(key, 1, &Reserved).unwrap();
        tx.commit().await.unwrap();
    }

    async fn reserve_by_message(&self, key: &str) {
        let handlers = Handlers::new()
            .on::<ThingHappened>(Reservations)
            .ignoring(&[]);
        let inbox = TestInbox::new(self.fixture.db.clone(), handlers)
            .await
            .unwrap();
        let outcome = inbox.deliver(key, 1, &ThingHappened(json!({}))).await;
        assert_eq!(outcome.unwrap(), Outcome::Applied);
    }

    /// Runs the reservation's timeout, which must be scheduled.
    async fn expire(&self, key: &str) {
        make_timeout_due::<Expired>(&self.fixture.db, key)
            .await
            .unwrap();
        let handlers = Handlers::new().on::<Expired>(Reservations);
        let dispatcher = Dispatcher::new(self.outbox.clone(), handlers, ConsumerConfig::default());
        assert_eq!(dispatcher.unwrap().run_once().await.unwrap(), 1);
    }

    /// Publishes the events, and then restores a backup from before the first reservation.
    async fn lose_all(&self) {
        drain(&self.fixture.relay()).await;
        run(&self.fixture.db, "TRUNCATE reservations, inbox_timeouts").await;
        lose_everything(&self.fixture).await;
    }

    /// Starts the reconciler with the repairer, and waits until each repair was tried.
    async fn repair(&self) -> Running {
        let broker = self.fixture.stream().broker().clone();
        let runtime = Runtime::new(self.outbox.clone(), broker, RuntimeConfig::default())
            .with_stream(self.fixture.name.clone())
            .with_repairer(Reservations);
        let running = Running::start(runtime);
        await_open_barrier(&self.fixture).await;
        running
    }

    /// Checks the rows, and that the stream has each reservation's two events exactly once.
    async fn assert_expired(&self, keys: &[&str]) {
        let rows: Vec<String> = keys.iter().map(|key| format!("{key},expired")).collect();
        let rows: Vec<&str> = rows.iter().map(String::as_str).collect();
        await_rows(&self.fixture.db, RESERVATIONS, &rows).await;
        await_rows(&self.fixture.db, "SELECT key FROM inbox_timeouts", &[]).await;
        assert_eq!(unresolved(&self.fixture).await, 0);
        self.fixture.await_all_published().await;
        assert_eq!(self.fixture.published().await.len(), 2 * keys.len());
    }
}

#[tokio::test]
async fn a_repairer_leaves_to_the_handlers_what_they_will_do_again() {
    let service = Service::new().await;
    let keys = ["a", "b", "c", "d", "e"];
    for key in keys {
        service.reserve_by_message(key).await;
    }
    service.expire("a").await;
    service.lose_all().await;

    let running = service.repair().await;
    assert_eq!(unresolved(&service.fixture).await, 6);
    for key in keys {
        service.reserve_by_message(key).await;
        service.expire(key).await;
    }
    service.assert_expired(&keys).await;
    await_rows(&service.fixture.db, REPAIRED, &[]).await;
    running.stop().await;
}

#[tokio::test]
async fn a_repairer_schedules_the_timeout_of_a_lost_request_again() {
    let service = Service::new().await;
    service.reserve_by_request("a").await;
    service.lose_all().await;

    let running = service.repair().await;
    service.expire("a").await;
    service.assert_expired(&["a"]).await;
    await_rows(&service.fixture.db, REPAIRED, &["Reserved"]).await;
    running.stop().await;
}

#[tokio::test]
async fn a_repairer_gets_the_event_of_a_timeout_that_was_lost_with_its_request() {
    let service = Service::new().await;
    service.reserve_by_request("a").await;
    service.expire("a").await;
    service.lose_all().await;

    let running = service.repair().await;
    service.assert_expired(&["a"]).await;
    await_rows(&service.fixture.db, REPAIRED, &["Reserved", "Expired"]).await;
    running.stop().await;
}

#[tokio::test]
async fn a_timeout_that_the_backup_still_has_repeats_its_own_change() {
    let service = Service::new().await;
    let db = &service.fixture.db;
    service.reserve_by_request("a").await;
    run(db, "CREATE TABLE backup AS TABLE inbox_timeouts").await;
    service.expire("a").await;
    drain(&service.fixture.relay()).await;
    let restore = "DELETE FROM outbox_deliveries WHERE aggregate_sequence = 2;
                   DELETE FROM outbox_events WHERE aggregate_sequence = 2;
                   TRUNCATE processed_events, inbox_sequences;
                   UPDATE reservations SET status = 'held';
                   INSERT INTO inbox_timeouts TABLE backup";
    run(db, restore).await;
    begin_new_epoch(&service.fixture).await;

    let running = service.repair().await;
    assert_eq!(unresolved(&service.fixture).await, 1);
    service.expire("a").await;
    service.assert_expired(&["a"]).await;
    await_rows(db, REPAIRED, &[]).await;
    running.stop().await;
}

/// Releases the stock of an expired reservation in another system, and remembers the keys.
#[derive(Clone, Default)]
struct Warehouse(Arc<Mutex<Vec<String>>>);

impl Warehouse {
    fn dispatcher(&self, service: &Service) -> Dispatcher {
        let limits = CallLimits::from_timeout(Duration::from_hours(1));
        let handlers = Handlers::new().on_external(self.clone(), &limits);
        Dispatcher::new(service.outbox.clone(), handlers, ConsumerConfig::default()).unwrap()
    }

    fn released(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

impl ExternalHandler<Expired> for Warehouse {
    type Output = ();

    async fn call(&self, timeout: &Received<Expired>) -> Result<(), HandlerError> {
        let key = timeout.envelope.aggregate.key.clone();
        self.0.lock().unwrap().push(key);
        Ok(())
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<Expired>,
        (): &(),
    ) -> Result<(), HandlerError> {
        Ok(store_expiry(tx, &timeout.envelope.aggregate.key).await?)
    }
}

/// Leaves a due timeout parked, without having started a call.
struct NotNow;

impl Handler<Expired> for NotNow {
    async fn handle(&self, _: &mut Transaction, _: &Received<Expired>) -> Result<(), HandlerError> {
        Err(HandlerError::Unavailable("not now".into()))
    }
}

/// The timeouts of two reservations are overdue in a restored backup, which lacks the confirmation
/// of one of them. Only the other reservation may be released.
async fn restore_a_cancelled_timeout(is_parked_at_backup: bool) {
    let service = Service::new().await;
    let db = &service.fixture.db;
    for key in ["abandoned", "confirmed"] {
        service.reserve_by_request(key).await;
        make_timeout_due::<Expired>(db, key).await.unwrap();
    }
    if is_parked_at_backup {
        let handlers = Handlers::new().on(NotNow);
        let failing = Dispatcher::new(service.outbox.clone(), handlers, ConsumerConfig::default());
        assert_eq!(failing.unwrap().run_once().await.unwrap(), 2);
    }
    run(db, "CREATE TABLE backup AS TABLE inbox_timeouts").await;
    let mut tx = service.outbox.begin(&context()).await.unwrap();
    timeouts::cancel::<Expired>(&mut tx, "confirmed")
        .await
        .unwrap();
    tx.append("confirmed", 2, &Confirmed).unwrap();
    tx.commit().await.unwrap();
    drain(&service.fixture.relay()).await;
    let restore = "DELETE FROM outbox_deliveries WHERE aggregate_sequence = 2;
                   DELETE FROM outbox_events WHERE aggregate_sequence = 2;
                   TRUNCATE inbox_timeouts;
                   INSERT INTO inbox_timeouts TABLE backup";
    run(db, restore).await;
    begin_new_epoch(&service.fixture).await;
    let end_backoff = "UPDATE parked_events SET next_attempt_at = now()";

    let warehouse = Warehouse::default();
    let dispatcher = warehouse.dispatcher(&service);
    run(db, end_backoff).await;
    let attempts = dispatcher.run_once().await;
    assert_eq!(warehouse.released(), [""; 0]);
    // A parked timeout has had an attempt, and the closed barrier has kept it from being parked again.
    assert_eq!(attempts.ok(), (!is_parked_at_backup).then_some(0));

    let running = service.repair().await;
    run(db, end_backoff).await;
    dispatcher.run_once().await.unwrap();
    assert_eq!(warehouse.released(), ["abandoned"]);
    await_rows(db, REPAIRED, &["Confirmed"]).await;
    await_rows(
        db,
        "SELECT key FROM inbox_timeouts WHERE key = 'confirmed'",
        &[],
    )
    .await;
    running.stop().await;
}

#[tokio::test]
async fn an_overdue_timeout_makes_no_call_before_the_repairer_has_cancelled_it_again() {
    restore_a_cancelled_timeout(false).await;
}

#[tokio::test]
async fn a_timeout_that_was_parked_at_the_backup_waits_for_the_repairer_too() {
    restore_a_cancelled_timeout(true).await;
}

/// Publishes the events, and restores a backup that has the table `backup` of timeouts and only the
/// first event of each reservation. The service has no repairer.
async fn lose_second_events(service: &Service) {
    drain(&service.fixture.relay()).await;
    let restore = "DELETE FROM outbox_deliveries WHERE aggregate_sequence = 2;
                   DELETE FROM outbox_events WHERE aggregate_sequence = 2;
                   TRUNCATE inbox_timeouts, processed_events, inbox_sequences;
                   UPDATE reservations SET status = 'held';
                   INSERT INTO inbox_timeouts TABLE backup;
                   UPDATE inbox_timeouts SET due_at = now()";
    run(&service.fixture.db, restore).await;
    begin_new_epoch(&service.fixture).await;
    reconcile(&service.fixture).await;
}

async fn confirm(tx: &mut Transaction, key: &str) -> Result<(), outbox_core::Error> {
    timeouts::cancel::<Expired>(tx, key).await?;
    tx.append(key, 2, &Confirmed).map(drop)
}

#[tokio::test]
async fn without_a_repairer_a_timeout_waits_while_its_aggregate_lacks_a_change() {
    let service = Service::new().await;
    let db = &service.fixture.db;
    for key in ["abandoned", "confirmed"] {
        service.reserve_by_request(key).await;
    }
    run(db, "CREATE TABLE backup AS TABLE inbox_timeouts").await;
    let mut tx = service.outbox.begin(&context()).await.unwrap();
    confirm(&mut tx, "confirmed").await.unwrap();
    tx.commit().await.unwrap();
    lose_second_events(&service).await;

    let warehouse = Warehouse::default();
    let dispatcher = warehouse.dispatcher(&service);
    dispatcher.run_once().await.unwrap();
    assert_eq!(warehouse.released(), ["abandoned"]);
    // The wait uses up no attempt, and the timeout can still be cancelled.
    let waiting = "SELECT key, is_started, attempts, last_error LIKE '%incidents list%'
                   FROM parked_events JOIN inbox_timeouts USING (event_id)";
    await_rows(db, waiting, &["confirmed,f,0,t"]).await;

    // An operator gives the change up.
    let operator = admin::Operator::new(db.clone(), "test", "test");
    admin::resolve_incidents(&operator, "outbox_rolled_back", admin::DryRun::No)
        .await
        .unwrap();
    run(db, "UPDATE parked_events SET next_attempt_at = now()").await;
    dispatcher.run_once().await.unwrap();
    assert_eq!(warehouse.released(), ["abandoned", "confirmed"]);
}

/// Confirms the reservation that the event names.
struct Confirmations {
    is_failing: bool,
}

impl Handler<ThingHappened> for Confirmations {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<ThingHappened>,
    ) -> Result<(), HandlerError> {
        if self.is_failing {
            return Err(HandlerError::Unavailable("not now".into()));
        }
        Ok(confirm(tx, event.data.0.as_str().unwrap()).await?)
    }
}

#[tokio::test]
async fn a_timeout_waits_for_the_parked_event_whose_handler_had_cancelled_it() {
    let service = Service::new().await;
    let db = &service.fixture.db;
    service.reserve_by_request("a").await;
    service.reserve_by_message("b").await;
    run(db, "CREATE TABLE backup AS TABLE inbox_timeouts").await;
    let confirmations = ["a", "b"].map(|key| {
        let event = envelope(format!("payment-{key}"), 1, &ThingHappened(json!(key)));
        event.unwrap().to_message("things").unwrap()
    });
    let deliver = async |is_failing| {
        let handlers = Handlers::new()
            .on(Confirmations { is_failing })
            .ignoring(&[]);
        let subscription = Subscription::new(service.fixture.name.clone(), "reservations");
        let config = ConsumerConfig::default();
        let consumer = Consumer::new(service.outbox.clone(), subscription, handlers, config);
        consumer.unwrap().deliver(&confirmations).await.unwrap()
    };
    assert_eq!(deliver(false).await, [Outcome::Applied; 2]);
    lose_second_events(&service).await;
    assert_eq!(deliver(true).await, [Outcome::Parked; 2]);

    let warehouse = Warehouse::default();
    assert_eq!(warehouse.dispatcher(&service).run_once().await.unwrap(), 2);

    assert_eq!(warehouse.released(), [""; 0]);
}

/// Derives the id of `Expired` from the reservation, so that any handler can repeat the event.
struct ExpireByKey;

async fn expire_by_key(tx: &mut Transaction, key: &str) -> Result<(), HandlerError> {
    store_expiry(tx, key).await?;
    let context = context().with_id_seed(key.parse()?);
    tx.with_context(&context).append(key, 2, &Expired)?;
    Ok(())
}

impl Handler<Expired> for ExpireByKey {
    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<Expired>,
    ) -> Result<(), HandlerError> {
        expire_by_key(tx, &timeout.envelope.aggregate.key).await
    }
}

#[tokio::test]
async fn a_timeout_repeats_any_lost_change_whose_id_comes_from_the_aggregate() {
    let service = Service::new().await;
    let key = Uuid::now_v7().to_string();
    service.reserve_by_request(&key).await;
    run(
        &service.fixture.db,
        "CREATE TABLE backup AS TABLE inbox_timeouts",
    )
    .await;
    let mut tx = service.outbox.begin(&context()).await.unwrap();
    expire_by_key(&mut tx, &key).await.unwrap();
    tx.commit().await.unwrap();
    lose_second_events(&service).await;
    assert_eq!(unresolved(&service.fixture).await, 1);

    let handlers = Handlers::new().on(ExpireByKey);
    let dispatcher = Dispatcher::new(service.outbox.clone(), handlers, ConsumerConfig::default());
    dispatcher.unwrap().run_once().await.unwrap();

    service.assert_expired(&[&key]).await;
}

#[tokio::test]
async fn a_worker_says_that_its_timeouts_wait_until_the_publishing_process_is_back() {
    let service = Service::new().await;
    let db = &service.fixture.db;
    service.reserve_by_request("abandoned").await;
    make_timeout_due::<Expired>(db, "abandoned").await.unwrap();
    begin_new_epoch(&service.fixture).await;
    let health = Health::default();
    let outbox = Outbox::new(db.clone()).with_telemetry(health.clone(), Default::default());
    let broker = service.fixture.stream().broker().clone();
    let worker = Runtime::new(outbox, broker, RuntimeConfig::default())
        .with_timeouts(Handlers::new().on::<Expired>(Reservations));
    let worker = Running::start(worker);

    eventually(WAIT_TIMEOUT, "the health names the wait", async || {
        let reasons = format!("{:?}", health.reasons());
        let is_named = reasons.contains("timeouts wait for the repair");
        is_named.ok_or(reasons)
    })
    .await;

    let publisher = service.repair().await;
    await_rows(db, "SELECT key FROM inbox_timeouts", &[]).await;
    assert!(!health.is_failing("timeouts"));
    worker.stop().await;
    publisher.stop().await;
}
