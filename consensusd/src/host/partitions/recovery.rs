//! Partitions after `recover` (REC-3): the survivor ends the splits that it was in the middle of, and the rows become what it has.
//!
//! Each of its logs ends at another moment. So the rows may be older or newer than the partitions, and a parent older than its child.

use crate::bootstrap::Bootstrap;
use crate::host::Host;
use crate::members::{NodeRow, NodeState, Rows};
use crate::partitions::splits;
use crate::replica::Replica;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, META_GROUP, NodeId};

impl Host {
    /// Whether this node has recovered the cluster, and the rows still name the members that are lost.
    pub(crate) fn is_sole_survivor(&self) -> bool {
        let (Some(rows), Some(meta)) = (self.cluster.rows(), self.groups.get(META_GROUP)) else {
            return false;
        };
        let is_lost =
            |(id, row): (&NodeId, &NodeRow)| Some(*id) != self.cluster.my_id() && row.state == NodeState::Member;
        self.cluster.bootstrap().and_then(Bootstrap::recovered_from).is_some()
            && meta.raft().members().all().count() == 1
            && rows.there().any(is_lost)
    }

    /// The children that the survivor has yet to cut, with their parents. They need not have a row.
    pub(crate) fn uncut_children(&self) -> Vec<(GroupId, GroupId)> {
        let states = self.partitions.states.values();
        let cuts = states.flat_map(|state| state.cuts.iter().map(|child| (*child, state.group)));
        cuts.filter(|(child, _)| self.groups.begun(*child).is_none()).collect()
    }

    /// The first partition of the survivor that begins within another one, which has missed that split. The child's keys are the newer ones.
    pub(super) fn child_within(&self, parent: &PartitionState) -> Option<&PartitionState> {
        let range = &parent.range;
        let states = self.partitions.states.values();
        states
            .filter(|it| it.range.start > range.start && range.contains(&it.range.start))
            .min_by_key(|it| &it.range.start)
    }

    /// The rows with the partitions that the survivor has. `None`: they are not known yet.
    pub(crate) fn surviving_rows(&self, rows: &Rows, me: NodeId) -> Option<Rows> {
        let mut next = rows.clone();
        let data = || self.groups.all().filter(|replica| !replica.group().is_meta());
        let has_applied_all = |replica: &Replica| {
            let status = replica.status();
            status.leads() && status.applied.is_some_and(|at| at.term == status.term)
        };
        if !data().all(has_applied_all) {
            return None;
        }
        if rows.partitions.is_empty() {
            let first = self.partitions.state(FIRST_DATA_GROUP);
            if data().count() > 1 || first.is_some_and(|it| it.last_split.is_some()) {
                // Only with a row does the first partition end its split.
                let id = self.groups.get(FIRST_DATA_GROUP)?.id();
                splits::keep_only(&mut next, me, &[(first?, id)]);
            }
            return Some(next);
        }
        let mut own = Vec::new();
        for replica in data() {
            let state = self.partitions.state(replica.group())?;
            let is_whole = !state.is_splitting && state.cuts.iter().all(|child| self.groups.get(*child).is_some());
            own.push(is_whole.then_some((state, replica.id()))?);
        }
        // The states may be from before the last entries were applied.
        own.sort_by_key(|(state, _)| &state.range.start);
        let ends = own.iter().map(|(state, _)| &state.range.end[..]);
        let starts = own.iter().map(|(state, _)| &state.range.start[..]);
        let none = [&b""[..]];
        let cover_all_keys = none.into_iter().chain(ends).eq(starts.chain(none));
        let has_gap =
            own.windows(2).any(|pair| !pair[0].0.range.end.is_empty() && pair[0].0.range.end < pair[1].0.range.start)
                || own.last().is_some_and(|(last, _)| !last.range.end.is_empty());
        if has_gap && !self.partitions.has_told_of_gap.replace(true) {
            tracing::error!(
                "this node lacks a partition that was split off just before it stopped, and cannot go on alone: recover another node, or restore a backup"
            );
        }
        cover_all_keys.then(|| splits::keep_only(&mut next, me, &own))?;
        Some(next)
    }
}
