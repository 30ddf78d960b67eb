//! Sends the records of one key space to a cluster, as the steps of a restore.
//!
//! Several steps are in flight at a time, as far as the cluster allows it. The cluster applies a step only directly
//! after its predecessor, and skips the records that it has, so a step that has failed can always be sent again.

use crate::connection::random;
use crate::{ApiError, Connection, Error, ErrorCode, Repeat, call, v1};
use bytes::Bytes;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::task::JoinHandle;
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
/// Maximum number of steps in flight, whatever the cluster allows. It bounds the client's memory.
const STEPS_MAX: usize = 8;

/// A step in flight, which is cancelled on drop.
struct Step {
    /// The number of its first record.
    first: u64,
    records: Vec<v1::BackupRecord>,
    response: JoinHandle<Result<v1::RestoreResponse, Error>>,
}

impl Drop for Step {
    fn drop(&mut self) {
        self.response.abort();
    }
}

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
    in_flight: VecDeque<Step>,
    /// Maximum number of steps in flight. It is `None` until the cluster has stated it.
    steps_max: Option<usize>,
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
            in_flight: VecDeque::new(),
            steps_max: None,
        }
    }

    /// Returns an upload with a new id, for an import or for a query. An etcd key space continues at `revision`.
    pub(super) fn without_backup(
        connection: &'a Connection,
        target: Target,
        revision: u64,
    ) -> Result<Upload<'a>, Error> {
        Ok(Upload::with_id(connection, new_id()?, target, revision))
    }

    /// Works like [`Upload::without_backup`], with a given id.
    pub(super) fn with_id(connection: &'a Connection, id: Bytes, target: Target, revision: u64) -> Upload<'a> {
        let etcd = Some(v1::EtcdMoment { revision, data_bytes: 0 });
        Upload::new(connection, &v1::BackupMoment { id, etcd, ..Default::default() }, target)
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

    /// Completes a request with the fields that all steps share.
    fn complete(&self, policy: Bytes, request: v1::RestoreRequest) -> v1::RestoreRequest {
        let has_data = !request.records.is_empty() && request.first != mareedb_api::RESTORE_CHECK;
        let partitions = if has_data { Vec::new() } else { self.layout.clone() };
        let moment = Some(v1::BackupMoment { policy, partitions, ..self.moment.clone() });
        let (target, partition) = (self.target.into(), self.start.clone());
        v1::RestoreRequest { moment, target, partition, replace: self.replaces, awaits_deletion: true, ..request }
    }

    /// Completes a request, and repeats it until it is done.
    async fn execute(&self, policy: Bytes, request: v1::RestoreRequest) -> Result<v1::RestoreResponse, Error> {
        let request = self.complete(policy, request);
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

    /// Requests a dry run, which checks whether the cluster would accept the policy and the records.
    pub(super) async fn check(
        &self,
        policy: Bytes,
        records: &[v1::BackupRecord],
    ) -> Result<v1::RestoreResponse, Error> {
        self.step(policy, mareedb_api::RESTORE_CHECK, records.to_vec(), false).await
    }

    /// Returns what the key space contains.
    pub(super) async fn describe(&self) -> Result<v1::KeySpaceContents, Error> {
        let request = v1::RestoreRequest { first: mareedb_api::RESTORE_CHECK, describe: true, ..Default::default() };
        let contents = self.execute(Bytes::new(), request).await?.contents;
        contents.ok_or_else(|| Error::Other("the node did not describe the key space".into()))
    }

    /// Starts or resumes the restore. ACCESS-4: the policy is sent with this step.
    pub(super) async fn begin(&mut self, policy: Bytes) -> Result<v1::RestoreResponse, Error> {
        let response = self.step(policy, 0, Vec::new(), false).await?;
        self.restored = response.records;
        Ok(response)
    }

    /// Continues an import after the updates that the cluster has, without starting one. Returns its progress.
    pub(super) async fn rejoin(&mut self) -> Result<v1::RestoreResponse, Error> {
        let response = self.check(Bytes::new(), &[]).await?;
        (self.restored, self.offered) = (response.records, response.records);
        Ok(response)
    }

    /// Sends the next records, except those that the cluster already has. They may still be in flight afterwards, and
    /// a later call then reports their failure.
    pub(super) async fn send(&mut self, records: Vec<v1::BackupRecord>) -> Result<(), Error> {
        let (first, steps_max) = (self.offered, self.steps_max.unwrap_or(1));
        self.offered += records.len() as u64;
        if records.is_empty() {
            return Ok(());
        }
        if steps_max == 1 || first < self.restored || records.len() > self.batch_size {
            self.flush().await?;
            return self.send_and_wait(first, &records).await;
        }
        let request = v1::RestoreRequest { first, records: records.clone(), ..Default::default() };
        let (request, connection) = (self.complete(Bytes::new(), request), self.connection.clone());
        let response = tokio::spawn(async move { call!(connection, Repeat::Harmless, backups.restore(request)).await });
        self.in_flight.push_back(Step { first, records, response });
        self.settle(steps_max - 1).await
    }

    /// Waits until the cluster has all records that were sent.
    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        self.settle(0).await
    }

    /// Waits until at most `left` steps are in flight, and repeats those that have failed.
    async fn settle(&mut self, mut left: usize) -> Result<(), Error> {
        while self.in_flight.len() > left
            && let Some(mut step) = self.in_flight.pop_front()
        {
            match (&mut step.response).await.map_err(|error| Error::Other(error.to_string()))? {
                Ok(response) => self.on_restored(step.first + step.records.len() as u64, &response),
                Err(error) => {
                    // Concurrent steps share the bandwidth, so they can time out where a single one does not.
                    if !matches!(error.code(), Some(ErrorCode::BadRequest | ErrorCode::ValueTooLarge)) {
                        self.steps_max = Some(1);
                    }
                    // The later steps fail too, and so would each new one until they have been repeated.
                    left = 0;
                    self.send_and_wait(step.first, &step.records).await?;
                }
            }
        }
        Ok(())
    }

    /// Sends the records from number `first` on that the cluster lacks, one step at a time. It has all earlier ones.
    async fn send_and_wait(&mut self, first: u64, records: &[v1::BackupRecord]) -> Result<(), Error> {
        let end = first + records.len() as u64;
        while self.restored < end {
            let missing = usize::try_from(end - self.restored).unwrap_or(usize::MAX);
            let missing = &records[records.len().saturating_sub(missing)..];
            let batch = &missing[..missing.len().min(self.batch_size)];
            match self.step(Bytes::new(), self.restored, batch.to_vec(), false).await {
                // The batch exceeds this cluster's request size limit, so halve it.
                Err(error) if error.code() == Some(ErrorCode::ValueTooLarge) && batch.len() > 1 => {
                    self.batch_size = batch.len() / 2
                }
                response => self.on_restored(self.restored + batch.len() as u64, &response?),
            }
        }
        Ok(())
    }

    /// Records the success of a step whose records end before number `end`.
    fn on_restored(&mut self, end: u64, response: &v1::RestoreResponse) {
        self.restored = self.restored.max(end).max(response.records);
        self.steps_max.get_or_insert((response.steps_max as usize).clamp(1, STEPS_MAX));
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
    pub(super) async fn finish(mut self) -> Result<u64, Error> {
        self.finish_after(None).await
    }

    /// Works like [`Upload::finish`] for an import, and names the keys that its last revision has changed.
    pub(super) async fn finish_after(&mut self, last_keys: Option<Vec<Bytes>>) -> Result<u64, Error> {
        self.flush().await?;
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
