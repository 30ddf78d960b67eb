//! Builds the cluster view for gatewayd: the state of the cluster as this node sees it.

mod partitions;

use crate::bootstrap::Bootstrap;
use crate::members::{InitialCluster, Member, Metadata, NodeState};
use crate::messages::raft::ReplicaLocation;
use crate::partitions::leaders::Leaders;
use crate::raft::{Leadership, State, Status};
use crate::replica::Replica;
use crate::rpc::addresses::Addresses;
use crate::rpc::clock_offsets::Offsets;
use crate::rpc::peers::{EntryAges, Peers};
use crate::rpc::round_trips::RoundTrips;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::view::{ClusterView, GroupView, LocalReplica, MemberView};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, META_GROUP, NodeId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// The state from which the view is built.
pub struct Sources<'a> {
    /// This node's name, ids and addresses.
    pub me: NodeIdentity,
    /// The bootstrap state, or `None` until storaged has reported this node's records.
    pub bootstrap: Option<&'a Bootstrap>,
    /// The members, in the order of their ids.
    pub members: &'a [Member],
    /// The members' current addresses.
    pub addresses: &'a Addresses,
    /// The cluster metadata, once this node has read it.
    pub metadata: Option<&'a Metadata>,
    /// Whether this node is drained.
    pub draining: bool,
    /// See [`ClusterView::waiting`].
    pub waiting: Vec<(String, String)>,
    /// See [`ClusterView::moved`].
    pub moved: Vec<(String, String)>,
    /// The reason why this node cannot participate in a cluster, if any.
    pub rejection: Option<&'a Reason>,
    /// The replicas that run on this node.
    pub replicas: &'a BTreeMap<GroupId, Replica>,
    /// The reports of the partition leaders.
    pub leaders: &'a Leaders,
    /// State of the other nodes.
    pub peers: &'a Peers,
    /// Whether all of this node's replicas are running.
    pub ready: bool,
    /// See [`ClusterView::quarantine`].
    pub quarantine: Option<String>,
    /// The groups whose local replicas are in quarantine.
    pub quarantined: &'a BTreeSet<GroupId>,
    /// Whether this node's disk is stalled.
    pub disk_stalled: bool,
    /// Whether this node's wall clock is ahead of a majority's.
    pub clock_ahead: bool,
    /// The times that the other nodes have reported.
    pub clock_offsets: &'a Offsets,
    /// This node's wall clock time.
    pub wall_ms: u64,
    /// Round-trip times to the other nodes.
    pub round_trips: &'a RoundTrips,
    /// The heartbeat interval.
    pub heartbeat_ms: u64,
    /// The leader lease. A leader that has had no quorum for longer is not shown.
    pub lease_ms: u64,
    /// Monotonic milliseconds, as in `peers`.
    pub now: u64,
}

/// Lag of each node in the groups that this node leads, in milliseconds.
pub fn lags<'a>(replicas: impl Iterator<Item = &'a Replica>, ages: &EntryAges, now: u64) -> Vec<(NodeId, u64)> {
    let mut lags: BTreeMap<NodeId, u64> = BTreeMap::new();
    for replica in replicas {
        let (group, status) = (replica.group(), replica.status());
        for (member, matched) in &status.matched {
            if let Some(location) = status.members.location(*member) {
                let lag = ages.lag(group, *matched, now);
                let max_lag = lags.entry(location.node).or_default();
                *max_lag = lag.max(*max_lag);
            }
        }
    }
    lags.into_iter().collect()
}

/// Builds the current cluster view.
pub fn view(sources: &Sources<'_>) -> ClusterView {
    let mut groups: Vec<GroupView> = common(sources).map(|replica| group(sources, replica.group(), replica)).collect();
    let mut have_leaders = groups.iter().all(|group| group.leader.is_some());
    let mut is_intact = sources.quarantine.is_none();
    if let Some(metadata) = sources.metadata.filter(|metadata| !metadata.partitions.is_empty()) {
        let partitions = partitions::views(sources, metadata);
        // PART-9: one partition without a majority or in quarantine must not take the node out of its load balancer.
        let native = || partitions.iter().filter(|group| !group.id.is_etcd());
        have_leaders &= !metadata.has_native_records() || native().any(|group| group.leader.is_some());
        is_intact |= native().count() > 1 && native().flat_map(|group| &group.partition).any(|it| !it.is_quarantined);
        groups.extend(partitions);
    }
    let partition_settings = sources.metadata.map(|metadata| metadata.placement).unwrap_or_default();
    let settings = sources.members.iter().filter_map(|member| Some((member.id, sources.leaders.settings(member.id)?)));
    let voters: Vec<NodeId> = groups
        .iter()
        .find(|group| group.id == META_GROUP)
        .map(|group| group.replicas.iter().filter(|(_, _, voter)| *voter).map(|(_, node, _)| *node).collect())
        .unwrap_or_default();
    let members = sources.members.iter();
    let members = members.map(|member| member_view(sources, member, &voters)).collect();
    let is_missing_data = is_missing_data(sources);
    ClusterView {
        me: sources.me.clone(),
        ready: sources.ready && !is_missing_data && is_intact && have_leaders,
        forming: sources.bootstrap.and_then(Bootstrap::forming),
        blocked: sources.rejection.or_else(|| sources.bootstrap.and_then(Bootstrap::rejection)).cloned(),
        has_metadata: sources.metadata.is_some(),
        members,
        announced: sources.metadata.map(Metadata::announcements).unwrap_or_default(),
        is_missing_data,
        quarantine: sources.quarantine.clone(),
        groups,
        stalls: BTreeSet::new(),
        partition_settings,
        other_settings: settings.filter(|(_, own)| *own != partition_settings).collect(),
        waiting: sources.waiting.clone(),
        moved: sources.moved.clone(),
        obstacles: Vec::new(),
        can_finalize: can_finalize(sources),
        level: sources.metadata.map_or(0, |metadata| metadata.cluster.level),
        licence: sources.metadata.map_or_else(String::new, |metadata| metadata.licence.clone()),
        access: sources.metadata.map(|metadata| metadata.policy.clone()),
        bft: None,
    }
}

/// Returns this node's replicas of the groups without a partition record.
fn common<'a>(sources: &Sources<'a>) -> impl Iterator<Item = &'a Replica> + use<'a> {
    let have_records = sources.metadata.is_some_and(Metadata::has_native_records);
    sources.replicas.range(..=if have_records { META_GROUP } else { FIRST_DATA_GROUP }).map(|(_, replica)| replica)
}

/// Whether a leader has had a quorum within the lease. An isolated leader still considers itself the leader.
pub fn has_quorum(replica: &Replica, status: &Status, lease_ms: u64) -> bool {
    status.quorum_age.is_some_and(|age| age.as_millis() < u128::from(lease_ms))
        || replica.raft().expects_no_responses()
        || status.members.voters().len() <= 1
}

/// Whether this node was added and has not caught up yet, or has not read the record that confirms it. Also true if its
/// addition was cancelled.
fn is_missing_data(sources: &Sources<'_>) -> bool {
    let record = sources.metadata.zip(sources.me.id);
    let record = record.and_then(|(metadata, me)| metadata.nodes.get(&me));
    let is_joining = record.is_some_and(|record| match record.state {
        NodeState::Joining => true,
        NodeState::Leaving => record.is_lost,
        NodeState::Member | NodeState::Removed => false,
    });
    let was_added = sources.bootstrap.is_some_and(|bootstrap| !bootstrap.is_initial_member());
    let is_missing_some = record.is_none() || common(sources).any(|replica| replica.applied().is_none());
    is_joining || was_added && is_missing_some
}

/// Whether all members support a higher format level than the cluster uses, and some were upgraded from a release that
/// did not. A new cluster raises its level automatically.
fn can_finalize(sources: &Sources<'_>) -> bool {
    let Some(metadata) = sources.metadata.filter(|metadata| metadata.cluster.next_level < LEVEL) else {
        return false;
    };
    let levels = metadata.current_nodes().map(|(id, _)| {
        if Some(*id) == sources.me.id {
            let (_, first_level) = sources.bootstrap?.key()?;
            return Some((LEVEL, first_level));
        }
        let peer = sources.peers.get(&sources.addresses.get(*id)?)?;
        let report = peer.report.as_ref()?;
        Some((report.known_level, report.first_level))
    });
    let levels: Option<Vec<(u32, u32)>> = levels.collect();
    levels.is_some_and(|levels| {
        levels.iter().all(|(known, _)| *known >= LEVEL) && levels.iter().any(|(_, first)| *first < LEVEL)
    })
}

fn member_view(sources: &Sources<'_>, member: &Member, voters: &[NodeId]) -> MemberView {
    let own = Some(member.id) == sources.me.id;
    let now = sources.now;
    let current = sources.addresses.get(member.id);
    let addr = current.as_ref().unwrap_or(&member.info.addr);
    // The address is empty if a different node responds at the member's address.
    let shown = if addr.is_empty() { &member.info.addr } else { addr };
    let peer = sources.peers.get(addr);
    let record = sources.metadata.and_then(|metadata| metadata.nodes.get(&member.id));
    let state = record.map(|record| record.state);
    let report = peer.and_then(|peer| peer.report.as_ref());
    let is_drained = match own {
        true => sources.draining,
        false => report.is_some_and(|report| report.is_draining),
    };
    let version = match peer.and_then(|peer| peer.hello.as_ref()) {
        _ if own => sources.me.version.clone(),
        Some(hello) => hello.identity.version.clone(),
        None => String::new(),
    };
    let etcd_url = sources.metadata.and_then(|metadata| metadata.etcd.as_ref()?.urls.get(&member.id));
    MemberView {
        id: member.id,
        name: member.info.name.clone(),
        addr: shown.clone(),
        rest_addr: member.info.rest_addr.clone(),
        etcd_url: etcd_url.cloned().unwrap_or_default(),
        zone: sources.metadata.and_then(|metadata| metadata.zones.get(&member.id).cloned()),
        version,
        known_level: if own { Some(LEVEL) } else { report.map(|report| report.known_level) },
        voter: voters.contains(&member.id),
        reads_only: record.is_some_and(|record| record.reads_only),
        joining: state == Some(NodeState::Joining),
        leaving: state == Some(NodeState::Leaving),
        draining: is_drained,
        online: own || sources.peers.is_online(addr, now),
        disk_stalled: if own { sources.disk_stalled } else { sources.peers.is_disk_stalled(addr, now) },
        clock_ahead: if own { sources.clock_ahead } else { sources.peers.is_clock_ahead(addr) },
        clock_offset_s: if own { Some(0) } else { sources.clock_offsets.offset_s(addr, sources.wall_ms, now) },
        slow_round_trip_ms: sources.round_trips.shortest(addr).filter(|ms| is_slow(*ms, sources.heartbeat_ms)),
        last_contact_ms: if own { Some(0) } else { sources.peers.silence(addr, now) },
        lag_ms: sources.peers.lag(member.id, now).map(|lag| lag.max(sources.leaders.lag(member.id, now).unwrap_or(0))),
    }
}

/// Whether heartbeat responses may arrive too late. Raft waits for each response until the next heartbeat, and a fifth
/// of that time is reserved for processing.
fn is_slow(round_trip_ms: u64, heartbeat_ms: u64) -> bool {
    round_trip_ms.saturating_mul(5) > heartbeat_ms.saturating_mul(4)
}

/// Whether a member is online with a working disk.
fn can_acknowledge(sources: &Sources<'_>, location: &ReplicaLocation) -> bool {
    let (peers, now) = (sources.peers, sources.now);
    if Some(location.node) == sources.me.id {
        !sources.disk_stalled
    } else {
        let addr = sources.addresses.resolve(location);
        peers.is_online(&addr, now) && !peers.is_disk_stalled(&addr, now)
    }
}

/// Whether Raft knows the latest leader and term, as opposed to only the leader hint.
fn is_followed(latest: (Option<ReplicaId>, u64), by_raft: (Option<ReplicaId>, u64)) -> bool {
    latest == by_raft
}

/// Whether to show a leader. A leader known only from the leader hint is shown if a majority of the voters can follow
/// it. A replica that is receiving its initial data knows no voters.
fn is_shown(sources: &Sources<'_>, is_followed: bool, voters: &[Option<&ReplicaLocation>]) -> bool {
    let locations = voters.iter().flatten();
    let eligible = locations.filter(|location| can_acknowledge(sources, location));
    is_followed || voters.is_empty() || eligible.count() > voters.len() / 2
}

/// Returns the leader's node and address from the group's membership or, while that is unknown, from the cluster's.
fn leader_at(
    sources: &Sources<'_>,
    group: GroupId,
    location: Option<&ReplicaLocation>,
    leader: ReplicaId,
) -> Option<(NodeId, String)> {
    if let Some(location) = location {
        return Some((location.node, sources.addresses.resolve(location)));
    }
    let mut members = sources.members.iter();
    let member = members.find(|member| InitialCluster::replica(group, member.id) == leader)?;
    Some((member.id, sources.addresses.get(member.id)?))
}

fn group(sources: &Sources<'_>, id: GroupId, replica: &Replica) -> GroupView {
    let status = replica.status();
    let members = &status.members;
    let voters = members.voters();
    let replicas =
        members.all().map(|(replica, location)| (replica, location.node, voters.contains(&replica))).collect();
    let (latest, term) =
        replica.latest_leader(&Leadership { state: status.state, leader: status.leader, term: status.term });
    // The hint may name a newer leader that Raft cannot follow yet because the disk is stalled.
    let leads = status.is_leader() && term == status.term;
    let quorum_ok = !leads || has_quorum(replica, &status, sources.lease_ms);
    let is_followed = is_followed((latest, term), (status.leader, status.term));
    let locations: Vec<Option<&ReplicaLocation>> = voters.iter().map(|voter| members.location(*voter)).collect();
    let leader = latest
        .filter(|_| is_shown(sources, is_followed, &locations))
        .and_then(|leader| leader_at(sources, id, members.location(leader), leader))
        .filter(|(node, addr)| Some(*node) == sources.me.id || sources.peers.is_online(addr, sources.now))
        .map(|(node, _)| node)
        .filter(|_| quorum_ok);
    GroupView {
        id,
        range: replica.range().clone(),
        replicas,
        leader,
        quorum_ok: quorum_ok && leader.is_some(),
        term,
        local: Some(local(replica, &status, leads)),
        partition: None,
    }
}

fn local(replica: &Replica, status: &Status, leads: bool) -> LocalReplica {
    let role = match status.state {
        State::Leader if leads => "leader",
        State::Leader | State::Follower => "follower",
        State::Candidate => "candidate",
        State::Learner => "learner",
    };
    LocalReplica {
        replica: replica.id(),
        role: role.into(),
        durable: replica.log().durable(),
        committed: status.committed,
        applied: status.applied,
        shard: replica.thread().number(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Health::{Dead, Healthy, Stalled};
    use mareedb_ipc::wire::RandomId;
    use mareedb_ipc::wire::stable::hello::{PEER_PROTOCOL, PeerHello};

    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Health {
        Healthy,
        Stalled,
        Dead,
    }

    fn location(node: u64) -> ReplicaLocation {
        ReplicaLocation { node: NodeId(node), addr: format!("node{node}"), ..ReplicaLocation::default() }
    }

    fn identity(node: u64) -> NodeIdentity {
        let location = location(node);
        NodeIdentity {
            name: location.name,
            id: Some(location.node),
            incarnation: RandomId(1),
            cluster: None,
            addr: location.addr,
            rest_addr: location.rest_addr,
            version: String::new(),
        }
    }

    /// [`is_shown`] on node 1, for these states of node 1 and of nodes 2, 3 and so on.
    fn is_shown_when(is_followed: bool, own: Health, others: &[Health]) -> bool {
        let now = 10_000;
        let mut peers = Peers::default();
        let mut locations = vec![location(1)];
        for (state, node) in others.iter().zip(2..) {
            let location = location(node);
            let hello =
                PeerHello { protocol: PEER_PROTOCOL, start: RandomId(1), identity: identity(node), expected: None };
            if *state != Dead {
                peers.frame_received(&location.addr, &hello, now);
            }
            if *state == Stalled {
                peers.set_disk_stalled(&location.addr, now);
            }
            locations.push(location);
        }
        let replicas = BTreeMap::new();
        let leaders = Leaders::default();
        let sources = Sources {
            quarantined: &BTreeSet::new(),
            me: identity(1),
            leaders: &leaders,
            bootstrap: None,
            members: &[],
            addresses: &Addresses::default(),
            metadata: None,
            draining: false,
            waiting: Vec::new(),
            moved: Vec::new(),
            rejection: None,
            replicas: &replicas,
            peers: &peers,
            ready: true,
            quarantine: None,
            disk_stalled: own == Stalled,
            clock_ahead: false,
            clock_offsets: &Offsets::default(),
            wall_ms: 0,
            round_trips: &RoundTrips::default(),
            heartbeat_ms: 250,
            lease_ms: 1_000,
            now,
        };
        let voters: Vec<Option<&ReplicaLocation>> = locations.iter().map(Some).collect();
        is_shown(&sources, is_followed, &voters)
    }

    #[test]
    fn a_leader_that_only_the_hint_names_is_not_followed() {
        let (old, new) = (Some(ReplicaId(5)), Some(ReplicaId(7)));
        assert!(is_followed((new, 3), (new, 3)));
        assert!(!is_followed((new, 3), (None, 3)), "in the same term");
        assert!(!is_followed((new, 3), (old, 2)));
        assert!(!is_followed((new, 3), (new, 2)));
    }

    /// Node 2 is the leader.
    #[test]
    fn a_leader_that_only_the_hint_names_is_shown_if_a_majority_can_follow() {
        let cases: [(Health, &[Health], bool); 8] = [
            // The leader's disk is stalled, so only one node could acknowledge.
            (Healthy, &[Stalled, Dead], false),
            (Healthy, &[Stalled, Healthy], true),
            (Healthy, &[Stalled, Stalled], false),
            // This node's own disk is stalled.
            (Stalled, &[Healthy, Dead], false),
            (Stalled, &[Healthy, Healthy], true),
            // Half of the voters is not a majority.
            (Healthy, &[Healthy, Dead, Dead], false),
            (Healthy, &[Healthy, Healthy, Dead, Dead], true),
            (Healthy, &[], true),
        ];
        for (number, (own, others, expected)) in cases.into_iter().enumerate() {
            let actual = is_shown_when(false, own, others);
            assert_eq!(actual, expected, "case {number}");
            assert!(is_shown_when(true, own, others), "case {number}: a followed leader must be shown");
        }
    }
}
