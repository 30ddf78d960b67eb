//! Tests sorted and historical reads, key versions, and ranges that are too large to delete in one entry.

use super::reference::KEYS_AT_ONCE;
use super::*;
use mareedb_ipc::wire::lasting::forwarded::Sorted;

fn read(rig: &Rig, sorted: &Sorted) -> Result<ReadResponse, ReadError> {
    let query = Query::Sorted(Box::new(sorted.clone()));
    rig.store.read(&ReadRequest { group: GROUP, epoch: 1, min_index: 0, query })
}

/// Reads a range page by page, and compares it with the model.
fn check_sorted(rig: &Rig, mut sorted: Sorted) {
    let model = &rig.model;
    let items = model.at(sorted.revision.unwrap_or(model.revision));
    let mut expected = model.sorted(&items, &sorted.start, &sorted.end, sorted.order);
    if sorted.keys_only {
        expected.iter_mut().for_each(|item| item.value.clear());
    }
    let mut left = &expected[..];
    loop {
        let page = read(rig, &sorted).unwrap();
        assert!(left.starts_with(&page.items), "{sorted:?} returned {page:?}, expected a prefix of {left:?}");
        left = &left[page.items.len()..];
        assert!(page.items.len() <= sorted.limit as usize);
        assert_eq!(page.more, !left.is_empty(), "{sorted:?}");
        if !page.more {
            return;
        }
        let last = page.items.last().unwrap();
        let by = if sorted.order == Order::Oldest { last.create_revision } else { last.mod_revision };
        sorted.after = Some((by, last.key.clone()));
    }
}

/// Checks a key's versions: its value at the oldest readable revision, and all later changes.
fn check_versions(rig: &Rig, key: &Bytes, limit: u32) {
    let oldest = rig.oldest(key);
    let since = rig.model.changes.iter().filter(|it| it.key == key && it.revision > oldest);
    let first = rig.model.at(oldest).remove(key).map(|item| (item.mod_revision, Some(item)));
    let expected: Vec<_> = since.map(|it| (it.revision, it.item.clone())).rev().chain(first).collect();
    let mut found: Vec<(Revision, Option<Item>)> = Vec::new();
    loop {
        let before = found.last().map_or(Revision(u64::MAX), |(at, _)| *at);
        let answer = rig.ask(Question::Versions { key: key.clone(), before, limit }, 1 << 20);
        let Ok(Answer::Versions(page, more)) = answer else {
            panic!("{answer:?}");
        };
        assert!(page.iter().all(|it| it.kind.is_deletion == it.item.is_none() && it.revision < before));
        assert!(!more || page.len() == limit as usize);
        for told in &page {
            let mut changes = rig.model.changes.iter();
            let made = changes.find(|it| (it.revision, &it.key) == (told.revision, key));
            assert!(made.is_none_or(|made| made.by == told.by), "{told:?} has a different user than {made:?}");
        }
        found.extend(page.into_iter().map(|it| (it.revision, it.item)));
        if !more {
            return assert_eq!(found, expected, "the versions of {key:?} since {oldest}");
        }
    }
}

pub(super) fn check(rig: &Rig, dice: &mut Dice) {
    for prefix in steps::PREFIXES.into_iter().chain([""]) {
        let oldest = rig.oldest(prefix.as_bytes());
        let mut readable = vec![None, Some(oldest)];
        readable.extend(rig.model.moments.iter().filter(|(at, _)| *at > oldest).map(|(at, _)| Some(*at)));
        for order in steps::ORDERS {
            let (start, end) = dice.range(prefix);
            let sorted = Sorted {
                start,
                end,
                limit: 1 + dice.below(4),
                max_bytes: dice.pick(&[0, 80, u32::MAX]),
                revision: None,
                keys_only: dice.one_in(4),
                order,
                after: None,
            };
            for revision in [None, Some(oldest), dice.pick(&readable)] {
                check_sorted(rig, Sorted { revision, ..sorted.clone() });
            }
            if let Some(gone) = oldest.0.checked_sub(1) {
                let (start, end) = steps::whole(prefix);
                let late = Sorted { start, end, revision: Some(Revision(gone)), ..sorted };
                assert_eq!(read(rig, &late), Err(ReadError::Compacted { oldest }));
            }
            check_versions(rig, &dice.key(prefix), 1 + dice.below(4));
        }
    }
}

#[test]
fn a_large_range_is_deleted_in_parts_or_not_at_all() {
    let mut rig = Rig::new();
    let key = |number: usize| Bytes::from(format!("a/{number:04}"));
    let success = (0..KEYS_AT_ONCE).map(|number| put(&key(number), b"")).collect();
    rig.propose(0, Txn { success, ..Txn::default() });
    rig.propose(0, put(&key(KEYS_AT_ONCE), b""));
    let (start, end) = steps::whole("a/");
    let delete = |in_parts| Op::DeleteRange { start: start.clone(), end: end.clone(), in_parts };
    let refused = rig.run_unmodelled(0, None, delete(false));
    assert!(matches!(refused, Outcome::Invalid { .. }), "{refused:?}");
    let (deleted, next) = (KEYS_AT_ONCE as u64, Some(key(KEYS_AT_ONCE)));
    assert_eq!(rig.run(0, delete(true)), OpResult::DeleteRange { deleted, next });
    assert_eq!(rig.run(0, delete(true)), OpResult::DeleteRange { deleted: 1, next: None });
}

#[test]
fn below_level_3_its_operations_do_nothing() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    outcome(&store, &entry(1, 2, &Command::Raise { level: 2 }));
    let compare = vec![Compare { key: "k".into(), target: CompareTarget::Version(1), op: CompareOp::EqualOrAbsent }];
    let txns = [Txn { compare, ..put(b"k", b"v").into() }, expiry::expiring("k", Life::Ttl(100)).into()];
    for (txn, index) in txns.into_iter().zip(2..) {
        assert_eq!(outcome(&store, &entry(index, 3, &write(index, 1, None, txn))), Outcome::Unsupported);
    }
    assert_eq!(get(&store, b"k", None), None);
}
