//! Derives the time limits of a request from its client's deadline.

use crate::router::Router;
use http::HeaderMap;
use std::time::Duration;
use tokio::time::Instant;

/// The time reserved from a client's deadline for sending the response, capped at a tenth of the deadline.
const RESPONSE_MARGIN_MS_MAX: u64 = 100;
/// The time for executing an etcd request without `grpc-timeout`, as in an etcd with default settings.
const DEFAULT_TIMEOUT_MS: u64 = 7_000;

/// Returns the client's timeout in milliseconds, if the request has a valid `grpc-timeout`.
pub(crate) fn client_timeout_ms(headers: &HeaderMap) -> Option<u64> {
    parse_timeout_ms(headers.get("grpc-timeout")?.to_str().ok()?)
}

/// Derives a missing `timeout_ms` from the client's deadline (`grpc-timeout`), leaving time for the response to arrive
/// before the client gives up.
pub(crate) fn fill_timeout(router: &Router, given: Option<u64>, timeout_ms: &mut u64) {
    if let Some(ms) = given.filter(|_| *timeout_ms == 0) {
        *timeout_ms = without_margin(ms).min(router.config.limits.timeout_ms_max);
    }
}

/// Shortens a client's timeout by the time that the response needs to reach it.
fn without_margin(ms: u64) -> u64 {
    (ms - (ms / 10).min(RESPONSE_MARGIN_MS_MAX)).max(1)
}

/// Parses a `grpc-timeout` value (up to eight digits and a unit) into milliseconds.
pub(crate) fn parse_timeout_ms(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    Some(match unit {
        "H" => number.saturating_mul(3_600_000),
        "M" => number.saturating_mul(60_000),
        "S" => number.saturating_mul(1_000),
        "m" => number,
        "u" => number / 1_000,
        "n" => number / 1_000_000,
        _ => return None,
    })
}

/// The time limits of an etcd call. Waiting for memory does not count as execution, since etcd does not time uploads.
#[derive(Clone, Copy)]
pub(crate) struct Deadlines {
    /// The end of all waits for memory.
    pub(crate) waiting: Instant,
    /// The client's deadline, if it has one.
    given: Option<Instant>,
    /// The time for one execution. Sessions are retained for long enough only up to `limits.timeout_ms_max` (ONCE-1).
    execution: Duration,
}

impl Deadlines {
    pub(crate) fn new(now: Instant, given_ms: Option<u64>, max_ms: u64) -> Deadlines {
        let given = given_ms.map(|ms| now + Duration::from_millis(without_margin(ms)));
        let execution_ms = if given.is_some() { max_ms } else { without_margin(DEFAULT_TIMEOUT_MS).min(max_ms) };
        let waiting = given.unwrap_or(now + Duration::from_millis(max_ms));
        Deadlines { waiting, given, execution: Duration::from_millis(execution_ms) }
    }

    /// Returns the deadline of an execution that starts at `now`.
    pub(crate) fn execution(self, now: Instant) -> Instant {
        let end = now + self.execution;
        self.given.map_or(end, |given| given.min(end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_waits_until_its_deadline_and_then_has_its_whole_time_to_execute() {
        let started = Instant::now();
        let all = [Some(300_000), Some(30_000), None].map(|given_ms| Deadlines::new(started, given_ms, 60_000));
        let later = started + Duration::from_secs(20);
        let seconds = |at: Instant| (at - started).as_millis().div_ceil(1_000);
        assert_eq!(all.map(|it| [it.waiting, it.execution(later)].map(seconds)), [[300, 80], [30, 30], [60, 27]]);
    }
}
