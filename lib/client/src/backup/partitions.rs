//! Distributes the native records of a backup over the partitions of a restore.

use super::upload::Upload;
use crate::{Error, v1};
use bytes::Bytes;
use std::collections::BTreeMap;
use v1::backup_record::Record;

/// The native half of a restore.
pub(super) struct Partitions<'a> {
    /// The uploads of all partitions in key order, each with whether an earlier run has completed it.
    uploads: Vec<(Upload<'a>, bool)>,
    /// The only upload that may have steps in flight. This bounds the memory, and leases arrive before their keys.
    active: usize,
    /// The first keys of the backup's partitions, which may differ from the cluster's.
    sources: Vec<Bytes>,
}

impl<'a> Partitions<'a> {
    /// Resumes the partitions at `boundaries`. Also returns the number of records that they have.
    pub(super) async fn begin(
        first: Upload<'a>,
        boundaries: Vec<Bytes>,
        backup: &v1::BackupMoment,
    ) -> Result<(Partitions<'a>, u64), Error> {
        let (mut all, mut records) = (vec![(first, false)], 0);
        for start in boundaries {
            let mut upload = all[0].0.for_partition(start);
            let progress = upload.begin(Bytes::new()).await?;
            records += progress.records;
            all.push((upload, progress.whole));
        }
        let sources = backup.partitions.iter().map(|it| it.start.clone()).collect();
        Ok((Partitions { uploads: all, active: 0, sources }, records))
    }

    /// Sends the records of a page that was read from the partition that started at `source`.
    pub(super) async fn send(&mut self, source: &[u8], records: Vec<v1::BackupRecord>) -> Result<(), Error> {
        let index_of = |key: &[u8]| self.uploads.partition_point(|(upload, _)| upload.start[..] <= *key) - 1;
        let source_end = self.sources.get(self.sources.partition_point(|start| start[..] <= *source));
        let overlapping_end = self.uploads.partition_point(|(it, _)| source_end.is_none_or(|end| it.start < *end));
        let mut batches: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for record in records {
            let (index, copies_end) = match &record.record {
                Some(Record::Item(item)) => (index_of(&item.key), 0),
                // ONCE-1: a retry may be for any key of the partition that had the record.
                Some(Record::IdempotencyKey(_)) => (index_of(source), overlapping_end),
                Some(Record::Retained(_)) => (0, self.uploads.len()),
                _ => (0, 0),
            };
            (index + 1..copies_end).for_each(|other| batches.entry(other).or_default().push(record.clone()));
            batches.entry(index).or_default().push(record);
        }
        for (index, batch) in batches {
            if index != self.active {
                self.flush().await?;
                self.active = index;
            }
            if let (upload, false) = &mut self.uploads[index] {
                upload.send(batch).await?;
            }
        }
        Ok(())
    }

    /// Waits until the cluster has all records that were sent.
    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        self.uploads[self.active].0.flush().await
    }

    /// Completes all partitions after a [`Partitions::flush`]. The first comes last, so its state is that of the whole
    /// restore.
    pub(super) async fn finish(self) -> Result<(), Error> {
        for (upload, is_complete) in self.uploads.into_iter().rev() {
            if !is_complete {
                upload.finish().await?;
            }
        }
        Ok(())
    }
}
