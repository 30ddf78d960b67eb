//! Tests sorted and historical reads, key versions, and ranges that are too large to delete in one entry.

use super::reference::KEYS_PER_ENTRY_MAX;
use super::*;
use mareedb_ipc::wire::stable::forwarded::Sorted;

fn read(harness: &Harness, sorted: &Sorted) -> Result<ReadResponse, ReadError> {
    let query = Query::Sorted(Box::new(sorted.clone()));
    harness.store.read(&ReadRequest { group: GROUP, epoch: 1, min_index: 0, query })
}

/// Reads a range page by page, and compares it with the model.
fn check_sorted(harness: &Harness, mut sorted: Sorted) {
    let model = &harness.model;
    let items = model.at(sorted.revision.unwrap_or(model.revision));
    let mut expected = model.sorted(&items, &sorted.start, &sorted.end, sorted.order);
    if sorted.keys_only {
        expected.iter_mut().for_each(|item| item.value.clear());
    }
    let mut left = &expected[..];
    loop {
        let page = read(harness, &sorted).unwrap();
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
fn check_versions(harness: &Harness, key: &Bytes, limit: u32) {
    let oldest = harness.oldest(key);
    let since = harness.model.changes.iter().filter(|it| it.key == key && it.revision > oldest);
    let first = harness.model.at(oldest).remove(key).map(|item| (item.mod_revision, Some(item)));
    let expected: Vec<_> = since.map(|it| (it.revision, it.item.clone())).rev().chain(first).collect();
    let mut found: Vec<(Revision, Option<Item>)> = Vec::new();
    loop {
        let before = found.last().map_or(Revision(u64::MAX), |(at, _)| *at);
        let response = harness.query(LocalQueryKind::Versions { key: key.clone(), before, limit }, 1 << 20);
        let Ok(LocalQueryResponse::Versions(page, more)) = response else {
            panic!("{response:?}");
        };
        assert!(page.iter().all(|it| it.kind.is_deletion == it.item.is_none() && it.revision < before));
        assert!(!more || page.len() == limit as usize);
        for reported in &page {
            let mut changes = harness.model.changes.iter();
            let modelled = changes.find(|it| (it.revision, &it.key) == (reported.revision, key));
            assert!(
                modelled.is_none_or(|modelled| modelled.by == reported.by),
                "{reported:?} has a different user than {modelled:?}"
            );
        }
        found.extend(page.into_iter().map(|it| (it.revision, it.item)));
        if !more {
            return assert_eq!(found, expected, "the versions of {key:?} since {oldest}");
        }
    }
}

pub(super) fn check(harness: &Harness, rng: &mut SeededRng) {
    for prefix in steps::PREFIXES.into_iter().chain([""]) {
        let oldest = harness.oldest(prefix.as_bytes());
        let mut readable = vec![None, Some(oldest)];
        readable.extend(harness.model.timeline.iter().filter(|(at, _)| *at > oldest).map(|(at, _)| Some(*at)));
        for order in steps::ORDERS {
            let (start, end) = rng.range(prefix);
            let sorted = Sorted {
                start,
                end,
                limit: 1 + rng.below(4),
                max_bytes: rng.pick(&[0, 80, u32::MAX]),
                revision: None,
                keys_only: rng.one_in(4),
                order,
                after: None,
            };
            for revision in [None, Some(oldest), rng.pick(&readable)] {
                check_sorted(harness, Sorted { revision, ..sorted.clone() });
            }
            if let Some(compacted) = oldest.0.checked_sub(1) {
                let (start, end) = steps::prefix_range(prefix);
                let late = Sorted { start, end, revision: Some(Revision(compacted)), ..sorted };
                assert_eq!(read(harness, &late), Err(ReadError::Compacted { oldest }));
            }
            check_versions(harness, &rng.key(prefix), 1 + rng.below(4));
        }
    }
}

#[test]
fn a_large_range_is_deleted_in_parts_or_not_at_all() {
    let mut harness = Harness::new();
    let key = |number: usize| Bytes::from(format!("a/{number:04}"));
    let success = (0..KEYS_PER_ENTRY_MAX).map(|number| put(&key(number), b"")).collect();
    harness.propose(0, Txn { success, ..Txn::default() });
    harness.propose(0, put(&key(KEYS_PER_ENTRY_MAX), b""));
    let (start, end) = steps::prefix_range("a/");
    let delete = |in_parts| Op::DeleteRange { start: start.clone(), end: end.clone(), in_parts };
    let rejected = harness.run_unmodelled(0, None, delete(false));
    assert!(matches!(rejected, Outcome::Invalid { .. }), "{rejected:?}");
    let (deleted, next) = (KEYS_PER_ENTRY_MAX as u64, Some(key(KEYS_PER_ENTRY_MAX)));
    assert_eq!(harness.run(0, delete(true)), OpResult::DeleteRange { deleted, next });
    assert_eq!(harness.run(0, delete(true)), OpResult::DeleteRange { deleted: 1, next: None });
}

#[test]
fn level_3_operations_are_unsupported_at_lower_levels() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    outcome(&store, &entry(1, 2, &Command::Raise { level: 2 }));
    let compare = vec![Compare { key: "k".into(), target: CompareTarget::Version(1), op: CompareOp::EqualOrAbsent }];
    let txns = [Txn { compare, ..put(b"k", b"v").into() }, expiry::expiring("k", KeyLifetime::Ttl(100)).into()];
    for (txn, index) in txns.into_iter().zip(2..) {
        assert_eq!(outcome(&store, &entry(index, 3, &write(index, 1, None, txn))), Outcome::Unsupported);
    }
    assert_eq!(get(&store, b"k", None), None);
}
