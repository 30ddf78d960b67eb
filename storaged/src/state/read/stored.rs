//! A version as the tree stores it. A large value is read from its file only when it is needed.

use crate::state::engine::Pair;
use crate::state::error::StoreError;
use crate::state::records::{Version, VersionRef};
use crate::state::tree::Pin;
use crate::state::values::ValuePointer;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;

/// A user key with an encoded version that has a value, or with the pointer to one.
pub(crate) struct Stored {
    pub(crate) key: Bytes,
    pub(super) raw: Bytes,
}

impl Stored {
    /// Converts a pair from the keyspace of current versions.
    pub(crate) fn current((mut key, raw): Pair) -> Stored {
        key.remove(0);
        Stored { key: key.into(), raw }
    }

    /// Returns the revision that wrote the version.
    pub(crate) fn revision(&self) -> Result<Revision, StoreError> {
        ValuePointer::decode(&self.raw)
            .map_or_else(|| Ok(VersionRef::decode(&self.raw)?.modified), |it| Ok(it.revision))
    }

    /// Returns the size of the encoded version.
    pub(crate) fn version_bytes(&self) -> usize {
        ValuePointer::decode(&self.raw).map_or(self.raw.len(), |pointer| pointer.bytes as usize)
    }

    /// Returns the size of what was read from the tree.
    pub(super) fn scanned_bytes(&self) -> usize {
        self.key.len() + self.raw.len()
    }

    /// Returns the size of what is read for an item without its value.
    pub(super) fn loaded_bytes(&self) -> usize {
        if ValuePointer::summary(&self.raw).is_some() { self.scanned_bytes() } else { self.version_bytes() }
    }

    /// Returns the encoded version.
    pub(crate) fn resolve(&self, pin: &Pin) -> Result<Bytes, StoreError> {
        ValuePointer::decode(&self.raw).map_or_else(|| Ok(self.raw.clone()), |pointer| pin.read(&pointer))
    }

    /// Returns the item, with an empty value if `keys_only` is set, and the length of its real value.
    pub(crate) fn load(&self, pin: &Pin, keys_only: bool) -> Result<(Item, usize), StoreError> {
        let summary = keys_only.then(|| ValuePointer::summary(&self.raw)).flatten();
        let (omitted_bytes, encoded) = summary.map_or_else(|| self.resolve(pin).map(|version| (0, version)), Ok)?;
        let VersionRef { create, modified, version, value, expiry, user } = VersionRef::decode(&encoded)?;
        let value = value.ok_or_else(|| StoreError::Damaged("a live version has no value".into()))?;
        let item = Item {
            key: self.key.clone(),
            value: if keys_only { Bytes::new() } else { Version::detach(&encoded, value) },
            create_revision: create,
            mod_revision: modified,
            version,
            expiry,
            by: user.to_owned(),
        };
        Ok((item, omitted_bytes + value.len()))
    }

    /// Like [`Stored::load`], without the length.
    pub(crate) fn item(&self, pin: &Pin, keys_only: bool) -> Result<Item, StoreError> {
        Ok(self.load(pin, keys_only)?.0)
    }
}
