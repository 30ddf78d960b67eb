//! Traces a client's request through this node for the slow request log.

use super::Router;
use crate::telemetry::metrics::Hop;
use crate::telemetry::slow_log::{Part, Step, WriteId, shown_key};
use mareedb_ipc::wire::gateway::WriteSteps;
use mareedb_ipc::wire::{GroupId, NodeId};
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The time that a request spent in one hop. A retry extends the same span, which then includes the delay between
/// attempts.
#[derive(Clone, Copy)]
struct Taken {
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
struct Way {
    hops: [Option<Taken>; HOPS_MAX],
    group: Option<GroupId>,
    write: Option<WriteId>,
    steps: Option<WriteSteps>,
    awaits: bool,
    /// Whether an attempt found no node to send the request to.
    has_waited: bool,
}

/// The trace of a request in flight. On drop, the trace is recorded if the request was among the slowest, even if the
/// client has disconnected.
pub(super) struct Trace<'a> {
    router: &'a Router,
    operation: &'static str,
    key: &'a [u8],
    began: Instant,
    way: Mutex<Way>,
}

impl<'a> Trace<'a> {
    /// Starts tracing a request that has been fully received.
    pub(super) fn begin(router: &'a Router, operation: &'static str, key: &'a [u8]) -> Trace<'a> {
        Trace { router, operation, key, began: Instant::now(), way: Mutex::default() }
    }

    fn since(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.began)
    }

    /// Records the request's group and, for a write, its id.
    pub(super) fn routed(&self, group: GroupId, write: Option<WriteId>) {
        let mut way = self.way.lock();
        (way.group, way.write) = (Some(group), write);
    }

    /// Records the start of a hop. `node` is the remote node that executes it, if any.
    pub(super) fn enter(&self, hop: Hop, node: Option<NodeId>, at: Instant) {
        let from = self.since(at);
        let mut way = self.way.lock();
        // Time spent waiting for a leader does not count as a delay in this gateway.
        let is_first = way.hops[0].is_none() && !way.has_waited;
        // Any unfinished hop was abandoned in favour of another leader.
        for taken in way.hops.iter_mut().flatten() {
            taken.until.get_or_insert(from);
        }
        let place = way.hops.iter_mut().find(|taken| taken.is_none_or(|taken| taken.hop == hop));
        if let Some(place) = place {
            let before = place.map_or(from, |taken| taken.from);
            *place = Some(Taken { hop, from: before, until: None, node });
        }
        drop(way);
        if is_first && matches!(hop, Hop::Propose | Hop::Forward) {
            self.router.metrics.record_hop(Hop::Admit, from);
        }
    }

    /// Records the end of a hop.
    pub(super) fn leave(&self, hop: Hop, at: Instant) {
        let until = self.since(at);
        let mut way = self.way.lock();
        let mut taken = way.hops.iter_mut().flatten();
        if let Some(taken) = taken.find(|taken| taken.hop == hop) {
            taken.until = Some(until);
        }
    }

    /// Records the step timings that consensusd reported for a write that this node led.
    pub(super) fn led(&self, steps: WriteSteps) {
        self.way.lock().steps = Some(steps);
    }

    /// Records that the request could not be sent yet, because it is waiting for a leader or for this node to be ready.
    pub(super) fn waits(&self) {
        let mut way = self.way.lock();
        way.has_waited |= way.hops[0].is_none();
    }

    /// Excludes the request from the log, because it deliberately waits for a future event.
    pub(super) fn awaits(&self) {
        self.way.lock().awaits = true;
    }

    fn part(&self, took: Duration) -> Part {
        let mut way = self.way.lock();
        let first = way.hops[0].map_or(took, |taken| taken.from);
        let waited = way.has_waited || way.hops[0].is_none();
        let mut steps = vec![Step {
            name: if waited { "leader" } else { Hop::Admit.label() },
            node: None,
            from: Duration::ZERO,
            took: first,
        }];
        let local = way.steps.take();
        for taken in way.hops.iter().flatten() {
            let whole = taken.until.unwrap_or(took).saturating_sub(taken.from);
            match &local {
                Some(local) if taken.hop == Hop::Propose => {
                    steps.extend(leader_steps(local, taken.from, whole));
                }
                _ => steps.push(Step { name: taken.hop.label(), node: taken.node, from: taken.from, took: whole }),
            }
        }
        let key = if self.router.config.server.show_keys { shown_key(self.key) } else { Box::default() };
        Part { write: way.write, operation: self.operation, key, group: way.group, steps }
    }
}

impl Drop for Trace<'_> {
    fn drop(&mut self) {
        if self.way.get_mut().awaits {
            return;
        }
        let ended = Instant::now();
        let took = self.since(ended);
        self.router.metrics.slow.asked(ended, took, || self.part(took));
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
