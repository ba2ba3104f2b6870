//! Everything is broken at random, from a seed. `cargo dev chaos` does the same for longer.

use std::time::Duration;

use e2e_tests::run_nemesis;

const LENGTH: Duration = Duration::from_secs(10);

/// Returns the number of kinds of faults.
async fn the_promise_is_kept_under(seed: u64) -> usize {
    let report = run_nemesis(seed, LENGTH).await.unwrap();
    println!("{report}");
    assert!(report.findings.is_empty(), "{report}");
    assert!(report.orders > 0);
    report.faults.len()
}

#[tokio::test]
async fn random_faults_lose_and_double_nothing() {
    // This one has many kinds of faults, and a stream that soon forgets what it has.
    assert!(the_promise_is_kept_under(506).await >= 10, "choose another seed");
}

#[tokio::test]
#[ignore = "long drill"]
async fn random_faults_at_new_times_lose_and_double_nothing() {
    the_promise_is_kept_under(fastrand::u64(..1_000_000)).await;
}
