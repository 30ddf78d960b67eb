//! Monitors this node's wall clock. A node whose clock is ahead does not lead (ADR 20).

use crate::host::cluster::Cluster;
use crate::host::io::Io;
use crate::host::timer::Timer;
use crate::rpc::clock_offsets::{ClockEcho, ClockState, Offsets};
use crate::rpc::frame::Frame;
use crate::rpc::round_trips::RoundTrips;
use mareedb_ipc::Gauge;

/// Interval between clock checks, and between reports to the other nodes.
const CHECK_MS: u64 = 1_000;
/// Check interval while this node avoids leadership. Each check then also looks for leaderless groups.
const CHECK_AHEAD_MS: u64 = 100;

#[derive(Default)]
pub(crate) struct ClockMonitor {
    offsets: Offsets,
    round_trips: RoundTrips,
    /// How far this node's clock is ahead of a majority, if the offset exceeds the limit.
    ahead_ms: Option<u64>,
    check: Timer,
    report: Timer,
}

impl ClockMonitor {
    /// Creates a monitor with the offset from the previous run, which holds until a majority of clocks disproves it.
    pub(super) fn restored(ahead_ms: Option<u64>) -> ClockMonitor {
        ClockMonitor { ahead_ms, ..ClockMonitor::default() }
    }

    pub(crate) fn is_ahead(&self) -> bool {
        self.ahead_ms.is_some()
    }

    pub(crate) fn check_now(&mut self) {
        self.check.expire();
    }

    pub(crate) fn offsets(&self) -> &Offsets {
        &self.offsets
    }

    pub(crate) fn round_trips(&self) -> &RoundTrips {
        &self.round_trips
    }

    pub(crate) fn received(&mut self, addr: &str, wall_ms: u64, echo: Option<ClockEcho>, now: u64) {
        self.offsets.received(addr, wall_ms, echo, now);
        if let Some(echo) = echo {
            self.round_trips.echoed(addr, echo, now);
        }
    }

    pub(crate) fn is_check_due(&self, now: u64) -> bool {
        self.check.is_due(now)
    }

    /// Checks whether the clock is more than `cluster.max_clock_offset_ms` ahead of a majority. `avoids_leadership` is
    /// true if this node avoids leadership for another reason.
    pub(crate) fn check(&mut self, io: &Io, cluster: &Cluster, avoids_leadership: bool, now: u64) {
        self.ahead_ms = self.compare(io, cluster, now);
        io.status_page.set(Gauge::ClockHeldMs, io.clock.update_skew(self.ahead_ms));
        self.check.start(now, if self.is_ahead() || avoids_leadership { CHECK_AHEAD_MS } else { CHECK_MS });
    }

    /// In BFT mode, whether this node's clock is so far behind that other validators' blocks are delayed for longer
    /// than a round. Peers report their wall clocks, so a jump that all nodes hold back does not count.
    pub(crate) fn is_behind(&self, io: &Io, cluster: &Cluster) -> bool {
        let (others, limit_ms) = (cluster.member_addrs(), 2 * io.config.cluster.max_clock_offset_ms);
        self.offsets.is_behind(others.iter().map(String::as_str), io.clock.wall_ms(), limit_ms, io.now())
    }

    /// Returns the new `ahead_ms`, and logs when the clock status changes.
    fn compare(&self, io: &Io, cluster: &Cluster, now: u64) -> Option<u64> {
        let limit = io.config.cluster.max_clock_offset_ms;
        let others = cluster.member_addrs();
        let known = self.ahead_ms;
        // Without hysteresis, leadership would flap.
        let limit = if known.is_some() { limit / 2 } else { limit };
        let clock_status = self.offsets.status(others.iter().map(String::as_str), limit, now);
        let ahead = match clock_status {
            ClockState::Ahead(ms) => Some(ms),
            ClockState::Agrees if cluster.formed().is_some() => None,
            // Without members there is nothing to compare with.
            ClockState::Agrees => known,
            ClockState::Unknown => known,
        };
        match (known, ahead) {
            (None, Some(ms)) => tracing::warn!(
                ahead_ms = ms,
                "this node's clock is ahead of the majority; avoiding leadership until the clock is corrected"
            ),
            (Some(_), None) => tracing::info!("this node's clock agrees with the other members again"),
            _ => {}
        }
        ahead
    }

    /// Sends this node's time to each member, with an echo of that member's time.
    pub(crate) fn report_if_due(&mut self, io: &Io, cluster: &Cluster, now: u64) {
        if !self.report.fires(now, CHECK_MS) {
            return;
        }
        let wall_ms = io.clock.wall_ms();
        self.round_trips.sent(wall_ms, now);
        let furthest = cluster.member_addrs().iter().map(|addr| self.round_trips.distance(addr)).max();
        io.rpc.set_distance(furthest.unwrap_or_default());
        for addr in cluster.member_addrs() {
            let frame = Frame::Clock { wall_ms, echo: self.offsets.echo(&addr, now), ahead: self.is_ahead() };
            io.rpc.send(&addr, &frame);
        }
    }
}
