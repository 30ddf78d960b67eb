//! Creates, verifies and restores backup files. A restore requires a new cluster, or replaces the data of one.

mod capacity;
mod check;
mod etcd_import;
mod etcd_mirror;
mod file;
mod lock;
mod partitions;
mod shrink;
mod upload;

pub use capacity::Additions;
pub use check::{Inspected, inspect, inspect_replacement};
pub use etcd_import::{EtcdImport, ImportOptions};
pub use etcd_mirror::{EtcdMirror, MirrorState};
pub use file::{Counts, FileError, Reader, Writer, is_partial};
pub use lock::lock_idle_part;
pub use shrink::{Series, Size, keep_before_shrink};

use crate::{Client, Connection, Error, ErrorCode, Repeat, call, status_of, v1};
use bytes::Bytes;
use partitions::Partitions;
use std::fs::File;
use std::io::{self, BufReader, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use upload::{Upload, precondition_failed};
use v1::restore_request::Target;

/// Maximum age at which an interrupted backup is resumed. It matches how long a node retains the pin.
const RESUME_WITHIN: Duration = Duration::from_secs(600);
/// Maximum number of times that a backup starts from the beginning when nodes lose its pinned state.
const STARTS_MAX: usize = 3;

/// An error during a backup or restore.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The backup file is invalid or cannot be accessed.
    #[error(transparent)]
    File(#[from] FileError),
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] Error),
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> BackupError {
        BackupError::File(error.into())
    }
}

/// Controls whether a restore includes the backup's users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// Restores the users before the first key, unless the cluster already has users.
    Restore,
    /// Skips the users.
    LeaveOut,
}

/// The options of [`Client::restore_with`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Puts all keys into one partition, instead of recreating the backup's partitions.
    pub single_partition: bool,
    /// Accepts a backup that [`is_partial`].
    pub partial: bool,
    /// Deletes the contents of each key space that the backup has. Such a restore is never resumed, and keeps the
    /// cluster's partitions. [`Client::key_space_contents`] tells what it would delete.
    pub replace: bool,
}

/// A summary of a backup.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    /// The point in time that the backup captures.
    pub moment: v1::BackupMoment,
    /// Totals for the backup's contents.
    pub counts: Counts,
    /// Number of records that an earlier run had already transferred.
    pub resumed_at: u64,
    /// The path to which a new backup has moved the previous one, because the data has shrunk drastically.
    pub kept: Option<PathBuf>,
}

/// Returns the path of the temporary file that holds a backup until it is complete.
pub fn part_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    name.into()
}

/// Opens a backup file for reading.
///
/// # Errors
/// Returns a [`FileError`] if the backup cannot be read, decrypted or validated.
pub fn open(path: &Path, secret: Option<&[u8]>) -> Result<Reader<BufReader<File>>, FileError> {
    Reader::new(BufReader::new(File::open(path)?), secret)
}

/// Reads and verifies a whole backup, calling `progress` after each page.
///
/// # Errors
/// Returns a [`FileError`] if the backup cannot be read, decrypted or validated.
pub fn verify(
    path: &Path,
    secret: Option<&[u8]>,
    mut progress: impl FnMut(&v1::BackupMoment, Counts),
) -> Result<Summary, FileError> {
    let mut reader = open(path, secret)?;
    while reader.page()?.is_some() {
        progress(&reader.moment, reader.counts());
    }
    Ok(Summary { counts: reader.counts(), moment: reader.moment, resumed_at: 0, kept: None })
}

/// A backup that is being written.
struct UnfinishedBackup {
    writer: Writer<File>,
    moment: v1::BackupMoment,
    /// Cursor of the next page, or `None` once all pages are written.
    cursor: Option<Bytes>,
}

/// Resumes the partial backup of this cluster that an earlier run left in `part`. Returns `None` if it is unusable.
fn resume(mut part: File, cluster: &str, secret: Option<&[u8]>) -> Option<UnfinishedBackup> {
    part.metadata().ok()?.modified().ok()?.elapsed().ok().filter(|age| *age < RESUME_WITHIN)?;
    let mut reader = Reader::new(BufReader::new(part.try_clone().ok()?), secret).ok()?;
    let mut cursor = Some(Bytes::new());
    while cursor.is_some()
        && let Ok(Some(page)) = reader.page()
    {
        cursor = page.next;
    }
    part.set_len(reader.counts().file_bytes).and_then(|()| part.seek(SeekFrom::End(0))).ok()?;
    // Resuming without any records saves no work, and a fresh backup includes more recent writes.
    (reader.moment.cluster_id == cluster && reader.counts().records > 0).then(|| UnfinishedBackup {
        moment: reader.moment.clone(),
        writer: reader.into_writer(part),
        cursor,
    })
}

/// Returns the path to which the backup at `path` is moved if a backup of another cluster replaces it. Returns `None`
/// if the file does not exist.
pub fn kept_name(path: &Path) -> Option<PathBuf> {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".replaced-{}", path.metadata().ok()?.mtime()));
    Some(name.into())
}

/// Opens an earlier backup, which may date from before its job had an encryption key.
fn open_earlier(path: &Path, secret: Option<&[u8]>) -> Result<Reader<BufReader<File>>, FileError> {
    match open(path, None) {
        Err(FileError::NeedsKey) => open(path, secret),
        other => other,
    }
}

/// Reads a backup of `cluster`, as far as it is intact, and returns its size. Returns `None` if the file belongs to
/// another cluster or cannot be read.
pub fn measure(path: &Path, cluster: &str, secret: Option<&[u8]>) -> Option<Size> {
    let mut reader = match open_earlier(path, secret) {
        Ok(reader) if reader.moment.cluster_id == cluster => reader,
        Err(FileError::Foreign(_) | FileError::CutShort(_) | FileError::Damaged(..)) => return Some(Size::default()),
        _ => return None,
    };
    loop {
        match reader.page() {
            Ok(Some(_)) => {}
            Err(FileError::Io(_)) => return None,
            Ok(None) | Err(_) => return Some(reader.counts().into()),
        }
    }
}

/// Describes the backup at `path`. Returns `None` if there is none or it is known to belong to `cluster`.
fn other_backup(path: &Path, cluster: &str, secret: Option<&[u8]>) -> Option<String> {
    match open_earlier(path, secret) {
        Ok(existing) if existing.moment.cluster_id != cluster => {
            Some(format!("of cluster {}", existing.moment.cluster_id))
        }
        Err(FileError::NeedsKey | FileError::WrongKey) => Some("encrypted with another key".into()),
        Err(FileError::Io(error)) if error.kind() != io::ErrorKind::NotFound => {
            Some(format!("that cannot be read ({error})"))
        }
        Err(FileError::Newer(_)) => Some("from a later release".into()),
        _ => None,
    }
}

/// Moves a complete backup to its final path. An existing backup of another cluster is always preserved, because this
/// cluster may have been recreated by accident. Returns the path of a backup that was kept because of a shrink.
fn publish(
    part: &File,
    path: &Path,
    cluster: &str,
    counts: Counts,
    secret: Option<&[u8]>,
) -> io::Result<Option<PathBuf>> {
    // The lock does not stop other programs from removing the file, after which another backup can create a new one.
    let check_part = || match lock::is_at(part, &part_of(path))? {
        true => Ok(()),
        false => {
            let reason = "the partial file was removed or replaced during the backup, so no backup was created";
            Err(io::Error::new(io::ErrorKind::NotFound, reason))
        }
    };
    check_part()?;
    if let Some((other, kept)) = other_backup(path, cluster, secret).zip(kept_name(path)) {
        if counts.keys + counts.etcd_keys == 0 {
            let reason = format!("the file was not replaced: it is a backup {other}, and this cluster has no keys");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
        }
        std::fs::rename(path, kept)?;
    }
    let series = Series { contains: &|it| it == path, measure: &|it| measure(it, cluster, secret) };
    let kept = keep_before_shrink(path, counts.into(), &series)?;
    // Reading the previous backup may have taken long.
    check_part()?;
    std::fs::rename(part_of(path), path)?;
    File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()?;
    Ok(kept)
}

impl Client {
    /// Returns a connection that prefers the named node, and the cluster id. Without a name, it prefers a healthy node
    /// that leads no data group.
    async fn source(&self, name: Option<&str>) -> (Connection, String) {
        let statuses =
            futures::future::join_all(self.connection.endpoints().map(|at| status_of(&self.connection, at))).await;
        let mut nodes =
            self.connection.endpoints().zip(&statuses).filter_map(|(at, status)| Some((at, status.as_ref()?)));
        let cluster = nodes.clone().find_map(|(_, status)| status.cluster_id.clone()).unwrap_or_default();
        let fits = |status: &v1::ClusterStatusResponse| {
            let follows = |group: &v1::Group| {
                group.kind == "meta" || group.leader.as_ref().is_some_and(|it| *it != status.observed_by)
            };
            let is_healthy = status.members.iter().any(|it| it.name == status.observed_by && it.status == "ok");
            name.map_or(is_healthy && status.groups.iter().all(follows), |name| status.observed_by == name)
        };
        match nodes.find(|(_, status)| fits(status)) {
            Some((endpoint, _)) => (self.connection.with_first(endpoint.to_owned()), cluster),
            None => (self.connection.with([]), cluster),
        }
    }

    /// Writes a point-in-time backup of all data to `path`, encrypted if `secret` is set.
    ///
    /// The data is read from a follower if one is available, and an interrupted backup is resumed if possible. The file
    /// appears at `path` only once it is complete and durable.
    ///
    /// If `path` holds a backup of another cluster, or one encrypted with another key, that file is moved to its
    /// [`kept_name`]. A backup of an empty cluster never replaces such a file. A backup of this cluster is
    /// [kept](keep_before_shrink) if the data has shrunk drastically since, and [`Summary::kept`] then names it.
    ///
    /// # Errors
    /// Returns a [`BackupError`] if a request fails or the file cannot be written.
    pub async fn backup(
        &self,
        path: &Path,
        secret: Option<&[u8]>,
        progress: impl FnMut(&v1::BackupMoment, Counts),
    ) -> Result<Summary, BackupError> {
        self.write_backup(path, secret, false, progress).await
    }

    /// Works like [`Client::backup`], but leaves out the partitions that have no leader. See [`is_partial`].
    ///
    /// # Errors
    /// Also returns an error if `path` exists, because it may hold the only copy of the missing keys.
    pub async fn backup_available(
        &self,
        path: &Path,
        secret: Option<&[u8]>,
        progress: impl FnMut(&v1::BackupMoment, Counts),
    ) -> Result<Summary, BackupError> {
        if path.try_exists()? {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "a partial backup never replaces a file").into());
        }
        self.write_backup(path, secret, true, progress).await
    }

    async fn write_backup(
        &self,
        path: &Path,
        secret: Option<&[u8]>,
        may_omit: bool,
        mut progress: impl FnMut(&v1::BackupMoment, Counts),
    ) -> Result<Summary, BackupError> {
        let mut part = lock::open_locked(&part_of(path)).await?;
        let (mut connection, cluster) = self.source(None).await;
        let (mut earlier, mut starts) = (resume(part.try_clone()?, &cluster, secret), 0);
        // A complete backup cannot continue a partial one, and a partial one must not wait for the missing partitions.
        earlier.take_if(|it| is_partial(&it.moment) != may_omit);
        loop {
            let partial = match earlier.take() {
                Some(partial) => {
                    connection = self.source(Some(&partial.moment.node)).await.0;
                    partial
                }
                None => {
                    let request = v1::BeginBackupRequest { supports_etcd: true, partial: may_omit, timeout_ms: 0 };
                    let moment = call!(connection, Repeat::Read, backups.begin(request)).await?;
                    part.set_len(0).and_then(|()| part.rewind())?;
                    starts += 1;
                    UnfinishedBackup {
                        writer: Writer::new(part.try_clone()?, &moment, secret)?,
                        moment,
                        cursor: Some(Bytes::new()),
                    }
                }
            };
            let (moment, resumed_at) = (partial.moment.clone(), partial.writer.counts().records);
            let writer = match copy(&connection, partial, &mut progress).await {
                Err(BackupError::Cluster(error))
                    if error.code() == Some(ErrorCode::RevisionCompacted) && starts < STARTS_MAX =>
                {
                    continue;
                }
                copied => copied?,
            };
            let (file, counts) = writer.finish()?;
            let (path, cluster, secret) = (path.to_owned(), moment.cluster_id.clone(), secret.map(<[u8]>::to_vec));
            let published = tokio::task::spawn_blocking(move || {
                file.sync_all()?;
                publish(&file, &path, &cluster, counts, secret.as_deref())
            });
            let kept = published.await.map_err(io::Error::other)??;
            return Ok(Summary { moment, counts, resumed_at, kept });
        }
    }

    /// Restores a backup into a cluster that has never been written to, resuming an interrupted restore if there is
    /// one.
    ///
    /// The cluster serves requests only after the whole file has been read and verified. Call [`verify`] first, because
    /// a corrupt file leaves the cluster partially restored.
    ///
    /// # Errors
    /// Returns a [`BackupError`] if a request fails or the file is unreadable or invalid.
    pub async fn restore(
        &self,
        path: &Path,
        secret: Option<&[u8]>,
        users: Users,
        progress: impl FnMut(&v1::BackupMoment, Counts),
    ) -> Result<Summary, BackupError> {
        self.restore_with(path, secret, users, RestoreOptions::default(), progress).await
    }

    /// Works like [`Client::restore`], with further options.
    ///
    /// # Errors
    /// Returns a [`BackupError`] if a request fails or the file is unreadable or invalid.
    pub async fn restore_with(
        &self,
        path: &Path,
        secret: Option<&[u8]>,
        users: Users,
        options: RestoreOptions,
        mut progress: impl FnMut(&v1::BackupMoment, Counts),
    ) -> Result<Summary, BackupError> {
        let mut reader = open(path, secret)?;
        if is_partial(&reader.moment) && !options.partial {
            let remedy = "maree-db-cli backup verify FILE lists the missing keys. To restore the rest, add --partial.";
            return Err(precondition_failed("the backup is partial; nothing was restored", remedy).into());
        }
        let mut wanted = reader.moment.clone();
        if options.single_partition || options.replace {
            wanted.partitions.clear();
        }
        if options.replace {
            // The cluster may hold an earlier restore of the same backup.
            wanted.id = upload::new_id()?;
        }
        let upload = |target| {
            let mut upload = Upload::new(&self.connection, &wanted, target);
            upload.replaces = options.replace;
            upload
        };
        let (mut native, mut etcd) = (upload(Target::Native), reader.moment.etcd.map(|_| upload(Target::Etcd)));
        // The native key space starts first and finishes last, so its state is that of the whole restore.
        if let Some(etcd) = &etcd {
            etcd.check(Bytes::new(), &[]).await?;
        }
        let policy = if users == Users::Restore { reader.moment.policy.clone() } else { Bytes::new() };
        let initial = native.begin(policy).await?;
        if initial.whole {
            let reason = "this backup has already been restored into this cluster; nothing was written";
            let remedy = "To recover its keys, add --replace, or run: maree-db-cli backup cat FILE | \
                 maree-db-cli import -";
            return Err(precondition_failed(reason, remedy).into());
        }
        let (mut native, elsewhere) = Partitions::begin(native, initial.boundaries, &reader.moment).await?;
        let mut resumed_at = initial.records + elsewhere;
        if let Some(etcd) = &mut etcd {
            resumed_at += etcd.begin(Bytes::new()).await?.records;
        }
        let (moment, mut next) = (reader.moment.clone(), reader.page()?);
        while let Some(page) = next {
            let counts = reader.counts();
            // Read, verify and decode the next page while the cluster applies this one.
            let reading = tokio::task::spawn_blocking(move || reader.page().map(|next| (reader, next)));
            let (etcd_records, native_records): (Vec<_>, Vec<_>) = page.records.into_iter().partition(file::is_etcd);
            native.send(&page.partition, native_records).await?;
            if let Some(etcd) = &mut etcd {
                etcd.send(etcd_records).await?;
            }
            progress(&moment, counts);
            (reader, next) = reading.await.map_err(io::Error::other)??;
        }
        native.flush().await?;
        if let Some(etcd) = etcd {
            etcd.finish().await?;
        }
        native.finish().await?;
        Ok(Summary { counts: reader.counts(), moment: reader.moment, resumed_at, kept: None })
    }

    /// Returns what a restore or import that replaces a key space would delete.
    ///
    /// # Errors
    /// Returns an [`Error`] if the cluster cannot replace that key space, or if the request fails.
    pub async fn key_space_contents(&self, target: Target) -> Result<v1::KeySpaceContents, Error> {
        Upload::without_backup(&self.connection, target, 1)?.describe().await
    }

    /// Abandons a restore in progress and returns the number of restored native records, which remain in the cluster.
    ///
    /// Returns `None` if no restore was in progress, or if an earlier attempt abandoned it and the response was lost.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn abandon_restore(&self) -> Result<Option<u64>, Error> {
        Ok(self.abandon_restore_or_import().await?.records)
    }

    /// Works like [`Client::abandon_restore`], and also reports whether etcd records were discarded.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn abandon_restore_or_import(&self) -> Result<v1::AbandonRestoreResponse, Error> {
        call!(self.connection, Repeat::Harmless, backups.abandon_restore(v1::AbandonRestoreRequest::default())).await
    }
}

/// Writes all remaining pages, fetching each one while the previous one is being written.
async fn copy(
    connection: &Connection,
    partial: UnfinishedBackup,
    progress: &mut impl FnMut(&v1::BackupMoment, Counts),
) -> Result<Writer<File>, BackupError> {
    let UnfinishedBackup { mut writer, moment, cursor } = partial;
    let read = async |cursor: Option<Bytes>| {
        let Some(cursor) = cursor else {
            return Ok(None);
        };
        let request = v1::ReadBackupRequest {
            moment: Some(v1::BackupMoment { policy: Bytes::new(), partitions: Vec::new(), ..moment.clone() }),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_partial_file_of_another_backup_is_not_published() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        std::fs::write(&path, "previous").unwrap();
        let own = File::create(part_of(&path)).unwrap();
        std::fs::remove_file(part_of(&path)).unwrap();
        std::fs::write(part_of(&path), "incomplete").unwrap();
        let error = publish(&own, &path, "cluster", Counts::default(), None).unwrap_err();
        assert!(error.to_string().contains("removed or replaced"));
        assert_eq!(std::fs::read(&path).unwrap(), b"previous");
    }
}
