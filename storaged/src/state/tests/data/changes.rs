//! Tests the change queries behind watches. They return each change once and in order, or report that it was compacted.

use super::*;
use mareedb_ipc::wire::lasting::inquiry::{ChangesPage, ChangesQuestion, Detail, Only, Position};

pub(super) fn question(after: Revision, ranges: Vec<(Bytes, Bytes)>, only: Option<Only>) -> ChangesQuestion {
    ChangesQuestion {
        after: Position::after(after),
        until: Revision(u64::MAX),
        filter: mareedb_ipc::wire::lasting::inquiry::Filter::new(ranges, only),
        detail: Detail::Index,
        enough_bytes: u32::MAX,
    }
}

pub(super) fn page(rig: &Rig, question: &ChangesQuestion, message_bytes: usize) -> Result<ChangesPage, ReadError> {
    match rig.ask(Question::Changes(question.clone()), message_bytes) {
        Ok(Answer::Changes(page)) => Ok(page),
        Err(InquiryError::Read(error)) => Err(error),
        other => panic!("{other:?}"),
    }
}

/// Returns `change` reduced to the requested level of detail.
fn told(change: &Change, detail: Detail) -> Change {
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
fn follow(rig: &Rig, dice: &mut Dice, prefix: &'static str, after: Revision) {
    let ranges: Vec<_> = (0..=dice.below(2)).map(|_| dice.range(prefix)).collect();
    let only = dice.pick(&[None, None, None, Some(Only::Puts), Some(Only::Deletions), Some(Only::Expired)]);
    let mut question = question(after, ranges.clone(), only);
    if !dice.one_in(5) {
        question.detail = Detail::Items { values: !dice.one_in(4), previous: !dice.one_in(4) };
    }
    if dice.one_in(4) {
        question.until = dice.pick(&rig.model.moments).0.max(after);
    }
    question.enough_bytes = dice.pick(&[0, 300, u32::MAX]);
    let (message_bytes, end) = (dice.pick(&[2, 600, 1_500, 1 << 20]), question.until.min(rig.model.revision));
    // A filter without ranges does not identify a retained prefix.
    if !prefix.is_empty() && question.filter.ranges().is_empty() {
        return;
    }
    let is_wanted = |change: &&Change| {
        let is_kind = only.is_none_or(|only| match only {
            Only::Puts => change.item.is_some(),
            Only::Deletions => change.item.is_none(),
            Only::Expired => change.kind.is_expiry,
        });
        is_kind && change.revision > after && ranges.iter().any(|(start, end)| is_within(&change.key, start, end))
    };
    let mut left = rig.model.changes.iter().filter(is_wanted).peekable();
    loop {
        let page = page(rig, &question, message_bytes).unwrap();
        let covered = std::iter::from_fn(|| left.next_if(|it| !page.upto.is_before(it.revision, &it.key)));
        let mut expected: Vec<Change> = covered.map(|it| told(it, question.detail)).collect();
        if page.lacks_previous {
            assert!(expected.len() == 1 && expected[0].bytes() > message_bytes / 2);
            assert!(expected[0].previous.take().is_some());
        }
        assert_eq!(page.changes, expected, "WATCH-2, WATCH-3: expected all changes up to {:?} for {question:?}", page.upto);
        let bytes: usize = page.changes.iter().map(Change::bytes).sum();
        assert!(page.changes.len() == 1 || bytes <= message_bytes / 2);
        if page.upto.key.is_some() {
            assert_eq!(left.peek().map(|it| it.revision), Some(page.upto.revision));
        }
        if page.upto == Position::after(end) {
            return;
        }
        assert!(page.upto.whole() < end, "WATCH-3: the cursor is past the end");
        assert!(
            page.upto.revision > question.after.whole() && page.upto != question.after,
            "WATCH-4: the cursor must advance"
        );
        question.after = page.upto;
    }
}

/// Checks the changes after every readable revision, for the whole key space and for each retained prefix.
pub(super) fn check(rig: &Rig, dice: &mut Dice) {
    let model = &rig.model;
    let retained = steps::PREFIXES.into_iter().filter(|it| model.retained.contains_key(it.as_bytes()));
    for prefix in retained.chain([""]) {
        let oldest = rig.oldest(prefix.as_bytes()).max(model.since);
        for (revision, _) in model.moments.iter().filter(|(at, _)| *at >= oldest) {
            follow(rig, dice, prefix, *revision);
        }
        let late = question(Revision(oldest.0 - 1), vec![steps::whole(prefix)], None);
        assert_eq!(page(rig, &late, 1 << 20), Err(ReadError::Compacted { oldest }), "WATCH-1");
    }
    let ahead = question(Revision(model.revision.0 + 5), vec![steps::whole("")], None);
    let page = page(rig, &ahead, 1 << 20).unwrap();
    assert_eq!((page.upto, page.changes), (ahead.after, Vec::new()), "WATCH-4");
}

/// Counts the key-value pairs that store the history of retained prefixes.
fn retained_pairs(rig: &Rig) -> usize {
    use std::ops::Bound::{Excluded, Included};
    let (pin, _) = rig.store.replica(GROUP).unwrap().pin();
    pin.range(Included(b"a".to_vec()), Excluded(b"c".to_vec())).count()
}

#[test]
fn the_history_of_a_prefix_goes_when_its_time_is_over_or_it_is_retained_no_more() {
    let mut rig = Rig::new();
    let retain = |history_ms| Op::Retain { prefix: "r/".into(), history_ms };
    rig.run(0, retain(6_000));
    for (elapsed_ms, last) in [(7_000, Op::EndDue), (0, retain(0))] {
        for _ in 0..3 {
            rig.run(0, put(b"r/1", b"v"));
        }
        rig.run(3_000, Op::EndDue);
        rig.store.maintain().unwrap();
        assert!(retained_pairs(&rig) >= 5);
        check(&rig, &mut Dice(1));
        rig.run(elapsed_ms, last);
        rig.store.maintain().unwrap();
        assert_eq!(retained_pairs(&rig), 0);
    }
}
