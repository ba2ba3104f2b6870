//! Crash points for fault injection, compiled only with the feature `crash-points`.
//!
//! `CRASH_AT=relay.after_ack` aborts the process on the first hit, and `relay.after_ack:5` on the
//! fifth. A further `:panic` panics instead, and `:freeze` stops the process until SIGCONT.

/// Aborts the process here if `CRASH_AT` says so; nothing without the feature `crash-points`.
#[doc(hidden)]
#[macro_export]
#[cfg(feature = "crash-points")]
macro_rules! crash_point {
    ($name:literal) => {
        $crate::internal::reached($name)
    };
}

/// Aborts the process here if `CRASH_AT` says so; nothing without the feature `crash-points`.
#[doc(hidden)]
#[macro_export]
#[cfg(not(feature = "crash-points"))]
macro_rules! crash_point {
    ($name:literal) => {};
}

/// For `crash_point!`.
#[cfg(feature = "crash-points")]
pub fn reached(name: &str) {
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
                // The kernel stops this thread a moment later. It waits here, so that it does not
                // begin the next step.
                std::thread::sleep(std::time::Duration::from_secs(1));
            }
            _ => std::process::abort(),
        }
    }
}
