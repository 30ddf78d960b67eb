//! The `backup` command, and the helpers that it shares with `restore`.

mod restore;

pub use restore::{Restore, check_failure};

use crate::connect::with_members;
use crate::failure::{Exit, Failure};
use crate::kv::bytes_of;
use crate::output::{self, Format, counted};
use crate::process::until_signal;
use crate::progress::Progress;
use crate::streams::{Destination, Input, local, read_input};
use crate::table::size;
use crate::transfer::{Space, json_line};
use clap::{Args, Subcommand};
use mareedb_api::v1::backup_record::Record;
use mareedb_api::{time, v1};
use mareedb_client::backup::{self, BackupError, Counts, FileError, Series, Size, Summary};
use mareedb_client::{Client, Connection};
use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{ErrorKind, IsTerminal};
use std::path::{Path, PathBuf};

/// Minimum length of an encryption secret.
const KEY_BYTES_MIN: usize = 12;
/// Prefix and suffix of the file names generated for backups in a directory.
const NAME_AFFIXES: (&str, &str) = ("mareedb-", ".backup");

/// Encryption option of all commands that write or read a backup.
#[derive(Args)]
struct KeyOption {
    /// File containing the backup's encryption secret: a passphrase or random text.
    #[arg(long, value_name = "FILE", env = "MAREEDB_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
}

impl KeyOption {
    /// Reads the secret, stripping the byte-order mark and surrounding whitespace that editors may add.
    fn secret(&self) -> Result<Option<Vec<u8>>, Failure> {
        let Some(path) = &self.key_file else {
            return Ok(None);
        };
        let bytes = read_input(path)?;
        let secret = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).trim_ascii();
        if secret.len() < KEY_BYTES_MIN {
            return Err(Failure::Usage(format!(
                "{}: the key has {} bytes, but at least {KEY_BYTES_MIN} are required\n       To generate one: head \
                 -c 32 /dev/urandom | base64 > FILE",
                path.display(),
                secret.len()
            )));
        }
        Ok(Some(secret.to_vec()))
    }
}

/// Take a backup.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Backup {
    /// Output file, pipe or directory, or - for standard output. In a directory, the backup gets a timestamped name.
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// After a successful backup to a directory, delete all but the newest N backups of this cluster. The last
    /// one before the data shrank drastically is kept too.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// Leave out the partitions that have no leader, instead of failing. The backup is then marked as partial.
    #[arg(long, conflicts_with = "keep")]
    partial: bool,
    #[command(flatten)]
    key: KeyOption,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Read an entire backup and check its integrity. No cluster is needed.
    Verify(ExistingBackup),
    /// Print the users in a backup, in the format that `auth import` reads.
    Users(ExistingBackup),
    /// Print the keys in a backup as JSON lines. `import` reads those of the native key space.
    Cat {
        #[command(flatten)]
        backup: ExistingBackup,
        /// Print only the keys with this prefix.
        #[arg(long, default_value = "")]
        prefix: OsString,
        /// The key space to print.
        #[arg(long, value_enum, default_value = "native")]
        space: Space,
    },
}

#[derive(Args)]
struct ExistingBackup {
    /// Backup file, or - for standard input.
    file: PathBuf,
    #[command(flatten)]
    key: KeyOption,
}

fn file_failure(path: &Path, error: &FileError) -> Failure {
    let remedy = match error {
        FileError::Io(error) if error.kind() == ErrorKind::ResourceBusy => {
            "Wait until the file is no longer in use, or choose another name."
        }
        FileError::Io(_) => "Check the path and its permissions.",
        FileError::Foreign(_) => "Specify a file written by maree-db-cli backup.",
        FileError::Newer(_) => "Use maree-db-cli from the release that wrote the backup, or from a later one.",
        FileError::CutShort(_) | FileError::Damaged(..) => {
            "Copy the file again from its source, or use an earlier backup."
        }
        FileError::NeedsKey | FileError::WrongKey => "Specify the backup's encryption key with --key-file FILE.",
        FileError::NotEncrypted => "If you trust the file, omit --key-file and unset MAREEDB_BACKUP_KEY_FILE.",
    };
    Failure::Local(format!("{}: {error}\n       {remedy}", path.display()))
}

/// Returns a callback that displays the progress of a backup, verification or restore.
fn progress(activity: &'static str) -> impl FnMut(&v1::BackupMoment, Counts) {
    let mut line = Progress::new();
    move |moment, counts| {
        let (keys, bytes) = (counts.keys + counts.etcd_keys, counts.data_bytes + counts.etcd_data_bytes);
        let total = moment.data_bytes.saturating_add(moment.etcd.map_or(0, |etcd| etcd.data_bytes));
        let percent = (bytes * 100).checked_div(total).unwrap_or(100);
        line.show(&format!("{activity}: {percent} %, {keys} keys, {} of {}", size(bytes), size(total)));
    }
}

/// Describes the keys that a partial backup lacks.
fn missing(moment: &v1::BackupMoment) -> Vec<String> {
    let ends = moment.partitions.iter().skip(1).map(|next| &next.start[..]).chain([&b""[..]]);
    let ranges = moment.partitions.iter().zip(ends).filter(|(it, _)| it.missing);
    let keys = ranges.map(|(it, end)| crate::partition::keys(&it.start, end));
    keys.chain(moment.etcd_missing.then(|| "the etcd key space".into())).collect()
}

/// What a backup holds besides keys and leases.
struct Extras {
    /// The number of partitions that a restore creates.
    partitions: u64,
    users: u64,
    etcd_accounts: u64,
}

impl Extras {
    fn of(moment: &v1::BackupMoment) -> Extras {
        let policy = <v1::Policy as prost::Message>::decode(moment.policy.clone()).unwrap_or_default();
        Extras {
            partitions: moment.partitions.len().max(1) as u64,
            users: policy.users.len() as u64,
            etcd_accounts: policy.etcd.map_or(0, |accounts| accounts.users.len() as u64),
        }
    }
}

fn summary_json(path: &Path, Summary { moment, counts, resumed_at, .. }: &Summary) -> serde_json::Value {
    let Extras { partitions, users, etcd_accounts } = Extras::of(moment);
    serde_json::json!({
        "file": path.to_string_lossy(),
        "cluster_id": moment.cluster_id,
        "node": moment.node,
        "revision": moment.revision.to_string(),
        "taken_unix_ms": moment.taken_unix_ms,
        "keys": counts.keys,
        "leases": counts.leases,
        "partitions": partitions,
        "users": users,
        "etcd_accounts": etcd_accounts,
        "data_bytes": counts.data_bytes,
        "file_bytes": counts.file_bytes,
        "resumed_at_record": resumed_at,
        "missing": missing(moment),
        "etcd": moment.etcd.map(|etcd| serde_json::json!({
            "revision": etcd.revision.to_string(),
            "keys": counts.etcd_keys,
            "leases": counts.etcd_leases,
            "data_bytes": counts.etcd_data_bytes,
        })),
    })
}

fn summary_text(label: &str, path: &Path, Summary { moment, counts, resumed_at, .. }: &Summary) -> String {
    let resumed = if *resumed_at > 0 {
        format!("\nresumed after {} from an earlier run", counted(*resumed_at, "record"))
    } else {
        String::new()
    };
    let etcd = moment.etcd.map_or(String::new(), |v1::EtcdMoment { revision, .. }| {
        let (keys, leases) = (counted(counts.etcd_keys, "key"), counted(counts.etcd_leases, "lease"));
        format!("\netcd key space: {keys}, {leases}, as of revision {revision}")
    });
    let Extras { partitions, users, etcd_accounts } = Extras::of(moment);
    let mut contents = match (partitions, users) {
        (1, 0) => String::new(),
        // Backups of 0.3.0 do not record partitions, so their source may have had several.
        (1, users) => format!("\nthe backup has {}", counted(users, "user")),
        (partitions, users) => {
            format!("\nthe backup has {} and {}", counted(partitions, "partition"), counted(users, "user"))
        }
    };
    if etcd_accounts > 0 {
        contents += &format!("\nthe backup has {}", counted(etcd_accounts, "etcd account"));
    }
    let lacks = missing(moment).iter().map(|keys| format!("\nPARTIAL: it lacks {keys}")).collect::<Vec<_>>().concat();
    format!(
        "{label}: {}, {}, {}, {}\nas of {}, revision {}, taken from {} in cluster {}{contents}{etcd}{resumed}{lacks}",
        path.display(),
        counted(counts.keys, "key"),
        counted(counts.leases, "lease"),
        size(counts.file_bytes),
        time::show(moment.taken_unix_ms),
        moment.revision,
        moment.node,
        moment.cluster_id
    )
}

fn show(label: &str, path: &Path, summary: &Summary, format: Format) -> Result<Exit, Failure> {
    match format {
        Format::Json => output::json(&summary_json(path, summary)),
        Format::Table => output::line(&summary_text(label, path, summary)),
    }
}

/// Returns whether a path has a generated name, followed by `suffix`.
fn has_generated_name(path: &Path, suffix: &str) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let time =
        name.strip_prefix(NAME_AFFIXES.0).and_then(|rest| rest.strip_suffix(suffix)?.strip_suffix(NAME_AFFIXES.1));
    time.is_some_and(|time| {
        time.len() == "20261218T100000.000Z".len()
            && time.ends_with('Z')
            && time.as_bytes()[..8].iter().all(u8::is_ascii_digit)
    })
}

/// Lists the backups in `dir` that have generated names, oldest first. Pass `.part` as `suffix` to list the incomplete
/// ones instead.
fn backups_in(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> =
        entries.map(|entry| entry.path()).filter(|path| has_generated_name(path, suffix)).collect();
    found.sort();
    found
}

fn timestamped_path(dir: &Path, unix_ms: u64) -> PathBuf {
    dir.join(format!("{}{}{}", NAME_AFFIXES.0, time::show(unix_ms).replace(['-', ':'], ""), NAME_AFFIXES.1))
}

/// Generates a new backup name in `dir`. Partial files of earlier runs are renamed to match, so that the backup resumes
/// and they do not accumulate.
fn prepare_path(dir: &Path) -> PathBuf {
    let path = timestamped_path(dir, crate::now_ms());
    for part in backups_in(dir, ".part") {
        if let Some(_lock) = backup::lock_idle_part(&part) {
            let _ = std::fs::rename(&part, backup::part_of(&path));
        }
    }
    path
}

/// Returns whether `new` makes the backup at `other` obsolete. Backups of other clusters never are, because this
/// cluster may be empty by accident. A resumed backup can be older than one that completed before it.
fn supersedes(new: &Summary, other: &Path, secret: Option<&[u8]>) -> bool {
    backup::open(other, secret).is_ok_and(|other| {
        // A partial backup must not take the place of a complete one among those that are kept.
        other.moment.cluster_id == new.moment.cluster_id
            && !backup::is_partial(&other.moment)
            && (new.resumed_at == 0 || precedes(&other.moment, &new.moment))
    })
}

/// Returns whether `first` is older than `second`. The times alone can mislead, because they may come from different
/// clocks. The revisions alone miss changes to users.
fn precedes(first: &v1::BackupMoment, second: &v1::BackupMoment) -> bool {
    first.taken_unix_ms < second.taken_unix_ms
        && first.revision <= second.revision
        && first.etcd.map(|etcd| etcd.revision) <= second.etcd.map(|etcd| etcd.revision)
}

/// Deletes all but the newest `keep` of the `older` backups, except for the last one before each drastic shrink.
fn rotate(older: &[PathBuf], keep: usize, new: &Summary, secret: Option<&[u8]>) -> Result<(), Failure> {
    let sizes = RefCell::new(HashMap::<PathBuf, Option<Size>>::new());
    let measure = |path: &Path| {
        let mut sizes = sizes.borrow_mut();
        *sizes.entry(path.to_owned()).or_insert_with(|| backup::measure(path, &new.moment.cluster_id, secret))
    };
    let series = Series { contains: &|path| has_generated_name(path, ""), measure: &measure };
    // The previous backup is renamed only when it would be deleted, which may be days after a mistake.
    if let Some(previous) = older.last().filter(|_| keep > 0)
        && measure(previous).is_some_and(|size| !size.may_be_replaced_by(Size::from(new.counts)))
    {
        output::to_stderr(&format!(
            "warning: this backup has less than half of the data of {}, which will not be deleted.\n",
            previous.display()
        ));
    }
    for (at, old) in older.iter().enumerate().take(older.len().saturating_sub(keep)) {
        // An overlapping run may have removed the next backup.
        let later = older[at + 1..].iter().filter_map(|next| measure(next)).chain([Size::from(new.counts)]);
        let successor = measure(old).unwrap_or_default().after_decline(later);
        let removed = backup::keep_before_shrink(old, successor, &series).and_then(|kept| match kept {
            Some(kept) => {
                report_kept("backup", &kept);
                Ok(())
            }
            None => std::fs::remove_file(old),
        });
        if let Err(error) = removed
            && error.kind() != ErrorKind::NotFound
        {
            return Err(file_failure(old, &error.into()));
        }
    }
    Ok(())
}

/// Tells the operator about the result of [`backup::keep_before_shrink`]. `kind` is "backup" or "export".
pub fn report_kept(kind: &str, kept: &Path) {
    output::to_stderr(&format!(
        "warning: an earlier {kind} was kept as {}, because a later one may have less than half of its \
         data.\n         Delete that file once you know that no keys were lost by mistake.\n",
        kept.display()
    ));
}

/// Removes a partial file, unless another backup has taken it over. Returns whether it was removed.
fn remove_part(part: &Path) -> bool {
    backup::lock_idle_part(part).is_some_and(|_lock| std::fs::remove_file(part).is_ok())
}

async fn back_up_to_file(
    client: &Client,
    path: &Path,
    secret: Option<&[u8]>,
    partial: bool,
) -> Result<Summary, Failure> {
    let (part, kept) = (backup::part_of(path), backup::kept_name(path));
    let progress = progress("backing up");
    let result = if partial {
        client.backup_available(path, secret, progress).await
    } else {
        client.backup(path, secret, progress).await
    };
    match result {
        Ok(summary) => {
            if let Some(kept) = kept.filter(|kept| kept.exists()) {
                let kept = kept.display();
                output::to_stderr(&format!(
                    "note: the existing backup may belong to another cluster, so it was kept as {kept}\n"
                ));
            }
            if let Some(kept) = &summary.kept {
                report_kept("backup", kept);
            }
            if !summary.moment.policy.is_empty()
                && crate::auth::caller(client.connection())
                    .await
                    .is_ok_and(|it| it.by == "nothing" && it.mode != "closed")
            {
                output::to_stderr("note: a backup taken without credentials does not include user passwords\n");
            }
            Ok(summary)
        }
        Err(BackupError::File(FileError::Io(error))) if error.kind() == ErrorKind::AlreadyExists => {
            remove_part(&part);
            Err(Failure::Usage(format!(
                "{}: {error}\n       Move the existing file, or choose another name.",
                path.display()
            )))
        }
        Err(BackupError::File(FileError::Io(error)))
            if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge) =>
        {
            // Remove the partial file, because a node on the same disk may need the space.
            let written = std::fs::metadata(&part).map_or(0, |it| it.len());
            let removed = if remove_part(&part) { ", and the partial file was removed" } else { "" };
            Err(Failure::Local(format!(
                "{}: {error} after {}; no backup was created{removed}\n       Free up space, or write to another disk.",
                path.display(),
                size(written)
            )))
        }
        Err(BackupError::File(error)) => Err(file_failure(&part, &error)),
        Err(BackupError::Cluster(error)) => {
            if std::fs::metadata(&part).is_ok_and(|it| it.len() == 0) {
                remove_part(&part);
            } else {
                output::to_stderr(&format!(
                    "note: the backup is incomplete. Run the same command within ten minutes to resume from {}.\n",
                    part.display()
                ));
            }
            Err(error.into())
        }
    }
}

/// Writes a backup to a stream. The backup is staged in a temporary file, because it may have to restart from the
/// beginning.
async fn back_up_to_stream(
    client: &Client,
    mut stream: File,
    name: &Path,
    secret: Option<&[u8]>,
    partial: bool,
) -> Result<Summary, Failure> {
    let (summary, mut file) = until_signal(async {
        let dir = tempfile::tempdir().map_err(|error| local(&std::env::temp_dir(), error))?;
        let path = dir.path().join("backup");
        let summary = Box::pin(back_up_to_file(client, &path, secret, partial)).await?;
        Ok((summary, File::open(&path).map_err(|error| local(&path, error))?))
    })
    .await?;
    let copy = tokio::task::spawn_blocking(move || std::io::copy(&mut file, &mut stream));
    let copied = until_signal(async { copy.await.map_err(|error| local(name, error)) }).await?;
    copied.map_err(|error| local(name, format!("{error}; the backup is incomplete")))?;
    Ok(summary)
}

impl ExistingBackup {
    /// Opens the backup and verifies its entire contents.
    fn verify(&self, progress: impl FnMut(&v1::BackupMoment, Counts)) -> Result<(Input, Summary), Failure> {
        let (secret, input) = (self.key.secret()?, Input::open(&self.file)?);
        match backup::verify(&input.path(), secret.as_deref(), progress) {
            Ok(summary) => Ok((input, summary)),
            Err(error) => Err(file_failure(&input.name, &error)),
        }
    }
}

fn cat(existing: &ExistingBackup, prefix: &[u8], space: Space) -> Result<Exit, Failure> {
    // Verify the backup first, so that an import never receives part of a corrupt one.
    let secret = existing.key.secret()?;
    let input = Input::open(&existing.file)?;
    let failed = |error: FileError| file_failure(&input.name, &error);
    let summary = backup::verify(&input.path(), secret.as_deref(), |_, _| {}).map_err(failed)?;
    for keys in missing(&summary.moment) {
        output::to_stderr(&format!("note: the backup is partial, and lacks {keys}\n"));
    }
    match (space, summary.counts.etcd_keys) {
        (Space::Native, keys @ 1..) => {
            output::to_stderr(&format!("note: the backup also has {keys} etcd keys, which --space etcd prints\n"))
        }
        (Space::Etcd, 0) => output::to_stderr("note: the backup has no etcd keys\n"),
        _ => {}
    }
    let mut reader = backup::open(&input.path(), secret.as_deref()).map_err(failed)?;
    // Leases precede their keys in a backup. Record their expiry times, so that the keys still expire after an import.
    let mut lease_expiries = HashMap::new();
    while let Some(page) = reader.page().map_err(failed)? {
        let mut lines = Vec::new();
        for record in page.records {
            match (space, record.record) {
                (Space::Native, Some(Record::Lease(it))) | (Space::Etcd, Some(Record::EtcdLease(it))) => {
                    lease_expiries.insert(it.lease, reader.moment.taken_unix_ms + record.left_ms);
                }
                (Space::Native, Some(Record::Item(mut item))) | (Space::Etcd, Some(Record::EtcdItem(mut item)))
                    if item.key.starts_with(prefix) =>
                {
                    item.expires_unix_ms = match lease_expiries.get(&item.lease) {
                        Some(expiry) => *expiry,
                        // TTLs are paused while the cluster has no leader.
                        None if record.left_ms > 0 => {
                            item.expires_unix_ms.max(reader.moment.taken_unix_ms + record.left_ms)
                        }
                        None => item.expires_unix_ms,
                    };
                    json_line(&mut lines, &item, space == Space::Etcd).map_err(Failure::Local)?;
                }
                _ => {}
            }
        }
        output::bytes(&lines)?;
    }
    Ok(Exit::Success)
}

impl Backup {
    pub async fn run(self, connect: impl Fn() -> Result<Connection, Failure>, format: Format) -> Result<Exit, Failure> {
        let given = match (self.command, self.file) {
            (Some(Command::Verify(existing)), _) => {
                let (input, summary) = existing.verify(progress("verifying"))?;
                return show("verified", &input.name, &summary, format);
            }
            (Some(Command::Users(existing)), _) => {
                let (input, summary) = existing.verify(|_, _| {})?;
                let policy =
                    <v1::Policy as prost::Message>::decode(summary.moment.policy).ok().filter(|it| it.number > 0);
                return output::json(&policy.ok_or_else(|| {
                    Failure::Local(format!(
                        "{} contains no users\n       \
                         Use a backup that was taken after the users were created.",
                        input.name.display()
                    ))
                })?);
            }
            (Some(Command::Cat { backup, prefix, space }), _) => return cat(&backup, &bytes_of(&prefix), space),
            (None, file) => file.unwrap_or_default(),
        };
        if !given.is_dir() && (self.keep.is_some() || given.as_os_str().to_string_lossy().ends_with('/')) {
            return Err(Failure::Usage(format!("{} is not a directory: create it first", given.display())));
        }
        let secret = self.key.secret()?;
        let file = match (!given.is_dir()).then(|| Destination::resolve(&given)).transpose()? {
            None => None,
            Some(Destination::Stream(stream)) if stream.is_terminal() => {
                return Err(Failure::Usage("cannot write a backup to a terminal: specify a file or use a pipe".into()));
            }
            Some(Destination::Stream(stream)) => {
                let summary = back_up_to_stream(
                    &with_members(connect()?).await?,
                    stream,
                    &given,
                    secret.as_deref(),
                    self.partial,
                )
                .await?;
                output::to_stderr(&(summary_text("backed up", &given, &summary) + "\n"));
                return Ok(Exit::Success);
            }
            Some(Destination::File(file)) => Some(file),
        };
        if given.metadata().is_ok_and(|it| it.is_file() && it.len() > 0)
            && matches!(backup::open(&given, None), Err(FileError::Foreign(_)))
        {
            return Err(Failure::Usage(format!(
                "{} exists and is not a backup: remove it, or choose another name",
                given.display()
            )));
        }
        let client = with_members(connect()?).await?;
        // Only backups that are complete by now may be deleted. Otherwise, overlapping runs would delete each other's.
        let mut existing = backups_in(&given, "");
        let mut path = file.unwrap_or_else(|| prepare_path(&given));
        let summary = back_up_to_file(&client, &path, secret.as_deref(), self.partial).await?;
        if given.is_dir() && summary.resumed_at > 0 {
            // A resumed backup contains no writes made after its snapshot time, so a later timestamp in its name would
            // be misleading.
            let earlier = timestamped_path(&given, summary.moment.taken_unix_ms);
            std::fs::rename(&path, &earlier).map_err(|error| local(&path, error))?;
            path = earlier;
        }
        if let Some(keep) = self.keep {
            // Always keep the new backup, even if the clock was set back.
            existing.retain(|other| *other != path && supersedes(&summary, other, secret.as_deref()));
            rotate(&existing, usize::from(keep) - 1, &summary, secret.as_deref())?;
        }
        show("backed up", &path, &summary, format)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_with_newer_data_is_not_older_whatever_its_time() {
        let moment = |taken_unix_ms, revision, etcd| v1::BackupMoment {
            taken_unix_ms,
            revision,
            etcd: Some(v1::EtcdMoment { revision: etcd, ..Default::default() }),
            ..Default::default()
        };
        let resumed = moment(400, 100, 7);
        assert!(precedes(&moment(200, 100, 7), &resumed));
        for newer in [moment(600, 100, 7), moment(200, 101, 7), moment(200, 100, 8)] {
            assert!(!precedes(&newer, &resumed), "{newer:?}");
        }
    }
}
