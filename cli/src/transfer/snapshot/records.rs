//! Decodes and validates the records in etcd's buckets.

use super::Error;
use bytes::Bytes;
use mareedb_api::etcd::KeyValue;
use prost::Message;

/// The size of a revision and the number within it, which are separated by an underscore.
const REVISION_BYTES: usize = 17;
/// A higher revision would leave no room to continue.
const REVISION_MAX: u64 = 1 << 61;

fn damaged(what: &str) -> Error {
    Error::Damaged(format!("it contains an invalid {what}"))
}

pub(super) fn decode<M: Message + Default>(value: Bytes, what: &str) -> Result<M, Error> {
    M::decode(value).map_err(|_| damaged(what))
}

pub(super) fn revision(bytes: &[u8]) -> Result<u64, Error> {
    let main = bytes.first_chunk().filter(|_| bytes.len() == REVISION_BYTES && bytes[8] == b'_');
    main.map(|main| u64::from_be_bytes(*main)).filter(|main| *main <= REVISION_MAX).ok_or_else(|| damaged("revision"))
}

/// A put or a deletion.
pub(super) struct Change {
    pub(super) revision: u64,
    /// Whether the key exists afterwards. A record without a key only marks a revision.
    pub(super) is_put: bool,
    pub(super) pair: KeyValue,
}

impl Change {
    pub(super) fn decode((key, value): (Bytes, Bytes)) -> Result<Change, Error> {
        let tombstone = key.strip_suffix(b"t").filter(|rest| rest.len() == REVISION_BYTES);
        let (revision, pair) = (revision(tombstone.unwrap_or(&key))?, decode::<KeyValue>(value, "key")?);
        let is_put = tombstone.is_none() && !pair.key.is_empty();
        // The first write of an etcd has revision 2.
        let is_possible = pair.mod_revision == revision.cast_signed()
            && (2..=pair.mod_revision).contains(&pair.create_revision)
            && pair.version > 0;
        if is_put && !is_possible {
            return Err(damaged(&format!("key at revision {revision}")));
        }
        Ok(Change { revision, is_put, pair })
    }
}

/// A lease, with its times in seconds.
#[derive(PartialEq, Eq, Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The TTL that remained at the last checkpoint, or 0 if there was none.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

impl Lease {
    pub(super) fn from_record((key, value): (Bytes, Bytes)) -> Result<Lease, Error> {
        let lease: Lease = decode(value, "lease")?;
        let is_valid = lease.id != 0 && key[..] == lease.id.to_be_bytes() && lease.ttl > 0;
        if is_valid { Ok(lease) } else { Err(damaged("lease")) }
    }
}

/// A user, without the hash of the password.
#[derive(Message)]
pub struct User {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub roles: Vec<Vec<u8>>,
}

#[derive(Message)]
pub struct Role {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

#[derive(Message)]
pub struct Permission {
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub range_end: Vec<u8>,
}
