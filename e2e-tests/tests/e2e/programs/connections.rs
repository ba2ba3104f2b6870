//! A small hosted database: few connections, and a pooler in transaction mode.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use e2e_tests::{Pair, Service};
use futures::future::join_all;
use reqwest::Url;
use sqlx::{AssertSqlSafe, Connection, PgConnection, PgPool};
use test_support::outboxctl::Ctl;
use test_support::processes::{assert_startup_error, await_log_line, get_admin};
use test_support::rows::run;
use test_support::sql::query_values;
use test_support::{
    Nats, Pooler, assert_contains, await_rows, eventually, http_client, new_database,
};
use uuid::Uuid;

use super::settings::{databases_of_a_role, orders_are_paid, pair_with};
use crate::support::WAIT_TIMEOUT;
use crate::support::http::{order_of, post_order, send};
use crate::support::orders::place_at_first_try;

const CLIENTS: usize = 20;

const CONNECTIONS: &str = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'order-service'";

/// Each client places orders until `is_done`. Returns the orders, and the number of other
/// responses.
async fn load(services: &[Service], is_done: impl Fn() -> bool) -> (BTreeSet<Uuid>, usize) {
    let clients = services.iter().cycle().take(CLIENTS).map(async |service| {
        let mut responses = Vec::new();
        while !is_done() {
            responses.push(send(post_order(service, &order_of(Uuid::new_v4()))).await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        responses
    });
    let (accepted, refused): (Vec<_>, Vec<_>) = join_all(clients)
        .await
        .into_iter()
        .flatten()
        .partition(|response| response.status == 201);
    let ids = accepted
        .iter()
        .map(|order| order.json()["id"].as_str().unwrap().parse().unwrap());
    (ids.collect(), refused.len())
}

#[tokio::test]
#[ignore = "long drill"]
async fn at_a_connection_limit_the_instances_are_slower_and_keep_working() {
    let [databases, of_role] = databases_of_a_role(&[]).await;
    let pair = pair_with(&databases, &of_role)
        .instances(2, 1)
        .order_setting("DATABASE_POOL", "20")
        .start()
        .await;
    let name = pair
        .orders_db
        .connect_options()
        .get_database()
        .unwrap()
        .to_owned();
    // The test's own connections count too, but as a superuser's they are not refused.
    run(
        &pair.orders_db,
        &format!("ALTER DATABASE {name} CONNECTION LIMIT 20"),
    )
    .await;

    // On a slow machine the pools grow slowly, so other clients fill the database at first.
    let options = pair.orders_db.connect_options();
    let other_clients = join_all((0..20).map(|_| PgConnection::connect_with(&options))).await;

    let third = tokio::sync::OnceCell::new();
    let start_third = async {
        eventually(WAIT_TIMEOUT, "the log names the limit", async || {
            pair.orders
                .iter()
                .any(|service| service.log().contains("too many connections"))
                .ok_or(())
        })
        .await;
        drop(other_clients);
        let settings = [
            ("DATABASE_URL", &*of_role[0]),
            ("NATS_URL", pair.nats.url()),
        ];
        let service = Service::start("order-service", &settings).await.unwrap();
        // The busy instances may leave it no connection. Then its status says so, and it is ready
        // after the load.
        eventually(
            WAIT_TIMEOUT,
            "it is ready, or names the limit",
            async || match service.wait_until_ready(Duration::from_secs(1)).await {
                Err(error) if format!("{error:#}").contains("too many connections") => Ok(()),
                result => result,
            },
        )
        .await;
        third.get_or_init(async || service).await
    };
    let ((mut orders, refused), third) =
        tokio::join!(load(&pair.orders, || third.initialized()), start_third);
    assert!(
        refused * 10 < orders.len(),
        "{refused} refused, {} accepted",
        orders.len()
    );

    for service in pair.orders.iter().chain([third]) {
        let order = eventually(WAIT_TIMEOUT, "each instance takes orders", async || {
            let response = send(post_order(service, &order_of(Uuid::new_v4()))).await;
            if response.status == 201 {
                Ok(response.json())
            } else {
                Err(response)
            }
        });
        orders.insert(order.await["id"].as_str().unwrap().parse().unwrap());
    }
    pair.assert_guarantees(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_idle_instance_holds_at_most_four_connections() {
    let pair = Pair::builder().setting("DATABASE_POOL", "20").start().await;
    let mut lock = pair.orders_db.begin().await.unwrap();
    run(&mut *lock, "LOCK TABLE orders").await;
    let burst = join_all((0..CLIENTS).map(|_| pair.place_with_retries(100)));
    let release = async {
        await_rows(
            &pair.orders_db,
            &format!("SELECT ({CONNECTIONS}) >= 8"),
            &["t"],
        )
        .await;
        lock.rollback().await.unwrap();
    };
    tokio::join!(burst, release);
    await_rows(
        &pair.orders_db,
        &format!("SELECT ({CONNECTIONS}) <= 4"),
        &["t"],
    )
    .await;
}

#[tokio::test]
async fn a_request_does_not_fail_on_a_connection_that_the_database_has_closed() {
    let pair = Pair::start().await;
    join_all((0..4).map(|_| pair.place(100, "EUR"))).await;
    let terminate = CONNECTIONS.replace("count(*)", "pg_terminate_backend(pid, 5000)");
    run(&pair.orders_db, &terminate).await;
    let order = place_at_first_try(&pair).await;
    run(&pair.orders_db, &terminate).await;
    let url = pair.orders[0].url(&format!("/orders/{}", order.id));
    let response = send(http_client().get(url)).await;
    assert_eq!(response.status, 200, "{response:?}");
}

#[tokio::test]
#[ignore = "needs PgBouncer"]
async fn the_pair_works_through_a_pooler_and_leaves_nothing_in_its_sessions() {
    const SESSIONS: usize = 4;
    for mode in ["transaction", "session"] {
        let databases = [
            new_database("orders").await.unwrap(),
            new_database("payments").await.unwrap(),
        ];
        // In session mode, each client needs a session of its own.
        let size = if mode == "transaction" { SESSIONS } else { 40 };
        let settings = format!("pool_mode = {mode}\ndefault_pool_size = {size}");
        let pooler = Pooler::start_with(&databases[0], &settings).await.unwrap();
        let urls = databases
            .each_ref()
            .map(|database| pooler.url_for(database).unwrap());
        // Both instances migrate at once.
        let pair = pair_with(&databases, &urls).instances(2, 1).start().await;
        let relay_settings = [("DATABASE_URL", &*urls[0]), ("NATS_URL", pair.nats.url())];
        let relay = Service::start("outbox-relay", &relay_settings)
            .await
            .unwrap();
        orders_are_paid(&pair).await;
        await_log_line(&relay, &["LISTEN needs a direct connection"]).await;

        let ctl = Ctl::at(&urls[0], pair.nats.url()).with_peer(&urls[1]);
        for _ in 0..10 {
            assert_eq!(
                ctl.json(&["audit"]).await["checked"]["order-service: orders"],
                20
            );
        }

        // Open transactions, so that each sees another session.
        let mut clients = Vec::new();
        for _ in 0..SESSIONS {
            let options: sqlx::postgres::PgConnectOptions = urls[0].parse().unwrap();
            let mut client = PgConnection::connect_with(&options.extra_float_digits(None))
                .await
                .unwrap();
            run(&mut client, "BEGIN").await;
            let state: Vec<String> = query_values(&mut client, SESSION_STATE).await;
            assert_eq!(state, [""; 0], "{mode}");
            clients.push(client);
        }
    }
}

/// The pooler itself sets the four parameters that it tracks for each client.
const SESSION_STATE: &str = "
    SELECT name FROM pg_settings
    WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding', 'DateStyle', 'TimeZone')
    UNION ALL SELECT 'LISTEN ' || pg_listening_channels()
    UNION ALL SELECT 'advisory lock' FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()";

#[tokio::test]
#[ignore = "needs PgBouncer"]
async fn a_pooler_that_loses_prepared_statements_is_refused() {
    let nats = Nats::shared().await.unwrap();
    for setting in ["max_prepared_statements = 0", "pool_mode = statement"] {
        let database = new_database("orders").await.unwrap();
        let pooler = Pooler::start_with(&database, setting).await.unwrap();
        let url = pooler.url_for(&database).unwrap();
        for program in ["order-service", "outbox-relay"] {
            let service = Service::start(
                program,
                &[("DATABASE_URL", &*url), ("NATS_URL", nats.url())],
            )
            .await
            .unwrap();
            assert_startup_error(&service, "max_prepared_statements above 0").await;
        }
        for _ in 0..5 {
            let status = Ctl::at(&url, nats.url()).run(&["status"]).await;
            status.assert_err(1, "max_prepared_statements above 0");
        }
    }
}

#[tokio::test]
#[ignore = "needs PgBouncer"]
async fn a_pooler_without_support_is_refused_although_its_sessions_are_unused() {
    let nats = Nats::shared().await.unwrap();
    for round_robin in [0, 1] {
        let database = new_database("orders").await.unwrap();
        let settings = format!("max_prepared_statements = 0\nserver_round_robin = {round_robin}");
        let pooler = Pooler::start_with(&database, &settings).await.unwrap();
        let url = pooler.url_for(&database).unwrap();
        // Two idle sessions, in which no statement of an earlier client gives the pooler away.
        let options: sqlx::postgres::PgConnectOptions = url.parse().unwrap();
        let db = sqlx::PgPool::connect_lazy_with(options.extra_float_digits(None));
        for tx in [db.begin().await.unwrap(), db.begin().await.unwrap()] {
            tx.rollback().await.unwrap();
        }
        db.close().await;

        let status = Ctl::at(&url, nats.url()).run(&["status"]).await;
        assert_contains(&status.err, &["max_prepared_statements above 0"]);
    }
}

#[tokio::test]
#[ignore = "needs PgBouncer"]
async fn another_error_of_the_pooler_is_not_taken_for_a_lack_of_support() {
    let nats = Nats::shared().await.unwrap();
    let database = new_database("orders").await.unwrap();
    // The test of the pooler needs two sessions at once.
    let settings = "default_pool_size = 1\nquery_wait_timeout = 1";
    let pooler = Pooler::start_with(&database, settings).await.unwrap();
    let url = pooler.url_for(&database).unwrap();
    let status = Ctl::at(&url, nats.url()).run(&["status"]).await;
    assert!(status.err.contains("query_wait_timeout"), "{status:?}");
}

/// This drill accepts no 503, which a pause of the machine would cause.
mod nightly {
    use super::*;

    /// The instance has three connections for requests, and its readers and writers could use twelve.
    #[tokio::test]
    #[ignore = "needs the machine to itself"]
    async fn at_a_full_database_no_request_fails_and_the_instance_keeps_its_connections() {
        let [[database, _], [of_role, _]] = databases_of_a_role(&[]).await;
        let db = PgPool::connect(&database).await.unwrap();
        let role: Url = of_role.parse().unwrap();
        let limit = format!("ALTER ROLE {} CONNECTION LIMIT 5", role.username());
        run(&db, &limit).await;
        let nats = Nats::start().await.unwrap();
        let settings = [("DATABASE_URL", &*of_role), ("NATS_URL", nats.url())];
        let service = Service::start("order-service", &settings).await.unwrap();
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        let sessions = async || -> Vec<i32> {
            let pids = CONNECTIONS.replace("count(*)", "pid");
            let pids = sqlx::query_scalar(AssertSqlSafe(pids));
            pids.fetch_all(&db).await.unwrap()
        };

        let until = Instant::now() + Duration::from_secs(12);
        let http = http_client();
        let reads = join_all((0..CLIENTS).map(async |_| {
            while Instant::now() < until {
                let response = send(http.get(service.url("/orders?limit=1"))).await;
                assert_eq!(response.status, 200, "{response:?}");
            }
        }));
        let writes = load(std::slice::from_ref(&service), || Instant::now() > until);
        let mut seen = BTreeSet::new();
        let checks = async {
            while Instant::now() < until {
                let response = get_admin(&service, "/health/ready").await;
                assert_eq!(response.status, 200, "{response:?}");
                seen.extend(sessions().await);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let (_, (_, refused), ()) = tokio::join!(reads, writes, checks);

        assert_eq!(refused, 0);
        assert!(service.log().contains("too many connections"));
        assert!(seen.len() < 15, "{} sessions", seen.len());
    }
}
