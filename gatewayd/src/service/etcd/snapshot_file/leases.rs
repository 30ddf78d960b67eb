//! The leases of a snapshot. They have no history, so they are copied from the pinned state of a backup, which also
//! fixes the revision of the keys. The pin is released before anything depends on the client.

use super::output::Output;
use crate::auth::ReadConsistency;
use crate::bolt::Tree;
use crate::limits::memory::Reservation;
use crate::router::unexpected_response;
use crate::service::etcd::replica_keys::{ReplicaKeys, query_deadline};
use crate::service::etcd::{EtcdError, EtcdService};
use bytes::Bytes;
use mareedb_ipc::wire::stable::local_query::{BackupPoint, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::restore::Record;
use mareedb_ipc::wire::{RandomId, Revision};
use prost::encoding::uint64;
use std::sync::Arc;

/// The number of leases for which memory is reserved before they have been counted.
const EXPECTED_LEASES: usize = 4_096;
/// This many records of at most 41 bytes fit in one page.
const LEASES_PER_LEAF: usize = 10;
const LEASES_PER_PART: usize = 1_024 * LEASES_PER_LEAF;
/// The start of a backup's cursor once it has reached the keys.
const KEYS_CURSOR: &[u8] = b"d";

struct Lease {
    id: u64,
    ttl_seconds: u64,
}

impl Lease {
    /// Returns etcd's record. It omits the remaining TTL, as etcd does by default: a server without lease checkpoints
    /// would grant only that remainder at every later renewal.
    fn record(&self) -> ([u8; 8], Vec<u8>) {
        let mut value = Vec::new();
        uint64::encode(1, &self.id, &mut value);
        uint64::encode(2, &self.ttl_seconds, &mut value);
        (self.id.to_be_bytes(), value)
    }
}

/// The leases in the order of their ids, with their memory.
pub(super) struct Leases {
    all: Vec<Lease>,
    _memory: Reservation,
}

impl Leases {
    fn leaves(&self) -> u64 {
        self.all.len().div_ceil(LEASES_PER_LEAF) as u64
    }

    pub(super) fn pages(&self) -> u64 {
        self.leaves() + Tree::pages(self.leaves())
    }

    /// Sends the bucket, and returns its root page.
    pub(super) async fn send(self, output: &mut Output) -> Result<u64, EtcdError> {
        let mut tree = Tree::new(self.leaves());
        for part in self.all.chunks(LEASES_PER_PART) {
            let frame = output.frame().await;
            for leases in part.chunks(LEASES_PER_LEAF) {
                let records = Vec::from_iter(leases.iter().map(Lease::record));
                let page = output.writer.leaf(&records);
                tree.add(&mut output.writer, records[0].0.to_vec(), page);
            }
            output.send(frame).await?;
        }
        Ok(tree.finish(&mut output.writer))
    }
}

impl EtcdService {
    /// Returns the latest keys and their leases. Fails with [`EtcdError::Compacted`] if the pin was lost.
    pub(super) async fn pin_leases(
        self: Arc<Self>,
        fresh: ReadConsistency,
    ) -> Result<(ReplicaKeys, Leases), EtcdError> {
        let mut capacity = EXPECTED_LEASES;
        loop {
            let memory = self.router.memory.sort(capacity * size_of::<Lease>()).await;
            let (service, turn) = (self.clone(), self.snapshot_pin.clone().lock_owned().await);
            // The task releases its pin even if the client cancels the call.
            let task = tokio::spawn(async move {
                let (_turn, point) = (turn, service.pin(fresh).await?);
                let (keys, mut all) = (ReplicaKeys::at(&service, point.revision), Vec::with_capacity(capacity));
                let count = service.read_leases(point, &mut all).await;
                service.release_pin(point).await;
                all.shrink_to_fit();
                memory.shrink_to(size_of_val(&all[..]));
                count.map(|count| (keys, Leases { all, _memory: memory }, count))
            });
            let (keys, leases, count) = task.await.map_err(|_| EtcdError::NoLeader)??;
            if count == leases.all.len() {
                return Ok((keys, leases));
            }
            capacity = count + count / 16;
        }
    }

    async fn pin(&self, fresh: ReadConsistency) -> Result<BackupPoint, EtcdError> {
        // The etcd group is always pinned at its latest revision.
        let query = LocalQueryKind::PinBackup { backup: RandomId::generate(), revision: Revision(0) };
        match self.router.query_etcd(query, fresh, query_deadline()).await? {
            LocalQueryResponse::BeginBackup(point) => Ok(point),
            _ => Err(unexpected_response().into()),
        }
    }

    async fn read_pinned(&self, point: BackupPoint, cursor: Bytes) -> Result<(Vec<Record>, Option<Bytes>), EtcdError> {
        let query = LocalQueryKind::Backup { point, cursor };
        match self.router.query_etcd(query, ReadConsistency::Local, query_deadline()).await? {
            LocalQueryResponse::Backup(records, next) => Ok((records, next)),
            _ => Err(unexpected_response().into()),
        }
    }

    /// Fills `leases` up to its capacity, and returns how many there are in total.
    async fn read_leases(&self, point: BackupPoint, leases: &mut Vec<Lease>) -> Result<usize, EtcdError> {
        let (mut count, mut cursor) = (0, Some(Bytes::new()));
        while let Some(start) = cursor.filter(|cursor| !cursor.starts_with(KEYS_CURSOR)) {
            let _memory = self.router.memory.page().await;
            let (records, next) = self.read_pinned(point, start).await?;
            for record in records {
                let Record::Lease { id, ttl_ms, .. } = record else { continue };
                if leases.len() < leases.capacity() {
                    leases.push(Lease { id, ttl_seconds: ttl_ms.div_ceil(1_000) });
                }
                count += 1;
            }
            cursor = next;
        }
        Ok(count)
    }

    /// Releases a pin by reading its last page. If that fails, storaged releases the pin when it has been idle.
    async fn release_pin(&self, point: BackupPoint) {
        let _memory = self.router.memory.page().await;
        let _ = self.read_pinned(point, [KEYS_CURSOR, &[u8::MAX; 64]].concat().into()).await;
    }
}
