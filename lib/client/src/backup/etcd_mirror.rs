//! Keeps an unfinished import up to date with an etcd that is still in use.

use super::etcd_import::BATCH_BYTES;
use super::upload::Upload;
use crate::{Client, Error, v1};
use bytes::Bytes;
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

impl Client {
    /// Starts an empty mirror, in place of an unfinished import if there is one. With `replace`, it also deletes the
    /// keys, leases and history that the etcd key space has. This needs format level 5.
    ///
    /// # Errors
    /// Returns an [`Error`] if the etcd key space is in use and may not be replaced, or if a request fails.
    pub async fn mirror_etcd(&self, replace: bool) -> Result<EtcdMirror<'_>, Error> {
        let mut upload = Upload::without_backup(&self.connection, Target::EtcdImport, 1)?;
        upload.describe().await?;
        upload.replaces = replace;
        upload.begin(Bytes::new()).await?;
        Ok(EtcdMirror { upload, batch: Vec::new(), batch_bytes: 0 })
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

    /// Completes the import like [`EtcdImport::finish_after`](super::EtcdImport::finish_after).
    ///
    /// # Errors
    /// Returns an [`Error`] if a limit is exceeded or a request fails.
    pub async fn finish(mut self, revision: u64, last_keys: Option<Vec<Bytes>>) -> Result<u64, Error> {
        self.advance_to(revision);
        if self.is_dirty() {
            self.flush().await?;
        }
        self.upload.finish_after(last_keys).await
    }
}
