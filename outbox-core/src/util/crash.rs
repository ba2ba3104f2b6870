//! Crash points let a test kill a process at an exact step, such as between the broker's ack and
//! the relay's mark. They are compiled only with the feature `crash-points`.
//!
//! The environment variable `CRASH_AT` chooses the point and what happens there:
//!
//! - `relay.after_ack` aborts the process when it first reaches that point.
//! - `relay.after_ack:5` aborts the process the fifth time.
//! - `relay.after_ack:5:panic` panics instead.
//! - `relay.after_ack:5:freeze` stops the process until it receives SIGCONT.
//!
//! If `CRASH_POINT_LOG` names a file, the process appends a line with the name of each point that it
//! reaches. From that file, a test learns where it can crash the process.

/// Marks a place in your code at which a test may crash the process, as in
/// `crash_point!("order.after_insert")`. The name must not contain a colon.
///
/// The test harness finds each crash point that a scenario passes, and runs the scenario again with
/// a crash just there. Without the feature `crash-points`, the macro expands to nothing.
#[macro_export]
#[cfg(feature = "crash-points")]
macro_rules! crash_point {
    ($name:literal) => {
        $crate::internal::reached($name)
    };
}

/// Marks a place in your code at which a test may crash the process, as in
/// `crash_point!("order.after_insert")`. The name must not contain a colon.
///
/// The test harness finds each crash point that a scenario passes, and runs the scenario again with
/// a crash just there. Without the feature `crash-points`, the macro expands to nothing.
#[macro_export]
#[cfg(not(feature = "crash-points"))]
macro_rules! crash_point {
    ($name:literal) => {};
}

/// Called by `crash_point!`. If `CRASH_AT` names the point `name`, this counts the hit, and aborts,
/// panics or freezes on the chosen hit.
#[cfg(feature = "crash-points")]
pub fn reached(name: &str) {
    use std::fs::File;
    use std::io::Write;
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU32, Ordering};

    static CRASH_AT: LazyLock<Option<(String, u32, String)>> = LazyLock::new(|| {
        let at = std::env::var("CRASH_AT").ok()?;
        let mut parts = at.split(':');
        let point = parts.next()?.to_owned();
        let hit = parts.next().and_then(|hit| hit.parse().ok()).unwrap_or(1);
        Some((point, hit, parts.next().unwrap_or("abort").to_owned()))
    });
    static HITS: AtomicU32 = AtomicU32::new(0);
    if let Some(path) = std::env::var_os("CRASH_POINT_LOG") {
        let log = File::options().create(true).append(true).open(path);
        let written = log.and_then(|mut log| log.write_all(format!("{name}\n").as_bytes()));
        assert!(written.is_ok(), "CRASH_POINT_LOG: {written:?}");
    }
    if let Some((point, hit, action)) = &*CRASH_AT
        && point == name
        && HITS.fetch_add(1, Ordering::SeqCst) + 1 == *hit
    {
        match action.as_str() {
            "panic" => panic!("told to panic at {name}"),
            "freeze" => {
                let stop = std::process::Command::new("kill")
                    .args(["-STOP", &std::process::id().to_string()])
                    .status();
                assert!(
                    stop.is_ok_and(|status| status.success()),
                    "cannot be frozen at {name}"
                );
                // The kernel stops this thread only a moment later. Wait here, so that the thread
                // does not begin the next step before then.
                std::thread::sleep(std::time::Duration::from_secs(1));
            }
            _ => std::process::abort(),
        }
    }
}
