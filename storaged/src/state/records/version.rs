//! The record of one version of a key.

use super::read;
use crate::state::error::StoreError;
use crate::state::values::large_bytes;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::expiry::Expiry;
use mareedb_ipc::wire::{Revision, decode_first, encode_into};
use serde::Serialize;

/// A version of a key. If it has an expiry or a user, both are encoded after the other fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(in crate::state) struct Version {
    pub(in crate::state) create: Revision,
    pub(in crate::state) modified: Revision,
    pub(in crate::state) version: u64,
    /// The value, or `None` if the key was deleted at `modified`.
    pub(in crate::state) value: Option<Bytes>,
    #[serde(skip)]
    pub(in crate::state) expiry: Option<Box<Expiry>>,
    /// The user who wrote this version, or empty if unknown.
    #[serde(skip)]
    pub(in crate::state) user: String,
}

/// A [`Version`] that borrows its value.
#[derive(Debug)]
pub(in crate::state) struct VersionRef<'a> {
    pub(in crate::state) create: Revision,
    pub(in crate::state) modified: Revision,
    pub(in crate::state) version: u64,
    pub(in crate::state) value: Option<&'a [u8]>,
    pub(in crate::state) expiry: Option<Box<Expiry>>,
    pub(in crate::state) user: &'a str,
}

impl VersionRef<'_> {
    pub(in crate::state) fn decode(bytes: &[u8]) -> Result<VersionRef<'_>, StoreError> {
        let ((create, modified, version, value), rest) =
            decode_first(bytes).map_err(|error| StoreError::Damaged(error.to_string()))?;
        let (expiry, user) = if rest.is_empty() { (None, "") } else { read(rest)? };
        Ok(VersionRef { create, modified, version, value, expiry, user })
    }
}

impl Version {
    /// Takes a value out of its encoded version. A large value shares the buffer, since it makes up most of it.
    pub(in crate::state) fn detach(encoded: &Bytes, value: &[u8]) -> Bytes {
        if value.len() >= large_bytes() { encoded.slice_ref(value) } else { Bytes::copy_from_slice(value) }
    }

    pub(in crate::state) fn decode(bytes: &Bytes) -> Result<Version, StoreError> {
        let VersionRef { create, modified, version, value, expiry, user } = VersionRef::decode(bytes)?;
        let value = value.map(|value| Version::detach(bytes, value));
        Ok(Version { create, modified, version, value, expiry, user: user.to_owned() })
    }

    pub(in crate::state) fn encode(&self) -> Bytes {
        /// Maximum encoded size of the integer fields.
        const OVERHEAD_BYTES: usize = 40;
        let expiry = self.expiry.as_deref();
        let bytes = self.value.as_ref().map_or(0, Bytes::len) + expiry.map_or(0, Expiry::bytes);
        let mut out = Vec::with_capacity(OVERHEAD_BYTES + bytes + self.user.len());
        encode_into(self, &mut out);
        if expiry.is_some() || !self.user.is_empty() {
            encode_into(&(expiry, &self.user), &mut out);
        }
        out.into()
    }

    /// Converts the version into an item, or returns `None` for a deletion.
    pub(in crate::state) fn into_item(self, key: &[u8]) -> Option<Item> {
        Some(Item {
            key: Bytes::copy_from_slice(key),
            value: self.value?,
            create_revision: self.create,
            mod_revision: self.modified,
            version: self.version,
            expiry: self.expiry,
            by: self.user,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::encode;

    #[test]
    fn only_large_values_share_the_source_buffer() {
        for (len, shares_buffer) in [(10, false), (large_bytes(), true)] {
            let version = Version {
                create: Revision(300),
                modified: Revision(301),
                version: 2,
                value: Some(Bytes::from(vec![7; len])),
                expiry: None,
                user: String::new(),
            };
            let bytes = Bytes::from(encode(&version));
            let decoded = Version::decode(&bytes).unwrap();
            assert_eq!(decoded, version);
            let value = decoded.value.unwrap();
            assert_eq!(bytes.as_ptr_range().contains(&value.as_ptr()), shares_buffer);
        }
    }
}
