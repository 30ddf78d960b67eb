//! Monitors this node's wall clock. A node whose clock is ahead does not lead (ADR 20).

use crate::host::Host;
use crate::host::raft::leadership::policy::TransferReason;
use crate::host::timer::Timer;
use crate::replica::Replica;
use crate::rpc::clock_offsets::{ClockEcho, ClockState, Offsets};
use crate::rpc::frame::Frame;
use crate::rpc::round_trips::RoundTrips;
use mareedb_ipc::Gauge;

/// Interval between clock checks, and between reports to the other nodes.
const CHECK_MS: u64 = 1_000;
/// Check interval while this node avoids leadership. Each check then also looks for leaderless groups.
const CHECK_AHEAD_MS: u64 = 100;
/// Time without contact from a leader after which a node campaigns even though it avoids leadership.
const LEADERLESS_MS: u64 = 2_000;
/// Time that a new leader waits before transferring leadership back, since the previous leader may be about to stop.
const SETTLE_MS: u64 = 3_000;

#[derive(Default)]
pub(in crate::host) struct ClockMonitor {
    offsets: Offsets,
    round_trips: RoundTrips,
    /// How far this node's clock is ahead of a majority, if the offset exceeds the limit.
    ahead_ms: Option<u64>,
    /// Set while all groups have leaders and this node's clock is ahead or it otherwise avoids leadership.
    blocks_campaigns: bool,
    led: usize,
    /// When this node last became the leader of a group.
    leading_since: u64,
    check: Timer,
    report: Timer,
}

impl ClockMonitor {
    /// Creates a monitor with the offset from the previous run, which holds until a majority of clocks disproves it.
    pub(in crate::host) fn restored(ahead_ms: Option<u64>) -> ClockMonitor {
        ClockMonitor { ahead_ms, ..ClockMonitor::default() }
    }

    pub(in crate::host) fn is_ahead(&self) -> bool {
        self.ahead_ms.is_some()
    }

    pub(in crate::host) fn check_now(&mut self) {
        self.check.expire();
    }

    pub(in crate::host) fn blocks_campaigns(&self) -> bool {
        self.blocks_campaigns
    }

    pub(in crate::host) fn round_trips(&self) -> &RoundTrips {
        &self.round_trips
    }

    pub(in crate::host) fn received(&mut self, addr: &str, wall_ms: u64, echo: Option<ClockEcho>, now: u64) {
        self.offsets.received(addr, wall_ms, echo, now);
        if let Some(echo) = echo {
            self.round_trips.echoed(addr, echo, now);
        }
    }
}

impl Host {
    /// Checks the clock. A leader that is more than `cluster.max_clock_offset_ms` ahead of a majority transfers
    /// leadership and does not campaign until its clock agrees again. Otherwise its revisions, and all later ones,
    /// would follow the wrong clock.
    pub(in crate::host) fn monitor_clock(&mut self, now: u64) {
        if !self.clocks.check.is_due(now) {
            return;
        }
        let ahead = self.compare_clock(now);
        self.clocks.ahead_ms = ahead;
        let held_ms = self.clock.update_skew(ahead);
        self.status_page.set(Gauge::ClockHeldMs, held_ms);
        // A leader whose clock is ahead is better than none: revisions do not follow that clock.
        let has_leader = |replica: &Replica| {
            replica.raft().leading_term().is_some() || replica.leader_silence_ms() < u128::from(LEADERLESS_MS)
        };
        let avoids_leadership = ahead.is_some() || self.avoids_leadership();
        let blocks_campaigns = avoids_leadership && self.groups.all().all(has_leader);
        if blocks_campaigns != self.clocks.blocks_campaigns {
            self.clocks.blocks_campaigns = blocks_campaigns;
            self.update_candidacy();
        }
        let led = self.groups.led().count();
        if led == 0 || led > self.clocks.led {
            self.clocks.leading_since = now;
        }
        self.clocks.led = led;
        if ahead.is_some() && now.saturating_sub(self.clocks.leading_since) > SETTLE_MS {
            self.transfer_if_leading("the clock is ahead", TransferReason::Unfit, now);
        }
        let pause_ms = if avoids_leadership { CHECK_AHEAD_MS } else { CHECK_MS };
        self.clocks.check.start(now, pause_ms);
    }

    /// In BFT mode, whether this node's clock is so far behind that other validators' blocks are delayed for longer
    /// than a round. Peers report their wall clocks, so a jump that all nodes hold back does not count.
    pub(in crate::host) fn is_clock_behind(&self) -> bool {
        let (others, limit_ms) = (self.member_addrs(), 2 * self.config.cluster.max_clock_offset_ms);
        self.clocks.offsets.is_behind(others.iter().map(String::as_str), self.clock.wall_ms(), limit_ms, self.now())
    }

    /// Returns the new `ahead_ms`, and logs when the clock status changes.
    fn compare_clock(&self, now: u64) -> Option<u64> {
        let limit = self.config.cluster.max_clock_offset_ms;
        let others = self.member_addrs();
        let known = self.clocks.ahead_ms;
        // Without hysteresis, leadership would flap.
        let limit = if known.is_some() { limit / 2 } else { limit };
        let clock_status = self.clocks.offsets.status(others.iter().map(String::as_str), limit, now);
        let ahead = match clock_status {
            ClockState::Ahead(ms) => Some(ms),
            ClockState::Agrees if self.cluster.formed().is_some() => None,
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
    pub(in crate::host) fn report_clock(&mut self, now: u64) {
        if !self.clocks.report.fires(now, CHECK_MS) {
            return;
        }
        let wall_ms = self.clock.wall_ms();
        self.clocks.round_trips.sent(wall_ms, now);
        self.rpc.set_distant_peer(self.member_addrs().iter().any(|addr| self.clocks.round_trips.is_distant(addr)));
        for addr in self.member_addrs() {
            let frame =
                Frame::Clock { wall_ms, echo: self.clocks.offsets.echo(&addr, now), ahead: self.clocks.is_ahead() };
            self.rpc.send(&addr, &frame);
        }
    }
}
