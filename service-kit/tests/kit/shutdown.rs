//! A program that is told to stop finishes the requests in flight, and then exits promptly.

use std::time::Duration;

use rustix::process::Signal;
use sqlx::{Connection, PgConnection};
use test_support::processes::{
    FAST_EXIT_TIMEOUT, UNREACHABLE_DATABASE, await_unhealthy, start_without_broker, time_to_exit,
};
use test_support::requests::{connect, raw_request, read_response, send};
use test_support::sql::run;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Service, TEMPLATE, await_eq, eventually, free_port, http_client};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{PROGRAMS, new_parcel_path, put_parcel};

fn raw_put_parcel() -> Vec<u8> {
    let target = format!("PUT {}", new_parcel_path());
    raw_request(&target, br#"{"reference": "A-1042"}"#, "")
}

#[tokio::test]
async fn a_service_waiting_for_its_database_exits_promptly() {
    let broker = format!("nats://127.0.0.1:{}", free_port());
    for name in PROGRAMS {
        let service = Service::start(name, &[UNREACHABLE_DATABASE, ("NATS_URL", &broker)])
            .await
            .unwrap();
        let http = http_client();
        let live = service.admin_url("/health/live");
        eventually(WAIT_TIMEOUT, "it lives", async || {
            http.get(&live).send().await.map(drop)
        })
        .await;
        let took = time_to_exit(&service, Signal::TERM).await;
        assert!(
            took < FAST_EXIT_TIMEOUT,
            "{name} took {took:?}\n{}",
            service.log_tail()
        );
    }
}

#[tokio::test]
async fn a_service_ends_within_its_grace_despite_open_connections() {
    let grace = Duration::from_secs(12);
    let (service, _) = start_without_broker(TEMPLATE, &[("SHUTDOWN_GRACE", "12s")]).await;
    let request = raw_put_parcel();
    let mut held = Vec::new();
    for sent in [0, 1, 40, request.len() - 1] {
        let mut stream = connect(service.http_address()).await;
        stream.write_all(&request[..sent]).await.unwrap();
        held.push(stream);
    }
    // An idle keep-alive connection.
    let mut kept = connect(service.http_address()).await;
    kept.write_all(b"GET /nowhere HTTP/1.1\r\nhost: test\r\n\r\n")
        .await
        .unwrap();
    assert!(kept.read(&mut [0; 1024]).await.unwrap() > 0);

    let took = time_to_exit(&service, Signal::TERM).await;
    // Open requests get half of the grace. With the default grace, the service would end too early.
    // The upper bound is below the ten seconds after which an unfinished body times out anyway.
    assert!(
        (grace / 2..grace * 3 / 4).contains(&took),
        "it took {took:?}\n{}",
        service.log_tail()
    );
}

#[tokio::test]
async fn an_idle_connection_does_not_delay_shutdown() {
    let (service, _) = start_without_broker(TEMPLATE, &[]).await;
    let mut kept = connect(service.http_address()).await;
    kept.write_all(b"GET /nowhere HTTP/1.1\r\nhost: test\r\n\r\n")
        .await
        .unwrap();
    assert!(kept.read(&mut [0; 1024]).await.unwrap() > 0);
    let took = time_to_exit(&service, Signal::TERM).await;
    assert!(
        took < FAST_EXIT_TIMEOUT,
        "it took {took:?}\n{}",
        service.log_tail()
    );
}

#[tokio::test]
async fn a_running_request_completes_after_the_stop_signal() {
    let (service, database) = start_without_broker(TEMPLATE, &[]).await;
    // While this lock is held, the request waits in the middle of its transaction.
    let mut db = PgConnection::connect(&database).await.unwrap();
    let mut tx = db.begin().await.unwrap();
    run(&mut *tx, "LOCK parcels").await;
    let mut client = connect(service.http_address()).await;
    client.write_all(&raw_put_parcel()).await.unwrap();
    let mut watch = PgConnection::connect(&database).await.unwrap();
    let waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    let fetch = async || sqlx::query(waiting).fetch_one(&mut watch).await;
    eventually(WAIT_TIMEOUT, "the request waits for the lock", fetch).await;

    service.signal(Signal::TERM).await.unwrap();
    await_eq("the service accepts no new connection", true, async || {
        http_client()
            .get(service.url("/nowhere"))
            .send()
            .await
            .is_err()
    })
    .await;
    tx.commit().await.unwrap();
    let response = read_response(&mut client).await;
    assert_eq!(response.status, 201, "{response:?}");
    let parcels = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM parcels");
    assert_eq!(parcels.fetch_one(&mut watch).await.unwrap(), 1);
    assert_eq!(service.wait_for_exit().await.unwrap().code(), Some(0));
}

#[tokio::test]
async fn a_stopping_service_takes_writes_while_it_drains() {
    let (service, _) = start_without_broker(TEMPLATE, &[("SHUTDOWN_DRAIN", "1h")]).await;
    service.signal(Signal::TERM).await.unwrap();
    await_unhealthy(&service, "stop").await;
    let http = http_client();
    for _ in 0..2 {
        let response = send(put_parcel(&http, &service.url(""))).await;
        assert_eq!(
            (response.status, response.header("connection")),
            (201, Some("close")),
            "{response:?}"
        );
    }
    let took = time_to_exit(&service, Signal::TERM).await;
    assert!(
        took < FAST_EXIT_TIMEOUT,
        "a second signal ends the drain; it took {took:?}"
    );
}
