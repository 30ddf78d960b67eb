//! The rows of the meta group on this node: read again when that has applied something, and written by the first leader that finds none.

use super::Host;
use super::events::Event;
use crate::bootstrap::{Bootstrap, PARTITIONS};
use crate::gateway_replies::Call;
use crate::members::Rows;
use crate::replica::Replica;
use crate::rt::sleep;
use crate::storage::log_link::LogLink;
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::Txn;
use mareedb_ipc::wire::lasting::forwarded::{Query, ReadRequest};
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::lasting::members::POLICY_ROW;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{META_GROUP, NodeId, encode};
use std::sync::Arc;
use std::time::Duration;

/// Id of the first node that is added to a cluster of release 0.1 that was recovered: no such cluster has formed with so many.
const FIRST_AFTER_RECOVERY: NodeId = NodeId(1_000);
/// Bytes of one answer.
const PAGE_BYTES: u32 = 256 << 10;

#[derive(Default)]
pub(super) struct RowWatch {
    /// What the meta group had applied when the rows were read; `None`: they never were.
    read_at: Option<u64>,
    is_reading: bool,
    is_writing: bool,
}

impl RowWatch {
    pub(super) fn read_at(&self) -> Option<u64> {
        self.read_at
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Whether they were read after this entry was applied.
    pub(super) fn are_read_at(&self, index: u64) -> bool {
        self.read_at.is_some_and(|read_at| read_at >= index)
    }
}

/// Reads all rows, at one revision, once `applied` is applied: a restarted storaged may be behind for a moment.
async fn read_rows(link: Arc<LogLink>, applied: u64) -> Result<Option<Rows>, String> {
    let mut items = Vec::new();
    // The acts are before it, and only gateways read them.
    let (mut start, mut revision) = (Bytes::from(POLICY_ROW), None);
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
            StorageAnswer::Read(Ok(page)) => page,
            StorageAnswer::Read(Err(error)) => return Err(error.to_string()),
            other => return Err(format!("storaged answered something else: {other:?}")),
        };
        revision = Some(page.revision);
        items.extend(page.items);
        let last = items.last().filter(|_| page.more);
        let Some(last) = last else { break };
        start = [&last.key[..], &[0]].concat().into();
    }
    let pairs = items.iter().map(|item| (&item.key, &item.value));
    Rows::read(pairs).map_err(|error| error.to_string())
}

/// After a write that failed, for example for want of a majority, the next one waits so long.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

impl Host {
    /// Reads the rows again if the meta group has applied anything since.
    pub(super) fn watch_rows(&mut self) {
        let meta = self.groups.get(META_GROUP);
        // After a restart raft's own state names no applied entry at first.
        let Some(applied) = meta.and_then(Replica::applied) else {
            return;
        };
        let applied = applied.index;
        if self.rows.is_reading || Some(applied) <= self.rows.read_at {
            return;
        }
        self.rows.is_reading = true;
        let link = self.link.clone();
        self.events.spawn(async move {
            let rows = read_rows(link, applied).await;
            Event::RowsRead { rows, applied }
        });
    }

    pub(super) fn rows_read(&mut self, rows: Result<Option<Rows>, String>, applied: u64) {
        self.rows.is_reading = false;
        match rows {
            Ok(rows) => {
                self.rows.read_at = Some(applied);
                if rows.is_none() {
                    self.write_first_rows();
                }
                // A node that was added applies the log from its beginning, when others were members, maybe at the same addresses.
                let me = self.cluster.my_id();
                let rows = rows.filter(|rows| me.is_none_or(|me| rows.nodes.contains_key(&me)));
                let members = |rows: Option<&Rows>| rows.map(|rows| rows.nodes.clone());
                let have_members_changed = members(rows.as_ref()) != members(self.cluster.rows());
                self.groups.set_have_rows(rows.as_ref().is_some_and(|rows| !rows.partitions.is_empty()));
                let groups = |rows: Option<&Rows>| -> Vec<_> {
                    rows.iter()
                        .flat_map(|rows| &rows.partitions)
                        .filter(|(_, row)| !row.is_pending)
                        .map(|(group, _)| *group)
                        .collect()
                };
                let partitions = groups(rows.as_ref());
                if partitions != groups(self.cluster.rows()) {
                    self.save_record(NodeRecord { name: PARTITIONS.into(), value: encode(&partitions).into() });
                }
                if self.cluster.set_rows(rows) {
                    self.maintenance.expire();
                    self.announcer.build_at_once();
                    self.partitions.look_at_once();
                }
                if have_members_changed {
                    self.save_members();
                    self.forget_addresses();
                    // All nodes show the new members with their lags at once.
                    self.announcer.ping_at_once();
                }
                self.save_level();
                self.coordinator_looks_at_once();
            }
            // A replica that restarts serves no reads for a moment.
            Err(why) => tracing::debug!(why, "the rows of the meta group cannot be read"),
        }
    }

    /// Nodes of release 0.1 apply rows without knowing them.
    fn write_first_rows(&mut self) {
        let meta = self.groups.get(META_GROUP);
        let leads = meta.filter(|meta| meta.raft().leading_term().is_some());
        if let (Some(_), Some(formed)) = (leads, self.cluster.formed()) {
            let mut rows = Rows::of(formed);
            let bootstrap = self.cluster.bootstrap();
            if bootstrap.and_then(Bootstrap::recovered_from).is_some() {
                // RAFT-5: `formed` names this node alone, and its logs may still name the lost ones.
                rows.cluster.next_node = rows.cluster.next_node.max(FIRST_AFTER_RECOVERY);
            }
            let txn = rows.first_write();
            self.write_rows(txn, None);
        }
    }

    /// Writes rows, unless that is under way. `call`: who has asked for it.
    pub(super) fn write_rows(&mut self, txn: Txn, call: Option<Call>) {
        let Some(meta) = self.groups.get(META_GROUP) else {
            return;
        };
        if std::mem::replace(&mut self.rows.is_writing, true) {
            return;
        }
        let proposals = meta.proposals().clone();
        self.events.spawn(async move {
            let written = proposals.write(txn).await;
            // Also after a comparison that failed: if this node reads wrong rows, the next one fails, too.
            if written != Ok(true) {
                tracing::debug!(?written, "the rows of the meta group are not written");
                sleep(WRITE_PAUSE).await;
            }
            let call = call.filter(|_| written == Ok(true));
            Event::RowsWritten(call)
        });
    }

    /// `call`: the request whose change is written.
    pub(super) fn rows_written(&mut self, call: Option<Call>) {
        self.rows.is_writing = false;
        if let Some(call) = call {
            self.request_written(call);
        }
        // Whatever became of it: they are read again, and written if there are still none.
        self.rows.read_at = None;
        self.watch_rows();
    }

    /// MEM-6: the data directory names the next level before any log has it.
    pub(super) fn save_level(&mut self) {
        let Some(level) = self.cluster.rows().map(|rows| rows.cluster.next_level) else {
            return;
        };
        self.save_in_bootstrap(|bootstrap| bootstrap.save_level(level));
    }
}
