//! More seeds of the nemesis. They take turns, so in the second tier each would hold a thread while
//! it waits.

use crate::faults::nemesis::assert_guarantees_hold;

#[tokio::test]
#[ignore = "needs a local PostgreSQL binary"]
async fn random_faults_around_a_failover_lose_nothing() {
    let faults = assert_guarantees_hold(510).await;
    assert!(
        faults.iter().any(|kind| kind.contains("failover")),
        "choose another seed"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn random_faults_at_new_times_lose_and_duplicate_nothing() {
    assert_guarantees_hold(fastrand::u64(..1_000_000)).await;
}
