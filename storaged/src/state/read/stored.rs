//! A version as the tree stores it. A large value is read from its file only when it is needed.

use crate::state::engine::Pair;
use crate::state::error::StoreError;
use crate::state::records::{Version, VersionRef};
use crate::state::tree::Pin;
use crate::state::values::ValuePointer;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;

/// A smaller version is always copied, so that a page of them does not hold many times its size in blocks.
const SHARED_BYTES_MIN: usize = if cfg!(test) { 12 } else { 256 };

/// Converts a version that has a value. Also returns the length of that value.
fn into_item(
    key: Bytes,
    VersionRef { create, modified, version, value, expiry, user }: VersionRef<'_>,
    take_value: impl FnOnce(&[u8]) -> Bytes,
) -> Result<(Item, usize), StoreError> {
    let value = value.ok_or_else(|| StoreError::Damaged("a live version has no value".into()))?;
    let (create_revision, mod_revision, by) = (create, modified, user.to_owned());
    Ok((Item { key, value: take_value(value), create_revision, mod_revision, version, expiry, by }, value.len()))
}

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
    pub(crate) fn scanned_bytes(&self) -> usize {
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
        let take_value = |value: &[u8]| if keys_only { Bytes::new() } else { Version::detach(&encoded, value) };
        let (item, value_bytes) = into_item(self.key.clone(), VersionRef::decode(&encoded)?, take_value)?;
        Ok((item, omitted_bytes + value_bytes))
    }

    /// Like [`Stored::item`], for an item that is about to be encoded. Its value may keep a whole block in memory.
    pub(super) fn into_shared_item(self, pin: &Pin, keys_only: bool) -> Result<Item, StoreError> {
        if keys_only || self.raw.len() < SHARED_BYTES_MIN || ValuePointer::decode(&self.raw).is_some() {
            return self.item(pin, keys_only);
        }
        let version = VersionRef::decode(&self.raw)?;
        into_item(self.key, version, |value| self.raw.slice_ref(value)).map(|(item, _)| item)
    }

    /// Like [`Stored::load`], without the length.
    pub(crate) fn item(&self, pin: &Pin, keys_only: bool) -> Result<Item, StoreError> {
        Ok(self.load(pin, keys_only)?.0)
    }
}
