//! Bounded retries for resources that a previous supervisor may still hold: the data directory lock and the ports.
//!
//! Linux closes a dying supervisor's files before its daemons have exited, so a daemon may hold a descriptor slightly
//! longer. A start immediately after a kill must therefore wait briefly.

use crate::signals::Signals;
use crate::start_error::StartError;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The outcome of one attempt.
pub(crate) enum Attempt<T, E> {
    /// The attempt succeeded.
    Done(T),
    /// The attempt failed but may be retried. The error is returned if the timeout has expired.
    Retry(E),
    /// The attempt failed permanently.
    Failed(E),
}

/// Calls `attempt` until it succeeds or fails permanently, or until `timeout` expires.
pub(crate) fn retry<T, E: Into<StartError>>(
    signals: &Signals,
    timeout: Duration,
    mut attempt: impl FnMut() -> Attempt<T, E>,
) -> Result<T, StartError> {
    let start = Instant::now();
    loop {
        match attempt() {
            Attempt::Done(value) => return Ok(value),
            Attempt::Failed(error) => return Err(error.into()),
            Attempt::Retry(error) if start.elapsed() >= timeout => return Err(error.into()),
            Attempt::Retry(_) => {
                if signals.pause(POLL_INTERVAL) {
                    return Err(StartError::Stopped);
                }
            }
        }
    }
}
