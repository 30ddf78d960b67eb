//! Takes a backup into a file, checks one, and restores it into a new cluster.

mod check;
mod file;

pub use check::{Inspected, inspect};
pub use file::{Counts, FileError, Reader, Writer};

use crate::{ApiError, Client, Connection, Error, ErrorCode, Repeat, call, status_of, v1};
use bytes::Bytes;
use std::fs::{File, TryLockError};
use std::io::{self, BufReader, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A backup that was broken off longer ago begins anew: a node keeps its pin for so long.
const RESUME_WITHIN: Duration = Duration::from_secs(600);
/// How often a backup begins, when nodes lose its moment.
const BEGINNINGS_MAX: usize = 3;

/// Why a backup or a restore has failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Of the file.
    #[error(transparent)]
    File(#[from] FileError),
    /// Of the cluster.
    #[error(transparent)]
    Cluster(#[from] Error),
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> BackupError {
        BackupError::File(error.into())
    }
}

/// What a restore does with the users of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// They come before its first key, unless the cluster has users of its own.
    Restore,
    /// They are left out.
    LeaveOut,
}

/// A backup, whole or on its way.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    /// The moment that it shows.
    pub moment: v1::BackupMoment,
    /// What it has.
    pub counts: Counts,
    /// How many records were there from an earlier run.
    pub resumed_at: u64,
}

/// The file that a backup is written to until it is whole.
pub fn part_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    name.into()
}

/// Opens a backup.
///
/// # Errors
/// See [`FileError`].
pub fn open(path: &Path, secret: Option<&[u8]>) -> Result<Reader<BufReader<File>>, FileError> {
    Reader::new(BufReader::new(File::open(path)?), secret)
}

/// Reads all of a backup. `progress` is called after each page.
///
/// # Errors
/// See [`FileError`].
pub fn verify(
    path: &Path,
    secret: Option<&[u8]>,
    mut progress: impl FnMut(&v1::BackupMoment, Counts),
) -> Result<Summary, FileError> {
    let mut reader = open(path, secret)?;
    while reader.page()?.is_some() {
        progress(&reader.moment, reader.counts());
    }
    Ok(Summary { counts: reader.counts(), moment: reader.moment, resumed_at: 0 })
}

/// A backup that is being written.
struct Taking {
    writer: Writer<File>,
    moment: v1::BackupMoment,
    /// `None`: all pages are written.
    cursor: Option<Bytes>,
}

/// What an earlier run has left of a backup of this cluster; `None`: nothing of use.
fn resume(mut part: File, cluster: &str, secret: Option<&[u8]>) -> Option<Taking> {
    part.metadata().ok()?.modified().ok()?.elapsed().ok().filter(|age| *age < RESUME_WITHIN)?;
    let mut reader = Reader::new(BufReader::new(part.try_clone().ok()?), secret).ok()?;
    let mut cursor = Some(Bytes::new());
    while cursor.is_some()
        && let Ok(Some(page)) = reader.page()
    {
        cursor = page.next;
    }
    part.set_len(reader.counts().file_bytes).and_then(|()| part.seek(SeekFrom::End(0))).ok()?;
    // Without a record nothing is saved by going on, and a new moment has the writes since.
    (reader.moment.cluster_id == cluster && reader.counts().records > 0).then(|| Taking {
        moment: reader.moment.clone(),
        writer: reader.into_writer(part),
        cursor,
    })
}

/// The name under which the backup at a path is kept, if one of another cluster takes its place. `None`: there is no file.
pub fn kept_name(path: &Path) -> Option<PathBuf> {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".replaced-{}", path.metadata().ok()?.mtime()));
    Some(name.into())
}

/// Describes the backup at a path, unless there is none or it is known to be of this cluster.
fn other_backup(path: &Path, cluster: &str, secret: Option<&[u8]>) -> Option<String> {
    let existing = match open(path, None) {
        Err(FileError::NeedsKey) => open(path, secret),
        other => other,
    };
    match existing {
        Ok(existing) if existing.moment.cluster_id != cluster => {
            Some(format!("of the cluster {}", existing.moment.cluster_id))
        }
        Err(FileError::NeedsKey | FileError::WrongKey) => Some("with another key".into()),
        Err(FileError::Io(error)) if error.kind() != io::ErrorKind::NotFound => {
            Some(format!("that cannot be read ({error})"))
        }
        Err(FileError::Newer(_)) => Some("of a later release".into()),
        _ => None,
    }
}

/// Gives a whole backup its name. One of another cluster is never lost by that: this cluster may be new by accident.
fn put_in_place(path: &Path, cluster: &str, counts: Counts, secret: Option<&[u8]>) -> io::Result<()> {
    if let Some((other, kept)) = other_backup(path, cluster, secret).zip(kept_name(path)) {
        if counts.keys == 0 {
            let why = format!("it is a backup {other}, and this cluster has no keys, so it is not replaced");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
        }
        std::fs::rename(path, kept)?;
    }
    std::fs::rename(part_of(path), path)?;
    File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()
}

impl Client {
    /// The connection with that node first which has this name or, without one, does not lead the data; and the cluster's id.
    async fn source(&self, name: Option<&str>) -> (Connection, String) {
        let statuses =
            futures::future::join_all(self.connection.endpoints().map(|at| status_of(&self.connection, at))).await;
        let mut nodes =
            self.connection.endpoints().zip(&statuses).filter_map(|(at, status)| Some((at, status.as_ref()?)));
        let cluster = nodes.clone().find_map(|(_, status)| status.cluster_id.clone()).unwrap_or_default();
        let fits = |status: &v1::ClusterStatusResponse| {
            let follows = |group: &v1::Group| {
                group.kind != "data" || group.leader.as_ref().is_some_and(|it| *it != status.observed_by)
            };
            let is_well = status.members.iter().any(|it| it.name == status.observed_by && it.status == "ok");
            name.map_or(is_well && status.groups.iter().all(follows), |name| status.observed_by == name)
        };
        match nodes.find(|(_, status)| fits(status)) {
            Some((endpoint, _)) => (self.connection.with_first(endpoint.to_owned()), cluster),
            None => (self.connection.with([]), cluster),
        }
    }

    /// Writes one moment of all data to a file, from a node that does not lead if there is one. With a secret it is encrypted. It goes on with what a
    /// run before has left, if it can. The file is there only when it is whole and on disk.
    /// A backup of another cluster, or with another key, gets its [`kept_name`]; the backup of an empty cluster does not take its place.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn backup(
        &self,
        path: &Path,
        secret: Option<&[u8]>,
        mut progress: impl FnMut(&v1::BackupMoment, Counts),
    ) -> Result<Summary, BackupError> {
        let mut part =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(part_of(path))?;
        part.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another backup is being written to it"),
            TryLockError::Error(error) => error,
        })?;
        let (mut connection, cluster) = self.source(None).await;
        let (mut earlier, mut beginnings) = (resume(part.try_clone()?, &cluster, secret), 0);
        loop {
            let taking = match earlier.take() {
                Some(taking) => {
                    connection = self.source(Some(&taking.moment.node)).await.0;
                    taking
                }
                None => {
                    let moment =
                        call!(connection, Repeat::Read, backups.begin(v1::BeginBackupRequest::default())).await?;
                    part.set_len(0).and_then(|()| part.rewind())?;
                    beginnings += 1;
                    Taking {
                        writer: Writer::new(part.try_clone()?, &moment, secret)?,
                        moment,
                        cursor: Some(Bytes::new()),
                    }
                }
            };
            let (moment, resumed_at) = (taking.moment.clone(), taking.writer.counts().records);
            let writer = match copy(&connection, taking, &mut progress).await {
                Err(BackupError::Cluster(error))
                    if error.code() == Some(ErrorCode::RevisionCompacted) && beginnings < BEGINNINGS_MAX =>
                {
                    continue;
                }
                copied => copied?,
            };
            let (file, counts) = writer.finish()?;
            file.sync_all()?;
            put_in_place(path, &moment.cluster_id, counts, secret)?;
            return Ok(Summary { moment, counts, resumed_at });
        }
    }

    /// Restores a backup into a cluster that was never written to. It goes on where a run before has ended. The cluster serves only when all of the
    /// file was read and found right: [`verify`] it first, or it is left half restored.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn restore(
        &self,
        path: &Path,
        secret: Option<&[u8]>,
        users: Users,
        mut progress: impl FnMut(&v1::BackupMoment, Counts),
    ) -> Result<Summary, BackupError> {
        let mut reader = open(path, secret)?;
        let mut moment = reader.moment.clone();
        let policy = Some(std::mem::take(&mut moment.policy)).filter(|_| users == Users::Restore).unwrap_or_default();
        let step = async |first, records: &[v1::BackupRecord], last| {
            // ACCESS-4: with the step that begins it.
            let policy = if first == 0 && records.is_empty() { policy.clone() } else { Bytes::new() };
            let request = v1::RestoreRequest {
                moment: Some(v1::BackupMoment { policy, ..moment.clone() }),
                first,
                records: records.to_vec(),
                last,
                timeout_ms: 0,
            };
            call!(self.connection, Repeat::Harmless, backups.restore(request)).await
        };
        let refused = |why: String, remedy| {
            Err(Error::from(ApiError::new(ErrorCode::PreconditionFailed, why).with_remedy(remedy)).into())
        };
        let begun = step(0, &[], false).await?;
        if begun.whole {
            let why = "this backup has been restored into this cluster already, and nothing was written now";
            let remedy = "To get its keys back, restore it into a new cluster, or: maree-db-cli backup cat FILE | maree-db-cli import -";
            return refused(why.into(), remedy);
        }
        let resumed_at = begun.records;
        let (mut done, mut at_once) = (resumed_at, usize::MAX);
        while let Some(page) = reader.page()? {
            let end = reader.counts().records;
            while let Some(left) = end.checked_sub(done).filter(|left| *left > 0) {
                let left =
                    &page.records[page.records.len().saturating_sub(usize::try_from(left).unwrap_or(usize::MAX))..];
                let records = &left[..left.len().min(at_once)];
                match step(done, records, false).await {
                    // This cluster takes smaller requests.
                    Err(error) if error.code() == Some(ErrorCode::ValueTooLarge) && records.len() > 1 => {
                        at_once = records.len() / 2
                    }
                    answer => done = answer?.records.max(done + records.len() as u64),
                }
            }
            progress(&reader.moment, reader.counts());
        }
        let (ended, all) = (step(done, &[], true).await?, reader.counts().records);
        if !ended.whole || ended.records != all {
            return refused(
                format!("somebody else has ended the restore, with {} of its {all} records", ended.records),
                "Empty the data directories, keep other clients away, and restore it again.",
            );
        }
        Ok(Summary { counts: reader.counts(), moment: reader.moment, resumed_at })
    }

    /// Ends a restore that is under way. What it has brought stays: so many records. `None`: there was none, or a lost attempt has ended it.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn abandon_restore(&self) -> Result<Option<u64>, Error> {
        call!(self.connection, Repeat::Harmless, backups.abandon_restore(v1::AbandonRestoreRequest::default()))
            .await
            .map(|ended| ended.records)
    }
}

/// Writes all pages from the cursor on. Each is read while the one before is written.
async fn copy(
    connection: &Connection,
    taking: Taking,
    progress: &mut impl FnMut(&v1::BackupMoment, Counts),
) -> Result<Writer<File>, BackupError> {
    let Taking { mut writer, moment, cursor } = taking;
    let read = async |cursor: Option<Bytes>| {
        let Some(cursor) = cursor else {
            return Ok(None);
        };
        let request = v1::ReadBackupRequest {
            moment: Some(v1::BackupMoment { policy: Bytes::new(), ..moment.clone() }),
            cursor,
            timeout_ms: 0,
        };
        call!(connection, Repeat::Read, backups.read(request)).await.map(Some)
    };
    let mut next = read(cursor).await?;
    while let Some(page) = next {
        let cursor = page.next.clone();
        let written = tokio::task::spawn_blocking(move || writer.page(&page).map(|()| writer));
        let (written, read) = tokio::join!(written, read(cursor));
        writer = written.map_err(io::Error::other)??;
        next = read?;
        progress(&moment, writer.counts());
    }
    Ok(writer)
}
