//! Loads the contents of another etcd into the etcd key space.

use super::Counts;
use super::upload::Upload;
use crate::connection::random;
use crate::{Client, Error, v1};
use bytes::Bytes;
use prost::Message;
use v1::restore_request::Target;

/// Size up to which records are sent together.
const BATCH_BYTES: usize = 1 << 20;

/// An import in progress. The etcd key space serves no requests until it is finished, replaced or abandoned.
pub struct EtcdImport<'a> {
    upload: Upload<'a>,
    is_dry_run: bool,
    /// The records to send next.
    batch: Vec<v1::BackupRecord>,
    batch_bytes: usize,
    /// The longest key and value of a dry run so far.
    longest: (usize, usize),
    counts: Counts,
}

impl Client {
    /// Starts to import an etcd as of `revision`, replacing an unfinished import if there is one. A dry run only checks
    /// that the cluster would accept the data.
    ///
    /// # Errors
    /// Returns an [`Error`] if the cluster has no unused etcd key space or a request fails.
    pub async fn import_etcd(&self, revision: u64, is_dry_run: bool) -> Result<EtcdImport<'_>, Error> {
        let moment = v1::BackupMoment {
            id: Bytes::copy_from_slice(&random::<16>()?),
            etcd: Some(v1::EtcdMoment { revision, data_bytes: 0 }),
            ..v1::BackupMoment::default()
        };
        let mut upload = Upload::new(&self.connection, &moment, Target::EtcdImport);
        upload.check_etcd(&[]).await?;
        if !is_dry_run {
            upload.begin(Bytes::new()).await?;
        }
        Ok(EtcdImport {
            upload,
            is_dry_run,
            batch: Vec::new(),
            batch_bytes: 0,
            longest: (0, 0),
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
        let longest = (self.longest.0.max(item.key.len()), self.longest.1.max(item.value.len()));
        if std::mem::replace(&mut self.longest, longest) != longest {
            self.upload.check_etcd(&[record]).await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        self.batch_bytes = 0;
        self.upload.send(&std::mem::take(&mut self.batch)).await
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
    pub async fn finish(mut self, revision: u64) -> Result<u64, Error> {
        let etcd = self.upload.moment.etcd.get_or_insert_default();
        *etcd = v1::EtcdMoment { revision: revision.max(etcd.revision), data_bytes: self.counts.etcd_data_bytes };
        if self.is_dry_run {
            return self.upload.check_etcd(&[]).await.map(|()| revision);
        }
        self.flush().await?;
        self.upload.finish().await
    }
}
