//! The NATS users that we ship.

use e2e_tests::{Pair, PairBuilder, workspace};
use test_support::Nats;

pub const OPERATOR: &str = "deploy/nats/operator.conf";
pub const ALL_USERS: [&str; 3] = [
    OPERATOR,
    "order-service/deploy/nats.conf",
    "payment-service/deploy/nats.conf",
];

/// A broker that syncs as ours does, with the users in these files. A client without a login is the
/// administrator.
pub fn config_with(files: &[&str]) -> String {
    let read = |file: &&str| std::fs::read_to_string(workspace().join(file)).unwrap();
    let users: String = files.iter().map(read).collect();
    format!(
        "jetstream {{ sync_interval: always }}
         no_auth_user: administrator
         authorization {{ users: [\n{{user: administrator, password: secret}}\n{users}] }}"
    )
}

/// A pair in which each service logs in as its own user.
pub fn pair_with_users(nats: Nats) -> PairBuilder {
    Pair::builder()
        .broker(nats)
        .order_setting("NATS_USER", "order-service")
        .order_setting("NATS_PASSWORD", "order-secret")
        .payment_setting("NATS_USER", "payment-service")
        .payment_setting("NATS_PASSWORD", "payment-secret")
}
