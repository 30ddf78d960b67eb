//! The keys, leases and idempotency key that a transaction uses, and the conflicts between two transactions (ADR 70).

use crate::state::keys;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{IdempotencyKey, Op, Txn};
use mareedb_ipc::wire::stable::expiry::KeyLifetime;
use mareedb_ipc::wire::stable::local_query::Filter;
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// The keys in `[start, end)`. An empty end means no upper bound.
pub(crate) type Span = (Bytes, Bytes);

/// Returns the span that contains only `key`.
pub(crate) fn span_of(key: &[u8]) -> Span {
    let end = Bytes::from([key, &[0]].concat());
    (end.slice(..key.len()), end)
}

fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Sorted spans that neither overlap nor are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Spans(pub(crate) Vec<Span>);

impl Spans {
    fn new(spans: Vec<Span>) -> Spans {
        Spans(Filter::new(spans, None).ranges().to_vec())
    }

    /// Returns the first span that has a key of `[start, end)`.
    pub(crate) fn first_in(&self, start: &[u8], end: &[u8]) -> Option<&Span> {
        let first = self.0.get(self.0.partition_point(|(_, own_end)| !is_before(start, own_end)))?;
        (is_before(start, end) && is_before(&first.0, end)).then_some(first)
    }

    pub(crate) fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        self.first_in(start, end).is_some()
    }

    /// Returns whether one of the spans contains all of another.
    pub(crate) fn covers(&self, (start, end): &Span) -> bool {
        let ends_within = |own: &Bytes| own.is_empty() || (!end.is_empty() && end <= own);
        self.first_in(start, end).is_some_and(|own| own.0 <= *start && ends_within(&own.1))
    }

    /// Returns one of these spans that overlaps one of `other`. It searches the longer list for those of the shorter.
    fn meeting(&self, other: &Spans) -> Option<&Span> {
        if self.0.len() <= other.0.len() {
            self.0.iter().find(|(start, end)| other.overlaps(start, end))
        } else {
            other.0.iter().find_map(|(start, end)| self.first_in(start, end))
        }
    }
}

/// Something that only one transaction at a time may change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Contended {
    /// A span of the transaction that has to wait.
    Keys(Span),
    IdempotencyKey,
}

/// Everything that a transaction's outcome depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Footprint {
    /// The keys that it may read or write.
    pub(crate) used: Spans,
    /// The keys that it may write.
    pub(crate) written: Spans,
    /// The leases to which it may attach keys, in ascending order.
    pub(crate) leases: Vec<u64>,
    /// Its idempotency key, or the slot of that.
    pub(crate) idempotency: Option<String>,
}

/// Returns the name that all keys which may share an idempotency record have in common.
pub(crate) fn record_name(idempotency: &IdempotencyKey) -> &str {
    keys::parse_slot_key(&idempotency.key).map_or(idempotency.key.as_str(), |(slot, _)| slot)
}

impl Footprint {
    /// Returns the footprint of the comparisons and of both branches.
    pub(crate) fn of(txn: &Txn) -> Footprint {
        let mut read: Vec<Span> = txn.compare.iter().map(|compare| span_of(&compare.key)).collect();
        let (mut written, mut lifetimes) = (Vec::new(), Vec::new());
        for op in txn.ops() {
            let Some((start, end)) = op.keys() else { continue };
            let span = end.map_or_else(|| span_of(start), |end| (start.clone(), end.clone()));
            match op {
                Op::PutExpiring { lifetime, .. } => lifetimes.push(*lifetime),
                Op::Take(take) => {
                    lifetimes.extend(take.to.as_ref().and_then(|to| to.lifetime));
                    let to = take.to.as_ref().filter(|_| is_before(&take.start, &take.end));
                    written.extend(to.map(|to| with_prefix(&to.prefix)));
                }
                _ => {}
            }
            if op.written_key().is_some() || op.writes_unnamed_keys() {
                written.push(span);
            } else {
                read.push(span);
            }
        }
        let leases =
            lifetimes.into_iter().filter_map(|it| if let KeyLifetime::Lease(id) = it { Some(id) } else { None });
        Footprint::new(read, written, leases.collect())
    }

    /// Returns the footprint of writes to these keys.
    pub(crate) fn writing<K: AsRef<[u8]>>(keys: impl IntoIterator<Item = K>) -> Footprint {
        Footprint::new(Vec::new(), keys.into_iter().map(|key| span_of(key.as_ref())).collect(), Vec::new())
    }

    fn new(mut read: Vec<Span>, written: Vec<Span>, mut leases: Vec<u64>) -> Footprint {
        read.extend(written.iter().cloned());
        leases.sort_unstable();
        leases.dedup();
        Footprint { used: Spans::new(read), written: Spans::new(written), leases, idempotency: None }
    }

    /// Returns the keys and leases of all these footprints.
    pub(crate) fn sum(all: impl Iterator<Item = Footprint>) -> Footprint {
        let (mut read, mut written, mut leases) = (Vec::new(), Vec::new(), Vec::new());
        for footprint in all {
            read.extend(footprint.used.0);
            written.extend(footprint.written.0);
            leases.extend(footprint.leases);
        }
        Footprint::new(read, written, leases)
    }

    /// Adds the keys and leases of another footprint.
    pub(crate) fn including(self, other: &Footprint) -> Footprint {
        let both = |own: Spans, other: &Spans| [&own.0[..], &other.0[..]].concat();
        let leases = [&self.leases[..], &other.leases[..]].concat();
        let sum = Footprint::new(both(self.used, &other.used), both(self.written, &other.written), leases);
        Footprint { idempotency: self.idempotency, ..sum }
    }

    /// Replaces the keys with one span that may be written.
    pub(crate) fn narrow_to(&mut self, span: Span) {
        self.written = Spans(vec![span]);
        self.used = self.written.clone();
    }

    /// TXN-2: returns what this transaction must wait for while `held` is held. Two readers of a key do not conflict.
    pub(crate) fn conflict_with(&self, held: &Footprint) -> Option<Contended> {
        match self.written.meeting(&held.used).or_else(|| self.used.meeting(&held.written)) {
            Some(span) => Some(Contended::Keys(span.clone())),
            None => (self.idempotency.is_some() && self.idempotency == held.idempotency)
                .then_some(Contended::IdempotencyKey),
        }
    }
}

fn with_prefix(prefix: &Bytes) -> Span {
    match crate::state::tree::after_prefix(prefix) {
        Bound::Excluded(end) => (prefix.clone(), end.into()),
        _ => (prefix.clone(), Bytes::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Spans over the one-byte keys 1 to 7. An end of 0 stands for no upper bound.
    fn spans() -> impl Strategy<Value = Vec<(u8, u8)>> {
        prop::collection::vec((1u8..8, 0u8..8), 0..4)
    }

    fn build(bounds: &[(u8, u8)]) -> Spans {
        let key = |byte: u8| Bytes::from_iter((byte > 0).then_some(byte));
        Spans::new(bounds.iter().map(|(start, end)| (key(*start), key(*end))).collect())
    }

    proptest! {
        #[test]
        fn txn_2_spans_meet_exactly_if_they_share_a_key(a in spans(), b in spans()) {
            let has = |all: &[(u8, u8)], key: u8| all.iter().any(|(start, end)| *start <= key && (*end == 0 || key < *end));
            let shares_key = (1..=8).any(|key| has(&a, key) && has(&b, key));
            let (own, other) = (build(&a), build(&b));
            let met = own.meeting(&other);
            prop_assert_eq!(met.is_some(), shares_key);
            prop_assert!(met.is_none_or(|span| own.covers(span) && other.overlaps(&span.0, &span.1)));
        }
    }
}
