//! The commands `backup` and `restore`.

use crate::failure::{Exit, Failure};
use crate::kv::{bytes_of, content};
use crate::output::{self, Format};
use crate::progress::Progress;
use crate::transfer::json_line;
use clap::{Args, Subcommand};
use mareedb_api::v1::backup_record::Record;
use mareedb_api::{ErrorCode, time, v1};
use mareedb_client::backup::{self, BackupError, Counts, FileError, Summary, Users};
use mareedb_client::{Client, Connection};
use std::collections::HashMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The fewest bytes of a key.
const KEY_BYTES_MIN: usize = 12;
/// What the names of backups in a directory begin and end with.
const NAME: (&str, &str) = ("mareedb-", ".backup");

/// The option of all commands that write or read a backup.
#[derive(Args)]
struct KeyOption {
    /// A file with the secret that encrypts the backup: a passphrase, or random text.
    #[arg(long, value_name = "FILE", env = "MAREEDB_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
}

impl KeyOption {
    /// The secret, without what editors add.
    fn secret(&self) -> Result<Option<Vec<u8>>, Failure> {
        let Some(path) = &self.key_file else {
            return Ok(None);
        };
        let bytes = content(path)?;
        let secret = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).trim_ascii();
        if secret.len() < KEY_BYTES_MIN {
            return Err(Failure::Usage(format!(
                "{}: the key has {} bytes, at least {KEY_BYTES_MIN}\n       Make one: head -c 32 /dev/urandom | base64 > FILE",
                path.display(),
                secret.len()
            )));
        }
        Ok(Some(secret.to_vec()))
    }
}

/// Takes a backup.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Backup {
    /// The file. In a directory it gets a name with the time.
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// In a directory: removes all but the newest so many backups of this cluster, once this one is whole.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    #[command(flatten)]
    key: KeyOption,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Reads all of a backup, and says whether it is whole. It needs no cluster.
    Verify(Existing),
    /// Prints the users of a backup, as `auth import` reads them.
    Users(Existing),
    /// Prints the keys of a backup as JSON lines, which `import` reads.
    Cat {
        #[command(flatten)]
        backup: Existing,
        /// Only the keys that begin with it.
        #[arg(long, default_value = "")]
        prefix: OsString,
    },
}

#[derive(Args)]
struct Existing {
    /// The backup.
    file: PathBuf,
    #[command(flatten)]
    key: KeyOption,
}

/// Restores a backup.
#[derive(Args)]
pub struct Restore {
    /// The backup. A restore of it that was broken off goes on.
    #[arg(required_unless_present = "abandon")]
    file: Option<PathBuf>,
    /// Ends a restore that is under way. The cluster serves again, with a part of the keys.
    #[arg(long, conflicts_with = "file")]
    abandon: bool,
    /// Leaves out the users of the backup. In a cluster without users of its own, its keys are then open to all.
    #[arg(long, conflicts_with = "abandon")]
    without_users: bool,
    #[command(flatten)]
    key: KeyOption,
}

fn file_failure(path: &Path, error: &FileError) -> Failure {
    let way_out = match error {
        FileError::Io(_) => "Check the path and its permissions.",
        FileError::Foreign(_) => "Give a file that maree-db-cli backup has written.",
        FileError::Newer(_) => "Use the maree-db-cli of the release that has written it, or a later one.",
        FileError::CutShort(_) | FileError::Damaged(..) => {
            "Copy it again from where it came, or use an earlier backup."
        }
        FileError::NeedsKey | FileError::WrongKey => "Give the file with its key: --key-file FILE.",
        FileError::NotEncrypted => "Leave --key-file and MAREEDB_BACKUP_KEY_FILE out, if you trust the file.",
    };
    Failure::Local(format!("{}: {error}\n       {way_out}", path.display()))
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

/// Shows how far some work is.
fn progress(doing: &'static str) -> impl FnMut(&v1::BackupMoment, Counts) {
    let mut line = Progress::new();
    move |moment, counts| {
        let percent = (counts.data_bytes * 100).checked_div(moment.data_bytes).unwrap_or(100);
        line.show(&format!(
            "{doing}: {percent} %, {} keys, {} of {}",
            counts.keys,
            megabytes(counts.data_bytes),
            megabytes(moment.data_bytes)
        ));
    }
}

fn show(done: &str, path: &Path, summary: &Summary, format: Format) -> Result<Exit, Failure> {
    let Summary { moment, counts, resumed_at } = summary;
    if format == Format::Json {
        return output::json(&serde_json::json!({
            "file": path.to_string_lossy(),
            "cluster_id": moment.cluster_id,
            "node": moment.node,
            "revision": moment.revision.to_string(),
            "taken_unix_ms": moment.taken_unix_ms,
            "keys": counts.keys,
            "leases": counts.leases,
            "data_bytes": counts.data_bytes,
            "file_bytes": counts.file_bytes,
            "resumed_at_record": resumed_at,
        }));
    }
    let resumed = if *resumed_at > 0 {
        format!("\n{resumed_at} records were there from an earlier run, which it has continued")
    } else {
        String::new()
    };
    output::line(&format!(
        "{done}: {}, {} keys, {} leases, {}\nof {}, revision {}, taken from {} of the cluster {}{resumed}",
        path.display(),
        counts.keys,
        counts.leases,
        megabytes(counts.file_bytes),
        time::show(moment.taken_unix_ms),
        moment.revision,
        moment.node,
        moment.cluster_id
    ))
}

/// The backups in a directory that this command has named, oldest first; with `part` those that are not whole.
fn backups_in(dir: &Path, part: &str) -> Vec<PathBuf> {
    let is_own = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let time = name.strip_prefix(NAME.0).and_then(|rest| rest.strip_suffix(part)?.strip_suffix(NAME.1));
        time.is_some_and(|time| {
            time.len() == "20261218T100000.000Z".len()
                && time.ends_with('Z')
                && time.as_bytes()[..8].iter().all(u8::is_ascii_digit)
        })
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_own).collect();
    found.sort();
    found
}

/// A new name in a directory. What a run before has left goes on under it, and does not pile up.
fn name_in(dir: &Path) -> PathBuf {
    let path = dir.join(format!("{}{}{}", NAME.0, time::show(crate::now_ms()).replace(['-', ':'], ""), NAME.1));
    for part in backups_in(dir, ".part") {
        if std::fs::File::open(&part).is_ok_and(|file| file.try_lock().is_ok()) {
            let _ = std::fs::rename(&part, backup::part_of(&path));
        }
    }
    path
}

/// A client of all members that serve it.
async fn with_members(connection: Connection) -> Result<Client, Failure> {
    let client = Client::from(connection);
    if crate::connect::has_own_rights(client.connection()).await? {
        return Ok(client);
    }
    Ok(client.with_members().await?)
}

async fn take(client: &Client, path: &Path, secret: Option<&[u8]>) -> Result<Summary, Failure> {
    let part = backup::part_of(path);
    match client.backup(path, secret, progress("backing up")).await {
        Ok(summary) => Ok(summary),
        Err(BackupError::File(FileError::Io(error)))
            if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge) =>
        {
            // The node on this disk may need the room.
            let written = std::fs::metadata(&part).map_or(0, |it| it.len());
            let _ = std::fs::remove_file(&part);
            Err(Failure::Local(format!(
                "{}: {error} after {}; there is no new backup, and the part is removed\n       Make room, or write it to another disk.",
                path.display(),
                megabytes(written)
            )))
        }
        Err(BackupError::File(error)) => Err(file_failure(&part, &error)),
        Err(BackupError::Cluster(error)) => {
            if std::fs::metadata(&part).is_ok_and(|it| it.len() == 0) {
                let _ = std::fs::remove_file(&part);
            } else {
                output::to_stderr(&format!(
                    "note: the backup is not whole. Within ten minutes the same command goes on with {}.\n",
                    part.display()
                ));
            }
            Err(error.into())
        }
    }
}

fn cat(existing: &Existing, prefix: &[u8]) -> Result<Exit, Failure> {
    let secret = existing.key.secret()?;
    let secret = secret.as_deref();
    let failed = |error: FileError| file_failure(&existing.file, &error);
    // First, so that no import gets half of a damaged one.
    backup::verify(&existing.file, secret, |_, _| {}).map_err(failed)?;
    let mut reader = backup::open(&existing.file, secret).map_err(failed)?;
    // Leases come before their keys, which are to end in an import, too.
    let mut lease_ends = HashMap::new();
    while let Some(page) = reader.page().map_err(failed)? {
        let mut lines = Vec::new();
        for record in page.records {
            match record.record {
                Some(Record::Lease(it)) => {
                    lease_ends.insert(it.lease, reader.moment.taken_unix_ms + record.left_ms);
                }
                Some(Record::Item(mut item)) if item.key.starts_with(prefix) => {
                    item.expires_unix_ms = *lease_ends.get(&item.lease).unwrap_or(&item.expires_unix_ms);
                    json_line(&mut lines, &item).map_err(Failure::Local)?;
                }
                _ => {}
            }
        }
        output::bytes(&lines)?;
    }
    Ok(Exit::Done)
}

impl Backup {
    pub async fn run(self, connect: impl Fn() -> Result<Connection, Failure>, format: Format) -> Result<Exit, Failure> {
        let given = match (self.command, self.file) {
            (Some(Command::Verify(Existing { file, key })), _) => {
                let summary = backup::verify(&file, key.secret()?.as_deref(), progress("verifying"));
                return show("whole", &file, &summary.map_err(|error| file_failure(&file, &error))?, format);
            }
            (Some(Command::Users(Existing { file, key })), _) => {
                let whole = backup::verify(&file, key.secret()?.as_deref(), |_, _| {});
                let policy = whole.map_err(|error| file_failure(&file, &error))?.moment.policy;
                let policy = <v1::Policy as prost::Message>::decode(policy).ok().filter(|it| it.number > 0);
                return output::json(
                    &policy.ok_or_else(|| Failure::Local(format!("{} has no users", file.display())))?,
                );
            }
            (Some(Command::Cat { backup, prefix }), _) => return cat(&backup, &bytes_of(&prefix)),
            (None, file) => file.unwrap_or_default(),
        };
        if !given.is_dir() && (self.keep.is_some() || given.as_os_str().to_string_lossy().ends_with('/')) {
            return Err(Failure::Usage(format!("{} is no directory: make it first", given.display())));
        }
        if given == Path::new("-") || given.metadata().is_ok_and(|it| !it.is_dir() && !it.is_file()) {
            return Err(Failure::Usage(format!(
                "{}: a backup is written to a file, not to a pipe or a device",
                given.display()
            )));
        }
        if given.metadata().is_ok_and(|it| it.is_file() && it.len() > 0)
            && matches!(backup::open(&given, None), Err(FileError::Foreign(_)))
        {
            return Err(Failure::Usage(format!(
                "{} is there, and is no backup: remove it, or choose another name",
                given.display()
            )));
        }
        refuse_dangling(&given)?;
        let secret = self.key.secret()?;
        let client = with_members(connect()?).await?;
        let path = match given.canonicalize() {
            _ if given.is_dir() => name_in(&given),
            // A link stays one.
            Ok(target) if given.is_symlink() => target,
            _ => given.clone(),
        };
        let summary = take(&client, &path, secret.as_deref()).await?;
        if !summary.moment.policy.is_empty()
            && crate::auth::caller(client.connection()).await.is_ok_and(|it| it.by == "nothing" && it.mode != "closed")
        {
            output::to_stderr("note: a backup that is taken without credentials lacks the users' passwords\n");
        }
        if let Some(keep) = self.keep {
            // The new one stays, also if the clock was set back. So do those of other clusters: this one may be empty by accident.
            let is_own = |other: &PathBuf| {
                backup::open(other, secret.as_deref()).is_ok_and(|it| it.moment.cluster_id == summary.moment.cluster_id)
            };
            let others = backups_in(&given, "").into_iter().filter(|other| *other != path && is_own(other));
            for old in others.rev().skip(usize::from(keep) - 1) {
                std::fs::remove_file(&old).map_err(|error| file_failure(&old, &error.into()))?;
            }
        }
        show("backed up", &path, &summary, format)
    }
}

async fn abandon(client: &Client, format: Format) -> Result<Exit, Failure> {
    let records = client.abandon_restore().await?;
    let keys = match records {
        // Who may restore need not be allowed to read.
        Some(_) => client.count(mareedb_client::prefix("")).await.ok(),
        None => None,
    };
    match (format, records) {
        (Format::Json, _) => output::json(&serde_json::json!({ "abandoned": records.is_some(), "keys": keys })),
        (Format::Table, None) => output::line("no restore is under way"),
        (Format::Table, Some(records)) => {
            let part = keys.map_or(format!("{records} records"), |keys| format!("{keys} keys"));
            output::line(&format!("abandoned: the cluster serves again, with only {part} of the backup"))
        }
    }
}

impl Restore {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let Some(file) = self.file else {
            return abandon(&Client::from(connection), format).await;
        };
        let secret = self.key.secret()?;
        // All of it first: a file that is not whole leaves the cluster untouched.
        backup::verify(&file, secret.as_deref(), progress("verifying")).map_err(|error| file_failure(&file, &error))?;
        let client = with_members(connection).await?;
        let users = if self.without_users { Users::LeaveOut } else { Users::Restore };
        match client.restore(&file, secret.as_deref(), users, progress("restoring")).await {
            Ok(summary) => show("restored", &file, &summary, format),
            Err(BackupError::File(error)) => Err(file_failure(&file, &error)),
            Err(BackupError::Cluster(error)) => {
                if !matches!(
                    error.code(),
                    Some(ErrorCode::PreconditionFailed | ErrorCode::Unauthenticated | ErrorCode::PermissionDenied)
                ) {
                    output::to_stderr(
                        "note: the restore is not whole. The same command goes on where it has ended. maree-db-cli cluster status may name the cause.\n",
                    );
                }
                Err(error.into())
            }
        }
    }
}

/// A link to nothing would be replaced by the file, which was meant for elsewhere.
pub(crate) fn refuse_dangling(path: &Path) -> Result<(), Failure> {
    match path.is_symlink() && !path.exists() {
        true => Err(Failure::Usage(format!("{} is a link to nothing: name its target", path.display()))),
        false => Ok(()),
    }
}
