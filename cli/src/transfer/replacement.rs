//! `import --space native --replace`, which turns its input into a temporary backup and restores that. Clients
//! therefore see either the old keys or all of the new ones (RESTORE-1).

use super::file::{Entries, Entry};
use crate::backup::check_failure;
use crate::connect::with_members;
use crate::failure::Failure;
use crate::output;
use crate::progress::Progress;
use crate::replace::ReplaceOptions;
use crate::streams::{Input, local, temporary_file};
use mareedb_api::v1::restore_request::Target;
use mareedb_api::{ErrorCode, time, v1};
use mareedb_client::Connection;
use mareedb_client::backup::{self, BackupError, FileError, RestoreOptions, Users, Writer};
use prost::Message;
use ring::digest::{SHA256, digest};
use std::collections::HashMap;

/// The number of keys whose hashes are held at a time.
const REMEMBERED_KEYS: usize = 1_700_000;
/// The size at which a page of the backup ends.
const PAGE_BYTES: usize = 512 << 10;

/// An input whose entries have been validated.
pub struct Source<'a> {
    /// Returns the entries from the beginning.
    pub entries: &'a dyn Fn() -> Result<Entries<'a>, (u64, String)>,
    pub total: usize,
    /// Explains an error in a line that was valid before.
    pub changed: &'a dyn Fn((u64, String)) -> Failure,
}

impl Source<'_> {
    /// Returns the numbers of the entries whose key occurs again later, as one bit per entry.
    pub fn superseded(&self) -> Result<Vec<u64>, Failure> {
        superseded(self, REMEMBERED_KEYS).map_err(self.changed)
    }

    /// Returns the entries that are not in a result of [`Source::superseded`].
    pub fn without<'a>(&'a self, superseded: &'a [u64]) -> Result<Entries<'a>, Failure> {
        let numbered = (0..self.total).zip((self.entries)().map_err(self.changed)?);
        let last = numbered.filter(|(number, _)| superseded[number / 64] & (1 << (number % 64)) == 0);
        Ok(Box::new(last.map(|(_, entry)| entry)))
    }
}

/// The keys of a replacement.
#[derive(Default)]
pub struct Counts {
    pub keys: u64,
    pub expired: u64,
}

/// Returns the numbers of the entries whose key occurs again later, as one bit per entry. About `remembered_max` keys
/// are remembered at a time, and the input is read once for each such share.
fn superseded(source: &Source<'_>, remembered_max: usize) -> Result<Vec<u64>, (u64, String)> {
    let mut bits = vec![0_u64; source.total.div_ceil(64)];
    let shares = source.total.div_ceil(remembered_max);
    for share in 0..shares {
        let mut latest = HashMap::<[u8; 16], usize>::new();
        for (number, entry) in (0..source.total).zip((source.entries)()?) {
            let hash = *digest(&SHA256, &entry?.key).as_ref().first_chunk::<16>().expect("a SHA-256 has 32 bytes");
            if u128::from_be_bytes(hash) % shares as u128 == share as u128
                && let Some(earlier) = latest.insert(hash, number)
            {
                bits[earlier / 64] |= 1 << (earlier % 64);
            }
        }
    }
    Ok(bits)
}

/// Converts an entry to a record. Returns `None` if the entry has expired.
fn to_record(entry: &Entry, revision: u64) -> Option<v1::BackupRecord> {
    let v1::op::Put { key, value, ttl_ms, on_expiry, .. } = super::import::to_put(entry)?;
    let item = v1::Item {
        key,
        value,
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        expires_unix_ms: if ttl_ms == 0 { 0 } else { time::of_revision(revision) + ttl_ms },
        on_expiry,
        ..v1::Item::default()
    };
    Some(v1::BackupRecord { record: Some(v1::backup_record::Record::Item(item)), left_ms: ttl_ms })
}

fn temporary_failure(error: FileError) -> Failure {
    local(&std::env::temp_dir(), error)
}

/// Writes the last entry of each key to a temporary backup.
fn write_backup(source: &Source<'_>) -> Result<(Input, Counts), Failure> {
    let (superseded, now_ms) = (source.superseded()?, crate::now_ms());
    // A comparison with the revision of an old key must fail, and no cluster issues the last one of a millisecond.
    let revision = time::last_revision_at(now_ms);
    let moment = v1::BackupMoment { id: vec![0; 16].into(), revision, taken_unix_ms: now_ms, ..Default::default() };
    let mut writer = Writer::new(temporary_file()?, &moment, None).map_err(temporary_failure)?;
    let (mut page, mut bytes, mut counts) = (v1::BackupPage::default(), 0, Counts::default());
    for entry in source.without(&superseded)? {
        let entry = entry.map_err(source.changed)?;
        let Some(record) = to_record(&entry, revision) else {
            counts.expired += 1;
            continue;
        };
        (bytes, counts.keys) = (bytes + record.encoded_len(), counts.keys + 1);
        page.records.push(record);
        if bytes >= PAGE_BYTES {
            writer.page(&std::mem::take(&mut page)).map_err(temporary_failure)?;
            bytes = 0;
        }
    }
    writer.page(&page).map_err(temporary_failure)?;
    let (file, _) = writer.finish().map_err(temporary_failure)?;
    Ok((Input { file, name: std::env::temp_dir() }, counts))
}

/// Replaces all native keys with the entries of `source`. A dry run only checks them, and prints what would be deleted.
pub async fn run(
    connection: Connection,
    source: &Source<'_>,
    replace: ReplaceOptions,
    is_dry_run: bool,
) -> Result<Counts, Failure> {
    let client = with_members(connection).await?;
    let replaced = client.key_space_contents(Target::Native).await.map_err(Failure::rerunnable)?;
    let (file, counts) = write_backup(source)?;
    let path = file.path();
    let inspected = backup::inspect_replacement(&path, None, &replaced, |_, _| {}).map_err(temporary_failure)?;
    replace.announce(&client, &[Target::Native]).await?;
    client.check_restore(&inspected, Users::LeaveOut).await.map_err(|error| check_failure(error, &inspected))?;
    if is_dry_run {
        return Ok(counts);
    }
    replace.confirm()?;
    let mut options = RestoreOptions::default();
    options.replace = true;
    let mut line = Progress::new();
    let progress = |_: &v1::BackupMoment, done: backup::Counts| {
        line.show(&format!("importing: {} of {} keys", done.keys, counts.keys));
    };
    let result = client.restore_with(&path, None, Users::LeaveOut, options, progress).await;
    drop(line);
    match result {
        Ok(_) => Ok(counts),
        Err(BackupError::File(error)) => Err(temporary_failure(error)),
        Err(BackupError::Cluster(error)) => {
            if !matches!(error.code(), Some(ErrorCode::Unauthenticated | ErrorCode::PermissionDenied)) {
                output::to_stderr(
                    "note: the import is incomplete, and the cluster may serve no native keys until you repeat it\n",
                );
            }
            Err(Failure::rerunnable(error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_entry_of_a_key_remains_whatever_the_number_of_passes() {
        let lines = Vec::from_iter((0..100).map(|number| format!("k{},\n", number % 30))).concat();
        let text = format!("key,value\n{lines}");
        let entries = || super::super::file::read(text.as_bytes(), None, None);
        let source = Source { entries: &entries, total: 100, changed: &|(_, reason)| Failure::Local(reason) };
        for remembered_max in [100, 7] {
            assert_eq!(superseded(&source, remembered_max), Ok(vec![u64::MAX, (1 << 6) - 1]));
        }
    }
}
