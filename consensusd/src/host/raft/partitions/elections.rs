//! Partition elections (ADR 48). A node campaigns for only a few partitions at a time, because hundreds of concurrent
//! campaigns would use so much CPU that all of them would time out.

use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::replica::{Candidacy, Replica};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use std::collections::BTreeMap;

/// Maximum number of concurrent campaigns on this node.
const CAMPAIGNS_MAX: usize = 16;
/// Maximum backoff between campaigns for one partition, in election timeouts. Votes can take a long time on slow disks.
const BACKOFF_MAX: u64 = 3;

/// The partitions without a leader.
#[derive(Default)]
pub(super) struct Elections(BTreeMap<GroupId, Election>);

#[derive(Default)]
struct Election {
    /// The replica's term at the last check.
    term: u64,
    campaigns: u64,
    /// When this node last campaigned.
    started_at: Option<u64>,
    /// The earliest time of the next campaign.
    not_before: u64,
}

/// A random election timeout.
fn random_timeout_ms(io: &Io) -> u64 {
    let cluster = &io.config.cluster;
    let (min, max) = (cluster.election_timeout_min_ms, cluster.election_timeout_max_ms);
    let within = RandomId::generate().0 % u128::from(max.saturating_sub(min).max(1));
    min + u64::try_from(within).expect("the jitter is less than the timeout")
}

/// Returns how many voters should campaign before this one, or `None` if no majority is online. The preferred
/// leader goes first, and the order of the others rotates by partition.
fn voters_before(io: &Io, cluster: &Cluster, replica: &Replica, now: u64) -> Option<u64> {
    let members = replica.raft().members();
    let is_online = |id| {
        id == replica.id()
            || members
                .location(id)
                .is_some_and(|location| cluster.peers.is_online(&io.rpc.addresses().resolve(location), now))
    };
    let voters = members.voters().into_iter().filter(|id| is_online(*id));
    let mut order: Vec<NodeId> = voters.filter_map(|id| Some(members.location(id)?.node)).collect();
    if order.is_empty() || !members.is_majority(is_online) {
        return None;
    }
    let turn = replica.group().0 as usize % order.len();
    order.rotate_left(turn);
    let metadata = cluster.metadata();
    let preferred = metadata.and_then(|metadata| metadata.partitions.get(&replica.group())?.leader);
    order.sort_by_key(|node| Some(*node) != preferred);
    // A demoted voter may be needed until its demotion is committed. Raft decides whether it can campaign.
    let own = order.iter().position(|node| Some(*node) == cluster.my_id());
    Some(own.unwrap_or(order.len()) as u64)
}

impl Elections {
    /// LIVE-8: campaigns for partitions whose leaders have been silent for a lease.
    pub(super) fn hold(&mut self, io: &Io, cluster: &Cluster, groups: &Groups, now: u64) {
        let config = &io.config.cluster;
        let (timeout, lease) = (config.election_timeout_min_ms, config.election_timeout_max_ms);
        let mut before = std::mem::take(&mut self.0);
        let (mut elections, mut due) = (BTreeMap::new(), Vec::new());
        for replica in groups.awake_partitions() {
            let raft = replica.raft();
            if let Some(term) = raft.leading_term() {
                // Count leader silence from the moment this replica steps down, to give its successor time.
                replica.leader_reported(term, replica.id());
                continue;
            }

            let silence = u64::try_from(replica.leader_silence_ms()).unwrap_or(u64::MAX);
            // A sole voter does not need to wait.
            let wait = match raft.members().voters().into_iter().eq([replica.id()]) {
                true => 0,
                false => lease + timeout / 5,
            };
            if silence < wait {
                continue;
            }
            let term = raft.leadership().term;
            let mut election = before.remove(&replica.group()).unwrap_or(Election { term, ..Election::default() });
            if std::mem::replace(&mut election.term, term) != term {
                // The replica has voted in a new term, so let that election finish.
                election.not_before = election.not_before.max(now + random_timeout_ms(io));
            }
            if now >= election.not_before
                && replica.candidacy() == Candidacy::Yes
                && !replica.yields_to_rival()
                && let Some(rank) = voters_before(io, cluster, replica, now)
                && silence >= wait + rank * timeout / 2
            {
                due.push((election.campaigns, rank, replica));
            }
            elections.insert(replica.group(), election);
        }
        let is_in_progress = |it: &&Election| it.started_at.is_some_and(|at| now - at < timeout);
        let in_progress = elections.values().filter(is_in_progress).count();
        due.sort_by_key(|(campaigns, rank, _)| (*campaigns, *rank));
        for (.., replica) in due.iter().take(CAMPAIGNS_MAX.saturating_sub(in_progress)) {
            let election = elections.entry(replica.group()).or_default();
            election.campaigns += 1;
            election.started_at = Some(now);
            election.not_before = now + random_timeout_ms(io) * election.campaigns.min(BACKOFF_MAX);
            replica.campaign();
        }
        self.0 = elections;
    }
}
