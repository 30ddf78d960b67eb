//! Encodes and decodes the lists of changes that watches read.

use crate::state::error::StoreError;
use crate::state::{keys, tree};
use mareedb_ipc::wire::stable::local_query::ChangeKind;
use mareedb_ipc::wire::{Revision, decode_first, encode_into};

/// Size at which a new `c` pair is started. Tests use a low value to produce several pairs.
const PAIR_BYTES: usize = if cfg!(test) { 40 } else { 4 << 10 };

/// The value of a `b` pair: the kind of the change, the revision of the version that it has superseded, and its user.
pub(crate) type RetainedChange<'a> = (ChangeKind, Option<Revision>, &'a str);

/// What a `c` pair adds to a change that is not the last of its etcd key in its revision: a number that is unique among
/// those of the revision, and the encoded version that a put has written, which is not in the history.
pub(crate) type Interim<'a> = (u32, &'a [u8]);

/// A change in a `c` pair: its revision, kind, user and key, and whether it is an interim change.
pub(crate) type ListedChange<'a> = (Revision, ChangeKind, &'a str, &'a [u8], Option<Interim<'a>>);

/// A builder that encodes the changes of a batch into `c` pairs.
pub(crate) struct ChangeList {
    pairs: Vec<tree::Change>,
    /// The number of the next pair.
    number: u32,
    open: Vec<u8>,
    last: Revision,
    offset: u64,
}

impl ChangeList {
    /// Creates an empty list. `offset` is added to the revision in the key of each pair.
    pub(crate) fn new(offset: u64) -> ChangeList {
        ChangeList { pairs: Vec::new(), number: 0, open: Vec::new(), last: Revision(0), offset }
    }

    /// Adds a change. Changes must be added in the order in which watches report them.
    pub(crate) fn add(&mut self, (revision, kind, user, key, interim): ListedChange<'_>) {
        encode_into(&(revision, kind, user), &mut self.open);
        if let Some((number, version)) = interim {
            // No key is empty, so a length of 0 can mark this form.
            encode_into(&(0_usize, number, version.len()), &mut self.open);
            self.open.extend_from_slice(version);
        }
        encode_into(&key.len(), &mut self.open);
        self.open.extend_from_slice(key);
        self.last = revision;
        if self.open.len() >= PAIR_BYTES {
            self.end_pair();
        }
    }

    fn end_pair(&mut self) {
        let number = self.number;
        self.number += 1;
        let value = std::mem::take(&mut self.open);
        self.pairs.push((keys::changes(Revision(self.last.0 + self.offset), number), Some(value.into())));
    }

    /// Removes and returns the pairs that are complete.
    pub(crate) fn take_pairs(&mut self) -> Vec<tree::Change> {
        std::mem::take(&mut self.pairs)
    }

    pub(crate) fn finish(mut self) -> Vec<tree::Change> {
        if !self.open.is_empty() {
            self.end_pair();
        }
        self.pairs
    }
}

fn decode_change(bytes: &[u8]) -> Option<(ListedChange<'_>, &[u8])> {
    let ((revision, kind, user, key), rest) = decode_first::<(_, _, _, &[u8])>(bytes).ok()?;
    if !key.is_empty() {
        return Some(((revision, kind, user, key, None), rest));
    }
    let ((interim, key), rest) = decode_first(rest).ok()?;
    Some(((revision, kind, user, key, Some(interim)), rest))
}

/// Decodes the changes in the value of a `c` pair.
pub(crate) fn decode_changes(mut rest: &[u8]) -> impl Iterator<Item = Result<ListedChange<'_>, StoreError>> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        Some(match decode_change(std::mem::take(&mut rest)) {
            Some((change, after)) if keys::is_user_key(change.3) => {
                rest = after;
                Ok(change)
            }
            _ => Err(StoreError::Damaged("invalid change list".into())),
        })
    })
}
