//! Decides which partitions sleep (ADR 48). A leader sleeps after a period of inactivity, once TamperLock has no work
//! left. A follower sleeps for as long as its leader keeps reporting that it is asleep.
//!
//! A replica also wakes between two checks, when it is used: every leader operation, campaign and request from a peer
//! calls [`Raft::wake`](crate::raft::Raft::wake).

use super::heartbeats::{has_committed_all, is_up_to_date};
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::partitions::leaders::Leaders;
use crate::replica::Replica;
use mareedb_ipc::wire::{GroupId, NodeId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};

/// Time without a request after which a leader sleeps.
const IDLE_MS: u64 = 2_000;

/// Whether the main loop polls a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sleep {
    /// The replica takes part in heartbeats and elections.
    Awake,
    /// The replica is not polled, but still handles every request that it receives.
    Asleep,
}

/// A replica's situation at a check.
#[derive(Clone, Copy, Debug)]
enum Situation {
    /// No leader of the replica's term has reported within the lease.
    Leaderless,
    /// The replica leads. `has_online_changed` is true if a node has gone offline or come online since the last check.
    Leading { idle_ms: u64, has_online_changed: bool },
    /// Another replica leads. `is_used` is true if this replica has been used since the last check.
    Following { is_leader_asleep: bool, is_used: bool },
}

/// A fact about a replica that is too expensive to compute for every partition at every check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    /// The leader has applied its whole log and has nothing to send to the online members.
    LogSettled,
    /// No online replica waits for a seal or a rebuild, according to reports that are still valid.
    ChainSettled,
    /// No online replica waits for a seal or a rebuild, according to its last report, however old.
    ChainLastSettled,
    /// The follower has applied everything that its leader has reported as committed.
    CaughtUp,
}

impl Sleep {
    /// Returns the state after a check. `holds` is called only for the conditions on which the result depends.
    fn next(self, situation: Situation, holds: impl Fn(Condition) -> bool) -> Sleep {
        let sleeps = match (self, situation) {
            // Only a replica that is awake campaigns.
            (_, Situation::Leaderless) => false,
            // Reports expire when this process is paused, which must not wake all partitions.
            (Sleep::Asleep, Situation::Leading { has_online_changed: false, .. }) => holds(Condition::ChainLastSettled),
            // A sleeping leader checks everything again, because it may have lost its majority or have entries to send.
            (_, Situation::Leading { idle_ms, .. }) => {
                idle_ms >= IDLE_MS && holds(Condition::LogSettled) && holds(Condition::ChainSettled)
            }
            (Sleep::Asleep, Situation::Following { is_leader_asleep, .. }) => is_leader_asleep,
            // A follower that is behind stays awake, so that it requests a heartbeat.
            (Sleep::Awake, Situation::Following { is_leader_asleep, is_used }) => {
                is_leader_asleep && !is_used && holds(Condition::CaughtUp)
            }
        };
        if sleeps { Sleep::Asleep } else { Sleep::Awake }
    }
}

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
    planted!(SleepsUnconfirmed => return true);
    !tamperlock.has_chain(group) || nodes.all(|node| tamperlock.is_settled_in(group, node, fresh_at))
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
        let has_online_changed = *online != self.online;
        for replica in groups.partitions() {
            let (raft, group) = (replica.raft(), replica.group());
            let is_used = raft.take_use();
            let report = leaders.current(group, now, lease).map(|(_, report)| report);
            let own = raft.leadership();
            let situation = match report.filter(|report| report.term == own.term) {
                None => Situation::Leaderless,
                Some(_) if own.leader == Some(replica.id()) => {
                    let used_at = self.used_at.entry(group).or_insert(now);
                    if is_used {
                        *used_at = now;
                    }
                    Situation::Leading { idle_ms: now - *used_at, has_online_changed }
                }
                Some(report) => Situation::Following { is_leader_asleep: report.is_asleep, is_used },
            };
            let holds = |condition| match condition {
                Condition::LogSettled => has_nothing_to_do(replica, online),
                Condition::ChainSettled => is_chain_settled(replica, tamperlock, online, Some(now)),
                Condition::ChainLastSettled => is_chain_settled(replica, tamperlock, online, None),
                Condition::CaughtUp => report.is_some_and(|report| {
                    is_up_to_date(replica, report) && replica.applied().map(|at| at.index) >= Some(report.committed)
                }),
            };
            let state = if raft.is_asleep() { Sleep::Asleep } else { Sleep::Awake };
            match (state, state.next(situation, holds)) {
                (Sleep::Awake, Sleep::Asleep) => raft.fall_asleep(),
                (Sleep::Asleep, Sleep::Awake) => {
                    planted!(SleepsUnheard => continue);
                    raft.wake();
                }
                _ => {}
            }
        }
        if has_online_changed {
            self.online.clone_from(online);
            // The chain status of a sleeping group must also show which nodes are offline.
            tamperlock.poll_now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Condition::{CaughtUp, ChainLastSettled, ChainSettled, LogSettled};
    use super::Sleep::{Asleep, Awake};
    use super::*;

    #[test]
    fn a_replica_without_a_leader_is_awake() {
        assert_eq!([Awake, Asleep].map(|state| state.next(Situation::Leaderless, |_| true)), [Awake; 2]);
    }

    /// LIVE-9
    #[test]
    fn a_leader_sleeps_while_it_is_idle_and_settled() {
        for case @ (state, idle_ms, has_online_changed, unmet, expected) in [
            (Awake, IDLE_MS, false, None, Asleep),
            (Awake, IDLE_MS - 1, false, None, Awake),
            (Awake, IDLE_MS, false, Some(LogSettled), Awake),
            (Awake, IDLE_MS, false, Some(ChainSettled), Awake),
            // Expired reports do not wake a leader, but a report of pending work does.
            (Asleep, IDLE_MS, false, Some(ChainSettled), Asleep),
            (Asleep, IDLE_MS, false, Some(ChainLastSettled), Awake),
            (Asleep, IDLE_MS, true, None, Asleep),
            (Asleep, IDLE_MS, true, Some(LogSettled), Awake),
            (Asleep, IDLE_MS, true, Some(ChainSettled), Awake),
        ] {
            let situation = Situation::Leading { idle_ms, has_online_changed };
            assert_eq!(state.next(situation, |condition| Some(condition) != unmet), expected, "{case:?}");
        }
    }

    #[test]
    fn a_follower_that_has_caught_up_sleeps_with_its_leader() {
        for case @ (state, is_leader_asleep, is_used, unmet, expected) in [
            (Awake, true, false, None, Asleep),
            (Awake, false, false, None, Awake),
            (Awake, true, true, None, Awake),
            (Awake, true, false, Some(CaughtUp), Awake),
            (Asleep, true, false, Some(CaughtUp), Asleep),
            (Asleep, false, false, None, Awake),
        ] {
            let situation = Situation::Following { is_leader_asleep, is_used };
            assert_eq!(state.next(situation, |condition| Some(condition) != unmet), expected, "{case:?}");
        }
    }
}
