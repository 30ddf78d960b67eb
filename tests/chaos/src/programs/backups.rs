//! Takes backups during a round, and compares them with what a watch has observed.

use super::native::record_error;
use super::observations::{Contents, Shared};
use crate::checks::Finding;
use mareedb_client::Client;
use mareedb_client::backup::{self, BackupError};
use mareedb_client::v1::backup_record::Record;
use mareedb_history::check::events;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const INTERVAL: Duration = Duration::from_secs(2);

/// Records the round's keys in each backup. `uses_etcd` selects the key space.
pub(super) async fn take_periodically(shared: Arc<Shared>, client: Client, dir: TempDir, uses_etcd: bool) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        match take(&shared, &client, &dir.path().join("backup"), uses_etcd).await {
            Err(BackupError::Cluster(error)) => record_error(&shared, "backup failed", &error),
            Err(error) => shared.seen().findings.push(Finding::new("BACKUP", error.to_string())),
            Ok(()) => {}
        }
    }
}

async fn take(shared: &Shared, client: &Client, path: &Path, uses_etcd: bool) -> Result<(), BackupError> {
    client.backup(path, None, |_, _| {}).await?;
    let (mut reader, mut contents) = (backup::open(path, None)?, Contents::new());
    while let Some(page) = reader.page()? {
        for record in page.records {
            if let (Some(Record::Item(item)), false) | (Some(Record::EtcdItem(item)), true) = (record.record, uses_etcd)
                && shared.owns(&item.key)
            {
                contents.insert(item.key.into(), (item.mod_revision, item.value.into()));
            }
        }
    }
    match (uses_etcd, reader.moment.etcd) {
        (false, _) => shared.seen().backups.push((reader.moment.revision, contents)),
        (true, Some(etcd)) => shared.seen().backups.push((etcd.revision, contents)),
        (true, None) => shared.seen().findings.push(Finding::new("BACKUP", "the etcd key space is missing")),
    }
    Ok(())
}

/// Returns a key whose state in the backup differs from what the watch observed at `revision`.
pub(super) fn find_mismatch(
    shared: &Shared,
    backup: &Contents,
    watch: &events::Watch,
    revision: u64,
) -> Option<Vec<u8>> {
    let mut expected: Contents =
        backup.iter().filter(|(_, (at, _))| *at <= watch.from).map(|(key, it)| (key.clone(), it.clone())).collect();
    for change in
        watch.changes().take_while(|change| change.revision <= revision).filter(|change| shared.owns(&change.key))
    {
        match &change.value {
            Some(value) => expected.insert(change.key.clone(), (change.revision, value.clone())),
            None => expected.remove(&change.key),
        };
    }
    backup.keys().chain(expected.keys()).find(|key| backup.get(*key) != expected.get(*key)).cloned()
}
