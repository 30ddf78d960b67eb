//! Repairs the partitions after `recover` (REC-3). The survivor completes interrupted splits, and then rewrites the
//! partition records to match its replicas.
//!
//! Each of the survivor's logs ends at a different point in time. The metadata may therefore be older or newer than the
//! partitions, and a parent may be older than its child.

use super::PartitionStates;
use crate::bootstrap::Bootstrap;
use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::members::{MemberRecord, Metadata, NodeState};
use crate::partitions::{etcd, splits};
use crate::replica::Replica;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, META_GROUP, NodeId};

/// Whether this node has recovered the cluster and the metadata still lists the lost members.
pub(crate) fn is_sole_survivor(cluster: &Cluster, groups: &Groups) -> bool {
    let (Some(metadata), Some(meta)) = (cluster.metadata(), groups.get(META_GROUP)) else {
        return false;
    };
    let is_lost =
        |(id, record): (&NodeId, &MemberRecord)| Some(*id) != cluster.my_id() && record.state == NodeState::Member;
    cluster.bootstrap().and_then(Bootstrap::recovered_from).is_some()
        && meta.raft().members().all().count() == 1
        && metadata.current_nodes().any(is_lost)
}

/// Returns the first local partition that starts inside `parent`, which means that `parent` missed the split. The
/// child has the newer keys.
pub(super) fn child_within<'a>(states: &'a PartitionStates, parent: &PartitionState) -> Option<&'a PartitionState> {
    let range = &parent.range;
    states
        .values()
        .filter(|it| !parent.group.is_etcd() && it.range.start > range.start && range.contains(&it.range.start))
        .min_by_key(|it| &it.range.start)
}

/// The survivor's repair of the metadata.
#[derive(Default)]
pub(crate) struct Repair {
    /// Whether the survivor has logged that it is missing a partition.
    has_logged_gap: bool,
}

impl Repair {
    /// Returns the metadata with the survivor's partitions, or `None` if they are not known yet.
    pub(crate) fn surviving_metadata(
        &mut self,
        groups: &Groups,
        states: &PartitionStates,
        metadata: &Metadata,
        me: NodeId,
    ) -> Option<Metadata> {
        let mut next = metadata.clone();
        let data = || groups.all().filter(|replica| !replica.group().is_meta());
        let has_applied_all = |replica: &Replica| {
            let status = replica.status();
            status.is_leader() && status.applied.is_some_and(|at| at.term == status.term)
        };
        if !data().all(has_applied_all) {
            return None;
        }
        etcd::keep_only(&mut next, me, groups.registered(ETCD_GROUP));
        let native = || data().filter(|replica| !replica.group().is_etcd());
        if !metadata.has_native_records() {
            let first = states.get(&FIRST_DATA_GROUP);
            if native().count() > 1 || first.is_some_and(|it| it.last_split.is_some()) {
                // The first partition completes its split only once it has a record.
                let id = groups.get(FIRST_DATA_GROUP)?.id();
                splits::keep_only(&mut next, me, &[(first?, id)]);
            }
            return Some(next);
        }
        let mut own = Vec::new();
        for replica in native() {
            let state = states.get(&replica.group())?;
            let is_complete =
                !state.is_splitting && state.cloneable_children.iter().all(|child| groups.get(*child).is_some());
            own.push(is_complete.then_some((state, replica.id()))?);
        }
        // The states may predate the most recently applied entries.
        own.sort_by_key(|(state, _)| &state.range.start);
        let ends = own.iter().map(|(state, _)| &state.range.end[..]);
        let starts = own.iter().map(|(state, _)| &state.range.start[..]);
        let none = [&b""[..]];
        let cover_all_keys = none.into_iter().chain(ends).eq(starts.chain(none));
        let has_gap =
            own.windows(2).any(|pair| !pair[0].0.range.end.is_empty() && pair[0].0.range.end < pair[1].0.range.start)
                || own.last().is_some_and(|(last, _)| !last.range.end.is_empty());
        if has_gap && !std::mem::replace(&mut self.has_logged_gap, true) {
            tracing::error!(
                "cannot recover from this node: it is missing a partition that was split off just before it \
                 stopped. Recover another node, or restore a backup"
            );
        }
        cover_all_keys.then(|| splits::keep_only(&mut next, me, &own))?;
        Some(next)
    }
}
