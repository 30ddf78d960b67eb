//! Checks before a restore whether the cluster would accept a backup.

use super::capacity::{Additions, count};
use super::file::is_etcd;
use super::upload::Upload;
use super::{Counts, FileError, Reader, Users, open};
use crate::{Client, Error, v1};
use bytes::Bytes;
use prost::Message;
use std::io::Read;
use std::path::Path;
use v1::backup_record::Record;
use v1::restore_request::Target;

/// The properties of a verified backup that determine whether a cluster can accept it.
#[derive(Clone, Debug)]
pub struct Inspected {
    /// The backup's metadata, with the exact total size of its keys and values.
    moment: v1::BackupMoment,
    /// The records with the longest key, the longest value and the largest encoding, each with that length.
    largest: [Option<(usize, v1::BackupRecord)>; 3],
    /// What the partitions and the etcd key space receive.
    additions: Vec<v1::Addition>,
    replaces: bool,
}

impl Inspected {
    /// Makes the checks apply to a restore with [`RestoreOptions::single_partition`](super::RestoreOptions).
    pub fn merge_partitions(&mut self) {
        self.moment.partitions.clear();
    }

    /// Returns the name and minimum value of each setting that a cluster needs to accept this backup.
    pub fn required_settings(&self) -> [(&'static str, u64); 4] {
        let [key, value, record] = self.largest.each_ref().map(|it| it.as_ref().map_or(0, |(bytes, _)| *bytes as u64));
        let largest_partition = self.moment.partitions.iter().map(|it| it.data_bytes).max();
        [
            ("limits.key_bytes_max", key),
            ("limits.value_bytes_max", value),
            ("limits.request_bytes_max", record.max(key + value)),
            ("storage.quota_bytes", largest_partition.unwrap_or(self.moment.data_bytes)),
        ]
    }

    /// Returns the minimum value of `etcd.quota_bytes`, or `None` if the backup has no etcd key space.
    pub fn required_etcd_quota(&self) -> Option<u64> {
        self.moment.etcd.map(|etcd| etcd.data_bytes)
    }
}

/// Verifies a backup like [`super::verify`] and collects the input for [`Client::check_restore`].
///
/// # Errors
/// Returns a [`FileError`] if the backup cannot be read, decrypted or validated.
pub fn inspect(
    path: &Path,
    secret: Option<&[u8]>,
    progress: impl FnMut(&v1::BackupMoment, Counts),
) -> Result<Inspected, FileError> {
    measure(open(path, secret)?, progress)
}

/// Works like [`inspect`] for a restore with [`RestoreOptions::replace`](super::RestoreOptions), which fills the
/// partitions of `replaced` instead of the backup's.
///
/// # Errors
/// Returns a [`FileError`] if the backup cannot be read, decrypted or validated.
pub fn inspect_replacement(
    path: &Path,
    secret: Option<&[u8]>,
    replaced: &v1::KeySpaceContents,
    progress: impl FnMut(&v1::BackupMoment, Counts),
) -> Result<Inspected, FileError> {
    let mut reader = open(path, secret)?;
    let starts = std::iter::once(Bytes::new()).chain(replaced.boundaries.iter().cloned());
    reader.moment.partitions = starts.map(|start| v1::BackupPartition { start, ..Default::default() }).collect();
    Ok(Inspected { replaces: true, ..measure(reader, progress)? })
}

fn measure(
    mut reader: Reader<impl Read>,
    mut progress: impl FnMut(&v1::BackupMoment, Counts),
) -> Result<Inspected, FileError> {
    let mut largest = [None, None, None];
    // The recorded sizes may include keys that a recent split had not swept yet.
    reader.moment.partitions.iter_mut().for_each(|it| it.data_bytes = 0);
    let mut native = Additions::new(reader.moment.partitions.iter().map(|it| it.start.clone()));
    let mut etcd = v1::Addition { etcd: true, ..Default::default() };
    while let Some(page) = reader.page()? {
        for record in &page.records {
            let Some(Record::Item(item) | Record::EtcdItem(item)) = &record.record else { continue };
            match is_etcd(record) {
                true => count(&mut etcd, &item.key, &item.value),
                false => native.add(&item.key, &item.value, 0),
            }
            let upto = reader.moment.partitions.partition_point(|it| it.start <= item.key);
            if let Some(partition) = reader.moment.partitions[..upto].last_mut().filter(|_| !is_etcd(record)) {
                partition.data_bytes += (item.key.len() + item.value.len()) as u64;
            }
            for (known, bytes) in largest.iter_mut().zip([item.key.len(), item.value.len(), record.encoded_len()]) {
                if known.as_ref().is_none_or(|(max_bytes, _)| *max_bytes < bytes) {
                    *known = Some((bytes, record.clone()));
                }
            }
        }
        progress(&reader.moment, reader.counts());
    }
    let data_bytes = reader.counts().data_bytes;
    let additions = native.into_replacement().chain(reader.moment.etcd.map(|_| etcd)).collect();
    Ok(Inspected { moment: v1::BackupMoment { data_bytes, ..reader.moment }, largest, additions, replaces: false })
}

impl Client {
    /// Checks that a backup fits the cluster's limits and quota, without changing anything. A replacement, which
    /// deletes data first, must also fit onto the disks.
    ///
    /// Returns whether a restore would skip the backup's users because the cluster has its own.
    ///
    /// # Errors
    /// Returns an [`Error`] if the cluster would reject the backup or the request fails.
    pub async fn check_restore(&self, backup: &Inspected, users: Users) -> Result<bool, Error> {
        let policy = if users == Users::Restore { backup.moment.policy.clone() } else { Bytes::new() };
        let upload = |target| {
            let mut upload = Upload::new(&self.connection, &backup.moment, target);
            upload.replaces = backup.replaces;
            upload
        };
        if backup.moment.etcd.is_some() {
            upload(Target::Etcd).check(Bytes::new(), &[]).await?;
        }
        for (_, record) in backup.largest.iter().flatten() {
            let target = if is_etcd(record) { Target::Etcd } else { Target::Native };
            upload(target).check(Bytes::new(), std::slice::from_ref(record)).await?;
        }
        let keeps_own_users = upload(Target::Native).check(policy, &[]).await?.keeps_own_users;
        if backup.replaces {
            self.check_import(backup.additions.clone(), true).await?;
        }
        Ok(keeps_own_users)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::Writer;

    #[test]
    fn a_replacement_also_names_the_partitions_that_it_only_empties() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let moment = v1::BackupMoment { id: vec![0; 16].into(), revision: 1, taken_unix_ms: 1, ..Default::default() };
        let mut writer = Writer::new(file.reopen().unwrap(), &moment, None).unwrap();
        writer.page(&v1::BackupPage::default()).unwrap();
        writer.finish().unwrap();
        let replaced = v1::KeySpaceContents { boundaries: vec!["m".into()], ..Default::default() };
        let inspected = inspect_replacement(file.path(), None, &replaced, |_, _| {}).unwrap();
        assert_eq!(Vec::from_iter(inspected.additions.into_iter().map(|it| it.start)), ["", "m"]);
    }
}
