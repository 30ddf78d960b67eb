//! Takes backups during and after a round, and compares them with what a watch or a listing has observed.

use super::native::record_error;
use super::observations::{Backup, Contents, Shared};
use crate::checks::{Finding, HEAL_TIMEOUT};
use mareedb_client::Client;
use mareedb_client::backup::{self, BackupError};
use mareedb_client::v1::backup_record::Record;
use mareedb_history::check::events;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(2);

/// Records the round's keys in each backup. `uses_etcd` selects the key space.
pub(super) async fn take_periodically(shared: Arc<Shared>, client: Client, dir: TempDir, uses_etcd: bool) {
    loop {
        sleep(INTERVAL).await;
        match take(&shared, &client, &dir.path().join("backup"), uses_etcd).await {
            Ok(backup) => shared.seen().backups.push(backup),
            Err(BackupError::Cluster(error)) => record_error(&shared, "backup failed", &error),
            Err(error) => shared.seen().findings.push(Finding::new("BACKUP", error.to_string())),
        }
    }
}

/// Takes a new backup of a healed cluster, which must succeed (LIVE-4). Returns the workload's keys in it.
pub(super) async fn take_final(shared: &Shared, client: &Client, uses_etcd: bool) -> Result<Contents, Finding> {
    let dir = tempfile::tempdir().map_err(Finding::runner)?;
    match take(shared, &client.with_timeout(HEAL_TIMEOUT), &dir.path().join("backup"), uses_etcd).await {
        Ok(Backup { mut contents, .. }) => {
            contents.retain(|key, _| key.starts_with(shared.prefixes[0].as_bytes()));
            Ok(contents)
        }
        Err(error) => {
            Err(Finding::new("LIVE-4", format!("cannot take a backup after the cluster was healed: {error}")))
        }
    }
}

async fn take(shared: &Shared, client: &Client, path: &Path, uses_etcd: bool) -> Result<Backup, BackupError> {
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
    let revision = match (uses_etcd, reader.moment.etcd) {
        (false, _) => reader.moment.revision,
        (true, Some(etcd)) => etcd.revision,
        (true, None) => return Err(std::io::Error::other("the etcd key space is missing").into()),
    };
    Ok(Backup { revision, contents })
}

/// Compares a backup with the earliest watch that covers its revision. Returns `None` if no watch does.
pub(super) fn check(shared: &Shared, backup: &Backup, watches: &[events::Watch]) -> Option<Result<(), Finding>> {
    let revision = backup.revision;
    let watch = watches
        .iter()
        .filter(|watch| shared.covers_all_prefixes(watch) && (watch.from..=watch.progress()).contains(&revision))
        .min_by_key(|watch| watch.from)?;
    Some(find_mismatch(shared, &backup.contents, watch, revision).map_or(Ok(()), |key| {
        let key = key.escape_ascii();
        Err(Finding::new("BACKUP", format!("'{key}' in the backup does not match its state at revision {revision}")))
    }))
}

/// Returns a key whose state in the backup differs from what the watch observed at `revision`.
fn find_mismatch(shared: &Shared, backup: &Contents, watch: &events::Watch, revision: u64) -> Option<Vec<u8>> {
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
    find_difference(backup, &expected)
}

/// Returns a key that is missing from either side, or that has another value or revision.
pub(super) fn find_difference(backup: &Contents, expected: &Contents) -> Option<Vec<u8>> {
    backup.keys().chain(expected.keys()).find(|key| backup.get(*key) != expected.get(*key)).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_compared_with_the_watch_that_covered_its_revision() {
        let shared = Shared::new("round");
        for (from, revision) in [(10, 12), (20, 22)] {
            let change = events::Change { revision, key: b"round/a".into(), value: Some(vec![1]), previous: None };
            shared.add_watch(0, &shared.prefixes, from);
            shared.record_message(0, revision + 1, vec![change]);
        }
        let watches = shared.seen().take_watches();
        let matches = |revision, written_at| {
            let contents = Contents::from([(b"round/a".into(), (written_at, vec![1]))]);
            check(&shared, &Backup { revision, contents }, &watches).map(|result| result.is_ok())
        };
        assert_eq!([matches(13, 12), matches(13, 9)], [Some(true), Some(false)]);
        assert_eq!([matches(23, 22), matches(23, 12)], [Some(true), Some(false)]);
        assert_eq!([matches(15, 12), matches(24, 22)], [None, None]);
    }
}
