//! Takes backups during and after a round, and compares them with what a watch or a listing has observed.

use super::native::record_error;
use super::observations::{Backup, Contents, Shared};
use crate::checks::{Finding, HEAL_TIMEOUT};
use mareedb_client::backup::{self, BackupError};
use mareedb_client::v1::backup_record::Record;
use mareedb_client::{Client, ErrorCode};
use mareedb_history::check::events;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The next attempt resumes a backup that has failed, which is possible only for a short time with partitions.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Writes backups to `path`, with a pause before each, and records the round's keys in them.
pub(super) async fn take_periodically(shared: Arc<Shared>, client: Client, path: PathBuf, pause: Duration) {
    loop {
        sleep(pause).await;
        loop {
            match take(&shared, &client, &path).await {
                Ok(backup) => break shared.seen().backups.push(backup),
                Err(BackupError::Cluster(error)) => {
                    shared.seen().backup_errors.push(format!("a backup failed: {error}"));
                    // A node loses the state that it has pinned for a backup when its storaged restarts.
                    if error.code() != Some(ErrorCode::RevisionCompacted) {
                        record_error(&shared, "backup failed", &error);
                    }
                }
                Err(error) => break shared.seen().findings.push(Finding::new("BACKUP", error.to_string())),
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Takes a new backup of a healed cluster, which must succeed (LIVE-4). Returns the workload's keys in it.
pub(super) async fn take_final(shared: &Arc<Shared>, client: &Client, path: &Path) -> Result<Contents, Finding> {
    match take(shared, &client.with_timeout(HEAL_TIMEOUT), path).await {
        Ok(backup) => Ok(backup.into_workload(shared).contents),
        Err(error) => {
            Err(Finding::new("LIVE-4", format!("cannot take a backup after the cluster was healed: {error}")))
        }
    }
}

async fn take(shared: &Arc<Shared>, client: &Client, path: &Path) -> Result<Backup, BackupError> {
    client.backup(path, None, |_, _| {}).await?;
    read(shared, path).await
}

/// Verifies a backup file, and returns the round's keys in it.
pub(super) async fn read(shared: &Arc<Shared>, path: &Path) -> Result<Backup, BackupError> {
    let (shared, mut reader) = (shared.clone(), backup::open(path, None)?);
    let reading = tokio::task::spawn_blocking(move || -> Result<Backup, BackupError> {
        let mut backup = Backup::default();
        while let Some(page) = reader.page()? {
            for record in page.records {
                if let (Some(Record::Item(item)), false) | (Some(Record::EtcdItem(item)), true) =
                    (record.record, shared.uses_etcd)
                    && shared.owns(&item.key)
                {
                    backup.contents.insert(item.key.to_vec(), (item.mod_revision, item.value.to_vec()));
                    backup.versions.insert(item.key.to_vec(), item.version);
                }
            }
        }
        let revision = match (shared.uses_etcd, reader.moment.etcd) {
            (false, _) => reader.moment.revision,
            (true, Some(etcd)) => etcd.revision,
            (true, None) => return Err(std::io::Error::other("the etcd key space is missing").into()),
        };
        Ok(Backup { revision, ..backup })
    });
    reading.await.map_err(std::io::Error::other)?
}

/// Compares a backup with the earliest watch that covers its revision. Returns `None` if no watch does.
pub(super) fn check(shared: &Shared, backup: &Backup, watches: &[events::Watch]) -> Option<Result<(), Finding>> {
    let revision = backup.revision;
    let watch = watches
        .iter()
        .filter(|watch| shared.covers_all_prefixes(watch) && (watch.from..=watch.progress()).contains(&revision))
        .min_by_key(|watch| watch.from)?;
    Some(find_mismatch(shared, &backup.contents, watch, revision).map_or(Ok(()), |difference| {
        Err(Finding::new("BACKUP", format!("the backup does not match the state at revision {revision}: {difference}")))
    }))
}

/// Describes a key whose state in the backup differs from what the watch observed at `revision`.
fn find_mismatch(shared: &Shared, backup: &Contents, watch: &events::Watch, revision: u64) -> Option<String> {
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

/// Describes a key that is missing from either side, or that has another value or revision.
pub(super) fn find_difference(backup: &Contents, other: &Contents) -> Option<String> {
    let key = backup.keys().chain(other.keys()).find(|key| backup.get(*key) != other.get(*key))?;
    let state = |contents: &Contents| match contents.get(key) {
        Some((revision, value)) => format!("'{}' from revision {revision}", value.escape_ascii()),
        None => "absent".to_owned(),
    };
    Some(format!("'{}' is {} in the backup, but {} otherwise", key.escape_ascii(), state(backup), state(other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_added_or_changed_key_is_a_difference() {
        let one = |revision, value: &str| Contents::from([(b"a".into(), (revision, value.into()))]);
        assert_eq!(find_difference(&one(1, "x"), &one(1, "x")), None);
        for other in [Contents::new(), one(2, "x"), one(1, "y")] {
            assert!(find_difference(&one(1, "x"), &other).is_some() && find_difference(&other, &one(1, "x")).is_some());
        }
    }

    #[test]
    fn a_backup_is_compared_with_the_watch_that_covered_its_revision() {
        let shared = Shared::new("round", false);
        for (from, revision) in [(10, 12), (20, 22)] {
            let change = events::Change { revision, key: b"round/a".into(), value: Some(vec![1]), previous: None };
            shared.add_watch(0, &shared.prefixes, from);
            shared.record_message(0, revision + 1, vec![change]);
        }
        let watches = shared.seen().take_watches();
        let matches = |revision, written_at| {
            let contents = Contents::from([(b"round/a".into(), (written_at, vec![1]))]);
            check(&shared, &Backup { revision, contents, ..Backup::default() }, &watches).map(|result| result.is_ok())
        };
        assert_eq!([matches(13, 12), matches(13, 9)], [Some(true), Some(false)]);
        assert_eq!([matches(23, 22), matches(23, 12)], [Some(true), Some(false)]);
        assert_eq!([matches(15, 12), matches(24, 22)], [None, None]);
    }
}
