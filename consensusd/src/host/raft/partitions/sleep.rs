//! Decides which partitions sleep (ADR 48). A leader sleeps after a period of inactivity, once TamperLock has no work
//! left. A follower sleeps for as long as its leader keeps reporting that it is asleep.

use super::heartbeats::{has_committed_all, is_up_to_date};
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::partitions::leaders::Leaders;
use crate::replica::Replica;
use mareedb_ipc::wire::{GroupId, NodeId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::{BTreeMap, BTreeSet};

/// Time without a request after which a leader sleeps.
const IDLE_MS: u64 = 2_000;

#[derive(Default)]
pub(super) struct Idle {
    /// When each partition that this node leads was last used.
    used_at: BTreeMap<GroupId, u64>,
    /// The nodes that were online at the last check.
    online: BTreeSet<NodeId>,
}

/// Whether a leader has applied its whole log and has nothing to send to the online members.
fn has_nothing_to_do(replica: &Replica, online: &BTreeSet<NodeId>) -> bool {
    let status = replica.status();
    let has_all = |id| id == status.id || status.matched.get(&id).copied().flatten() == status.last;
    let mut members = status.members.all();
    replica.raft().are_heartbeats_paused()
        && has_committed_all(replica, online)
        && status.applied == status.committed
        // A joint change may need another leader, and a sleeping leader does not check for that.
        && status.members.voter_sets().len() == 1
        && members.all(|(id, location)| has_all(id) || !online.contains(&location.node))
}

/// LIVE-9: whether no online replica waits for a seal or a rebuild. Both depend on chain reports, which can be lost and
/// which sleeping replicas repeat only once a minute. With `fresh_at`, only reports that are valid at that time count.
fn is_chain_settled(
    replica: &Replica,
    tamperlock: &TamperLock,
    online: &BTreeSet<NodeId>,
    fresh_at: Option<u64>,
) -> bool {
    let (group, members) = (replica.group(), replica.raft().members());
    let mut nodes = members.all().map(|(_, location)| location.node).filter(|node| online.contains(node));
    !tamperlock.has_chain(group)
        || nodes.all(|node| tamperlock.is_settled_in(group, node, fresh_at))
        || failpoint(Failpoint::SleepsUnconfirmed)
}

impl Idle {
    pub(super) fn update_sleep(
        &mut self,
        io: &Io,
        groups: &Groups,
        leaders: &Leaders,
        tamperlock: &mut TamperLock,
        online: &BTreeSet<NodeId>,
        now: u64,
    ) {
        let lease = io.config.cluster.election_timeout_max_ms;
        let have_changed = *online != self.online;
        for replica in groups.partitions() {
            let (raft, group) = (replica.raft(), replica.group());
            let is_used = raft.take_use();
            let report = leaders.current(group, now, lease).map(|(_, report)| report);
            let sleeps = report.is_some_and(|report| {
                let own = raft.leadership();
                if own.term != report.term {
                    false
                } else if own.leader == Some(replica.id()) {
                    let used_at = self.used_at.entry(group).or_insert(now);
                    if is_used {
                        *used_at = now;
                    }
                    if raft.is_asleep() && !have_changed {
                        // Reports expire when this process is paused, which must not wake all partitions.
                        is_chain_settled(replica, tamperlock, online, None)
                    } else {
                        now - *used_at >= IDLE_MS
                            && has_nothing_to_do(replica, online)
                            && is_chain_settled(replica, tamperlock, online, Some(now))
                    }
                } else {
                    let has_applied = || replica.applied().map(|at| at.index) >= Some(report.committed);
                    report.is_asleep
                        && (raft.is_asleep() || (!is_used && is_up_to_date(replica, report) && has_applied()))
                }
            });
            match (sleeps, raft.is_asleep()) {
                (true, false) => raft.fall_asleep(),
                (false, true) if !failpoint(Failpoint::SleepsUnheard) => raft.wake(),
                _ => {}
            }
        }
        if have_changed {
            self.online.clone_from(online);
            // The chain status of a sleeping group must also show which nodes are offline.
            tamperlock.poll_now();
        }
    }
}
