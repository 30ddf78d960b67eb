//! Shares a change, and its encoding in each format, among the watches that receive it. Encoding costs far more than
//! copying, and one change may go to thousands of watches.

use super::buffer_budget::BufferBudget;
use super::watchers::WatchSpec;
use crate::service::kv::convert::to_change;
use mareedb_api::rest::{self, Encoding, TextError};
use mareedb_api::v1;
use mareedb_ipc::wire::stable::local_query::Change;
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::{Arc, Weak};

/// The memory that a stored encoding needs in addition to its bytes. Its entry keeps the change's allocation alive.
const OVERHEAD_BYTES: usize = size_of::<SharedChange>() + size_of::<Entry>() + size_of::<(Variant, Box<[u8]>)>();

/// The form in which a change is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// An element of `WatchResponse.changes`, with its field number and length.
    Protobuf,
    /// A JSON object.
    Json(Encoding),
}

impl Format {
    fn append(self, change: v1::Change, out: &mut Vec<u8>) -> Result<(), TextError> {
        match self {
            Format::Protobuf => v1::WatchResponse { changes: vec![change], ..Default::default() }.encode_raw(out),
            Format::Json(encoding) => serde_json::to_writer(out, &rest::Change::from_proto(&change, encoding)?)
                .expect("a change contains only strings and numbers, and the output is in memory"),
        }
        Ok(())
    }
}

/// Everything that determines the bytes of a change in a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variant {
    Native { format: Format, values: bool, previous: bool },
    Etcd { is_json: bool, previous: bool },
}

/// A change with all the data that any of its watches has requested. [`WatchSpec::project`] returns one watch's part.
pub(crate) struct SharedChange {
    change: Change,
    encoded: Mutex<Encoded>,
}

#[derive(Default)]
struct Encoded {
    /// Whether a watch has encoded the change. Most changes go to a single watch, so the first result is not stored.
    was_needed: bool,
    variants: Vec<(Variant, Box<[u8]>)>,
}

impl SharedChange {
    pub(crate) fn all(changes: Vec<Change>) -> Vec<Arc<SharedChange>> {
        changes.into_iter().map(|change| Arc::new(SharedChange { change, encoded: Mutex::default() })).collect()
    }
}

impl Deref for SharedChange {
    type Target = Change;

    fn deref(&self) -> &Change {
        &self.change
    }
}

/// The record of a stored encoding.
struct Entry {
    change: Weak<SharedChange>,
    variant: Variant,
    bytes: usize,
}

/// Stores encodings with their changes, and discards the oldest ones to stay within a part of the feeds' budget.
pub(crate) struct Encodings {
    budget: Arc<BufferBudget>,
    /// The entries from oldest to newest, and their total size. This is never locked together with a change.
    entries: Mutex<(VecDeque<Entry>, usize)>,
}

impl Encodings {
    pub(super) fn new(budget: Arc<BufferBudget>) -> Encodings {
        Encodings { budget, entries: Mutex::default() }
    }

    /// Appends the data of a change that `spec` requests to `out`.
    pub(super) fn append(
        &self,
        change: &Arc<SharedChange>,
        spec: &WatchSpec,
        format: Format,
        out: &mut Vec<u8>,
    ) -> Result<(), TextError> {
        let variant = Variant::Native { format, values: spec.values, previous: spec.previous };
        self.append_variant(change, variant, out, |out| format.append(to_change(spec.project(change)), out))
    }

    /// Appends a variant of a change to `out`. `encode` does that unless the result is stored.
    pub(crate) fn append_variant<E>(
        &self,
        change: &Arc<SharedChange>,
        variant: Variant,
        out: &mut Vec<u8>,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        // The lock is held while encoding, because another thread would only repeat that work.
        let mut encoded = change.encoded.lock();
        if let Some((_, bytes)) = encoded.variants.iter().find(|(stored, _)| *stored == variant) {
            out.extend_from_slice(bytes);
            return Ok(());
        }
        let start = out.len();
        encode(out)?;
        let bytes = out.len() - start + OVERHEAD_BYTES;
        if std::mem::replace(&mut encoded.was_needed, true) && bytes <= self.budget.encoded_bytes_max() {
            encoded.variants.reserve_exact(1);
            encoded.variants.push((variant, out[start..].into()));
            drop(encoded);
            self.record(Entry { change: Arc::downgrade(change), variant, bytes });
        }
        Ok(())
    }

    /// Charges the budget for a new encoding, and discards the oldest ones that no longer fit.
    fn record(&self, entry: Entry) {
        let mut discarded = Vec::new();
        {
            let (entries, bytes) = &mut *self.entries.lock();
            *bytes += entry.bytes;
            entries.push_back(entry);
            while let Some(oldest) = entries.front()
                && (*bytes > self.budget.encoded_bytes_max() || oldest.change.strong_count() == 0)
            {
                *bytes -= oldest.bytes;
                discarded.extend(entries.pop_front());
            }
            self.budget.set_encoded(*bytes);
        }
        for Entry { change, variant, .. } in discarded {
            if let Some(change) = change.upgrade() {
                let variants = &mut change.encoded.lock().variants;
                variants.retain(|(stored, _)| *stored != variant);
                variants.shrink_to_fit();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::Authorized;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::stable::command::Item;
    use mareedb_ipc::wire::stable::local_query::{ChangeKind, Filter};

    const FORMATS: [Format; 3] = [Format::Protobuf, Format::Json(Encoding::Base64), Format::Json(Encoding::Utf8)];

    fn puts(count: u64) -> Vec<Arc<SharedChange>> {
        let item = |value: &'static str| Item {
            key: "key".into(),
            value: value.into(),
            create_revision: Revision(1),
            mod_revision: Revision(1),
            version: 1,
            expiry: None,
            by: String::new(),
        };
        let put = |revision| Change {
            revision: Revision(revision),
            key: "key".into(),
            kind: ChangeKind { is_deletion: false, is_expiry: false },
            by: String::new(),
            item: Some(item("new")),
            previous: Some(item("old")),
        };
        SharedChange::all((1..=count).map(put).collect())
    }

    /// Encodes the changes in every variant, and compares the results with those of an unshared encoding.
    fn check_all_variants(encodings: &Encodings, changes: &[Arc<SharedChange>]) {
        for (values, previous) in [(true, true), (true, false), (false, true), (false, false)] {
            let spec = WatchSpec { filter: Authorized::internal(Filter::all()), values, previous };
            for format in FORMATS {
                let (mut shared, mut own) = (Vec::new(), Vec::new());
                for change in changes {
                    encodings.append(change, &spec, format, &mut shared).unwrap();
                    format.append(to_change(spec.project(change)), &mut own).unwrap();
                    assert_eq!(spec.bytes_of(change), spec.project(change).bytes());
                }
                assert_eq!(shared, own, "{format:?}, values: {values}, previous: {previous}");
            }
        }
    }

    #[test]
    fn each_variant_of_a_change_is_stored_once() {
        let (encodings, changes) = (Encodings::new(BufferBudget::new(1 << 20)), puts(1));
        (0..3).for_each(|_| check_all_variants(&encodings, &changes));
        assert_eq!(changes[0].encoded.lock().variants.len(), 12);
        assert_eq!(encodings.entries.lock().0.len(), 12);
    }

    #[test]
    fn encodings_from_several_threads_are_charged_to_the_budget_and_stay_within_it() {
        let (budget, changes) = (BufferBudget::new(30_000), puts(50));
        let encodings = Encodings::new(budget.clone());
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| check_all_variants(&encodings, &changes));
            }
        });
        let stored_bytes = |change: &Arc<SharedChange>| -> usize {
            change.encoded.lock().variants.iter().map(|(_, bytes)| bytes.len() + OVERHEAD_BYTES).sum()
        };
        let stored: usize = changes.iter().map(stored_bytes).sum();
        assert!((1..=budget.encoded_bytes_max()).contains(&stored), "{stored}");
        assert_eq!(budget.share().capacity(), 30_000 - stored);
    }
}
