//! This node's cache of the metadata, which is reloaded whenever the meta group applies an entry. The first leader that
//! finds no metadata writes the initial records.

use crate::bootstrap::{Bootstrap, PARTITIONS};
use crate::gateway_replies::Call;
use crate::host::cluster::Cluster;
use crate::host::events::RaftEvent;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::timer::Schedule;
use crate::members::Metadata;
use crate::replica::Replica;
use crate::rt::sleep;
use crate::storage::log_link::LogLink;
use crate::storage::unexpected_response;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::Txn;
use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest};
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::stable::members::{INITIAL_POLICY, POLICY_RECORD_KEY};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{META_GROUP, NodeId, encode};
use std::sync::Arc;
use std::time::Duration;

/// Id of the first node added to a recovered release 0.1 cluster. No such cluster was formed with this many nodes.
const FIRST_AFTER_RECOVERY: NodeId = NodeId(1_000);
/// Maximum size of one read response.
const PAGE_BYTES: u32 = 256 << 10;
/// Delay after a failed write, for example one that had no quorum.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

/// Reads all metadata records at a single revision. Waits for index `applied`, because a restarted storaged may briefly
/// be behind.
pub(super) async fn read_metadata(link: Arc<LogLink>, applied: u64) -> Result<Option<Metadata>, String> {
    let mut items = Vec::new();
    // Skip the audit records, which sort before this key and which only gateways read.
    let (mut start, mut revision) = (Bytes::from(POLICY_RECORD_KEY), None);
    loop {
        let request = ReadRequest {
            group: META_GROUP,
            epoch: 0,
            min_index: applied,
            query: Query::Range {
                start,
                end: Bytes::new(),
                limit: u32::MAX,
                max_bytes: PAGE_BYTES,
                revision,
                keys_only: false,
            },
        };
        let page = match link.request(StorageRequest::Read(request)).await {
            StorageResponse::Read(Ok(page)) => page,
            StorageResponse::Read(Err(error)) => return Err(error.to_string()),
            other => return Err(unexpected_response(&other)),
        };
        revision = Some(page.revision);
        items.extend(page.items);
        let last = items.last().filter(|_| page.more);
        let Some(last) = last else { break };
        start = [&last.key[..], &[0]].concat().into();
    }
    let pairs = items.iter().map(|item| (&item.key, &item.value));
    Metadata::read(pairs).map_err(|error| error.to_string())
}

#[derive(Default)]
pub(crate) struct MetadataSync {
    /// The meta group's applied index when the metadata was read, or `None` if it has not been read.
    read_at: Option<u64>,
    /// Whether any read has succeeded. Unlike `read_at`, a write does not reset this.
    was_read: bool,
    is_reading: bool,
    is_writing: bool,
}

impl MetadataSync {
    pub(super) fn read_at(&self) -> Option<u64> {
        self.read_at
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Whether the metadata includes all changes up to entry `index` of the meta group.
    pub(super) fn is_current_at(&self, meta: &Replica, index: u64) -> bool {
        self.read_at.is_some_and(|read_at| meta.unchanged().is_current(read_at, index))
    }

    /// Shows in `view` whether the metadata is absent or has just not been read.
    pub(crate) fn complete_view(&self, cluster: &Cluster, view: &mut ClusterView) {
        if self.read_at.is_some() && cluster.bootstrap().is_some_and(Bootstrap::predates_minimum_level) {
            // Release 0.1 had neither records nor users. ACCESS-13: the policy of any other cluster is just unknown.
            view.access.get_or_insert_default();
        }
        // A new cluster has no records, whereas an added node has yet to receive them.
        view.has_metadata |= self.was_read && !view.is_missing_data;
    }

    /// Reloads the metadata if the meta group has applied entries since the last read.
    pub(super) fn refresh(&mut self, io: &Io, groups: &Groups) {
        let meta = groups.get(META_GROUP);
        // Right after a restart, Raft's own state has no applied entry.
        let Some(applied) = meta.and_then(Replica::applied) else {
            return;
        };
        let applied = applied.index;
        if self.is_reading || Some(applied) <= self.read_at {
            return;
        }
        self.is_reading = true;
        let link = io.link.clone();
        io.events.spawn(async move {
            let metadata = Box::new(read_metadata(link, applied).await);
            RaftEvent::MetadataRead { metadata, applied }
        });
    }

    /// Handles the result of a read, and returns whether the metadata has changed.
    pub(super) fn read_finished(
        &mut self,
        io: &Io,
        cluster: &mut Cluster,
        groups: &mut Groups,
        schedule: &mut Schedule,
        metadata: Result<Option<Metadata>, String>,
        applied: u64,
    ) -> bool {
        self.is_reading = false;
        // A restarting replica briefly serves no reads.
        let Ok(metadata) =
            metadata.inspect_err(|reason| tracing::debug!(reason, "failed to read the cluster metadata"))
        else {
            return false;
        };
        self.read_at = Some(applied);
        self.was_read = true;
        if metadata.is_none() {
            self.write_initial_metadata(io, cluster, groups);
        }
        // An added node replays the log from the start, when other nodes were members, possibly at the same
        // addresses.
        let me = cluster.my_id();
        let metadata = metadata.filter(|metadata| me.is_none_or(|me| metadata.nodes.contains_key(&me)));
        let members = |metadata: Option<&Metadata>| metadata.map(|metadata| metadata.nodes.clone());
        let have_members_changed = members(metadata.as_ref()) != members(cluster.metadata());
        groups.set_have_records(metadata.as_ref().is_some_and(Metadata::has_native_records));
        let partitions_of = |metadata: Option<&Metadata>| -> Vec<_> {
            metadata
                .iter()
                .flat_map(|metadata| &metadata.partitions)
                .filter(|(_, record)| !record.is_pending)
                .map(|(group, _)| *group)
                .collect()
        };
        let partitions = partitions_of(metadata.as_ref());
        // MIG-1: a waiting node saves nothing. The earlier release has saved both records if it had them.
        let may_save = !cluster.awaits_migration();
        if may_save && partitions != partitions_of(cluster.metadata()) {
            io.save_record(NodeRecord { name: PARTITIONS.into(), value: encode(&partitions).into() });
        }
        let has_changed = cluster.set_metadata(metadata);
        if has_changed {
            schedule.maintenance.expire();
            schedule.view.expire();
        }
        if have_members_changed {
            if may_save {
                cluster.save_members();
            }
            cluster.forget_addresses();
            // Let all nodes show the new members and their lag immediately.
            schedule.ping.expire();
        }
        cluster.save_level();
        schedule.reconcile.expire();
        has_changed
    }

    /// Writes the initial metadata if this node leads. The data of release 0.1 has none either.
    fn write_initial_metadata(&mut self, io: &Io, cluster: &Cluster, groups: &Groups) {
        let meta = groups.get(META_GROUP);
        let leads = meta.filter(|meta| meta.raft().leading_term().is_some());
        if let (Some(_), Some(formed)) = (leads, cluster.formed()) {
            let mut metadata = Metadata::initial(formed);
            let bootstrap = cluster.bootstrap();
            if bootstrap.and_then(Bootstrap::recovered_from).is_some() {
                // RAFT-5: `formed` lists only this node, but its logs may still refer to the lost members.
                metadata.cluster.next_node = metadata.cluster.next_node.max(FIRST_AFTER_RECOVERY);
            }
            if bootstrap.is_some_and(Bootstrap::is_secure_by_default) && !io.config.security.open {
                metadata.policy = INITIAL_POLICY.into();
            }
            let txn = metadata.initial_write();
            self.write(io, groups, txn, None);
        }
    }

    /// Writes metadata unless a write is already in progress. `call` is the request that caused the write, if any.
    pub(super) fn write(&mut self, io: &Io, groups: &Groups, txn: Txn, call: Option<Call>) {
        let Some(meta) = groups.get(META_GROUP) else {
            return;
        };
        if std::mem::replace(&mut self.is_writing, true) {
            return;
        }
        let proposals = meta.proposals().clone();
        io.events.spawn(async move {
            let written = proposals.write(txn).await;
            // Also back off after a failed comparison. If this node reads wrong metadata, the next one fails too.
            if written != Ok(true) {
                tracing::debug!(?written, "failed to write the cluster metadata");
                sleep(WRITE_PAUSE).await;
            }
            let call = call.filter(|_| written == Ok(true));
            RaftEvent::MetadataWritten(call)
        });
    }

    /// Handles the end of a metadata write.
    pub(super) fn write_finished(&mut self, io: &Io, groups: &Groups) {
        self.is_writing = false;
        // Whatever the result, reload the metadata. The initial records are written again if there are still none.
        self.read_at = None;
        self.refresh(io, groups);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::main_loop::tests::first_member;
    use crate::host::node::Node;
    use crate::testing::formed;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::RandomId;

    /// An added node replays the log from the start, when a different node had a current member's address.
    #[tokio::test]
    async fn added_node_ignores_metadata_from_before_it_joined() {
        let node = NodeInProcess::small("{}");
        let Node { io, mut cluster, mut schedule, .. } = first_member(&node);
        let (mut sync, mut groups) = (MetadataSync::default(), Groups::default());
        let mut metadata = Metadata::initial(&formed());
        metadata.nodes.remove(&NodeId(1));
        metadata.nodes.get_mut(&NodeId(2)).unwrap().info.incarnation = RandomId(99);
        sync.read_finished(&io, &mut cluster, &mut groups, &mut schedule, Ok(Some(metadata.clone())), 1);
        assert_eq!(cluster.members(), formed().members);
        let own = Metadata::initial(&formed()).nodes[&NodeId(1)].clone();
        metadata.nodes.insert(NodeId(1), own);
        sync.read_finished(&io, &mut cluster, &mut groups, &mut schedule, Ok(Some(metadata.clone())), 2);
        assert_eq!(cluster.members(), metadata.members());
    }
}
