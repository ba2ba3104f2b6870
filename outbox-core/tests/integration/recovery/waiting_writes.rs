//! A write that waits at the write barrier holds nothing that the reconciler or other writes need.

use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use outbox_core::{Error, Outbox, Runtime, RuntimeConfig, WriteRefusal, append_next};
use serde_json::json;
use sqlx::PgPool;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use test_support::things::{TestOutbox, ThingHappened, context, replication, run};
use test_support::{Nats, Pooler, Postgres, await_rows, eventually};
use uuid::Uuid;

use super::restore::{await_open_barrier, begin_new_epoch, reconcile};
use crate::support::Running;

const CLIENTS: i32 = 25;

/// If the waiting appends filled the pool, each statement of the reconciler would queue for ten
/// seconds, and the clients would need minutes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

const CREATE_THINGS: &str =
    "CREATE TABLE things AS SELECT generate_series(0, 99) AS id, 0 AS changes";

/// What an application does that has kept `pool.begin()`.
async fn change(db: &PgPool, row: i32) -> Result<(), Error> {
    let mut tx = db.begin().await?;
    sqlx::query("UPDATE things SET changes = changes + 1 WHERE id = $1")
        .bind(row)
        .execute(&mut *tx)
        .await?;
    append_next(&mut tx, row, &ThingHappened(json!({})), &context()).await?;
    Ok(tx.commit().await?)
}

fn runtime(fixture: &TestOutbox, db: &PgPool) -> Runtime {
    let broker = fixture.stream().broker().clone();
    Runtime::new(Outbox::new(db.clone()), broker, RuntimeConfig::default())
        .with_stream(fixture.name.clone())
}

/// Each client changes one of `rows` rows, and retries until its change has committed.
async fn assert_clients_finish(db: &PgPool, rows: i32) {
    join_all((0..CLIENTS).map(async |client| {
        eventually(RECOVERY_TIMEOUT, "the change commits", async || {
            change(db, client % rows).await
        })
        .await;
    }))
    .await;
    let counts = "SELECT sum(changes), (SELECT count(*) FROM outbox_events) FROM things";
    await_rows(db, counts, &[&format!("{CLIENTS},{CLIENTS}")]).await;
}

/// Starts the clients and a runtime together in a new epoch, all on the pool `db`.
async fn assert_writes_go_on(fixture: &TestOutbox, db: PgPool, rows: i32) {
    run(&fixture.db, CREATE_THINGS).await;
    let runtime = runtime(fixture, &db);
    runtime.register().await.unwrap();
    reconcile(fixture).await;
    begin_new_epoch(fixture).await;

    let running = Running::start(runtime);
    assert_clients_finish(&db, rows).await;
    running.stop().await;
}

fn pool(fixture: &TestOutbox, connections: u32) -> PgPool {
    PgPoolOptions::new()
        .max_connections(connections)
        .connect_lazy_with(replication(&fixture.db))
}

#[tokio::test]
async fn appends_that_wait_leave_the_reconciler_a_connection_in_a_pool_of_any_size() {
    for connections in [1, 2, 10] {
        let fixture = TestOutbox::new().await;
        assert_writes_go_on(&fixture, pool(&fixture, connections), CLIENTS).await;
    }
}

#[tokio::test]
async fn clients_that_queue_for_the_row_of_a_waiting_append_do_not_fill_the_pool() {
    let fixture = TestOutbox::new().await;
    assert_writes_go_on(&fixture, pool(&fixture, 10), 1).await;
}

#[tokio::test]
async fn the_reconciler_does_not_queue_behind_the_clients_of_the_application() {
    let fixture = TestOutbox::new().await;
    let db = pool(&fixture, 1);
    // This stands for any number of clients ahead in the queue.
    let _taken = db.acquire().await.unwrap();
    begin_new_epoch(&fixture).await;

    let running = Running::start(runtime(&fixture, &db));
    await_open_barrier(&fixture).await;
    running.stop().await;
}

#[tokio::test]
async fn the_runtimes_own_connections_have_the_hooks_and_the_new_password_of_the_application() {
    let fixture = TestOutbox::new().await;
    let role = format!("app_{}", Uuid::new_v4().simple());
    let create = format!("CREATE ROLE {role} LOGIN NOINHERIT PASSWORD 'old' IN ROLE CURRENT_USER");
    run(&fixture.db, &create).await;
    let owner = fixture.db.connect_options().get_username().to_owned();
    let options = replication(&fixture.db).username(&role);
    let db = PgPoolOptions::new()
        // Without this hook, the role may read no table.
        .after_connect(move |connection, _| {
            let set_role = sqlx::query("SELECT set_config('role', $1, false)").bind(owner.clone());
            set_role.execute(connection).map_ok(drop).boxed()
        })
        .connect_lazy_with(options.clone().password("old"));
    begin_new_epoch(&fixture).await;
    let running = Running::start(runtime(&fixture, &db));
    await_open_barrier(&fixture).await;

    run(&fixture.db, &format!("ALTER ROLE {role} PASSWORD 'new'")).await;
    db.set_connect_options(options.password("new"));
    let end_sessions = format!(
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = '{role}'"
    );
    run(&fixture.db, &end_sessions).await;
    begin_new_epoch(&fixture).await;
    await_open_barrier(&fixture).await;
    running.stop().await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_application_with_its_own_transactions_writes_again_soon_after_a_restart() {
    let postgres = Postgres::start().await.unwrap();
    let fixture = TestOutbox::at(&postgres, Nats::shared().await.unwrap()).await;
    run(&fixture.db, CREATE_THINGS).await;
    let db = pool(&fixture, 10);
    let running = Running::start(runtime(&fixture, &db));
    await_open_barrier(&fixture).await;

    postgres.stop().await.unwrap();
    postgres.restart().await.unwrap();
    assert_clients_finish(&db, CLIENTS).await;
    running.stop().await;
}

#[tokio::test]
#[ignore = "needs PgBouncer"]
async fn appends_that_wait_leave_the_reconciler_a_connection_of_the_pooler() {
    let fixture = TestOutbox::new().await;
    let postgres = Postgres::shared().await.unwrap();
    let url = postgres.url(fixture.db.connect_options().get_database().unwrap());
    let pooler = Pooler::start_with(&url, "default_pool_size = 3")
        .await
        .unwrap();
    let options: PgConnectOptions = pooler.url_for(&url).unwrap().parse().unwrap();
    let db = PgPool::connect_lazy_with(options.extra_float_digits(None));
    assert_writes_go_on(&fixture, db, CLIENTS).await;
}

#[tokio::test]
async fn only_eight_transactions_wait_and_the_others_are_refused_at_once() {
    let fixture = TestOutbox::new().await;
    begin_new_epoch(&fixture).await;
    // The connection is opened first, so that this takes nothing from the waiters' three seconds.
    let db = pool(&fixture, 1);
    run(&db, "SELECT").await;
    let outbox = Outbox::new(db);
    let context = context();
    let begin = || outbox.begin(&context).map(|result| result.map(drop));
    let is_refused = |result| matches!(result, Err(Error::Refused(WriteRefusal::NotReconciled)));

    let mut waiters: FuturesUnordered<_> = (0..9).map(|_| begin()).collect();
    assert!(is_refused(waiters.next().await.unwrap()));
    // This call does not even ask the database.
    assert!(is_refused(begin().now_or_never().unwrap()));

    let open = "UPDATE outbox_reconciled_epoch SET epoch = database_epoch()";
    let ((), results) = tokio::join!(run(&fixture.db, open), waiters.collect::<Vec<_>>());
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    begin().await.unwrap();
}
