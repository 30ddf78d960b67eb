//! The compact encoding of a wide etcd transaction and of its results. Since level 5.
//!
//! A [`Step`] can be seven times as large as its operation in etcd's request. A packed step is at most a quarter
//! larger, so the widest request that etcd admits fits in a log entry, and its results fit in an outcome.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::etcd::{Condition, Operand, Rejection, Selection, SortBy, Span, Step, StepResult};
use crate::wire::{Revision, decode_first, encode_into};

/// The start of a span, and its end unless it has a single key.
type PackedSpan = (Bytes, Option<Bytes>);

/// A field of a [`Selection`] that differs from that of [`everything`].
#[derive(Serialize, Deserialize)]
enum Setting {
    /// Also sets the candidates to one more.
    Limit(u64),
    /// `None` means all keys.
    Candidates(Option<u64>),
    CreatedMin(i64),
    CreatedMax(i64),
    ModifiedMin(i64),
    ModifiedMax(i64),
    Sort(SortBy),
    Descending,
    KeysOnly,
}

/// Has the variants and fields of [`Step`]. The `accepts` of a condition are bits, starting with the lowest.
#[derive(Serialize, Deserialize)]
enum PackedStep {
    If(Vec<(PackedSpan, Operand, u8)>, usize),
    Skip(usize),
    Range(PackedSpan, Vec<Setting>),
    Put(Bytes, Option<Bytes>, Option<u64>, bool),
    Delete(PackedSpan, bool),
    Historical(PackedSpan, Vec<Setting>, Result<Revision, Rejection>),
}

fn pack_span(span: &Span) -> PackedSpan {
    (span.start.clone(), span.single_key().is_none().then(|| span.end.clone()))
}

fn unpack_span((start, end): PackedSpan) -> Span {
    match end {
        Some(end) => Span { start, end },
        None => Span::new(start, Bytes::new()),
    }
}

/// Returns the selection of all keys of a span in key order.
pub fn everything(span: Span) -> Selection {
    let (created, modified, candidates, limit) = ((0, i64::MAX), (0, i64::MAX), u64::MAX, u64::MAX);
    Selection { span, candidates, created, modified, sort: SortBy::Key, is_descending: false, limit, keys_only: false }
}

fn settings(selection: &Selection) -> Vec<Setting> {
    let Selection { span: _, candidates, created, modified, sort, is_descending, limit, keys_only } = *selection;
    let all = [
        (limit != u64::MAX, Setting::Limit(limit)),
        (candidates != limit.saturating_add(1), Setting::Candidates((candidates != u64::MAX).then_some(candidates))),
        (created.0 != 0, Setting::CreatedMin(created.0)),
        (created.1 != i64::MAX, Setting::CreatedMax(created.1)),
        (modified.0 != 0, Setting::ModifiedMin(modified.0)),
        (modified.1 != i64::MAX, Setting::ModifiedMax(modified.1)),
        (sort != SortBy::Key, Setting::Sort(sort)),
        (is_descending, Setting::Descending),
        (keys_only, Setting::KeysOnly),
    ];
    all.into_iter().filter_map(|(differs, setting)| differs.then_some(setting)).collect()
}

fn unpack_selection(span: PackedSpan, settings: Vec<Setting>) -> Box<Selection> {
    let mut selection = Box::new(everything(unpack_span(span)));
    for setting in settings {
        match setting {
            Setting::Limit(limit) => (selection.limit, selection.candidates) = (limit, limit.saturating_add(1)),
            Setting::Candidates(candidates) => selection.candidates = candidates.unwrap_or(u64::MAX),
            Setting::CreatedMin(revision) => selection.created.0 = revision,
            Setting::CreatedMax(revision) => selection.created.1 = revision,
            Setting::ModifiedMin(revision) => selection.modified.0 = revision,
            Setting::ModifiedMax(revision) => selection.modified.1 = revision,
            Setting::Sort(sort) => selection.sort = sort,
            Setting::Descending => selection.is_descending = true,
            Setting::KeysOnly => selection.keys_only = true,
        }
    }
    selection
}

fn pack_step(step: &Step) -> PackedStep {
    let pack_condition = |Condition { span, operand, accepts }: &Condition| {
        let bits = accepts.iter().rev().fold(0_u8, |bits, accepts| (bits << 1) | u8::from(*accepts));
        (pack_span(span), operand.clone(), bits)
    };
    match step {
        Step::If { conditions, skip } => PackedStep::If(conditions.iter().map(pack_condition).collect(), *skip),
        Step::Skip(skip) => PackedStep::Skip(*skip),
        Step::Range(selection) => PackedStep::Range(pack_span(&selection.span), settings(selection)),
        Step::Put { key, value, lease, previous } => PackedStep::Put(key.clone(), value.clone(), *lease, *previous),
        Step::Delete { span, previous } => PackedStep::Delete(pack_span(span), *previous),
        Step::Historical { selection, revision } => {
            PackedStep::Historical(pack_span(&selection.span), settings(selection), *revision)
        }
    }
}

fn unpack_step(step: PackedStep) -> Step {
    let unpack_condition = |(span, operand, bits): (PackedSpan, Operand, u8)| Condition {
        span: unpack_span(span),
        operand,
        accepts: [1_u8, 2, 4].map(|bit| bits & bit != 0),
    };
    match step {
        PackedStep::If(all, skip) => Step::If { conditions: all.into_iter().map(unpack_condition).collect(), skip },
        PackedStep::Skip(skip) => Step::Skip(skip),
        PackedStep::Range(span, settings) => Step::Range(unpack_selection(span, settings)),
        PackedStep::Put(key, value, lease, previous) => Step::Put { key, value, lease, previous },
        PackedStep::Delete(span, previous) => Step::Delete { span: unpack_span(span), previous },
        PackedStep::Historical(span, settings, revision) => {
            Step::Historical { selection: unpack_selection(span, settings), revision }
        }
    }
}

/// Encodes steps, one after another.
pub fn pack(steps: &[Step]) -> Bytes {
    let mut out = Vec::new();
    steps.iter().for_each(|step| encode_into(&pack_step(step), &mut out));
    out.into()
}

/// Decodes the result of [`pack`], or returns `None` if it is malformed.
pub fn unpack(mut packed: &[u8]) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    while !packed.is_empty() {
        let (step, rest) = decode_first(packed).ok()?;
        steps.push(unpack_step(step));
        packed = rest;
    }
    Some(steps)
}

/// Replaces the index of each result with its distance from the previous one, which usually takes a single byte.
pub fn to_distances(results: &mut [(usize, StepResult)]) {
    let mut previous = 0;
    for (index, _) in results {
        (*index, previous) = (*index - previous, *index);
    }
}

/// Reverses [`to_distances`].
pub fn to_indexes(results: &mut [(usize, StepResult)]) {
    let mut index = 0_usize;
    for (distance, _) in results {
        index = index.saturating_add(*distance);
        *distance = index;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::hex;

    #[test]
    fn every_step_has_a_frozen_encoding_and_is_restored_from_it() {
        let (one, span) = (Span::new("a".into(), Bytes::new()), Span { start: "a".into(), end: "b".into() });
        let condition = Condition { span: one.clone(), operand: Operand::Lease(-1), accepts: [true, true, false] };
        let selection = Box::new(Selection {
            span: span.clone(),
            candidates: u64::MAX,
            created: (1, 2),
            modified: (3, 4),
            sort: SortBy::Value,
            is_descending: true,
            limit: 7,
            keys_only: true,
        });
        let counted = Box::new(Selection { candidates: 0, ..everything(Span::new("a".into(), "\0".into())) });
        for (step, expected) in [
            (Step::If { conditions: vec![condition], skip: 2 }, "00 01 0161 00 0401 03 02"),
            (Step::Skip(3), "01 03"),
            (Step::Range(Box::new(everything(one))), "02 0161 00 00"),
            (Step::Range(selection), "02 0161 010162 09 0007 0100 0202 0304 0406 0508 0604 07 08"),
            (Step::Put { key: "k".into(), value: None, lease: Some(5), previous: true }, "03 016b 00 0105 01"),
            (Step::Delete { span, previous: false }, "04 0161 010162 00"),
            (Step::Historical { selection: counted, revision: Ok(Revision(5)) }, "05 0161 0100 01 010100 0005"),
        ] {
            let steps = [step.clone(), step];
            let packed = pack(&steps);
            assert_eq!(packed, hex(expected).repeat(2));
            assert_eq!(unpack(&packed).as_deref(), Some(&steps[..]));
            assert_eq!(unpack(&packed[..packed.len() - 1]), None);
        }
    }

    #[test]
    fn indexes_are_restored_from_their_distances() {
        let results = |numbers: [usize; 3]| numbers.map(|number| (number, StepResult::If(true)));
        let mut converted = results([0, 1, 300]);
        to_distances(&mut converted);
        assert_eq!(converted, results([0, 1, 299]));
        to_indexes(&mut converted);
        assert_eq!(converted, results([0, 1, 300]));
    }
}
