//! Keeps an unfinished import up to date with an etcd that is still in use.

use super::etcd_import::BATCH_BYTES;
use super::upload::Upload;
use crate::{Client, Error, ErrorCode, v1};
use bytes::Bytes;
use mareedb_planted::planted;
use prost::Message;
use v1::etcd_update::Change;
use v1::restore_request::Target;

/// An import whose keys and leases can be overwritten and deleted. The etcd key space serves no requests until it is
/// finished, replaced or abandoned.
pub struct EtcdMirror<'a> {
    upload: Upload<'a>,
    /// The updates to send next.
    batch: Vec<v1::EtcdUpdate>,
    batch_bytes: usize,
}

/// The result of [`Client::stop_etcd_mirror`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MirrorState {
    /// The mirror was finished, and the key space serves requests at this revision.
    Complete(u64),
    /// The key space serves no requests, and no earlier call of [`EtcdMirror::finish`] can change that.
    Unfinished,
    /// The cluster has never had the mirror, or it has been abandoned or replaced.
    Missing,
}

impl Client {
    fn mirror_upload(&self, id: u128) -> Upload<'_> {
        Upload::with_id(&self.connection, Bytes::copy_from_slice(&id.to_be_bytes()), Target::EtcdImport, 1)
    }

    /// Starts an empty mirror, in place of an unfinished import if there is one. With `replace`, it also deletes the
    /// keys, leases and history that the etcd key space has. `id` must differ from that of earlier mirrors.
    ///
    /// # Errors
    /// Returns an [`Error`] if the etcd key space is in use and may not be replaced, or if a request fails.
    pub async fn mirror_etcd(&self, id: u128, replace: bool) -> Result<EtcdMirror<'_>, Error> {
        let mut upload = self.mirror_upload(id);
        upload.replaces = replace;
        upload.begin(Bytes::new()).await?;
        // The dry run of a replacement would not report the progress.
        upload.replaces = false;
        Ok(EtcdMirror { upload, batch: Vec::new(), batch_bytes: 0 })
    }

    /// Settles the outcome of an [`EtcdMirror::finish`] that has had no response, or that may never have been sent.
    ///
    /// RESTORE-5: the last step states the number of updates before it, so one more update makes it ineffective.
    ///
    /// # Errors
    /// Returns an [`Error`] if a request fails. The mirror may then still be finished.
    pub async fn stop_etcd_mirror(&self, id: u128) -> Result<MirrorState, Error> {
        let mut upload = self.mirror_upload(id);
        // No lease has the id 0.
        let no_change = &[v1::EtcdUpdate { change: Some(Change::DeleteLease(0)) }][..];
        planted!(LastStepNotStopped => let no_change = &no_change[..0]);
        let mut is_rejected = false;
        loop {
            match upload.rejoin().await {
                Ok(progress) if progress.whole => return Ok(MirrorState::Complete(progress.revision)),
                Ok(_) if !is_rejected => {}
                Err(error) if error.code() != Some(ErrorCode::PreconditionFailed) => return Err(error),
                _ => return Ok(MirrorState::Missing),
            }
            match upload.update(no_change).await {
                Ok(_) => return Ok(MirrorState::Unfinished),
                // The last step may have come first.
                Err(error) if error.code() == Some(ErrorCode::BadRequest) => is_rejected = true,
                Err(error) => return Err(error),
            }
        }
    }
}

impl EtcdMirror<'_> {
    /// Queues a change that the source has made by `revision`. A lease must precede its keys.
    ///
    /// # Errors
    /// Returns an [`Error`] if a limit is exceeded or a request fails. The mirror must then be started again.
    pub async fn push(&mut self, change: Change, revision: u64) -> Result<(), Error> {
        let update = v1::EtcdUpdate { change: Some(change) };
        if self.is_dirty() && self.batch_bytes + update.encoded_len() > BATCH_BYTES {
            self.flush().await?;
        }
        self.advance_to(revision);
        self.batch_bytes += update.encoded_len();
        self.batch.push(update);
        Ok(())
    }

    fn advance_to(&mut self, revision: u64) {
        let etcd = self.upload.moment.etcd.get_or_insert_default();
        etcd.revision = etcd.revision.max(revision);
    }

    /// Returns whether changes are queued.
    pub fn is_dirty(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Sends the queued changes, and returns the totals of what the cluster has stored.
    ///
    /// # Errors
    /// Returns the same errors as [`EtcdMirror::push`].
    pub async fn flush(&mut self) -> Result<v1::EtcdImportTotals, Error> {
        self.batch_bytes = 0;
        self.upload.update(&std::mem::take(&mut self.batch)).await
    }

    /// Continues after [`Client::stop_etcd_mirror`] has found this mirror unfinished.
    ///
    /// # Errors
    /// Returns an [`Error`] if a request fails.
    pub async fn resume(&mut self) -> Result<(), Error> {
        self.upload.rejoin().await.map(drop)
    }

    /// Completes the import like [`EtcdImport::finish_after`](super::EtcdImport::finish_after).
    ///
    /// # Errors
    /// Returns an [`Error`] if a limit is exceeded or a request fails.
    pub async fn finish(&mut self, revision: u64, last_keys: Option<Vec<Bytes>>) -> Result<u64, Error> {
        self.advance_to(revision);
        if self.is_dirty() {
            self.flush().await?;
        }
        self.upload.finish_after(last_keys).await
    }
}
