//! Sends the records of one key space to a cluster, as the steps of a restore.

use crate::{ApiError, Connection, Error, ErrorCode, Repeat, call, v1};
use bytes::Bytes;
use v1::restore_request::Target;

pub(super) fn precondition_failed(reason: &str, remedy: &str) -> Error {
    ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(remedy).into()
}

/// The restore of one key space.
pub(super) struct Upload<'a> {
    connection: &'a Connection,
    pub(super) moment: v1::BackupMoment,
    target: Target,
    /// Number of records that were passed to [`Upload::send`].
    offered: u64,
    /// Number of records that the cluster has, including those from an earlier run.
    restored: u64,
    /// Maximum number of records per step.
    batch_size: usize,
}

impl<'a> Upload<'a> {
    pub(super) fn new(connection: &'a Connection, moment: &v1::BackupMoment, target: Target) -> Upload<'a> {
        Upload { connection, moment: moment.clone(), target, offered: 0, restored: 0, batch_size: usize::MAX }
    }

    async fn step(
        &self,
        policy: Bytes,
        first: u64,
        records: Vec<v1::BackupRecord>,
        last: bool,
    ) -> Result<v1::RestoreResponse, Error> {
        let moment = Some(v1::BackupMoment { policy, ..self.moment.clone() });
        let request = v1::RestoreRequest { moment, first, records, last, target: self.target.into(), timeout_ms: 0 };
        call!(self.connection, Repeat::Harmless, backups.restore(request)).await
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

    /// Completes the restore, after which the key space serves requests. Returns its revision.
    pub(super) async fn finish(self) -> Result<u64, Error> {
        let finished = self.step(Bytes::new(), self.restored, Vec::new(), true).await?;
        if !finished.whole || finished.records != self.offered {
            return Err(precondition_failed(
                &format!("another client stopped the restore after {} of {} records", finished.records, self.offered),
                "Empty the data directories, stop other clients, and restore the backup again.",
            ));
        }
        Ok(finished.revision)
    }
}
