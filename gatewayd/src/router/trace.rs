//! The way of a client's request through this node, for the log of slow requests.

use super::Router;
use crate::telemetry::metrics::Hop;
use crate::telemetry::slow_log::{Part, Step, WriteId, shown_key};
use mareedb_ipc::wire::gateway::WriteSteps;
use mareedb_ipc::wire::{GroupId, NodeId};
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// A hop that a request has taken. An attempt that follows another one goes on with its hop, and with the pause between them.
#[derive(Clone, Copy)]
struct Taken {
    hop: Hop,
    from: Duration,
    /// `None`: it goes on.
    until: Option<Duration>,
    /// Another node that carries it out.
    node: Option<NodeId>,
}

/// Most different hops of one request: a write forwards and proposes, a read asks for an index, reads, and forwards.
const HOPS_MAX: usize = 3;

#[derive(Default)]
struct Way {
    hops: [Option<Taken>; HOPS_MAX],
    group: Option<GroupId>,
    write: Option<WriteId>,
    steps: Option<WriteSteps>,
    awaits: bool,
    /// An attempt found nobody to send it to.
    has_waited: bool,
}

/// A request on its way. When this is dropped, its part is kept if it was among the slowest, also when the client has gone before.
pub(super) struct Trace<'a> {
    router: &'a Router,
    operation: &'static str,
    key: &'a [u8],
    began: Instant,
    way: Mutex<Way>,
}

impl<'a> Trace<'a> {
    /// A request begins that is there as a whole.
    pub(super) fn begin(router: &'a Router, operation: &'static str, key: &'a [u8]) -> Trace<'a> {
        Trace { router, operation, key, began: Instant::now(), way: Mutex::default() }
    }

    fn since(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.began)
    }

    /// It goes to a group: a write with this identity.
    pub(super) fn routed(&self, group: GroupId, write: Option<WriteId>) {
        let mut way = self.way.lock();
        (way.group, way.write) = (Some(group), write);
    }

    /// A hop begins. `node`: another one that carries it out.
    pub(super) fn enter(&self, hop: Hop, node: Option<NodeId>, at: Instant) {
        let from = self.since(at);
        let mut way = self.way.lock();
        // What waited for a leader was not held up by this gateway.
        let is_first = way.hops[0].is_none() && !way.has_waited;
        // Whatever goes on was given up: another leader is asked.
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

    /// The hop is over.
    pub(super) fn leave(&self, hop: Hop, at: Instant) {
        let until = self.since(at);
        let mut way = self.way.lock();
        let mut taken = way.hops.iter_mut().flatten();
        if let Some(taken) = taken.find(|taken| taken.hop == hop) {
            taken.until = Some(until);
        }
    }

    /// What consensusd tells of a write that this node led.
    pub(super) fn led(&self, steps: WriteSteps) {
        self.way.lock().steps = Some(steps);
    }

    /// Nobody could be asked yet: it waits for a leader, or for this node.
    pub(super) fn waits(&self) {
        let mut way = self.way.lock();
        way.has_waited |= way.hops[0].is_none();
    }

    /// Leaves the request out of the log: it waits for something that is still to come.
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

/// The steps of a write that this node led, within the time from when it was sent to consensusd until its outcome came. What consensusd does not
/// account for is the wait until it took the write.
pub(crate) fn leader_steps(steps: &WriteSteps, from: Duration, took: Duration) -> Vec<Step> {
    let us = |us: u32| Duration::from_micros(us.into());
    let (quorum, apply) = (us(steps.quorum_us), us(steps.apply_us));
    let order = took.saturating_sub(quorum + apply);
    let logged = from + order;
    let step = |name, node, from, took| Step { name, node, from, took };
    let disks = steps.disks.iter();
    let disks = disks.map(|disk| step("disk", Some(disk.node), logged, us(disk.took_us)));
    // The last of them made the quorum.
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
