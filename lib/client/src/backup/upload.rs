//! Sends the records of one key space to a cluster, as the steps of a restore.

use crate::connection::random;
use crate::{ApiError, Connection, Error, ErrorCode, Repeat, call, v1};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use v1::restore_request::Target;

pub(super) fn precondition_failed(reason: &str, remedy: &str) -> Error {
    ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(remedy).into()
}

/// Returns the id for a restore that does not resume an earlier one.
pub(super) fn new_id() -> Result<Bytes, Error> {
    Ok(Bytes::copy_from_slice(&random::<16>()?))
}

/// Interval between requests while the cluster creates or places partitions.
const PENDING_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time for which that may make no progress.
const PENDING_TIMEOUT: Duration = Duration::from_secs(120);

/// The restore of one key space, or of one partition.
pub(super) struct Upload<'a> {
    connection: &'a Connection,
    pub(super) moment: v1::BackupMoment,
    target: Target,
    /// The partition's first key.
    pub(super) start: Bytes,
    /// Whether the first step deletes the contents of the key space.
    pub(super) replaces: bool,
    /// The backup's partitions, which only steps without data carry.
    layout: Vec<v1::BackupPartition>,
    /// Number of records that were passed to [`Upload::send`].
    offered: u64,
    /// Number of records that the cluster has, including those from an earlier run.
    restored: u64,
    /// Maximum number of records per step.
    batch_size: usize,
}

impl<'a> Upload<'a> {
    pub(super) fn new(connection: &'a Connection, moment: &v1::BackupMoment, target: Target) -> Upload<'a> {
        let mut moment = v1::BackupMoment { policy: Bytes::new(), parts: Bytes::new(), ..moment.clone() };
        let layout = std::mem::take(&mut moment.partitions);
        Upload {
            connection,
            moment,
            target,
            start: Bytes::new(),
            replaces: false,
            layout,
            offered: 0,
            restored: 0,
            batch_size: usize::MAX,
        }
    }

    /// Returns an upload with a new id, for an import or for a query. An etcd key space continues at `revision`.
    pub(super) fn without_backup(
        connection: &'a Connection,
        target: Target,
        revision: u64,
    ) -> Result<Upload<'a>, Error> {
        let etcd = Some(v1::EtcdMoment { revision, data_bytes: 0 });
        Ok(Upload::new(connection, &v1::BackupMoment { id: new_id()?, etcd, ..Default::default() }, target))
    }

    /// Returns the upload of another partition of the same restore.
    pub(super) fn for_partition(&self, start: Bytes) -> Upload<'a> {
        Upload { start, ..Upload::new(self.connection, &self.moment, self.target) }
    }

    async fn step(
        &self,
        policy: Bytes,
        first: u64,
        records: Vec<v1::BackupRecord>,
        last: bool,
    ) -> Result<v1::RestoreResponse, Error> {
        self.execute(policy, v1::RestoreRequest { first, records, last, ..Default::default() }).await
    }

    /// Completes a request with the fields that all steps share, and repeats it until it is done.
    async fn execute(&self, policy: Bytes, request: v1::RestoreRequest) -> Result<v1::RestoreResponse, Error> {
        let has_data = !request.records.is_empty() && request.first != mareedb_api::RESTORE_CHECK;
        let partitions = if has_data { Vec::new() } else { self.layout.clone() };
        let moment = Some(v1::BackupMoment { policy, partitions, ..self.moment.clone() });
        let (target, partition) = (self.target.into(), self.start.clone());
        let request =
            v1::RestoreRequest { moment, target, partition, replace: self.replaces, awaits_deletion: true, ..request };
        let (mut pending, mut since) = (0, Instant::now());
        while since.elapsed() < PENDING_TIMEOUT {
            let response = call!(self.connection, Repeat::Harmless, backups.restore(request)).await?;
            if response.deleting {
                since = Instant::now();
                continue;
            }
            if response.pending == 0 {
                return Ok(response);
            }
            if response.pending != pending {
                (pending, since) = (response.pending, Instant::now());
            }
            sleep(PENDING_INTERVAL).await;
        }
        let error = ApiError::new(ErrorCode::NotReady, "the backup's partitions were not created and placed in time");
        Err(error.with_remedy("Check maree-db-cli partition list, and run the restore again.").into())
    }

    /// Requests a dry run. Release 0.2.0 rejects its empty record with BAD_REQUEST before it writes anything.
    pub(super) async fn check(
        &self,
        policy: Bytes,
        records: &[v1::BackupRecord],
    ) -> Result<v1::RestoreResponse, Error> {
        let records = records.iter().cloned().chain([v1::BackupRecord::default()]).collect();
        self.step(policy, mareedb_api::RESTORE_CHECK, records, false).await
    }

    /// Requests a dry run for the etcd key space. It must precede the first step, which release 0.2.0 would apply to
    /// the native key space.
    pub(super) async fn check_etcd(&self, records: &[v1::BackupRecord]) -> Result<(), Error> {
        match self.check(Bytes::new(), records).await {
            Err(error) if error.code() == Some(ErrorCode::BadRequest) => Err(precondition_failed(
                &format!("the cluster does not accept the etcd data, and nothing was changed ({error})"),
                "Check that all nodes run a release that has the etcd API.",
            )),
            response => response.map(drop),
        }
    }

    /// Returns what the key space contains. Earlier releases treat the request as a dry run.
    pub(super) async fn describe(&self) -> Result<v1::KeySpaceContents, Error> {
        let (first, records) = (mareedb_api::RESTORE_CHECK, vec![v1::BackupRecord::default()]);
        let request = v1::RestoreRequest { first, records, describe: true, ..Default::default() };
        self.execute(Bytes::new(), request).await?.contents.ok_or_else(|| {
            precondition_failed(
                "the cluster's release can neither replace data nor follow etcd; nothing was changed",
                "Upgrade all nodes, and run maree-db-cli cluster finalize.",
            )
        })
    }

    /// Starts or resumes the restore. ACCESS-4: the policy is sent with this step.
    pub(super) async fn begin(&mut self, policy: Bytes) -> Result<v1::RestoreResponse, Error> {
        let response = self.step(policy, 0, Vec::new(), false).await?;
        self.restored = response.records;
        Ok(response)
    }

    /// Sends the next records, except those that the cluster already has.
    pub(super) async fn send(&mut self, records: &[v1::BackupRecord]) -> Result<(), Error> {
        self.offered += records.len() as u64;
        while self.restored < self.offered {
            let missing = usize::try_from(self.offered - self.restored).unwrap_or(usize::MAX);
            let missing = &records[records.len().saturating_sub(missing)..];
            let batch = &missing[..missing.len().min(self.batch_size)];
            match self.step(Bytes::new(), self.restored, batch.to_vec(), false).await {
                // The batch exceeds this cluster's request size limit, so halve it.
                Err(error) if error.code() == Some(ErrorCode::ValueTooLarge) && batch.len() > 1 => {
                    self.batch_size = batch.len() / 2
                }
                response => self.restored = response?.records.max(self.restored + batch.len() as u64),
            }
        }
        Ok(())
    }

    /// Sends the next updates of an import, and returns its totals.
    pub(super) async fn update(&mut self, mut updates: &[v1::EtcdUpdate]) -> Result<v1::EtcdImportTotals, Error> {
        loop {
            let (batch, rest) = updates.split_at(updates.len().min(self.batch_size));
            let sent = Some(v1::EtcdUpdates { updates: batch.to_vec() });
            let request = v1::RestoreRequest { first: self.restored, updates: sent, ..Default::default() };
            let totals = match self.execute(Bytes::new(), request).await {
                Err(error) if error.code() == Some(ErrorCode::ValueTooLarge) && batch.len() > 1 => {
                    self.batch_size = batch.len() / 2;
                    continue;
                }
                response => response?.totals.ok_or_else(|| Error::Other("the node ignored the updates".into()))?,
            };
            self.restored += batch.len() as u64;
            (self.offered, updates) = (self.restored, rest);
            if updates.is_empty() {
                return Ok(totals);
            }
        }
    }

    /// Completes the restore, after which the key space serves requests. Returns its revision.
    pub(super) async fn finish(self) -> Result<u64, Error> {
        self.finish_after(None).await
    }

    /// Works like [`Upload::finish`] for an import, and names the keys that its last revision has changed.
    pub(super) async fn finish_after(self, last_keys: Option<Vec<Bytes>>) -> Result<u64, Error> {
        let last_keys = last_keys.map(|keys| v1::EtcdRevisionKeys { keys });
        let request = v1::RestoreRequest { first: self.restored, last: true, last_keys, ..Default::default() };
        let finished = self.execute(Bytes::new(), request).await?;
        if !finished.whole || finished.records != self.offered {
            return Err(precondition_failed(
                &format!("another client stopped the restore after {} of {} records", finished.records, self.offered),
                "Empty the data directories, stop other clients, and restore the backup again.",
            ));
        }
        Ok(finished.revision)
    }
}
