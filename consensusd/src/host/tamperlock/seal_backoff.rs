//! The pause between a group's seals. A seal reads the whole state, so the pause doubles while seals keep being
//! repeated.

use crate::host::timer::Timer;
use crate::tamperlock::seals::Due;
use mareedb_planted::planted;

const PAUSE_MIN_MS: u64 = 1_000;
const PAUSE_MAX_MS: u64 = 3_600_000;

#[derive(Default)]
pub(super) struct SealBackoff {
    pause: Timer,
    /// Number of seals in the current series, in which each seal repeats the previous one.
    seals: u32,
    /// The deadline until which a repeated seal continues the series.
    series: Timer,
}

impl SealBackoff {
    pub(super) fn is_over(&self, now: u64) -> bool {
        self.pause.is_due(now)
    }

    /// Starts the pause that follows the proposal of a seal.
    pub(super) fn start(&mut self, due: Due, now: u64) {
        if due != Due::Again || self.series.is_due(now) {
            self.seals = 0;
        }
        let pause = (PAUSE_MIN_MS << self.seals.min(16)).min(PAUSE_MAX_MS);
        self.seals += 1;
        self.pause.start(now, pause);
        self.series.start(now, 4 * pause);
    }

    /// LIVE-10: takes back the last proposal, which was rejected, so no seal was computed. An idle leader rejects
    /// proposals for as long as its heartbeats are late, and a new replica cannot vote until one succeeds.
    pub(super) fn cancel(&mut self, now: u64) {
        planted!(RejectedSealsCount => return);
        self.seals = self.seals.saturating_sub(1);
        self.pause.start(now, PAUSE_MIN_MS);
    }

    /// Makes the next seal the first of a new series.
    pub(super) fn end_series(&mut self) {
        self.series.expire();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proposes a repeated seal at `now`, advances `now` to the end of the pause, and returns the pause in seconds.
    fn repeat(backoff: &mut SealBackoff, now: &mut u64, is_rejected: bool) -> u64 {
        backoff.start(Due::Again, *now);
        if is_rejected {
            backoff.cancel(*now);
        }
        let seconds = (0..).find(|seconds| backoff.is_over(*now + seconds * 1_000)).unwrap();
        *now += seconds * 1_000;
        seconds
    }

    #[test]
    fn live_10_only_accepted_seals_lengthen_the_pause() {
        let (mut backoff, mut now) = (SealBackoff::default(), 0);
        let rejections = [true, true, false, false, true, true, false, false];
        assert_eq!(rejections.map(|it| repeat(&mut backoff, &mut now, it)), [1, 1, 1, 2, 1, 1, 4, 8]);
        backoff.end_series();
        assert_eq!(repeat(&mut backoff, &mut now, false), 1);
    }
}
