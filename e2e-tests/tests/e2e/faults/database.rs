//! During database faults clients get 503. Services recover unaided, and no event uses up an
//! attempt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use e2e_tests::Pair;
use futures::future::join_all;
use sqlx::PgPool;
use test_support::rows::run;
use test_support::sql::query_value;
use test_support::{FakeServer, Postgres, Proxy, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::WAIT_TIMEOUT;
use crate::support::health::{await_healthy, await_unhealthy};
use crate::support::load::{Clients, assert_no_failed_attempts, single_attempt_pair, under_load};
use crate::support::orders::place_at_first_try;
use crate::support::role::start_as_services;

const FAULT_DURATION: Duration = Duration::from_secs(3);

async fn terminate_sessions(pair: &Pair) {
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
               WHERE datname = current_database() AND application_name IN ('order-service', 'payment-service')";
    for db in [&pair.orders_db, &pair.payments_db] {
        run(db, end).await;
    }
}

async fn await_both_unhealthy(pair: &Pair) {
    await_unhealthy(&pair.orders[0], "database").await;
    await_unhealthy(&pair.payments[0], "database").await;
}

/// Affects only new sessions.
async fn set_writable(pair: &Pair, is_writable: bool) {
    for db in [&pair.orders_db, &pair.payments_db] {
        let name: String = query_value(db, "SELECT current_database()").await;
        let value = if is_writable {
            "RESET default_transaction_read_only"
        } else {
            "SET default_transaction_read_only = on"
        };
        // In a session that accepts writes, with any default.
        run(
            db,
            &format!(r#"BEGIN READ WRITE; ALTER DATABASE "{name}" {value}; COMMIT"#),
        )
        .await;
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn after_a_failover_to_a_read_only_server_no_session_to_it_is_kept() {
    let pair = single_attempt_pair()
        .setting("CONSUMER_ACK_WAIT", "6s")
        .start()
        .await;
    let (placed, ()) = under_load(&pair, async {
        // Simulates DNS pointing to a standby: new sessions stay read-only.
        set_writable(&pair, false).await;
        terminate_sessions(&pair).await;
        await_both_unhealthy(&pair).await;
        // A service that starts now waits.
        pair.payments[0].kill().await.unwrap();
        pair.payments[0].restart().await.unwrap();
        await_unhealthy(&pair.payments[0], "start").await;
        // The outage needs time, so that orders arrive during it.
        tokio::time::sleep(FAULT_DURATION).await;
        set_writable(&pair, true).await;
        await_healthy(&pair).await;
    })
    .await;
    assert!(placed.rejections > 0);

    // Use every pooled connection, to show that none is read-only. Several rounds avoid the 3 s
    // acquire timeout.
    let mut placed = placed;
    for _ in 0..5 {
        let orders = join_all((0..11).map(|_| place_at_first_try(&pair))).await;
        placed
            .orders
            .extend(orders.into_iter().map(|order| order.id));
    }
    pair.assert_guarantees(&placed.orders).await;
    assert_no_failed_attempts(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_database_out_of_connections_costs_no_event_an_attempt() {
    let postgres = Postgres::start().await.unwrap();
    let pair = start_as_services(&postgres, single_attempt_pair()).await;
    let limit = async |limit: i32| {
        run(
            &pair.orders_db,
            &format!("ALTER ROLE services CONNECTION LIMIT {limit}"),
        )
        .await
    };
    let (placed, ()) = under_load(&pair, async {
        limit(0).await;
        terminate_sessions(&pair).await;
        await_both_unhealthy(&pair).await;
        tokio::time::sleep(FAULT_DURATION).await;
        // Far below the pool sizes.
        limit(3).await;
        tokio::time::sleep(FAULT_DURATION).await;
        limit(-1).await;
        await_healthy(&pair).await;
    })
    .await;
    assert!(placed.rejections > 0);
    pair.assert_guarantees(&placed.orders).await;
    assert_no_failed_attempts(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn sessions_that_are_repeatedly_terminated_lose_and_duplicate_nothing() {
    let pair = single_attempt_pair()
        .setting("RELAY_LEASE", "3s")
        .setting("RELAY_PUBLISH_TIMEOUT", "2s")
        .start()
        .await;
    let clients = Clients::new();
    let (placed, ()) = clients
        .run(&pair, async {
            let mut rounds = 0;
            eventually(
                3 * WAIT_TIMEOUT,
                "sessions end during a request",
                async || {
                    terminate_sessions(&pair).await;
                    // The sessions end at random moments.
                    tokio::time::sleep(Duration::from_millis(fastrand::u64(..100))).await;
                    rounds += 1;
                    (rounds >= 40 && clients.rejections.load(Ordering::Relaxed) > 0).ok_or(rounds)
                },
            )
            .await;
        })
        .await;
    pair.assert_guarantees(&placed.orders).await;
    assert_no_failed_attempts(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_database_slower_than_a_lease_only_delays_events() {
    let postgres = Postgres::shared().await.unwrap();
    let (orders, payments) = (
        postgres.create_database("orders").await.unwrap(),
        postgres.create_database("payments").await.unwrap(),
    );
    let (orders_url, to_orders) = Proxy::of(&orders).await.unwrap();
    let (payments_url, to_payments) = Proxy::of(&payments).await.unwrap();
    let pair = single_attempt_pair()
        .databases(&orders, &payments)
        .order_setting("DATABASE_URL", &orders_url)
        .payment_setting("DATABASE_URL", &payments_url)
        .setting("RELAY_LEASE", "3s")
        .setting("RELAY_PUBLISH_TIMEOUT", "2s")
        .setting("CONSUMER_ACK_WAIT", "5s")
        .start()
        .await;
    let (placed, ()) = under_load(&pair, async {
        for delay in [150, 600] {
            for proxy in [&to_orders, &to_payments] {
                proxy.delay(Duration::from_millis(delay));
            }
            // Each delay needs time, so that orders arrive during it.
            tokio::time::sleep(3 * FAULT_DURATION).await;
        }
        for proxy in [&to_orders, &to_payments] {
            proxy.delay(Duration::ZERO);
        }
        await_healthy(&pair).await;
    })
    .await;
    pair.assert_guarantees(&placed.orders).await;
    assert_no_failed_attempts(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn tables_locked_beyond_the_timeout_only_delay_events() {
    let pair = single_attempt_pair()
        .setting("DATABASE_LOCK_TIMEOUT", "5s")
        .setting("RELAY_LEASE", "3s")
        .setting("RELAY_PUBLISH_TIMEOUT", "2s")
        .start()
        .await;
    let lock = async |db: &PgPool, tables: &str, time: Duration| {
        let mut tx = db.begin().await.unwrap();
        run(&mut *tx, &format!("LOCK TABLE {tables}")).await;
        // The lock outlasts the timeouts.
        tokio::time::sleep(time).await;
        tx.commit().await.unwrap();
    };
    let (placed, ()) = under_load(&pair, async {
        // Longer than a lease.
        let long = Duration::from_secs(4);
        for tables in ["outbox_deliveries", "processed_events, parked_events"] {
            tokio::join!(
                lock(&pair.orders_db, tables, long),
                lock(&pair.payments_db, tables, long)
            );
        }
        // Longer than the lock timeout. In the order in which a consumer takes them.
        let long = Duration::from_secs(7);
        tokio::join!(
            lock(&pair.orders_db, "inbox_sequences, orders", long),
            lock(&pair.payments_db, "inbox_sequences, payments", long)
        );
        await_healthy(&pair).await;
    })
    .await;
    for service in [&pair.orders[0], &pair.payments[0]] {
        let lines = service.log().lines().count();
        assert!(
            lines < 50,
            "it logged {lines} lines\n{}",
            service.log_tail()
        );
    }
    assert!(placed.rejections > 0);
    pair.assert_guarantees(&placed.orders).await;
    assert_no_failed_attempts(&pair).await;
}

/// A proxy that cuts the connection at every second `COMMIT`, alternately before and after the
/// server executes it.
struct CommitCutter {
    is_enabled: Arc<AtomicBool>,
    commits: Arc<AtomicUsize>,
    _listener: FakeServer,
}

impl CommitCutter {
    /// Starts the proxy and returns the URL through it.
    async fn before(database: &str) -> (String, Self) {
        let mut url: reqwest::Url = database.parse().unwrap();
        let server = ("127.0.0.1", url.port().expect("the URL names a port"));
        let is_enabled = Arc::new(AtomicBool::new(false));
        let commits = Arc::new(AtomicUsize::new(0));
        let shared = (Arc::clone(&is_enabled), Arc::clone(&commits));
        let listener = FakeServer::start(async move |listener: TcpListener| {
            let (is_enabled, commits) = shared;
            while let Ok((client, _)) = listener.accept().await {
                let is_enabled = Arc::clone(&is_enabled);
                let commits = Arc::clone(&commits);
                tokio::spawn(async move {
                    forward(
                        client,
                        TcpStream::connect(server).await?,
                        &is_enabled,
                        &commits,
                    )
                    .await
                });
            }
        })
        .unwrap();
        url.set_port(Some(listener.address().port())).unwrap();
        let proxy = Self {
            is_enabled,
            commits,
            _listener: listener,
        };
        (url.into(), proxy)
    }
}

async fn forward(
    mut client: TcpStream,
    mut server: TcpStream,
    is_enabled: &AtomicBool,
    commits: &AtomicUsize,
) -> std::io::Result<()> {
    let mut request = vec![0; 16 * 1024];
    let mut response = vec![0; 16 * 1024];
    loop {
        tokio::select! {
            length = client.read(&mut request) => {
                let request = &request[..length?];
                if request.is_empty() {
                    return Ok(());
                }
                let is_commit = request.windows(7).any(|bytes| bytes == b"COMMIT\0");
                let number = if is_commit && is_enabled.load(Ordering::SeqCst) { commits.fetch_add(1, Ordering::SeqCst) } else { 1 };
                if number % 4 == 0 {
                    return Ok(());
                }
                server.write_all(request).await?;
                if number % 4 == 2 {
                    // Wait for the commit, and drop its response.
                    let _ = server.read(&mut response).await?;
                    return Ok(());
                }
            }
            length = server.read(&mut response) => {
                let response = &response[..length?];
                if response.is_empty() {
                    return Ok(());
                }
                client.write_all(response).await?;
            }
        }
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_commit_of_unknown_outcome_is_found_or_repeated() {
    let postgres = Postgres::shared().await.unwrap();
    let (orders, payments) = (
        postgres.create_database("orders").await.unwrap(),
        postgres.create_database("payments").await.unwrap(),
    );
    let (orders_url, orders_proxy) = CommitCutter::before(&orders).await;
    let (payments_url, payments_proxy) = CommitCutter::before(&payments).await;
    let pair = single_attempt_pair()
        .databases(&orders, &payments)
        .order_setting("DATABASE_URL", &orders_url)
        .payment_setting("DATABASE_URL", &payments_url)
        .start()
        .await;
    let clients = Clients::new();
    let (placed, ()) = clients
        .run(&pair, async {
            for proxy in [&orders_proxy, &payments_proxy] {
                proxy.is_enabled.store(true, Ordering::SeqCst);
            }
            eventually(
                3 * WAIT_TIMEOUT,
                "commits are cut before and after they succeed",
                async || {
                    let commits = [&orders_proxy, &payments_proxy]
                        .map(|it| it.commits.load(Ordering::SeqCst));
                    let retries = [&clients.rejections, &clients.replayed]
                        .map(|count| count.load(Ordering::Relaxed));
                    (commits.iter().all(|count| *count >= 10) && !retries.contains(&0))
                        .ok_or((commits, retries))
                },
            )
            .await;
            for proxy in [&orders_proxy, &payments_proxy] {
                proxy.is_enabled.store(false, Ordering::SeqCst);
            }
            await_healthy(&pair).await;
        })
        .await;
    pair.assert_guarantees(&placed.orders).await;
    assert_no_failed_attempts(&pair).await;
}
