//! Finds the versions that a change has written and replaced.
//!
//! A version enters the history no earlier than the batch of the change that needs it, so older runs are not searched.
//! The two versions are adjacent there, so one seek often finds both. Otherwise, a replay has often read the replaced
//! version before, as the result of an earlier change.

use super::range::{self, ReadPoint};
use super::stored::Stored;
use crate::state::error::StoreError;
use crate::state::keys::{self, HistorySpace};
use crate::state::tree::Pin;
use crate::state::values::ValuePointer;
use bytes::Bytes;
use foldhash::HashMap;
use mareedb_ipc::wire::{Revision, decode_first};

/// Maximum memory for the versions that a replay carries.
const CARRIED_BYTES_MAX: usize = if cfg!(test) { 2 << 10 } else { 4 << 20 };

/// The old versions that a replay has passed, by key. Each waits for the change that replaces it.
#[derive(Default)]
pub(crate) struct Carried {
    /// The replacing revision and the encoded version.
    versions: HashMap<Bytes, (Revision, Bytes)>,
    bytes: usize,
}

impl Carried {
    fn entry_bytes(key: &[u8], raw: &[u8]) -> usize {
        key.len() + raw.len() + 2 * size_of::<(Bytes, Revision, Bytes)>()
    }

    /// Adds a copy of a version, so that its block can be freed, and returns it. Returns `None` if there is no space.
    fn add(&mut self, key: &Bytes, replaced_at: Revision, raw: &[u8]) -> Option<Bytes> {
        self.bytes = Some(self.bytes + Carried::entry_bytes(key, raw)).filter(|bytes| *bytes <= CARRIED_BYTES_MAX)?;
        let copy = Bytes::copy_from_slice(raw);
        let earlier = self.versions.insert(key.clone(), (replaced_at, copy.clone()));
        self.bytes -= earlier.map_or(0, |(_, raw)| Carried::entry_bytes(key, &raw));
        Some(copy)
    }

    /// Removes and returns a key's version if `revision` has replaced it.
    fn take(&mut self, key: &[u8], revision: Revision) -> Option<Bytes> {
        self.versions.get(key).filter(|(replaced_at, _)| *replaced_at == revision)?;
        let (_, raw) = self.versions.remove(key)?;
        self.bytes -= Carried::entry_bytes(key, &raw);
        Some(raw)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }
}

/// Looks up the versions of consecutive changes.
pub(super) struct EventReader<'a> {
    pin: &'a Pin,
    space: HistorySpace,
    /// Whether the replaced versions are needed too.
    wants_replaced: bool,
    /// Whether the last written version was still current, in which case the next one probably is too.
    expects_current: bool,
    /// Which of the searched runs had the last written version. Keys that are renewed periodically enter the history
    /// after similar times.
    likely_run: usize,
    /// The version that the last put has replaced, if it was found with the written one, and the put's revision.
    replaced: Option<(Revision, Stored)>,
    /// The versions that later changes will replace, if they are collected.
    pub(super) carried: Option<Carried>,
    /// The buffers for the bounds of a search, which are reused.
    bounds: [Vec<u8>; 2],
}

impl<'a> EventReader<'a> {
    pub(super) fn new(pin: &'a Pin, space: HistorySpace, wants_replaced: bool) -> EventReader<'a> {
        let (replaced, carried, bounds) = Default::default();
        EventReader { pin, space, wants_replaced, expects_current: true, likely_run: 0, replaced, carried, bounds }
    }

    fn at(&self, revision: Revision) -> ReadPoint {
        ReadPoint { revision, space: self.space, has_changes: false }
    }

    fn take_carried(&mut self, key: &Bytes, revision: Revision) {
        let raw = self.carried.as_mut().and_then(|carried| carried.take(key, revision));
        self.replaced = raw.map(|raw| (revision, Stored { key: key.clone(), raw }));
    }

    /// Returns the version that a put has written. `seqno` is the batch of the change.
    pub(super) fn written(
        &mut self,
        key: &Bytes,
        revision: Revision,
        seqno: u64,
    ) -> Result<Option<Stored>, StoreError> {
        let (snapshot, stored) = (self.pin.stored(), |raw| Stored { key: key.clone(), raw });
        self.take_carried(key, revision);
        if self.expects_current
            && let Some(current) = snapshot.get(&keys::current(key))?.map(stored)
            && current.revision()? == revision
        {
            return Ok(Some(current));
        }
        self.expects_current = false;
        self.space.set_bounds(key, revision, &mut self.bounds);
        let ([first, last], likely) = (&self.bounds, self.likely_run);
        let runs = || snapshot.runs_since(first, last, seqno).enumerate();
        for (number, run) in runs().nth(likely).into_iter().chain(runs().filter(|(number, _)| *number != likely)) {
            let (mut written, mut pointer_key) = (None, None);
            run.visit(|tree_key, raw| {
                if !tree_key.starts_with(first) {
                    if keys::superseded_at(tree_key) == Some(revision) {
                        self.replaced = Some((revision, stored(raw)));
                    }
                    return false;
                }
                pointer_key = ValuePointer::decode(&raw).map(|_| tree_key.to_vec());
                // The next pair may be in another block, and the first version of a key has replaced nothing.
                let continues = self.wants_replaced
                    && self.replaced.is_none()
                    && pointer_key.is_none()
                    && !is_first_version(&raw, revision);
                // Only a small version has a key with the replacing revision, and it is never a pointer.
                let carried = self.carried.as_mut().zip(keys::superseded_at(tree_key));
                written = carried.and_then(|(carried, at)| carried.add(key, at, &raw)).or(Some(raw));
                continues
            })?;
            let Some(raw) = written else { continue };
            self.likely_run = number;
            // SM-13: a newer run has another pointer if the value has been moved.
            return Ok(pointer_key.map_or(Ok(Some(raw)), |key| snapshot.get(&key))?.map(stored));
        }
        self.expects_current = true;
        range::find(self.pin, key, Some(self.at(revision)))
    }

    /// Returns the version that a change has replaced or deleted. `seqno` is the batch of the change.
    pub(super) fn replaced(
        &mut self,
        key: &Bytes,
        revision: Revision,
        seqno: u64,
    ) -> Result<Option<Stored>, StoreError> {
        if self.replaced.as_ref().is_none_or(|(at, stored)| *at != revision || stored.key != key) {
            self.take_carried(key, revision);
        }
        if let Some((_, stored)) = self.replaced.take() {
            return Ok(Some(stored));
        }
        let (before, mut found) = (Revision(revision.0 - 1), None);
        self.space.set_bounds(key, before, &mut self.bounds);
        for run in self.pin.stored().runs_since(&self.bounds[0], &self.bounds[1], seqno) {
            run.visit(|tree_key, raw| {
                found = Some((keys::superseded_at(tree_key), raw));
                false
            })?;
            if found.is_some() {
                break;
            }
        }
        match found {
            Some((Some(at), raw)) if at == revision => Ok(Some(Stored { key: key.clone(), raw })),
            _ => range::find_old(self.pin, key, self.at(before)),
        }
    }
}

/// Returns whether an encoded version has created its key at `revision`.
fn is_first_version(raw: &[u8], revision: Revision) -> bool {
    decode_first::<Revision>(raw).is_ok_and(|(created, _)| created == revision)
}
