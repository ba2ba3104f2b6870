//! Waiting until `/health/status` reports a failure, or none.

use e2e_tests::Pair;
pub use test_support::processes::await_unhealthy;

use super::WAIT_TIMEOUT;

pub async fn await_healthy(pair: &Pair) {
    for service in pair.orders.iter().chain(&pair.payments) {
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    }
}
