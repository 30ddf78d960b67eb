//! Admission control, which limits the number of requests in flight. The limit never exceeds what memory allows, and it
//! falls when even the fastest requests are slow.
//!
//! A standing queue delays every request without improving throughput. As in CoDel (RFC 8289), it is detected by the
//! *minimum* latency in a window: some requests are still fast during a burst, but none is behind a standing queue.
//!
//! The limit falls while there is a queue. It rises when it is reached without a queue, and also over time while few or
//! no requests are in flight, so that a past overload does not penalise a later burst. Normal latency depends on disks
//! and network distance, so the threshold is a multiple of the latency measured under light load.

use super::ledger::{FULL, Ledger, Level};
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Period over which the minimum latency is measured.
const WINDOW: Duration = Duration::from_millis(100);
/// Number of consecutive slow windows that indicate a queue. Fewer may be just a disk stall, as happens during
/// compaction.
const QUEUE_WINDOWS: u32 = 3;
/// The lowest limit, which admits enough requests to fill the batches of a node and its disk. Fewer requests never
/// count as a queue, even if a slow disk delays all of them.
const LIMIT_MIN: usize = 256;
/// The load counts as light below this number of requests in flight.
const LIGHT_LOAD: usize = 64;
/// A latency is high if it exceeds both the target and this multiple of the latency under light load.
const LATENCY_FACTOR: u32 = 4;
/// Requests that wait leave an eighth of the slots to those that cannot, which a queue would otherwise lock out.
const WAITING_LEVEL: Level = 87;

/// Request kinds whose latencies are tracked separately, because reads stay fast while writes wait for disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Waits for a log entry.
    Write,
    /// Reads one key from the leader.
    Get,
    /// Reads a range or the local replica. Its latency does not indicate queueing and is ignored.
    Other,
}

/// A node's slots for requests in flight.
#[derive(Debug)]
pub struct Admission {
    /// Its size is the current limit.
    slots: Ledger,
    max: usize,
    /// The target latency. If it is `None`, the limit never falls.
    target: Option<Duration>,
    window: Mutex<Window>,
}

#[derive(Debug)]
struct Window {
    started: Instant,
    shortest: [Option<Duration>; 2],
    /// The minimum latencies under light load, carried over between windows.
    light_load: [Option<Duration>; 2],
    /// Whether a request was rejected because the limit was reached.
    is_reached: bool,
    /// Number of consecutive preceding windows in which all requests were slow.
    slow_windows: u32,
    /// Start of the period with fewer than [`LIMIT_MIN`] requests in flight, too few for a queue. It advances by one
    /// window each time this period raises the limit.
    quiet_since: Instant,
}

/// An admitted request's slot, released on drop.
#[derive(Debug)]
pub struct Slot<'a> {
    admission: &'a Admission,
    kind: Kind,
    started: Instant,
}

impl Admission {
    /// Creates a limiter with `max` slots, or fewer while the minimum latency is high. Latencies up to `target` never
    /// count as high. A zero `target` keeps the limit fixed.
    pub fn new(max: usize, target: Duration) -> Admission {
        let now = Instant::now();
        Admission {
            slots: Ledger::new(max),
            max,
            target: (target > Duration::ZERO).then_some(target),
            window: Mutex::new(Window {
                started: now,
                shortest: [None; 2],
                light_load: [None; 2],
                is_reached: false,
                slow_windows: 0,
                quiet_since: now,
            }),
        }
    }

    /// Acquires a slot, or returns `None` if none is free.
    pub fn try_acquire(&self, kind: Kind) -> Option<Slot<'_>> {
        self.try_acquire_at(kind, Instant::now())
    }

    fn try_acquire_at(&self, kind: Kind, now: Instant) -> Option<Slot<'_>> {
        // A quiet period may have raised the limit.
        self.limit_at(now);
        if !self.slots.try_reserve(1, FULL) {
            self.on_rejection(now);
            return None;
        }
        Some(Slot { admission: self, kind, started: now })
    }

    /// Waits for a slot, for clients that do not retry after a rejection. The caller must limit the time and the number
    /// of waiting requests.
    pub async fn acquire(&self, kind: Kind) -> Slot<'_> {
        // A quiet period may have raised the limit.
        self.limit();
        if !self.slots.try_reserve(1, WAITING_LEVEL) {
            self.on_rejection(Instant::now());
            self.slots.reserve(1, WAITING_LEVEL).await.keep();
        }
        Slot { admission: self, kind, started: Instant::now() }
    }

    /// Returns whether all slots are in use, and records a rejection if they are.
    pub fn is_full(&self) -> bool {
        // The limit only rises with time, so most requests need not read the clock.
        if self.in_use() < self.slots.size() {
            return false;
        }
        let now = Instant::now();
        let full = self.in_use() >= self.limit_at(now);
        if full {
            self.on_rejection(now);
        }
        full
    }

    /// Releases a slot.
    fn release(&self, now: impl FnOnce() -> Instant) {
        let in_use = self.slots.release(1);
        // The limit cannot rise above its maximum, so there is no need to read the clock in that case.
        if in_use >= LIMIT_MIN && self.slots.size() < self.max {
            self.window.lock().quiet_since = now();
        }
    }

    /// Resets the light-load latencies, which change when leadership moves.
    pub fn reset_latencies(&self) {
        self.window.lock().light_load = [None; 2];
    }

    /// Records a rejection. If no requests complete, there is no evidence of a queue and the limit rises. Otherwise
    /// stuck requests could hold every slot and lock out requests that can be served.
    fn on_rejection(&self, now: Instant) {
        let mut window = self.window.lock();
        window.is_reached = true;
        if now.saturating_duration_since(window.started) >= 2 * WINDOW {
            self.end_window(&mut window, now);
        }
    }

    /// Returns the number of slots in use.
    pub fn in_use(&self) -> usize {
        self.slots.reserved()
    }

    /// Returns the number of slots in use and the current limit.
    pub fn usage(&self) -> (usize, usize) {
        (self.in_use(), self.limit())
    }

    /// Returns the current number of slots.
    pub fn limit(&self) -> usize {
        self.limit_at(Instant::now())
    }

    /// Returns the limit after raising it by one step for each elapsed quiet window. Nothing else changes the limit on
    /// an idle node.
    fn limit_at(&self, now: Instant) -> usize {
        let limit = self.slots.size();
        if limit >= self.max || self.in_use() >= LIMIT_MIN {
            return limit;
        }
        let mut window = self.window.lock();
        let mut limit = self.slots.size();
        while limit < self.max && now.saturating_duration_since(window.quiet_since) >= WINDOW {
            window.quiet_since += WINDOW;
            limit = raised(limit).min(self.max);
        }
        self.slots.set_size(limit);
        limit
    }

    fn on_served(&self, kind: Kind, latency: Duration, now: Instant) {
        if self.target.is_none() {
            return;
        }
        let index = match kind {
            Kind::Write => 0,
            Kind::Get => 1,
            Kind::Other => return,
        };
        let mut window = self.window.lock();
        let shortest = &mut window.shortest[index];
        *shortest = Some(shortest.map_or(latency, |shortest| shortest.min(latency)));
        if now.saturating_duration_since(window.started) < WINDOW {
            return;
        }
        self.end_window(&mut window, now);
    }

    fn end_window(&self, window: &mut Window, now: Instant) {
        let Some(target) = self.target else { return };
        let in_use = self.in_use();
        let limit = self.slots.size();
        let slow_windows = if window.is_slow(target, in_use) { window.slow_windows + 1 } else { 0 };
        let (has_queue, is_reached) = (slow_windows >= QUEUE_WINDOWS, window.is_reached);
        *window = Window {
            started: now,
            shortest: [None; 2],
            light_load: window.light_load,
            is_reached: false,
            slow_windows,
            // `quiet_since` is not maintained while the limit is at its maximum, so reset it here.
            quiet_since: if has_queue { now } else { window.quiet_since },
        };
        self.slots.set_size(self.next_limit(limit, in_use, has_queue, is_reached));
    }

    fn next_limit(&self, limit: usize, in_use: usize, has_queue: bool, is_reached: bool) -> usize {
        let next_limit = if has_queue {
            // Reduce from the number of requests in flight, because a limit far above that has no effect.
            limit.min(in_use) * 7 / 8
        } else if is_reached {
            raised(limit)
        } else {
            limit
        };
        next_limit.clamp(LIMIT_MIN.min(self.max), self.max)
    }
}

/// Returns `limit` raised by one step.
fn raised(limit: usize) -> usize {
    limit + limit.div_ceil(16)
}

impl Window {
    /// Returns whether even the fastest request was slow while the load was at or above the lowest limit. `in_use` is
    /// the number of slots in use at the end of the window.
    fn is_slow(&mut self, target: Duration, in_use: usize) -> bool {
        let is_light = in_use < LIGHT_LOAD && !self.is_reached;
        let mut is_long = false;
        for (shortest, light_load) in self.shortest.iter().zip(&mut self.light_load) {
            let Some(shortest) = *shortest else { continue };
            let baseline = light_load.get_or_insert(shortest);
            if shortest < *baseline {
                *baseline = shortest;
            } else if is_light {
                // Adapt slowly, because one slow window does not imply a slower disk or network.
                *baseline += (shortest - *baseline) / 16;
            }
            is_long |= shortest > target.max(*baseline * LATENCY_FACTOR);
        }
        is_long && (in_use >= LIMIT_MIN || self.is_reached)
    }
}

impl Slot<'_> {
    /// Records the latency of a successful request. Failures are not recorded because they do not reflect queueing
    /// delay.
    pub fn on_served(&self) {
        self.admission.on_served(self.kind, self.started.elapsed(), Instant::now());
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.admission.release(Instant::now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const TARGET: Duration = Duration::from_millis(30);

    /// Simulates a window in which every request takes at least `ms`. If `is_loaded` is set, all slots are in use.
    fn run_window(admission: &Admission, at: &mut Instant, ms: u64, is_loaded: bool) {
        let held: Vec<_> = std::iter::from_fn(|| admission.try_acquire_at(Kind::Write, *at))
            .take(if is_loaded { usize::MAX } else { 10 })
            .collect();
        *at += WINDOW;
        for more in [3, 0, 2] {
            admission.on_served(Kind::Write, Duration::from_millis(ms + more), *at);
        }
        release(admission, held, *at);
    }

    /// Releases slots at the simulated time `at`.
    fn release(admission: &Admission, held: Vec<Slot<'_>>, at: Instant) {
        for slot in held {
            let _kept = std::mem::ManuallyDrop::new(slot);
            admission.release(|| at);
        }
    }

    /// Returns a limiter that has been overloaded, and the time at which the overload ended.
    fn overloaded(max: usize) -> (Admission, Instant) {
        let admission = Admission::new(max, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        for _ in 0..60 {
            run_window(&admission, &mut at, 31, true);
        }
        assert_eq!(admission.limit_at(at), LIMIT_MIN);
        (admission, at)
    }

    #[test]
    fn no_more_slots_than_the_limit() {
        let admission = Admission::new(2, TARGET);
        let first = admission.try_acquire(Kind::Write).unwrap();
        let _second = admission.try_acquire(Kind::Other).unwrap();
        assert!(admission.is_full() && admission.try_acquire(Kind::Get).is_none());
        drop(first);
        assert!(!admission.is_full() && admission.try_acquire(Kind::Get).is_some());
    }

    #[test]
    fn slots_pass_to_the_waiters_in_order_and_none_is_lost() {
        let admission = Admission::new(8, Duration::ZERO);
        let mut held: Vec<_> = std::iter::from_fn(|| admission.acquire(Kind::Write).now_or_never()).collect();
        let mut waiters = [(); 4].map(|()| Box::pin(admission.acquire(Kind::Write)));
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        assert!(admission.try_acquire(Kind::Get).is_some(), "a request that cannot wait should get a slot");
        let [leaves_early, leaves_with_slot, third, mut fourth] = waiters;
        drop((leaves_early, held.pop(), leaves_with_slot));
        assert!(fourth.as_mut().now_or_never().is_none());
        assert!(third.now_or_never().is_some());
        assert!(fourth.now_or_never().is_some());
        drop(held);
        assert_eq!(admission.usage(), (0, 8));
    }

    #[test]
    fn a_standing_queue_lowers_the_limit_to_its_floor_and_no_further() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        let mut last = admission.limit();
        for _ in 0..60 {
            run_window(&admission, &mut at, 31, true);
            assert!(admission.limit() <= last);
            last = admission.limit();
        }
        assert_eq!(last, LIMIT_MIN);
    }

    #[test]
    fn the_limit_rises_when_reached_without_a_queue() {
        let admission = Admission::new(1000, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        for _ in 0..60 {
            run_window(&admission, &mut at, 31, true);
        }
        run_window(&admission, &mut at, 5, false);
        assert_eq!(admission.limit(), LIMIT_MIN, "no request was rejected");
        for _ in 0..60 {
            run_window(&admission, &mut at, 5, true);
        }
        assert_eq!(admission.limit(), 1000);
    }

    #[test]
    fn the_limit_rises_while_idle() {
        let (admission, at) = overloaded(4096);
        assert_eq!(admission.limit_at(at + WINDOW * 9 / 10), LIMIT_MIN);
        assert_eq!(admission.limit_at(at + WINDOW), 272);
        assert_eq!(admission.limit_at(at + WINDOW), 272, "each window counts once");
        assert_eq!(admission.limit_at(at + 2 * WINDOW), 289);
        // The very first burst after the idle period is admitted in full.
        let at = at + Duration::from_secs(10);
        let burst: Vec<_> = (0..1000).filter_map(|_| admission.try_acquire_at(Kind::Write, at)).collect();
        assert_eq!((burst.len(), admission.limit_at(at)), (1000, 4096));
    }

    #[test]
    fn the_limit_rises_under_light_load() {
        let (admission, mut at) = overloaded(4096);
        for _ in 0..80 {
            run_window(&admission, &mut at, 2, false);
        }
        assert_eq!(admission.limit_at(at), 4096);
    }

    #[test]
    fn the_time_before_an_overload_does_not_count() {
        let admission = Admission::new(300, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        at += Duration::from_secs(10);
        // The first rejection closes the preceding long window.
        for _ in 0..=QUEUE_WINDOWS {
            let held: Vec<_> = std::iter::from_fn(|| admission.try_acquire_at(Kind::Write, at)).collect();
            release(&admission, held, at);
            at += WINDOW;
            // No requests are in flight when the window ends.
            admission.on_served(Kind::Write, TARGET * 2, at);
        }
        assert_eq!(admission.limit_at(at), LIMIT_MIN);
    }

    #[test]
    fn time_in_which_many_requests_hang_is_not_quiet() {
        let (admission, at) = overloaded(4096);
        let held: Vec<_> = (0..LIMIT_MIN).filter_map(|_| admission.try_acquire_at(Kind::Write, at)).collect();
        assert_eq!(held.len(), LIMIT_MIN);
        // All requests eventually fail, so none records a latency.
        let at = at + Duration::from_secs(10);
        assert_eq!(admission.limit_at(at), LIMIT_MIN);
        release(&admission, held, at);
        assert_eq!(admission.limit_at(at), LIMIT_MIN);
        assert!(admission.limit_at(at + WINDOW) > LIMIT_MIN);
    }

    #[test]
    fn a_brief_disk_stall_is_not_a_queue() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        for _ in 0..60 {
            run_window(&admission, &mut at, 5, true);
            for _ in 1..QUEUE_WINDOWS {
                run_window(&admission, &mut at, 150, true);
            }
        }
        assert_eq!(admission.limit(), 4096);
    }

    /// Simulates large values on a slow disk, with 200 clients that each wait for their response.
    #[test]
    fn clients_that_all_wait_for_a_slow_disk_are_served_when_there_are_few() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        for _ in 0..60 {
            let held: Vec<_> = (0..200).filter_map(|_| admission.try_acquire_at(Kind::Write, at)).collect();
            assert_eq!(held.len(), 200);
            at += WINDOW;
            admission.on_served(Kind::Write, Duration::from_millis(150), at);
            release(&admission, held, at);
        }
        assert_eq!(admission.limit(), 4096);
    }

    #[test]
    fn a_latency_spike_under_light_load_is_not_a_queue() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        for _ in 0..9 {
            run_window(&admission, &mut at, 400, false);
        }
        assert_eq!(admission.limit(), 4096);
    }

    #[test]
    fn slots_that_are_never_released_do_not_keep_all_others_out() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        for _ in 0..60 {
            run_window(&admission, &mut at, 300, true);
        }
        assert_eq!(admission.limit(), LIMIT_MIN);
        let _held: Vec<_> = (0..LIMIT_MIN).map(|_| admission.try_acquire(Kind::Write)).collect();
        assert!(admission.try_acquire(Kind::Other).is_none());
        // In the first of these windows requests were still served.
        for _ in 0..2 {
            at += 2 * WINDOW;
            admission.on_rejection(at);
        }
        assert!(admission.try_acquire(Kind::Other).is_some());
    }

    #[test]
    fn one_fast_request_per_window_rules_out_a_queue() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        for _ in 0..60 {
            admission.on_served(Kind::Write, TARGET / 2, at);
            run_window(&admission, &mut at, 500, true);
        }
        assert_eq!(admission.limit(), 4096);
    }

    #[test]
    fn a_high_baseline_latency_is_not_a_queue() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        // The nodes are on three continents.
        run_window(&admission, &mut at, 120, false);
        for _ in 0..60 {
            run_window(&admission, &mut at, 300, true);
        }
        assert_eq!(admission.limit(), 4096);
        for _ in 0..60 {
            run_window(&admission, &mut at, 600, true);
        }
        assert_eq!(admission.limit(), LIMIT_MIN);
    }

    #[test]
    fn a_longer_latency_is_learnt_under_light_load_only() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        for _ in 0..600 {
            run_window(&admission, &mut at, 100, true);
        }
        assert_eq!(admission.limit(), LIMIT_MIN, "queueing delay must not become the baseline");
        for _ in 0..100 {
            run_window(&admission, &mut at, 100, false);
        }
        for _ in 0..200 {
            run_window(&admission, &mut at, 110, true);
        }
        assert_eq!(admission.limit(), 4096);
    }

    #[test]
    fn slow_writes_count_despite_fast_reads_and_other_kinds_are_ignored() {
        let admission = Admission::new(4096, TARGET);
        let mut at = Instant::now();
        run_window(&admission, &mut at, 2, false);
        let _held: Vec<_> = (0..400).map(|_| admission.try_acquire(Kind::Write)).collect();
        for _ in 0..3 {
            at += WINDOW;
            admission.on_served(Kind::Other, TARGET * 100, at);
        }
        assert_eq!(admission.limit(), 4096);
        for _ in 0..QUEUE_WINDOWS {
            assert_eq!(admission.limit(), 4096);
            admission.on_served(Kind::Get, TARGET / 10, at);
            admission.on_served(Kind::Get, TARGET / 10, at + WINDOW / 2);
            at += WINDOW;
            admission.on_served(Kind::Write, TARGET * 2, at);
        }
        assert_eq!(admission.limit(), 350);
    }

    #[test]
    fn without_a_target_and_below_the_floor_the_limit_stays() {
        let mut at = Instant::now();
        for admission in [Admission::new(4096, Duration::ZERO), Admission::new(5, TARGET)] {
            let max = admission.limit();
            for _ in 0..9 {
                run_window(&admission, &mut at, 1000, true);
            }
            assert_eq!(admission.limit(), max);
        }
    }
}
