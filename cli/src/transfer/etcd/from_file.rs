//! Imports one of etcd's snapshot files into the etcd key space (ETCD-11).

use super::accounts::Accounts;
use super::load::{End, Load, Options, key_record, lease_record};
use super::source::Lease;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::progress::Progress;
use crate::streams::{Input, local};
use crate::table::size;
use crate::transfer::snapshot::{Error, Snapshot, records};
use mareedb_client::Connection;
use mareedb_client::backup::{Counts, EtcdImport};
use mareedb_config::bounds::ETCD_TTL_MS_MAX;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::SystemTime;

/// The source may have run on after the snapshot, and its clients must not see a revision twice. A restore skips as
/// many.
const SKIPPED_REVISIONS: u64 = 1_000_000_000;
/// The number of keys whose hashes are held at a time. They fit in a table of 34 MiB.
const REMEMBERED_KEYS: u64 = 1_700_000;
/// The number of keys between two reports of progress.
const STEP_KEYS: u64 = 1_024;

fn rejected(name: &Path, error: &Error) -> Failure {
    let remedy = match error {
        Error::NotSnapshot => {
            "--space etcd needs a file from etcdctl snapshot save; decompress it if necessary. For a backup of \
             Maree-DB, use maree-db-cli restore. For the output of export or backup cat, see docs/backup.md."
        }
        Error::NoChecksum => {
            "Copy the file again. If it is the file member/snap/db of a stopped etcd, add --skip-hash-check."
        }
        Error::Truncated | Error::Damaged(_) => "Copy the file again, or use an earlier snapshot.",
        Error::Io(_) => "Fix the cause, and run the command again.",
    };
    local(name, format!("{error}; nothing was changed\n       {remedy}"))
}

fn to_lease(lease: records::Lease) -> Lease {
    let millis = |seconds: i64| seconds.cast_unsigned().saturating_mul(1000).min(ETCD_TTL_MS_MAX);
    let remaining = if (1..lease.ttl).contains(&lease.remaining_ttl) { lease.remaining_ttl } else { lease.ttl };
    Lease { id: lease.id, ttl_ms: millis(lease.ttl), remaining_ms: millis(remaining) }
}

fn accounts(snapshot: &Snapshot<'_, File>) -> Accounts {
    let text = |name: &Vec<u8>| String::from_utf8_lossy(name).into_owned();
    let permission = |it: &records::Permission| mareedb_api::etcd::Permission {
        perm_type: it.kind,
        key: it.key.clone().into(),
        range_end: it.range_end.clone().into(),
    };
    let (users, roles) = (snapshot.users.iter(), snapshot.roles.iter());
    Accounts {
        users: users.map(|user| (text(&user.name), user.roles.iter().map(text).collect())).collect(),
        roles: roles.map(|role| (text(&role.name), role.permissions.iter().map(permission).collect())).collect(),
    }
}

/// Returns the size of a file and the time of its last change.
fn version(input: &Input) -> Result<(u64, SystemTime), Failure> {
    let version = input.file.metadata().and_then(|metadata| Ok((metadata.len(), metadata.modified()?)));
    version.map_err(|error| local(&input.name, error))
}

/// A validated file.
struct Validated<'a> {
    input: &'a Input,
    version: (u64, SystemTime),
    snapshot: Snapshot<'a, File>,
}

impl<'a> Validated<'a> {
    fn open(input: &'a Input, needs_checksum: bool) -> Result<Validated<'a>, Failure> {
        // A running etcd has an exclusive lock on its database. A file system without locks reports another error.
        if matches!(input.file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            let reason = "etcd is using this file; nothing was changed\n       Stop etcd, or save a snapshot with \
                          etcdctl snapshot save.";
            return Err(local(&input.name, reason));
        }
        let (version, mut progress) = (version(input)?, Progress::new());
        let snapshot = Snapshot::open(&input.file, version.0, needs_checksum, &mut |text| progress.show(text));
        Ok(Validated { input, version, snapshot: snapshot.map_err(|error| rejected(&input.name, &error))? })
    }

    /// Adds all leases and keys to an import. `activity` describes that in the progress line.
    async fn add_to(&self, import: &mut EtcdImport<'_>, activity: &str) -> Result<(), Failure> {
        let failed = |error: Error| local(&self.input.name, format!("the file cannot be read again: {error}"));
        for lease in self.snapshot.leases() {
            import.add(lease_record(to_lease(lease.map_err(failed)?))).await.map_err(Failure::rerunnable)?;
        }
        let mut progress = Progress::new();
        for pair in self.snapshot.keys(REMEMBERED_KEYS) {
            import.add(key_record(pair.map_err(failed)?)).await.map_err(Failure::rerunnable)?;
            let Counts { etcd_keys, etcd_data_bytes, .. } = import.counts();
            if etcd_keys.is_multiple_of(STEP_KEYS) {
                progress.show(&format!("{activity}: {etcd_keys} keys, {}", size(etcd_data_bytes)));
                // A dry run rarely waits for the cluster, and would not notice a signal.
                tokio::task::yield_now().await;
            }
        }
        if version(self.input)? != self.version {
            return Err(local(&self.input.name, "the file has changed since it was validated; run the command again"));
        }
        Ok(())
    }
}

/// Runs `import FILE --space etcd`.
pub async fn import_file(
    path: &Path,
    needs_checksum: bool,
    connection: Connection,
    options: Options,
    format: Format,
) -> Result<Exit, Failure> {
    let input = Input::open(path)?;
    let file = Validated::open(&input, needs_checksum)?;
    output::to_stderr(&format!("read {} at revision {}\n", input.name.display(), file.snapshot.revision));
    if file.snapshot.is_protected {
        super::require_closed(&connection, options.allows_open).await?;
    }
    let (load, revision) =
        (Load::prepare(connection, options, format).await?, file.snapshot.revision + SKIPPED_REVISIONS);
    let check = async |import: &mut EtcdImport<'_>| file.add_to(import, "checking the limits").await;
    Box::pin(load.check(revision, check)).await?;
    let fill = async |import: &mut EtcdImport<'_>| {
        file.add_to(import, if load.options.is_dry_run { "checking the limits" } else { "importing" }).await?;
        // No key has changed at that revision, so a watch can start there.
        Ok(End { revision, last_keys: Some(Vec::new()) })
    };
    Box::pin(load.run(revision, fill, &accounts(&file.snapshot))).await
}
