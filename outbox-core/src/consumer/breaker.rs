//! The circuit breaker of a handler. While it is open, events are parked without a call.

use std::sync::Mutex;
use std::time::Instant;

use crate::config::Backoff;
use crate::sync::lock;

/// The circuit opens after this many consecutive failures.
const THRESHOLD: u32 = 5;

/// New events and retries have a circuit each, so that a few events that always fail cannot lock new ones out.
#[derive(Debug, Clone, Copy)]
pub enum Lane {
    New,
    Retry,
}

#[derive(Debug, Default)]
pub struct CircuitBreaker(Mutex<[Circuit; 2]>);

#[derive(Debug, Default)]
struct Circuit {
    consecutive_failures: u32,
    /// After this time the circuit is half-open: calls pass until the next failure.
    open_until: Option<Instant>,
    last_error: String,
}

impl CircuitBreaker {
    /// Fails with the last error while the circuit is open.
    pub fn check(&self, lane: Lane) -> Result<(), String> {
        let circuit = &lock(&self.0)[lane as usize];
        match circuit.open_until {
            Some(until) if Instant::now() < until => {
                Err(format!("the circuit breaker is open: {}", circuit.last_error))
            }
            _ => Ok(()),
        }
    }

    /// The failures since the last success.
    pub fn failures(&self) -> u32 {
        lock(&self.0).iter().map(|circuit| circuit.consecutive_failures).fold(0, u32::saturating_add)
    }

    /// Closes both circuits.
    pub fn record_success(&self) {
        *lock(&self.0) = Default::default();
    }

    pub fn record_failure(&self, lane: Lane, error: &str, backoff: &Backoff) {
        let circuit = &mut lock(&self.0)[lane as usize];
        circuit.consecutive_failures = circuit.consecutive_failures.saturating_add(1);
        error.clone_into(&mut circuit.last_error);
        if let Some(excess) = circuit.consecutive_failures.checked_sub(THRESHOLD) {
            circuit.open_until = Some(Instant::now() + backoff.pause(excess + 1));
        }
    }
}
