//! Traces a client's request through this node for the slow request log.

use super::Router;
use crate::telemetry::metrics::Hop;
use crate::telemetry::slow_log::{Part, Step, WriteId, redacted_key};
use mareedb_ipc::wire::gateway::WriteSteps;
use mareedb_ipc::wire::{GroupId, NodeId};
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The time that a request spent in one hop. A retry extends the same span, which then includes the delay between
/// attempts.
#[derive(Clone, Copy)]
struct HopSpan {
    hop: Hop,
    from: Duration,
    /// The end of the hop, or `None` while it is in progress.
    until: Option<Duration>,
    /// The remote node that executes the hop, if any.
    node: Option<NodeId>,
}

/// Maximum number of distinct hops per request. A write may forward and propose, and a read may fetch an index, read
/// and forward.
const HOPS_MAX: usize = 3;

#[derive(Default)]
struct TraceState {
    hops: [Option<HopSpan>; HOPS_MAX],
    group: Option<GroupId>,
    write: Option<WriteId>,
    steps: Option<WriteSteps>,
    is_excluded: bool,
    /// Whether an attempt found no node to send the request to.
    has_waited: bool,
}

/// The trace of a request in flight. On drop, the trace is recorded if the request was among the slowest, even if the
/// client has disconnected.
pub(super) struct Trace<'a> {
    router: &'a Router,
    operation: &'static str,
    key: &'a [u8],
    started: Instant,
    state: Mutex<TraceState>,
}

impl<'a> Trace<'a> {
    /// Starts tracing a request that has been fully received.
    pub(super) fn start(router: &'a Router, operation: &'static str, key: &'a [u8]) -> Trace<'a> {
        Trace { router, operation, key, started: Instant::now(), state: Mutex::default() }
    }

    fn since(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.started)
    }

    /// Records the request's group and, for a write, its id.
    pub(super) fn set_route(&self, group: GroupId, write: Option<WriteId>) {
        let mut state = self.state.lock();
        (state.group, state.write) = (Some(group), write);
    }

    /// Records the start of a hop. `node` is the remote node that executes it, if any.
    pub(super) fn enter(&self, hop: Hop, node: Option<NodeId>, at: Instant) {
        let from = self.since(at);
        let mut state = self.state.lock();
        // Time spent waiting for a leader does not count as a delay in this gateway.
        let is_first = state.hops[0].is_none() && !state.has_waited;
        // Any unfinished hop was abandoned in favour of another leader.
        for span in state.hops.iter_mut().flatten() {
            span.until.get_or_insert(from);
        }
        let slot = state.hops.iter_mut().find(|span| span.is_none_or(|span| span.hop == hop));
        if let Some(slot) = slot {
            let before = slot.map_or(from, |span| span.from);
            *slot = Some(HopSpan { hop, from: before, until: None, node });
        }
        drop(state);
        if is_first && matches!(hop, Hop::Propose | Hop::Forward) {
            self.router.metrics.record_hop(Hop::Admit, from);
        }
    }

    /// Records the end of a hop.
    pub(super) fn leave(&self, hop: Hop, at: Instant) {
        let until = self.since(at);
        let mut state = self.state.lock();
        let mut span = state.hops.iter_mut().flatten();
        if let Some(span) = span.find(|span| span.hop == hop) {
            span.until = Some(until);
        }
    }

    /// Records the step timings that consensusd reported for a write that this node led.
    pub(super) fn set_leader_steps(&self, steps: WriteSteps) {
        self.state.lock().steps = Some(steps);
    }

    /// Records that the request could not be sent yet, because it is waiting for a leader or for this node to be ready.
    pub(super) fn on_wait(&self) {
        let mut state = self.state.lock();
        state.has_waited |= state.hops[0].is_none();
    }

    /// Excludes the request from the log, because it deliberately waits for a future event.
    pub(super) fn exclude(&self) {
        self.state.lock().is_excluded = true;
    }

    fn part(&self, took: Duration) -> Part {
        let mut state = self.state.lock();
        let first = state.hops[0].map_or(took, |span| span.from);
        let waited = state.has_waited || state.hops[0].is_none();
        let mut steps = vec![Step {
            name: if waited { "leader" } else { Hop::Admit.label() },
            node: None,
            from: Duration::ZERO,
            took: first,
        }];
        let local = state.steps.take();
        for span in state.hops.iter().flatten() {
            let total = span.until.unwrap_or(took).saturating_sub(span.from);
            match &local {
                Some(local) if span.hop == Hop::Propose => {
                    steps.extend(leader_steps(local, span.from, total));
                }
                _ => steps.push(Step { name: span.hop.label(), node: span.node, from: span.from, took: total }),
            }
        }
        let key = if self.router.config.server.show_keys { redacted_key(self.key) } else { Box::default() };
        Part { write: state.write, operation: self.operation, key, group: state.group, steps }
    }
}

impl Drop for Trace<'_> {
    fn drop(&mut self) {
        if self.state.get_mut().is_excluded {
            return;
        }
        let ended = Instant::now();
        let took = self.since(ended);
        self.router.metrics.slow.record_received(ended, took, || self.part(took));
    }
}

/// Lays out the steps of a write that this node led, between sending it to consensusd and receiving its outcome. Time
/// that consensusd does not account for is attributed to waiting for consensusd to pick up the write.
pub(crate) fn leader_steps(steps: &WriteSteps, from: Duration, took: Duration) -> Vec<Step> {
    let us = |us: u32| Duration::from_micros(us.into());
    let (quorum, apply) = (us(steps.quorum_us), us(steps.apply_us));
    let order = took.saturating_sub(quorum + apply);
    let logged = from + order;
    let step = |name, node, from, took| Step { name, node, from, took };
    let disks = steps.disks.iter();
    let disks = disks.map(|disk| step("disk", Some(disk.node), logged, us(disk.took_us)));
    // The last disk completed the quorum.
    let last = steps.disks.last().map(|disk| disk.node);
    [step(Hop::Order.label(), None, from, order)]
        .into_iter()
        .chain(disks)
        .chain([
            step(Hop::Quorum.label(), last, logged, quorum),
            step(Hop::Apply.label(), None, logged + quorum, apply),
        ])
        .collect()
}
