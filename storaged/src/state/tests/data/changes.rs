//! Tests the change queries behind watches. They return each change once and in order, or report that it was compacted.

use super::*;
use mareedb_ipc::wire::stable::local_query::{ChangeTypeFilter, ChangesPage, ChangesQuery, Detail, Position};

pub(super) fn query(after: Revision, ranges: Vec<(Bytes, Bytes)>, only: Option<ChangeTypeFilter>) -> ChangesQuery {
    ChangesQuery {
        after: Position::after(after),
        until: Revision(u64::MAX),
        filter: mareedb_ipc::wire::stable::local_query::Filter::new(ranges, only),
        detail: Detail::Index,
        target_bytes: u32::MAX,
    }
}

pub(super) fn page(harness: &Harness, query: &ChangesQuery, message_bytes: usize) -> Result<ChangesPage, ReadError> {
    match harness.query(LocalQueryKind::Changes(query.clone()), message_bytes) {
        Ok(LocalQueryResponse::Changes(page)) => Ok(page),
        Err(LocalQueryError::Read(error)) => Err(error),
        other => panic!("{other:?}"),
    }
}

/// Returns `change` reduced to the requested level of detail.
fn with_detail(change: &Change, detail: Detail) -> Change {
    let Detail::Items { values, previous } = detail else {
        return Change { item: None, previous: None, ..change.clone() };
    };
    let mut change = change.clone();
    change.previous.take_if(|_| !previous);
    for item in change.item.iter_mut().chain(&mut change.previous).filter(|_| !values) {
        item.value.clear();
    }
    change
}

/// Pages through the changes after a revision for random ranges under `prefix`, and compares them with the model.
fn follow(harness: &Harness, rng: &mut SeededRng, prefix: &'static str, after: Revision) {
    let ranges: Vec<_> = (0..=rng.below(2)).map(|_| rng.range(prefix)).collect();
    let only = rng.pick(&[
        None,
        None,
        None,
        Some(ChangeTypeFilter::Puts),
        Some(ChangeTypeFilter::Deletions),
        Some(ChangeTypeFilter::Expired),
    ]);
    let mut query = query(after, ranges.clone(), only);
    if !rng.one_in(5) {
        query.detail = Detail::Items { values: !rng.one_in(4), previous: !rng.one_in(4) };
    }
    if rng.one_in(4) {
        query.until = rng.pick(&harness.model.timeline).0.max(after);
    }
    query.target_bytes = rng.pick(&[0, 300, u32::MAX]);
    let (message_bytes, end) = (rng.pick(&[2, 600, 1_500, 1 << 20]), query.until.min(harness.model.revision));
    // A filter without ranges does not identify a retained prefix.
    if !prefix.is_empty() && query.filter.ranges().is_empty() {
        return;
    }
    let is_wanted = |change: &&Change| {
        let is_kind = only.is_none_or(|only| match only {
            ChangeTypeFilter::Puts => change.item.is_some(),
            ChangeTypeFilter::Deletions => change.item.is_none(),
            ChangeTypeFilter::Expired => change.kind.is_expiry,
        });
        is_kind && change.revision > after && ranges.iter().any(|(start, end)| is_within(&change.key, start, end))
    };
    let mut left = harness.model.changes.iter().filter(is_wanted).peekable();
    loop {
        let page = page(harness, &query, message_bytes).unwrap();
        let covered = std::iter::from_fn(|| left.next_if(|it| !page.upto.is_before(it.revision, &it.key)));
        let mut expected: Vec<Change> = covered.map(|it| with_detail(it, query.detail)).collect();
        if page.previous_omitted {
            assert!(expected.len() == 1 && expected[0].bytes() > message_bytes / 2);
            assert!(expected[0].previous.take().is_some());
        }
        assert_eq!(
            page.changes, expected,
            "WATCH-2, WATCH-3: expected all changes up to {:?} for {query:?}",
            page.upto
        );
        let bytes: usize = page.changes.iter().map(Change::bytes).sum();
        assert!(page.changes.len() == 1 || bytes <= message_bytes / 2);
        if page.upto.key.is_some() {
            assert_eq!(left.peek().map(|it| it.revision), Some(page.upto.revision));
        }
        if page.upto == Position::after(end) {
            return;
        }
        assert!(page.upto.last_complete_revision() < end, "WATCH-3: the cursor is past the end");
        assert!(
            page.upto.revision > query.after.last_complete_revision() && page.upto != query.after,
            "WATCH-4: the cursor must advance"
        );
        query.after = page.upto;
    }
}

/// Checks the changes after every readable revision, for the whole key space and for each retained prefix.
pub(super) fn check(harness: &Harness, rng: &mut SeededRng) {
    let model = &harness.model;
    let retained = steps::PREFIXES.into_iter().filter(|it| model.retained.contains_key(it.as_bytes()));
    for prefix in retained.chain([""]) {
        let oldest = harness.oldest(prefix.as_bytes()).max(model.since);
        for (revision, _) in model.timeline.iter().filter(|(at, _)| *at >= oldest) {
            follow(harness, rng, prefix, *revision);
        }
        let late = query(Revision(oldest.0 - 1), vec![steps::prefix_range(prefix)], None);
        assert_eq!(page(harness, &late, 1 << 20), Err(ReadError::Compacted { oldest }), "WATCH-1");
    }
    let ahead = query(Revision(model.revision.0 + 5), vec![steps::prefix_range("")], None);
    let page = page(harness, &ahead, 1 << 20).unwrap();
    assert_eq!((page.upto, page.changes), (ahead.after, Vec::new()), "WATCH-4");
}

/// Counts the key-value pairs that store the history of retained prefixes.
fn retained_pairs(harness: &Harness) -> usize {
    use std::ops::Bound::{Excluded, Included};
    let (pin, _) = harness.store.replica(GROUP).unwrap().pin();
    pin.range(Included(b"a".to_vec()), Excluded(b"c".to_vec())).count()
}

#[test]
fn prefix_history_is_removed_when_it_expires_or_retention_is_disabled() {
    let mut harness = Harness::new();
    let retain = |history_ms| Op::Retain { prefix: "r/".into(), history_ms };
    harness.run(0, retain(6_000));
    for (elapsed_ms, last) in [(7_000, Op::ExpireDue), (0, retain(0))] {
        for _ in 0..3 {
            harness.run(0, put(b"r/1", b"v"));
        }
        harness.run(3_000, Op::ExpireDue);
        harness.store.maintain().unwrap();
        assert!(retained_pairs(&harness) >= 5);
        check(&harness, &mut SeededRng(1));
        harness.run(elapsed_ms, last);
        harness.store.maintain().unwrap();
        assert_eq!(retained_pairs(&harness), 0);
    }
}
