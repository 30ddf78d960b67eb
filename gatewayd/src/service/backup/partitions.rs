//! Backs up a partitioned cluster. Each partition is pinned on a node that has a replica, and all are read at the same
//! revision. The leases and idempotency keys of all partitions come first, followed by the keys. The etcd key
//! space is read like a last partition, but at its own revision.

use super::{BackupService, etcd, layout, to_message};
use crate::auth::ReadConsistency;
use crate::router::{Leader, PartitionRef, local_query_error, outdated, unexpected_response};
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    BackupPoint, LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse,
};
use mareedb_ipc::wire::stable::partition::PARTITIONS_MAX;
use mareedb_ipc::wire::stable::restore::Record;
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, NodeId, RandomId, decode, encode};
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The interval at which to renew the pins of partitions that are waiting to be read.
const PIN_RENEWAL_MS: u64 = 60_000;
/// The timeout of one query to a node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of pins for all partitions and the etcd key space. A client could otherwise name any number of nodes.
const PARTS_MAX: usize = PARTITIONS_MAX + 1;
/// An upper bound on the encoded size of a [`Pinned`].
const PART_BYTES_MAX: usize = 128;

/// The location of a pinned partition. Clients store its encoding with the backup.
#[derive(Serialize, Deserialize)]
struct Pinned {
    group: GroupId,
    epoch: u64,
    node: NodeId,
    moment: BackupPoint,
}

#[derive(Default, Serialize, Deserialize)]
struct Cursor {
    /// Always 0. No cursor of a single partition starts with this byte, so storaged rejects this one without its parts.
    tag: u8,
    /// The position within two passes over the partitions.
    step: usize,
    /// The time at which the pins were last renewed, in Unix milliseconds.
    renewed_ms: u64,
    /// The cursor within the current partition.
    within: Bytes,
}

/// The progress of a partitioned backup, reconstructed from the state that the client sends back.
pub struct Progress {
    parts: Vec<Pinned>,
    cursor: Cursor,
}

impl Progress {
    /// Decodes the pinned partitions and a cursor. Returns `None` if they are invalid.
    pub fn decode(parts: &[u8], cursor: &[u8]) -> Option<Progress> {
        if parts.len() > PARTS_MAX * PART_BYTES_MAX {
            return None;
        }
        let parts: Vec<Pinned> = decode(parts).ok()?;
        let cursor = if cursor.is_empty() { Cursor::default() } else { decode(cursor).ok()? };
        (parts.len() <= PARTS_MAX && cursor.step < 2 * parts.len()).then_some(Progress { parts, cursor })
    }

    fn part(&self) -> &Pinned {
        &self.parts[self.cursor.step % self.parts.len()]
    }

    /// Advances past a page of the current partition, whose own cursor is now `next`. Returns the new cursor, or `None`
    /// if the backup is complete.
    pub fn advance(&mut self, next: Option<Bytes>) -> Option<Bytes> {
        let (count, cursor) = (self.parts.len(), &mut self.cursor);
        let are_keys = |step| step >= count || count == 1;
        match next.filter(|next| are_keys(cursor.step) || !next.starts_with(b"d")) {
            Some(next) => cursor.within = next,
            None if cursor.step == 2 * count - 1 || count == 1 => return None,
            None => {
                cursor.step += 1;
                cursor.within = Bytes::from_static(if are_keys(cursor.step) { b"d" } else { b"" });
            }
        }
        Some(encode(cursor).into())
    }
}

/// The pinned state of a whole backup.
pub(super) struct Pins {
    pub(super) native: BackupPoint,
    pub(super) etcd: Option<v1::EtcdMoment>,
    /// The encoded locations of the pins, or empty if there is only one, on this node.
    pub(super) parts: Bytes,
    pub(super) partitions: Vec<v1::BackupPartition>,
    pub(super) etcd_missing: bool,
}

impl BackupService {
    /// Pins all partitions, and the etcd key space if the cluster has one that the backup must include.
    pub(super) async fn pin_parts(
        &self,
        has_etcd: bool,
        request: &v1::BeginBackupRequest,
        deadline: Instant,
    ) -> Result<Pins, ApiError> {
        let backup = RandomId::generate();
        let (list, view) = crate::service::partitions::list_with_view(&self.router)?;
        // A quarantined replica leads only if no other can.
        let has_intact_leader = |it: &v1::PartitionStatus| {
            let leader = view.member_named(it.leader.as_ref()?)?;
            Some(!self.router.is_quarantined(leader.id, GroupId(it.id.try_into().ok()?)))
        };
        let is_missing = |it: &v1::PartitionStatus| request.partial && has_intact_leader(it) != Some(true);
        let etcd_missing = list.etcd.as_ref().is_some_and(is_missing);
        let included = list.partitions.iter().filter(|it| !is_missing(it));
        let all: Vec<_> = included.map(|it| (it.start.clone(), it.end.clone())).collect();
        if all.is_empty() {
            return Err(ApiError::new(ErrorCode::NoQuorum, "no partition has a leader"));
        }
        let revision = self.router.common_revision(&all, deadline).await?;
        let pin = |part: PartitionRef, min_index| async move {
            // The revision is closed. If the partition's clock is lower, it has no write between the two (PART-10).
            let latest = self.router.status_of(&part, ReadConsistency::Linearizable, deadline).await?.revision;
            let revision = if self.router.is_partitioned() { revision.min(latest) } else { revision };
            let (group, epoch) = (part.group, part.range.epoch);
            let node = match self.router.leader_of(group) {
                Ok(Leader::Remote(leader, _)) if self.router.lacks_data_of(group) => leader,
                _ => self.router.node_for(group).ok_or_else(outdated)?,
            };
            let local_query =
                LocalQuery { group, epoch, min_index, kind: LocalQueryKind::PinBackup { backup, revision } };
            match self.router.query_node(node, local_query, false, deadline.min(Instant::now() + QUERY_TIMEOUT)).await {
                Ok(LocalQueryResponse::BeginBackup(moment)) => Ok(Pinned { group, epoch, node, moment }),
                Ok(_) => Err(unexpected_response()),
                Err(LocalQueryError::Read(
                    ReadError::WrongEpoch { .. } | ReadError::NotApplied | ReadError::NoReplica(_),
                )) => Err(outdated()),
                Err(error) => Err(local_query_error(error)),
            }
        };
        let mut parts = self.router.for_each_partition(&all, deadline, |part| pin(part, 0)).await?;
        if parts.len() != all.len() {
            return Err(outdated());
        }
        let data_bytes = parts.iter().map(|part| part.moment.data_bytes).sum();
        let describe = |it: &v1::PartitionStatus| {
            let pinned = parts.iter().find(|part| u64::from(part.group.0) == it.id);
            layout::describe(&list, it, pinned.map(|part| part.moment.data_bytes))
        };

        let is_plain = list.partitions.len() == 1 && list.replication_factor.is_none();
        let partitions = list.partitions.iter().filter(|_| !is_plain).map(describe).collect();
        let mut etcd = None;
        // This is decided after the native pins, so that a restore that has just completed is included as a whole.
        if has_etcd && !etcd_missing && self.includes_etcd(request.supports_etcd, deadline).await? {
            // LIN-1: storaged cannot check this pin against `revision`, so only the index excludes a replica that
            // has just restarted and is replaying its log.
            let min_index = self.router.await_read_index(ETCD_GROUP, deadline).await?;
            planted!(EtcdPinnedEarly => let min_index = 0);
            let part = pin(PartitionRef::etcd(), min_index).await.map_err(etcd::pin_error)?;
            etcd = Some(v1::EtcdMoment { revision: part.moment.revision.0, data_bytes: part.moment.data_bytes });
            parts.push(part);
        }
        Ok(Pins {
            native: BackupPoint { pin: backup, revision, clock_ms: 0, data_bytes },
            etcd,
            parts: encode(&parts).into(),
            partitions,
            etcd_missing,
        })
    }

    /// Returns the next records and, unless they are the last ones, the cursor that follows them.
    pub(super) async fn read_parts(
        &self,
        parts: &[u8],
        cursor: &[u8],
        deadline: Instant,
    ) -> Result<v1::BackupPage, ApiError> {
        let mut progress = Progress::decode(parts, cursor).ok_or_else(|| {
            ApiError::bad_request("invalid moment or cursor: send the values returned for this backup unchanged")
        })?;
        if wall_ms().abs_diff(progress.cursor.renewed_ms) > PIN_RENEWAL_MS {
            self.renew_pins(&progress.parts).await;
            progress.cursor.renewed_ms = wall_ms();
        }
        let (records, next) = self.read_part(progress.part(), &progress.cursor.within, deadline).await?;
        let is_etcd = progress.part().group.is_etcd();
        let records = records.into_iter().map(|record| to_message(record, is_etcd)).collect();
        let start = self.router.view().and_then(|view| Some(view.group(progress.part().group)?.range.start.clone()));
        let partition = start.ok_or_else(|| self.router.not_ready())?;
        Ok(v1::BackupPage { records, partition, next: progress.advance(next) })
    }

    async fn renew_pins(&self, parts: &[Pinned]) {
        let (nodes, until): (BTreeSet<NodeId>, _) =
            (parts.iter().map(|part| part.node).collect(), Instant::now() + QUERY_TIMEOUT / 4);
        let local_query = LocalQuery {
            group: parts[0].group,
            epoch: 0,
            min_index: 0,
            kind: LocalQueryKind::KeepBackup { backup: parts[0].moment.pin },
        };
        // Errors are ignored, because a lost pin is detected when it is read.
        let requests: Vec<_> =
            nodes.into_iter().map(|node| self.router.query_node(node, local_query.clone(), false, until)).collect();
        futures::future::join_all(requests).await;
    }

    /// Reads a page from the pinned replica or, if its node does not respond, from the history of another replica.
    async fn read_part(
        &self,
        part: &Pinned,
        cursor: &Bytes,
        deadline: Instant,
    ) -> Result<(Vec<Record>, Option<Bytes>), ApiError> {
        let query = LocalQueryKind::Backup { point: part.moment, cursor: cursor.clone() };
        let local_query = LocalQuery { group: part.group, epoch: part.epoch, min_index: 0, kind: query };
        let mut error =
            ApiError::new(ErrorCode::NotReady, format!("no replica of partition {} is reachable", part.group.0))
                .with_remedy("Start the members that are down (see maree-db-cli cluster status), then retry.");
        let mut pinned_node_may_respond =
            self.router.view().is_some_and(|view| view.members.iter().any(|it| it.id == part.node && it.online));
        for node in [Some(part.node), self.router.node_for(part.group)].into_iter().flatten() {
            match self
                .router
                .query_node(node, local_query.clone(), false, deadline.min(Instant::now() + QUERY_TIMEOUT))
                .await
            {
                Ok(LocalQueryResponse::Backup(records, next)) => return Ok((records, next)),
                Ok(_) => return Err(unexpected_response()),
                // The pinned node has data that this replica does not, and it may respond to a retry.
                Err(LocalQueryError::PinLost | LocalQueryError::Read(ReadError::Compacted { .. }))
                    if node != part.node && pinned_node_may_respond => {}
                Err(reason) => {
                    pinned_node_may_respond &= matches!(reason, LocalQueryError::Read(ReadError::NotApplied));
                    error = local_query_error(reason);
                }
            }
        }
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view, status_at};
    use mareedb_config::Config;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::gateway::FromConsensus;

    #[test]
    fn a_backup_has_no_more_parts_than_a_cluster_can_have() {
        let moment = BackupPoint { pin: RandomId(!0), revision: Revision(!0), clock_ms: !0, data_bytes: !0 };
        let is_valid = |count: usize| {
            let part = |_| Pinned { group: GroupId(!0), epoch: !0, node: NodeId(!0), moment };
            Progress::decode(&encode(&(0..count).map(part).collect::<Vec<_>>()), b"").is_some()
        };
        assert_eq!([PARTS_MAX, PARTS_MAX + 1].map(is_valid), [true, false]);
    }

    #[tokio::test]
    async fn lin_1_a_backup_does_not_pin_a_replica_that_is_replaying_its_log() {
        let mut node = TestNode::new(Config::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let backups = node.services.backups.clone();
        let request = v1::BeginBackupRequest { supports_etcd: true, ..Default::default() };
        let pins = node.serve_queries(backups.pin_parts(true, &request, later()), |_, query| {
            let status = status_at(if query.group.is_etcd() && query.min_index == 0 { 5 } else { 9 });
            let point = BackupPoint { pin: RandomId(1), revision: status.revision, clock_ms: 0, data_bytes: 0 };
            Ok(match query.kind {
                LocalQueryKind::PinBackup { .. } => LocalQueryResponse::BeginBackup(point),
                _ => LocalQueryResponse::Status(status),
            })
        });
        assert_eq!(pins.await.unwrap().etcd.unwrap().revision, 9);
    }
}
