//! Encodes and decodes the lists of changes that watches read.

use crate::state::error::StoreError;
use crate::state::{keys, tree};
use mareedb_ipc::wire::stable::local_query::ChangeKind;
use mareedb_ipc::wire::{Revision, decode_first, encode_into};

/// Size at which a new `c` pair is started. Tests use a low value to produce several pairs.
const PAIR_BYTES: usize = if cfg!(test) { 40 } else { 4 << 10 };

/// The value of a `b` pair: the kind of the change, the revision of the version that it has superseded, and its user.
pub(crate) type RetainedChange<'a> = (ChangeKind, Option<Revision>, &'a str);

/// A change in a `c` pair: its revision, kind, user and key.
pub(crate) type ListedChange<'a> = (Revision, ChangeKind, &'a str, &'a [u8]);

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
    pub(crate) fn add(&mut self, revision: Revision, key: &[u8], kind: ChangeKind, user: &str) {
        encode_into(&(revision, kind, user, key.len()), &mut self.open);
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

/// Decodes the changes in the value of a `c` pair.
pub(crate) fn decode_changes(mut rest: &[u8]) -> impl Iterator<Item = Result<ListedChange<'_>, StoreError>> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        Some(match decode_first::<ListedChange<'_>>(std::mem::take(&mut rest)) {
            Ok((change, after)) if keys::is_user_key(change.3) => {
                rest = after;
                Ok(change)
            }
            _ => Err(StoreError::Damaged("invalid change list".into())),
        })
    })
}
