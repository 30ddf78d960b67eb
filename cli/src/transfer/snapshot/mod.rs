//! Reads etcd's snapshot files, in memory that does not follow their size (ADR 66). A snapshot is a bbolt database,
//! followed by its SHA-256.

pub mod bolt;
pub mod records;

use bolt::{Bucket, Database, Records};
use bytes::Bytes;
use mareedb_api::etcd::KeyValue;
use records::{Change, Lease, Role, User};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};
use std::collections::HashSet;
use std::{fmt, io};

/// Every database is a multiple of this size, so the rest shows whether a checksum follows.
const SECTOR_BYTES: u64 = 512;
const CHECKSUM_BYTES: u64 = SHA256_OUTPUT_LEN as u64;
/// The amount of data between two reports of progress.
const STEP_BYTES: u64 = 1 << 20;
/// The number of records between two reports of progress.
const STEP_RECORDS: u64 = 4_096;

/// A file that can be read at any offset.
pub trait ReadAt {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for std::fs::File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(self, buffer, offset)
    }
}

/// The reason why a file cannot be imported.
#[derive(Debug)]
pub enum Error {
    NotSnapshot,
    NoChecksum,
    Truncated,
    Damaged(String),
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        if error.kind() == io::ErrorKind::UnexpectedEof { Error::Truncated } else { Error::Io(error) }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::NotSnapshot => out.write_str("the file is not an etcd snapshot"),
            Error::NoChecksum => out.write_str("the snapshot has no checksum"),
            Error::Truncated => out.write_str("the snapshot is truncated"),
            Error::Damaged(problem) => write!(out, "the snapshot is damaged: {problem}"),
            Error::Io(error) => write!(out, "{error}"),
        }
    }
}

/// Checks the SHA-256 of the first `bytes`, which follows them.
fn verify(file: &(impl ReadAt + ?Sized), bytes: u64, progress: &mut dyn FnMut(&str)) -> Result<(), Error> {
    let (mut checksum, mut buffer, mut offset) = (Context::new(&SHA256), Vec::new(), 0);
    while offset < bytes {
        buffer.resize(usize::try_from(STEP_BYTES.min(bytes - offset)).expect("a step is small"), 0);
        file.read_exact_at(&mut buffer, offset)?;
        checksum.update(&buffer);
        offset += buffer.len() as u64;
        progress(&format!("verifying the checksum: {} %", offset / bytes.div_ceil(100)));
    }
    let mut expected = [0; SHA256_OUTPUT_LEN];
    file.read_exact_at(&mut expected, bytes)?;
    if checksum.finish().as_ref() == expected { Ok(()) } else { Err(Error::Damaged("its checksum is wrong".into())) }
}

/// Decodes all records of a small bucket, in ascending order.
fn decode_all<R: ReadAt + ?Sized, M: prost::Message + Default>(
    database: &Database<'_, R>,
    bucket: &str,
    what: &str,
) -> Result<Vec<M>, Error> {
    let (mut records, mut all) = (database.records(database.bucket(bucket)?), Vec::new());
    while let Some((_, value)) = records.next_record()? {
        all.push(records::decode(value, what)?);
    }
    all.reverse();
    Ok(all)
}

/// A snapshot whose records have all been validated.
pub struct Snapshot<'a, R: ?Sized> {
    database: Database<'a, R>,
    changes: Bucket,
    change_count: u64,
    leases: Option<Bucket>,
    /// The revision at which etcd would continue.
    pub revision: u64,
    /// Whether etcd required credentials.
    pub is_protected: bool,
    pub users: Vec<User>,
    pub roles: Vec<Role>,
}

impl<'a, R: ReadAt + ?Sized> Snapshot<'a, R> {
    /// Reads and validates a whole file of `bytes`.
    pub fn open(file: &'a R, bytes: u64, needs_checksum: bool, progress: &mut dyn FnMut(&str)) -> Result<Self, Error> {
        if !bolt::has_magic(file) {
            return Err(Error::NotSnapshot);
        }
        let database = Database::open(file, bytes)?;
        match bytes % SECTOR_BYTES {
            _ if !needs_checksum => {}
            CHECKSUM_BYTES => verify(file, bytes - CHECKSUM_BYTES, progress)?,
            0 => return Err(Error::NoChecksum),
            _ => return Err(Error::Truncated),
        }
        let (Some(changes), Some(meta)) = (database.bucket("key")?, database.bucket("meta")?) else {
            return Err(Error::NotSnapshot);
        };
        let mut snapshot = Snapshot {
            changes,
            change_count: 0,
            leases: database.bucket("lease")?,
            revision: 1,
            is_protected: false,
            users: decode_all(&database, "authUsers", "user")?,
            roles: decode_all(&database, "authRoles", "role")?,
            database,
        };
        snapshot.scan(meta, progress)?;
        Ok(snapshot)
    }

    fn scan(&mut self, meta: Bucket, progress: &mut dyn FnMut(&str)) -> Result<(), Error> {
        let mut settings = self.database.records(self.database.bucket("auth")?);
        while let Some((name, value)) = settings.next_record()? {
            self.is_protected |= name == "authEnabled" && value[..] == [1];
        }
        // A compaction may have removed the last records, if they were deletions.
        let mut settings = self.database.records(Some(meta));
        while let Some((name, value)) = settings.next_record()? {
            if name == "finishedCompactRev" || name == "scheduledCompactRev" {
                self.revision = self.revision.max(records::revision(&value)?);
            }
        }
        let mut changes = self.database.records(Some(self.changes.clone()));
        while let Some(record) = changes.next_record()? {
            self.revision = self.revision.max(Change::decode(record)?.revision);
            self.change_count += 1;
            if self.change_count.is_multiple_of(STEP_RECORDS) {
                progress(&format!("validating: {} records", self.change_count));
            }
        }
        self.leases().try_for_each(|lease| lease.map(drop))
    }

    /// Returns the leases. The caller must stop at the first error.
    pub fn leases(&self) -> impl Iterator<Item = Result<Lease, Error>> {
        let mut records = self.database.records(self.leases.clone());
        std::iter::from_fn(move || Some(records.next_record().transpose()?.and_then(Lease::from_record)))
    }

    /// Returns the keys that exist at the last revision, in no particular order. About `remembered_max` keys are
    /// remembered at a time, and the file is read once for each such share. The caller must stop at the first error.
    pub fn keys(&self, remembered_max: u64) -> impl Iterator<Item = Result<KeyValue, Error>> {
        let shares = self.change_count.div_ceil(remembered_max);
        (0..shares).flat_map(move |number| {
            let records = self.database.records(Some(self.changes.clone()));
            let mut share = Share { records, number, shares, seen: HashSet::new() };
            std::iter::from_fn(move || share.next_key().transpose())
        })
    }
}

/// One pass from the newest change to the oldest, for the keys whose hashes belong to it.
struct Share<'a, R: ?Sized> {
    records: Records<'a, R>,
    number: u64,
    shares: u64,
    /// The hashes of the keys whose last change has been passed.
    seen: HashSet<u128>,
}

impl<R: ReadAt + ?Sized> Share<'_, R> {
    fn next_key(&mut self) -> Result<Option<KeyValue>, Error> {
        while let Some(record) = self.records.next_record()? {
            let Change { is_put, pair, .. } = Change::decode(record)?;
            let hash =
                u128::from_le_bytes(*digest(&SHA256, &pair.key).as_ref().first_chunk().expect("it has 32 bytes"));
            if hash % u128::from(self.shares) == u128::from(self.number) && self.seen.insert(hash) && is_put {
                // The copies let go of the leaf, which may be much larger.
                let [key, value] = [&pair.key, &pair.value].map(|bytes| Bytes::copy_from_slice(bytes));
                return Ok(Some(KeyValue { key, value, ..pair }));
            }
        }
        Ok(None)
    }
}
