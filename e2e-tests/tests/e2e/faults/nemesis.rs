//! Everything is broken at random, from a seed. `cargo dev chaos` does the same for longer.

use std::time::Duration;

use e2e_tests::run_nemesis;
use tokio::sync::Mutex;

const LENGTH: Duration = Duration::from_secs(10);

/// The runs take turns, because each has six programs and two servers. With three runs on two cores,
/// a failover takes up to a minute and not eight seconds, and uses up the clients' time.
static TURN: Mutex<()> = Mutex::const_new(());

/// Returns the kinds of faults.
async fn assert_guarantees_hold(seed: u64) -> Vec<String> {
    let _turn = TURN.lock().await;
    // The output of a failed test must name the seed, also if there is no report.
    println!("seed {seed}");
    let report = run_nemesis(seed, LENGTH).await.unwrap();
    println!("{report}");
    assert!(report.findings.is_empty(), "{report}");
    assert!(report.orders > 0);
    report.faults.into_keys().collect()
}

#[tokio::test]
#[ignore = "long drill"]
async fn random_faults_lose_and_duplicate_nothing() {
    // This seed has many kinds of faults and a short duplicate window.
    assert!(
        assert_guarantees_hold(506).await.len() >= 10,
        "choose another seed"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn random_faults_with_stripe_lose_no_money() {
    // An odd seed uses the fake Stripe. This one also has the long deadline.
    assert_guarantees_hold(507).await;
}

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
