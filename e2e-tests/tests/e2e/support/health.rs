//! Waiting until a service is ready, or not ready.

use e2e_tests::Pair;
pub use test_support::processes::await_unready;

use super::WAIT_TIMEOUT;

pub async fn await_ready(pair: &Pair) {
    for service in pair.orders.iter().chain(&pair.payments) {
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    }
}
