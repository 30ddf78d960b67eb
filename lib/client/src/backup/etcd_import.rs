//! Loads the contents of another etcd into the etcd key space.

use super::Counts;
use super::capacity::count;
use super::upload::Upload;
use crate::{Client, Error, v1};
use bytes::Bytes;
use prost::Message;
use v1::restore_request::Target;

/// Size up to which records are sent together.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// The options of [`Client::import_etcd_with`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ImportOptions {
    /// Only checks that the cluster would accept the data.
    pub dry_run: bool,
    /// Deletes the keys, leases and history that the etcd key space has.
    pub replace: bool,
}

/// An import in progress. The etcd key space serves no requests until it is finished, replaced or abandoned.
pub struct EtcdImport<'a> {
    client: &'a Client,
    upload: Upload<'a>,
    is_dry_run: bool,
    /// The records to send next.
    batch: Vec<v1::BackupRecord>,
    batch_bytes: usize,
    /// The longest key and value of a dry run so far.
    longest: (usize, usize),
    /// What the keys of a dry run would add to the disks.
    addition: v1::Addition,
    counts: Counts,
}

impl Client {
    /// Starts to import an etcd as of `revision`, replacing an unfinished import if there is one. A dry run only checks
    /// that the cluster would accept the data.
    ///
    /// # Errors
    /// Returns an [`Error`] if the cluster has no unused etcd key space or a request fails.
    pub async fn import_etcd(&self, revision: u64, is_dry_run: bool) -> Result<EtcdImport<'_>, Error> {
        self.import_etcd_with(revision, ImportOptions { dry_run: is_dry_run, replace: false }).await
    }

    /// Works like [`Client::import_etcd`], with further options.
    ///
    /// # Errors
    /// Returns an [`Error`] if the etcd key space is in use and may not be replaced, or if a request fails.
    pub async fn import_etcd_with(&self, revision: u64, options: ImportOptions) -> Result<EtcdImport<'_>, Error> {
        let mut upload = Upload::without_backup(&self.connection, Target::EtcdImport, revision)?;
        let is_dry_run = options.dry_run;
        upload.replaces = options.replace;
        upload.check(Bytes::new(), &[]).await?;
        if !is_dry_run {
            upload.begin(Bytes::new()).await?;
        }
        Ok(EtcdImport {
            client: self,
            upload,
            is_dry_run,
            batch: Vec::new(),
            batch_bytes: 0,
            longest: (0, 0),
            addition: v1::Addition { etcd: true, ..Default::default() },
            counts: Counts::default(),
        })
    }
}

impl EtcdImport<'_> {
    /// Adds an etcd lease or key. Leases must precede their keys, because a key without its lease expires immediately.
    ///
    /// # Errors
    /// Returns an [`Error`] if a limit is exceeded or a request fails. The import must then be started again.
    pub async fn add(&mut self, record: v1::BackupRecord) -> Result<(), Error> {
        self.counts.add(std::slice::from_ref(&record));
        if self.is_dry_run {
            return self.check(record).await;
        }
        if self.batch_bytes + record.encoded_len() > BATCH_BYTES {
            self.flush().await?;
        }
        self.batch_bytes += record.encoded_len();
        self.batch.push(record);
        Ok(())
    }

    /// Lets the cluster check a record if its key or value is the longest so far.
    async fn check(&mut self, record: v1::BackupRecord) -> Result<(), Error> {
        let Some(v1::backup_record::Record::EtcdItem(item)) = &record.record else { return Ok(()) };
        count(&mut self.addition, &item.key, &item.value);
        let longest = (self.longest.0.max(item.key.len()), self.longest.1.max(item.value.len()));
        if std::mem::replace(&mut self.longest, longest) != longest {
            self.upload.check(Bytes::new(), &[record]).await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        self.batch_bytes = 0;
        self.upload.send(std::mem::take(&mut self.batch)).await
    }

    /// Returns the totals added so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Completes the import, and returns the revision at which the key space continues. That is `revision`, unless the
    /// import or the key space already has a higher one. A dry run returns `revision`.
    ///
    /// # Errors
    /// Returns an [`Error`] if a limit is exceeded or a request fails.
    pub async fn finish(self, revision: u64) -> Result<u64, Error> {
        self.finish_after(revision, None).await
    }

    /// Works like [`EtcdImport::finish`]. If `last_keys` lists the keys that `revision` has put or deleted, in the
    /// order of their events, a watch can start at that revision. Otherwise it is reported as compacted.
    ///
    /// # Errors
    /// Returns an [`Error`] if a limit is exceeded or a request fails.
    pub async fn finish_after(mut self, revision: u64, last_keys: Option<Vec<Bytes>>) -> Result<u64, Error> {
        let etcd = self.upload.moment.etcd.get_or_insert_default();
        *etcd = v1::EtcdMoment { revision: revision.max(etcd.revision), data_bytes: self.counts.etcd_data_bytes };
        if self.is_dry_run {
            self.upload.check(Bytes::new(), &[]).await?;
            // Even without `replace`, the import takes the place of an unfinished one.
            return self.client.check_import(vec![self.addition], true).await.map(|_| revision);
        }
        self.flush().await?;
        self.upload.finish_after(last_keys).await
    }
}
