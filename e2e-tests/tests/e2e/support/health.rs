//! Waiting until a service is ready, or not ready.

use e2e_tests::{Pair, Service};
use test_support::{eventually, http_client};

use super::WAIT_TIMEOUT;
use super::http::{send, try_send};

/// Waits until the component `part` fails readiness.
pub async fn await_unready(service: &Service, part: &str) {
    eventually(
        WAIT_TIMEOUT,
        &format!("readiness fails because of {part}"),
        async || {
            // It may have been started just now.
            let ready = try_send(http_client().get(service.admin_url("/health/status"))).await;
            let ready = ready.map_err(|error| error.to_string())?;
            let has_reason = ready.status == 503
                && ready.json()["reasons"][part]
                    .as_str()
                    .is_some_and(|reason| !reason.is_empty());
            if has_reason { Ok(()) } else { Err(ready.body) }
        },
    )
    .await;
    assert_eq!(
        send(http_client().get(service.admin_url("/health/live")))
            .await
            .status,
        200,
        "it lives"
    );
}

pub async fn await_ready(pair: &Pair) {
    for service in pair.orders.iter().chain(&pair.payments) {
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    }
}
