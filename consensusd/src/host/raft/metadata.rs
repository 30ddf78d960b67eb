//! This node's cache of the metadata, which is reloaded whenever the meta group applies an entry. The first leader that
//! finds no metadata writes the initial records.

use crate::bootstrap::{Bootstrap, PARTITIONS};
use crate::gateway_replies::Call;
use crate::host::Host;
use crate::host::events::Event;
use crate::members::Metadata;
use crate::replica::Replica;
use crate::rt::sleep;
use crate::storage::log_link::LogLink;
use crate::storage::unexpected_response;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::Txn;
use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest};
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::stable::members::POLICY_RECORD_KEY;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{META_GROUP, NodeId, encode};
use std::sync::Arc;
use std::time::Duration;

/// Id of the first node added to a recovered release 0.1 cluster. No such cluster was formed with this many nodes.
const FIRST_AFTER_RECOVERY: NodeId = NodeId(1_000);
/// Maximum size of one read response.
const PAGE_BYTES: u32 = 256 << 10;

#[derive(Default)]
pub(in crate::host) struct MetadataSync {
    /// The meta group's applied index when the metadata was read, or `None` if it has not been read.
    read_at: Option<u64>,
    /// Whether any read has succeeded. Unlike `read_at`, a write does not reset this.
    was_read: bool,
    is_reading: bool,
    is_writing: bool,
}

impl MetadataSync {
    pub(in crate::host) fn read_at(&self) -> Option<u64> {
        self.read_at
    }

    pub(in crate::host) fn was_read(&self) -> bool {
        self.was_read
    }

    pub(in crate::host) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Whether the metadata was read after entry `index` was applied.
    pub(in crate::host) fn is_current_at(&self, index: u64) -> bool {
        self.read_at.is_some_and(|read_at| read_at >= index)
    }
}

/// Reads all metadata records at a single revision. Waits for index `applied`, because a restarted storaged may briefly
/// be behind.
async fn read_metadata(link: Arc<LogLink>, applied: u64) -> Result<Option<Metadata>, String> {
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

/// Delay after a failed write, for example one that had no quorum.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

impl Host {
    /// Reloads the metadata if the meta group has applied entries since the last read.
    pub(in crate::host) fn refresh_metadata(&mut self) {
        let meta = self.groups.get(META_GROUP);
        // Right after a restart, Raft's own state has no applied entry.
        let Some(applied) = meta.and_then(Replica::applied) else {
            return;
        };
        let applied = applied.index;
        if self.metadata.is_reading || Some(applied) <= self.metadata.read_at {
            return;
        }
        self.metadata.is_reading = true;
        let link = self.link.clone();
        self.events.spawn(async move {
            let metadata = read_metadata(link, applied).await;
            Event::MetadataRead { metadata, applied }
        });
    }

    pub(in crate::host) fn metadata_read(&mut self, metadata: Result<Option<Metadata>, String>, applied: u64) {
        self.metadata.is_reading = false;
        match metadata {
            Ok(metadata) => {
                self.metadata.read_at = Some(applied);
                self.metadata.was_read = true;
                if metadata.is_none() {
                    self.write_initial_metadata();
                }
                // An added node replays the log from the start, when other nodes were members, possibly at the same
                // addresses.
                let me = self.cluster.my_id();
                let metadata = metadata.filter(|metadata| me.is_none_or(|me| metadata.nodes.contains_key(&me)));
                let members = |metadata: Option<&Metadata>| metadata.map(|metadata| metadata.nodes.clone());
                let have_members_changed = members(metadata.as_ref()) != members(self.cluster.metadata());
                self.groups.set_have_records(metadata.as_ref().is_some_and(Metadata::has_native_records));
                let groups = |metadata: Option<&Metadata>| -> Vec<_> {
                    metadata
                        .iter()
                        .flat_map(|metadata| &metadata.partitions)
                        .filter(|(_, record)| !record.is_pending)
                        .map(|(group, _)| *group)
                        .collect()
                };
                let partitions = groups(metadata.as_ref());
                if partitions != groups(self.cluster.metadata()) {
                    self.save_record(NodeRecord { name: PARTITIONS.into(), value: encode(&partitions).into() });
                }
                if self.cluster.set_metadata(metadata) {
                    self.maintenance.expire();
                    self.announcer.build_now();
                    self.partitions.check_now();
                    self.update_etcd_rules();
                }
                if have_members_changed {
                    self.save_members();
                    self.forget_addresses();
                    // Let all nodes show the new members and their lag immediately.
                    self.announcer.ping_now();
                }
                self.save_level();
                self.reconcile_now();
            }
            // A restarting replica briefly serves no reads.
            Err(reason) => tracing::debug!(reason, "failed to read the cluster metadata"),
        }
    }

    /// Writes the initial metadata if this node leads. Release 0.1 nodes apply the records without interpreting them.
    fn write_initial_metadata(&mut self) {
        let meta = self.groups.get(META_GROUP);
        let leads = meta.filter(|meta| meta.raft().leading_term().is_some());
        if let (Some(_), Some(formed)) = (leads, self.cluster.formed()) {
            let mut metadata = Metadata::initial(formed);
            let bootstrap = self.cluster.bootstrap();
            if bootstrap.and_then(Bootstrap::recovered_from).is_some() {
                // RAFT-5: `formed` lists only this node, but its logs may still refer to the lost members.
                metadata.cluster.next_node = metadata.cluster.next_node.max(FIRST_AFTER_RECOVERY);
            }
            let txn = metadata.initial_write();
            self.write_metadata(txn, None);
        }
    }

    /// Writes metadata unless a write is already in progress. `call` is the request that caused the write, if any.
    pub(in crate::host) fn write_metadata(&mut self, txn: Txn, call: Option<Call>) {
        let Some(meta) = self.groups.get(META_GROUP) else {
            return;
        };
        if std::mem::replace(&mut self.metadata.is_writing, true) {
            return;
        }
        let proposals = meta.proposals().clone();
        self.events.spawn(async move {
            let written = proposals.write(txn).await;
            // Also back off after a failed comparison. If this node reads wrong metadata, the next one fails too.
            if written != Ok(true) {
                tracing::debug!(?written, "failed to write the cluster metadata");
                sleep(WRITE_PAUSE).await;
            }
            let call = call.filter(|_| written == Ok(true));
            Event::MetadataWritten(call)
        });
    }

    /// Handles the end of a metadata write. `call` is the request whose change was written, if any.
    pub(in crate::host) fn metadata_written(&mut self, call: Option<Call>) {
        self.metadata.is_writing = false;
        if let Some(call) = call {
            self.request_written(call);
        }
        // Whatever the result, reload the metadata. The initial records are written again if there are still none.
        self.metadata.read_at = None;
        self.refresh_metadata();
    }

    /// MEM-6: records the next format level in the data directory before any log uses it.
    pub(in crate::host) fn save_level(&mut self) {
        let Some(level) = self.cluster.metadata().map(|metadata| metadata.cluster.next_level) else {
            return;
        };
        self.save_in_bootstrap(|bootstrap| bootstrap.save_level(level));
    }
}
