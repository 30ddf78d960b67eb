//! This node's part in the recovery of a single group ([`crate::partitions::recovery`]).

use super::Partitions;
use crate::bootstrap::Bootstrap;
use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::members::requests::precondition_failed;
use crate::members::{InitialCluster, Metadata};
use crate::messages::partition_report::Survivor;
use crate::messages::raft::next_era;
use crate::partitions::leaders::Leaders;
use crate::partitions::recovery::{self, Online};
use crate::partitions::{meta_recovery, steps};
use crate::replica::Replica;
use crate::replica::start::Takeover;
use crate::rpc::peers::OFFLINE_MS;
use bytes::Bytes;
use mareedb_ipc::wire::era;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::members::MembersError;
use mareedb_ipc::wire::stable::partition::Split;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId, ReplicaId, Revision};

/// The number of parts of transactions that a survivor lists.
const PARTS_MAX: usize = 100;
const OFFLINE_RECOVERY: &str = "Use maree-db-server recover; see docs/runbooks/lost-majority.md.";

/// Returns a split that the lost replicas of a recovered partition completed without its survivor.
pub(super) fn missed_split(metadata: &Metadata, state: &PartitionState, term: u64) -> Option<Split> {
    if era(term) == 0 {
        return None;
    }
    let last = state.last_split.map(|(child, _)| child);
    let mut later = metadata.native_partitions().filter(|(child, _)| Some(**child) > last);
    let (child, record) = later.find(|(_, record)| record.parent == Some(state.group) && !record.is_pending)?;
    Some(Split { at: record.start.clone(), child: *child, members: Bytes::new() })
}

/// Returns the error for a recovery of the meta group in a cluster without partitions.
pub(crate) fn no_partitions() -> MembersError {
    precondition_failed("this node knows of no partitions", OFFLINE_RECOVERY)
}

/// Returns this node's replicas whose groups may need a recovery.
pub(super) fn survivors(
    cluster: &Cluster,
    groups: &Groups,
    partitions: &Partitions,
    tamperlock: &TamperLock,
    now: u64,
) -> Vec<Survivor> {
    let Some(metadata) = cluster.metadata().filter(|metadata| !metadata.partitions.is_empty()) else {
        return Vec::new();
    };
    let is_offline = |node: NodeId| metadata.is_removed(node) || !cluster.is_node_online(node, now);
    let is_at_risk = |replica: &&Replica| match metadata.partitions.get(&replica.group()) {
        Some(record) => {
            partitions.leaders.current(replica.group(), now, OFFLINE_MS).is_none()
                && record.replicas.iter().any(|it| is_offline(it.node))
        }
        None => replica.group().is_meta() && metadata.current_nodes().any(|(id, _)| is_offline(*id)),
    };
    let survivor = |replica: &Replica| {
        let members = replica.raft().members();
        let nodes = |set: Vec<ReplicaId>| set.iter().filter_map(|id| Some(members.location(*id)?.node)).collect();
        let clock = match replica.group() {
            META_GROUP => partitions.highest_revision,
            group => partitions.states.get(&group).and_then(|state| state.ticket_clock),
        };
        let parts = partitions.transactions.at_risk(replica.group(), clock.unwrap_or_default());
        Survivor {
            group: replica.group(),
            replica: replica.id(),
            last: replica.log().last().max(replica.applied()),
            is_intact: tamperlock.quarantine(replica.group()).is_none(),
            voters: members.voter_sets().into_iter().map(nodes).collect(),
            clock,
            parts: parts.iter().take(PARTS_MAX).copied().collect(),
            has_more_parts: parts.len() > PARTS_MAX,
        }
    };
    groups.all().filter(is_at_risk).map(survivor).collect()
}

pub(crate) fn online_survivors<'a>(cluster: &Cluster, leaders: &'a Leaders, now: u64) -> Online<'a> {
    let nodes = cluster.members().iter().map(|member| member.id).filter(|id| cluster.is_node_online(*id, now));
    nodes.map(|node| (node, leaders.survivors(node, now, OFFLINE_MS))).collect()
}

/// Whether the meta group has ever been recovered, so that it may have lost changes.
pub(crate) fn was_meta_recovered(groups: &Groups) -> bool {
    groups.get(META_GROUP).and_then(Replica::applied).is_some_and(|applied| era(applied.term) > 0)
}

/// The recoveries in which a local replica takes over its group. Those of partitions are listed in the metadata.
#[derive(Default)]
pub(crate) struct Takeovers {
    /// The recovery of the meta group that an operator has requested from this node.
    meta: Option<Takeover>,
}

impl Takeovers {
    /// Makes this node the meta group's only voter. The online members follow it, and the coordinator removes the rest.
    pub(crate) fn recover_meta(
        &mut self,
        cluster: &Cluster,
        leaders: &Leaders,
        lost: &[String],
        now: u64,
    ) -> Result<(), MembersError> {
        let metadata = cluster.metadata().filter(|metadata| metadata.has_native_records()).ok_or_else(no_partitions)?;
        let online = online_survivors(cluster, leaders, now);
        // This node could not tell the result from an unfinished recovery of the whole cluster.
        if online.len() == 1 && cluster.bootstrap().and_then(Bootstrap::recovered_from).is_some() {
            return Err(precondition_failed("this node is again the only survivor", OFFLINE_RECOVERY));
        }
        let obstacles = cluster.all_obstacles(now).into_iter();
        let abstaining: Vec<_> = obstacles.filter(|(_, it)| it.abstains.contains(&META_GROUP)).map(|it| it.0).collect();
        let (node, survivor) = recovery::choose(metadata, (&online, &abstaining), META_GROUP, lost)?;
        if Some(node) != cluster.my_id() {
            let info = &metadata.nodes[&node].info;
            return Err(precondition_failed(
                format!("the meta group must continue from {}", info.name),
                format!("Run the command on that node, or with --endpoint {}.", info.addr),
            ));
        }
        let replicas = online.keys().map(|node| (InitialCluster::replica(META_GROUP, *node), *node));
        self.meta = Some(Takeover {
            term: next_era(survivor.last.map_or(0, |last| last.term)),
            members: steps::membership(metadata, vec![[survivor.replica].into()], replicas),
            revision: meta_recovery::revisions_end(&online),
        });
        Ok(())
    }

    /// Returns the recovery that this node's replica of a group has been chosen for. It may already be done.
    pub(crate) fn get(&self, cluster: &Cluster, groups: &Groups, group: GroupId) -> Option<Takeover> {
        if group.is_meta() {
            return self.meta.clone();
        }
        let (metadata, me) = cluster.metadata().zip(cluster.my_id())?;
        let (replica, term) = *metadata.recoveries.get(&group)?;
        let members = steps::membership(metadata, vec![[replica].into()], [(replica, me)].into_iter());
        (groups.registered(group) == Some(replica)).then_some(Takeover { term, members, revision: Revision(0) })
    }

    /// Restarts the replicas that have yet to take over their groups.
    pub(crate) fn start(&self, io: &Io, cluster: &Cluster, groups: &mut Groups) {
        let recovering = cluster.metadata().into_iter().flat_map(|metadata| metadata.recoveries.keys().copied());
        for group in Vec::from_iter(recovering.chain([META_GROUP])) {
            if let Some((takeover, replica)) = self.get(cluster, groups, group).zip(groups.get(group))
                && takeover.is_due(replica.log().last().max(replica.applied()))
            {
                tracing::warn!("recovering {group} from this node's replica; later writes of the lost nodes are lost");
                groups.restart(io, group);
            }
        }
    }
}
