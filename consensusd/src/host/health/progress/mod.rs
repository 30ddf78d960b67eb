//! The rule of progress: a node leaves leadership to the others while one of them gets further (ADR 79).
//!
//! Each node measures how long its work has waited ([`waits`]) and which members it reaches ([`links`]), and sends both
//! with its pings. It compares itself with its peers instead of with a limit alone, because a new leader does not help
//! against a cause that affects all nodes, such as a long entry or overload.

mod links;
#[cfg(test)]
mod tests;
mod waits;

use crate::group::Backlog;
use crate::host::cluster::Cluster;
use crate::host::io::Io;
use crate::host::timer::Timer;
use crate::messages::node_report::NodeProgress;
use links::Links;
use mareedb_config::Config;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::view::Stall;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};
use waits::Waits;

const CHECK_MS: u64 = 100;
/// The most that one check adds to a duration. After a longer gap, this process was paused and has observed nothing.
const STEP_MS_MAX: u64 = 500;
/// The silence after which a member counts as not heard. It tolerates one lost ping.
const HEARD_MS: u64 = 750;
/// The shortest wait after which a node yields. Applying one entry takes less.
const BEHIND_MS_MIN: u64 = 1_500;
/// A node yields only if it has waited this many times as long as a peer.
const BEHIND_FACTOR: u64 = 3;
/// The shortest time for which a peer must reach more members. Nodes notice a member's failure closer together than this.
const CUT_OFF_MS_MIN: u64 = 1_000;
/// HEALTH-1: the wait that the status shows. It leaves two seconds for the report to reach every node.
const STALLED_MS: u64 = 3_000;
/// The shortest and the longest time after yielding in which leadership does not return merely for balance.
const PROBATION_MS: (u64, u64) = (5_000, 40_000);
/// A node that yields again within this time after its probation gets one that is twice as long.
const RELAPSE_MS: u64 = 60_000;

/// A member from which frames arrive.
struct Peer<'a> {
    node: NodeId,
    /// Its last report, or `None` if it runs release 0.4.
    progress: Option<&'a NodeProgress>,
    accepts_leadership: bool,
}

impl Peer<'_> {
    /// Returns how long the peer's work has recently waited at a stage.
    fn recent_ms(&self, group: GroupId, stage: Stage) -> u64 {
        let mut waits = self.progress.iter().flat_map(|progress| &progress.waits);
        waits.find(|wait| (wait.group, wait.stage) == (group, stage)).map_or(0, |wait| wait.recent_ms)
    }
}

/// What the consensus engine knows about this node's groups.
#[derive(Default)]
pub(crate) struct Work {
    pub backlogs: Vec<Backlog>,
    /// The nodes that could lead each group in `backlogs`. In BFT mode, there are none.
    pub voters: BTreeMap<GroupId, BTreeSet<NodeId>>,
    /// The node that issues tickets.
    pub meta_leader: Option<NodeId>,
}

/// Applies the rule of progress to this node.
pub(crate) struct ProgressMonitor {
    behind_after_ms: u64,
    cut_off_after_ms: u64,
    waits: Waits,
    links: Links,
    /// The group and the stage at which this node waits and a peer does not.
    behind: Option<(GroupId, Stage)>,
    /// For how long a peer has reached more members than this node.
    cut_off_ms: u64,
    /// Whether such a peer can take over.
    has_successor: bool,
    /// The time since this node last yielded.
    calm_ms: u64,
    probation_ms: u64,
    checked_at: u64,
    check: Timer,
}

impl ProgressMonitor {
    /// Creates a monitor whose limits follow the election timeouts, as that of LIVE-2 does.
    pub(super) fn new(config: &Config) -> ProgressMonitor {
        let (min_ms, max_ms) = (config.cluster.election_timeout_min_ms, config.cluster.election_timeout_max_ms);
        ProgressMonitor {
            behind_after_ms: BEHIND_MS_MIN.max(min_ms + max_ms),
            cut_off_after_ms: CUT_OFF_MS_MIN.max(max_ms),
            waits: Waits::default(),
            links: Links::default(),
            behind: None,
            cut_off_ms: 0,
            has_successor: false,
            calm_ms: 0,
            probation_ms: 0,
            checked_at: 0,
            check: Timer::default(),
        }
    }

    /// LIVE-23: whether this node has stopped applying entries or receiving tickets, although a peer has not.
    pub(crate) fn is_behind(&self) -> bool {
        self.behind.is_some()
    }

    /// Whether a peer reaches more members than this node.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.cut_off_ms >= self.cut_off_after_ms
    }

    /// Whether this node leaves leadership to the others, because it is behind, or cut off (LIVE-24).
    pub(crate) fn yields(&self) -> bool {
        self.is_behind() || (self.is_cut_off() && self.has_successor)
    }

    /// Returns this node's part of its report to the peers.
    pub(crate) fn report(&self) -> NodeProgress {
        NodeProgress {
            waits: self.waits.report(),
            heard: self.links.heard(),
            reached: self.links.settled(),
            is_on_probation: self.calm_ms < self.probation_ms,
        }
    }

    /// HEALTH-1: returns the long waits of this node and of the online members.
    pub(crate) fn stalls(&self, io: &Io, cluster: &Cluster, now: u64) -> BTreeSet<Stall> {
        planted!(StallsHidden => return BTreeSet::new());
        let own = self.waits.report();
        let reported = cluster.others().filter_map(|member| {
            let addr = io.rpc.addresses().get(member.id).filter(|addr| cluster.peers.is_online(addr, now))?;
            Some((member.id, &cluster.peers.progress(&addr)?.waits))
        });
        let all = reported.chain(cluster.my_id().map(|me| (me, &own)));
        let all = all.flat_map(|(node, waits)| waits.iter().map(move |wait| (node, wait)));
        let long = all.filter(|(_, wait)| wait.ms >= STALLED_MS);
        long.map(|(node, wait)| Stall { node, group: wait.group, stage: wait.stage }).collect()
    }

    pub(crate) fn is_check_due(&self, now: u64) -> bool {
        self.check.is_due(now)
    }

    /// Measures this node and compares it with its peers. Returns whether they must learn the result immediately.
    pub(crate) fn check(&mut self, io: &Io, cluster: &Cluster, work: &Work, now: u64) -> bool {
        self.check.start(now, CHECK_MS);
        let step_ms = STEP_MS_MAX.min(now - std::mem::replace(&mut self.checked_at, now));
        let Some(me) = cluster.my_id() else { return false };
        let peer = |node: NodeId| {
            let addr = io.rpc.addresses().get(node)?;
            (cluster.peers.silence(&addr, now)? < HEARD_MS).then(|| Peer {
                node,
                progress: cluster.peers.progress(&addr),
                accepts_leadership: cluster.peers.accepts_leadership(&addr, now),
            })
        };
        let members: BTreeSet<NodeId> = cluster.members().iter().map(|member| member.id).collect();
        let peers: Vec<Peer<'_>> = cluster.others().filter_map(|member| peer(member.id)).collect();
        let before = (self.yields(), self.is_behind(), self.links.heard());
        self.update(step_ms, me, &members, &peers, work);
        if !io.config.cluster.bft_mode && (self.yields(), self.is_behind()) != (before.0, before.1) {
            self.log_change();
        }
        before != (self.yields(), self.is_behind(), self.links.heard())
    }

    fn log_change(&self) {
        match self.behind {
            Some((group, stage)) => {
                tracing::warn!(%group, ?stage, "this node makes no progress, unlike its peers; giving up leadership");
            }
            None if self.yields() => tracing::warn!("a peer reaches more members than this node; giving up leadership"),
            None => tracing::info!("this node accepts leadership again"),
        }
    }

    fn update(&mut self, step_ms: u64, me: NodeId, members: &BTreeSet<NodeId>, peers: &[Peer<'_>], work: &Work) {
        let has_yielded = self.yields();
        self.waits.update(step_ms, &work.backlogs);
        self.behind = self.find_behind(me, peers, work);

        self.links.update(step_ms, me, peers);
        let better = Vec::from_iter(peers.iter().filter(|peer| self.links.is_outreached_by(peer, members)));
        self.cut_off_ms = if better.is_empty() { 0 } else { self.cut_off_ms + step_ms };
        // A link that the leader's own traffic saturates would otherwise send leadership back and forth.
        let can_take_over =
            |peer: &&Peer<'_>| peer.accepts_leadership && peer.progress.is_some_and(|it| !it.is_on_probation);
        self.has_successor = better.iter().any(can_take_over);

        if self.yields() && !has_yielded {
            let is_relapse = self.calm_ms < self.probation_ms + RELAPSE_MS;
            let doubled = if is_relapse { 2 * self.probation_ms } else { 0 };
            self.probation_ms = doubled.clamp(PROBATION_MS.0, PROBATION_MS.1);
        }
        self.calm_ms = if self.yields() { 0 } else { self.calm_ms + step_ms };
    }

    /// Returns a long wait of this node that another voter of the group does not share.
    fn find_behind(&self, me: NodeId, peers: &[Peer<'_>], work: &Work) -> Option<(GroupId, Stage)> {
        planted!(StallsIgnored => return None);
        let is_behind = |&(group, stage, ms): &(GroupId, Stage, u64)| {
            let is_much_less = |other_ms: u64| other_ms.saturating_mul(BEHIND_FACTOR) <= ms;
            let votes = |node| work.voters.get(&group).is_some_and(|voters| voters.contains(&node));
            // No node gets tickets while the log of their issuer waits.
            let is_issuer_slow = |stage| match peers.iter().find(|peer| Some(peer.node) == work.meta_leader) {
                Some(issuer) => !is_much_less(issuer.recent_ms(META_GROUP, stage)),
                None => work.meta_leader == Some(me) && !is_much_less(self.waits.recent_ms(META_GROUP, stage)),
            };
            let may_be_own_fault = match stage {
                Stage::Ticket => !is_issuer_slow(Stage::Commit) && !is_issuer_slow(Stage::Apply),
                // A commit waits for the other voters. If they have a majority without the leader, LIVE-5 replaces it.
                Stage::Commit => false,
                Stage::Apply => votes(me),
            };
            may_be_own_fault && peers.iter().any(|peer| votes(peer.node) && is_much_less(peer.recent_ms(group, stage)))
        };
        self.waits.longer_than(self.behind_after_ms).find(is_behind).map(|(group, stage, _)| (group, stage))
    }
}
