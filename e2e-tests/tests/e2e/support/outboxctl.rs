//! outboxctl for each of the two services, with the other one as its peer.

use e2e_tests::Pair;
use test_support::outboxctl::Ctl;

pub fn orders_ctl(pair: &Pair) -> Ctl {
    Ctl::new(&pair.orders_db, pair.nats.url()).with_peer(&pair.payments_url)
}

pub fn payments_ctl(pair: &Pair) -> Ctl {
    Ctl::new(&pair.payments_db, pair.nats.url()).with_peer(&pair.orders_url)
}
