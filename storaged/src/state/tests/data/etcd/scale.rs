//! Tests the etcd key space at format level 5. In unit tests, a few keys are enough for bulk deletes and count buckets.

use super::*;
use mareedb_ipc::wire::stable::command::{Item, SCALE_LEVEL};
use mareedb_ipc::wire::stable::etcd::{ScanPage, ScanQuery, Selection, SortBy, StepResult};
use mareedb_ipc::wire::stable::expiry::Expiry;
use mareedb_ipc::wire::stable::local_query::Change;
use std::collections::BTreeMap;

fn name(number: u64) -> Bytes {
    format!("{number:02}").into()
}

fn span(start: u64, end: u64) -> Span {
    Span { start: name(start), end: name(end) }
}

fn put_bytes(key: u64, bytes: u64, lease: u64) -> Step {
    let value = Some(vec![7; usize::try_from(bytes).unwrap()].into());
    Step::Put { key: name(key), value, lease: Some(lease), previous: true }
}

fn range(span: Span) -> Step {
    let (any, sort) = ((0, i64::MAX), SortBy::Key);
    Step::Range(Box::new(Selection {
        span,
        candidates: u64::MAX,
        created: any,
        modified: any,
        sort,
        is_descending: false,
        limit: u64::MAX,
        keys_only: false,
    }))
}

pub(super) fn op(steps: impl IntoIterator<Item = Step>) -> Op {
    Op::Etcd(Box::new(EtcdRequest::Steps { steps: steps.into_iter().collect(), restriction: None }))
}

pub(super) fn scan(span: Span, revision: u64, limit: u64, keys_only: bool) -> ScanQuery {
    let page = PageQuery { span, revision: Some(Revision(revision)), limit, keys_only, counts: true };
    ScanQuery { page, keys: Vec::new(), bytes_max: u32::MAX, is_continued: false }
}

impl Space {
    pub(super) fn at_level(level: u32) -> Space {
        let mut space = Space::new();
        space.apply(0, &Command::Raise { level });
        space
    }

    pub(super) fn revision(&self) -> u64 {
        self.store.newest_revision(ETCD_GROUP).unwrap().0
    }

    pub(super) fn scan(&self, query: ScanQuery) -> Option<ScanPage> {
        let LocalQueryResponse::EtcdScan(page) = self.query(LocalQueryKind::EtcdScan(query))? else { panic!() };
        Some(page)
    }

    /// Applies operations in one call, so that they can share a batch.
    fn run_together(&mut self, ops: &[Op]) -> Vec<(u64, Bytes)> {
        let first = self.index;
        self.index += ops.len() as u64;
        let entry =
            |(index, op): (u64, &Op)| entry_after(index, 1_000, 0, &write(index, first, None, op.clone().into()));
        self.store.apply(ETCD_GROUP, &(first..).zip(ops).map(entry).collect::<Vec<_>>(), first).unwrap()
    }

    /// Reads all changes after a revision, in pages of about three.
    pub(super) fn changes(&self, after: u64) -> Vec<Change> {
        let (mut after, mut found) = (Position::after(Revision(after)), Vec::new());
        while after.last_complete_revision().0 < self.revision() {
            let detail = Detail::Items { values: true, previous: true };
            let query = ChangesQuery {
                after,
                until: Revision(u64::MAX),
                filter: Filter::all(),
                detail,
                target_bytes: u32::MAX,
            };
            let query = LocalQuery { group: ETCD_GROUP, epoch: 0, min_index: 0, kind: LocalQueryKind::Changes(query) };
            let Ok(LocalQueryResponse::Changes(page)) = self.store.local_query(&query, 1_000) else { panic!() };
            found.extend(page.changes);
            after = page.upto;
        }
        found
    }
}

/// Returns a seeded generator of numbers below its argument.
pub(super) fn random(mut seed: u64) -> impl FnMut(u64) -> u64 {
    move |below| {
        seed = xxhash_rust::xxh3::xxh3_64(&seed.to_le_bytes());
        seed % below
    }
}

fn random_steps(next: &mut impl FnMut(u64) -> u64, deleted_max: u64) -> Vec<Step> {
    let steps = (0..=next(5)).map(|_| match (next(10), next(60)) {
        (0, start) => Step::Delete { span: span(start, start + next(deleted_max)), previous: next(2) == 0 },
        (1, start) => range(span(start, start + next(40))),
        (_, key) => put_bytes(key, next(40), next(2)),
    });
    steps.collect()
}

/// Removes the puts of keys that are also deleted, which only level 5 allows.
fn without_overlaps(steps: Vec<Step>) -> Op {
    let is_deleted = |key| steps.iter().any(|step| matches!(step, Step::Delete { span, .. } if span.contains(key)));
    op(steps.iter().filter(|step| !matches!(step, Step::Put { key, .. } if is_deleted(&key[..]))).cloned())
}

pub(super) const GRANT: EtcdRequest = EtcdRequest::Grant { lease: 1, ttl_ms: 2_000 };

/// DET-1: level 4 deletes every key at once, so it is the reference for outcomes, pairs and leaves.
#[test]
fn bulk_deletes_have_the_same_effect_as_ordinary_ones() {
    let (mut spaces, mut next) = ([ETCD_LEVEL, SCALE_LEVEL].map(Space::at_level), random(1));
    for round in 0..41 {
        let mut ops =
            vec![Op::Etcd(Box::new(GRANT)), op((next(3)..60).step_by(3).map(|key| put_bytes(key, key, key % 2)))];
        ops.extend((0..4).map(|_| without_overlaps(random_steps(&mut next, 40))));
        ops.extend((round % 9 == 0).then(|| Op::Etcd(Box::new(EtcdRequest::Revoke { lease: 1, restriction: None }))));
        let [reference, bulk] = spaces.each_mut().map(|space| {
            let (before, outcomes) = (space.revision(), space.run_together(&ops));
            let (replica, mut changes) = (space.store.replica(ETCD_GROUP).unwrap(), space.changes(before));
            changes.sort_by_key(|change| (change.revision, change.key.clone()));
            let leaves: Vec<_> = outcomes
                .iter()
                .map(|(index, _)| crate::state::store::verify::leaf_of(&replica, *index).unwrap().unwrap())
                .collect();
            (outcomes, changes, leaves, replica.with_state(|state| (state.digest, state.data_bytes)))
        });
        assert_eq!(reference, bulk, "round {round}");
        if round % 20 == 0 {
            spaces = spaces.map(Space::collect_and_restart);
            spaces[1].store.verify_pairs(ETCD_GROUP).unwrap();
        }
    }
}

/// SM-14
#[test]
fn counts_lists_and_events_agree_at_every_revision() {
    let (mut space, mut next) = (Space::at_level(SCALE_LEVEL), random(2));
    let mut states: Vec<BTreeMap<Bytes, Item>> = vec![BTreeMap::new(); 2];
    space.request("", GRANT).unwrap();
    for round in 0..400 {
        space.run("", op(random_steps(&mut next, if round % 50 == 0 { 40 } else { 5 })));
        let newest = space.revision();
        let items = space.scan(scan(all(), newest, u64::MAX, false)).unwrap().page.items;
        states.resize(usize::try_from(newest).unwrap() + 1, items.into_iter().map(|it| (it.key.clone(), it)).collect());
        for revision in [newest, newest - next(newest.min(8)), 1 + next(newest) / 100 * 100] {
            let (start, limit) = (next(40), next(20));
            let end = start + next(60);
            let expected =
                states[usize::try_from(revision).unwrap()].range(name(start)..name(end)).map(|(_, item)| item);
            let ScanPage { page, value_bytes } = space.scan(scan(span(start, end), revision, limit, true)).unwrap();
            assert_eq!(page.count, expected.clone().count() as u64, "round {round}");
            let items = page
                .items
                .into_iter()
                .zip(value_bytes)
                .map(|(it, bytes)| Item { value: vec![7; bytes as usize].into(), ..it });
            assert!(items.eq(expected.take(limit.try_into().unwrap()).cloned()), "round {round}");
        }
        if round % 25 == 0 {
            space.store.flush_all().unwrap();
            space.store.maintain().unwrap();
        }
    }
    // A revision shows only the last change of a key.
    let last = BTreeMap::from_iter(space.changes(1).into_iter().map(|it| ((it.revision, it.key.clone()), it)));
    for change in last.into_values() {
        let at = usize::try_from(change.revision.0).unwrap();
        let [previous, item] = [at - 1, at].map(|at| states[at].get(&change.key).cloned());
        let is_created = item.as_ref().is_some_and(|item| item.version == 1);
        assert_eq!([change.previous, change.item], [previous.filter(|_| !is_created), item]);
    }
}

/// Executes a step on a map as etcd does, and returns the items that it reads, replaces or deletes.
pub(super) fn model_step(keys: &mut BTreeMap<Bytes, Item>, step: &Step, revision: Revision) -> Vec<Item> {
    match step {
        Step::Range(selection) => keys.values().filter(|item| selection.span.contains(&item.key)).cloned().collect(),
        Step::Delete { span, .. } => keys.extract_if(.., |key, _| span.contains(key)).map(|(_, item)| item).collect(),
        Step::Put { key, value: Some(value), lease: Some(lease), .. } => {
            let (create_revision, version) = keys.get(key).map_or((revision, 0), |it| (it.create_revision, it.version));
            let item = Item {
                key: key.clone(),
                value: value.clone(),
                create_revision,
                mod_revision: revision,
                version: version + 1,
                expiry: (*lease != 0).then(|| Box::new(Expiry { lease: *lease, ..Expiry::default() })),
                by: String::new(),
            };
            Vec::from_iter(keys.insert(key.clone(), item))
        }
        _ => unreachable!(),
    }
}

#[test]
fn a_request_may_put_and_delete_one_key_in_any_order() {
    let (mut space, mut next) = (Space::at_level(SCALE_LEVEL), random(3));
    let mut states = vec![BTreeMap::new(); 2];
    space.request("", GRANT).unwrap();
    for round in 0..150 {
        let mut steps: Vec<_> = (next(3)..12).step_by(3).map(|key| put_bytes(key, next(40), next(2))).collect();
        for _ in 0..next(4) {
            let start = next(12);
            let span = span(start, start + next(12));
            let step = if next(4) == 0 { range(span) } else { Step::Delete { span, previous: true } };
            steps.insert(usize::try_from(next(steps.len() as u64 + 1)).unwrap(), step);
        }
        let (mut keys, revision) = (states[round + 1].clone(), Revision(round as u64 + 2));
        let (mut expected, mut events) = (Vec::new(), Vec::new());
        for step in &steps {
            let items = model_step(&mut keys, step, revision);
            match step {
                Step::Put { key, .. } => events.push((key.clone(), keys.get(key).cloned())),
                Step::Delete { .. } => events.extend(items.iter().map(|item| (item.key.clone(), None))),
                _ => {}
            }
            expected.push(items);
        }
        let Outcome::Done(done) = space.run("", op(steps)) else { panic!() };
        let [OpResult::Etcd(EtcdResult::Steps(results))] = &done.results[..] else { panic!("{done:?}") };
        let items = results.iter().map(|(_, it)| if let StepResult::Keys(it) = it { &it.items } else { panic!() });
        assert!(done.revision == revision && items.eq(&expected), "round {round}");

        let mut watched = Vec::new();
        for Change { key, item, previous, .. } in space.changes(revision.0 - 1) {
            let is_created = item.as_ref().is_some_and(|item| item.version == 1);
            assert_eq!(previous.as_ref(), states[round + 1].get(&key).filter(|_| !is_created), "round {round}");
            watched.push((key, item));
        }
        assert_eq!(watched, events, "round {round}");
        states.push(keys);
        if round % 30 == 29 {
            space.request("", EtcdRequest::Compact(Revision(revision.0 - 10))).unwrap();
            space = space.collect_and_restart();
            space.store.verify_pairs(ETCD_GROUP).unwrap();
        }
        for (at, state) in states.iter().enumerate().skip(1).rev().take(10) {
            let page = space.scan(scan(all(), at as u64, u64::MAX, false)).unwrap().page;
            assert!(page.items.iter().eq(state.values()), "round {round}, revision {at}");
            assert_eq!(space.count(at as u64), Some(state.len() as u64));
        }
    }
}

#[test]
fn values_that_are_not_returned_are_not_read() {
    let mut space = Space::at_level(SCALE_LEVEL);
    for _ in 0..2 {
        space.steps((0..20).map(|key| put_bytes(key, 5_000, 0))).unwrap();
    }
    let space = space.collect_and_restart();
    std::fs::remove_dir_all(space.store.replica(ETCD_GROUP).unwrap().tree().dir().join("values")).unwrap();
    for revision in [2, 3] {
        let found = space.scan(scan(all(), revision, 5, true)).unwrap();
        assert_eq!((found.page.count, found.value_bytes), (20, vec![5_000; 5]));
    }
}

#[test]
fn a_replay_carries_versions_from_page_to_page_until_it_ends() {
    let mut space = Space::at_level(SCALE_LEVEL);
    for bytes in 1..=3 {
        (0..4).for_each(|key| _ = space.steps([put_bytes(key, bytes, 0)]).unwrap());
    }
    let (replica, mut after) = (space.store.replica(ETCD_GROUP).unwrap(), Position::after(Revision(1)));
    for number in 0..12 {
        let (until, detail) = (Revision(u64::MAX), Detail::Items { values: true, previous: true });
        let query = ChangesQuery { after, until, filter: Filter::all(), detail, target_bytes: 1 };
        let Some(LocalQueryResponse::Changes(page)) = space.query(LocalQueryKind::Changes(query)) else { panic!() };
        let [Change { item, previous, .. }] = &page.changes[..] else { panic!("{page:?}") };
        assert_eq!([item, previous].map(|it| it.as_ref().map_or(0, |it| it.value.len())), [number / 4 + 1, number / 4]);
        assert_eq!(replica.bookmarks.replay.lock().is_some(), number < 11, "page {number}");
        after = page.upto;
    }
}

/// SM-13
#[test]
fn a_watch_finds_an_old_value_that_has_moved_to_another_file() {
    let mut space = Space::at_level(SCALE_LEVEL);
    for (key, bytes) in [(1, 9_000), (1, 1), (2, 100), (2, 1)] {
        space.steps([put_bytes(key, bytes, 0)]).unwrap();
    }
    let (expected, replica) = (space.changes(3), space.store.replica(ETCD_GROUP).unwrap());
    space.request("", EtcdRequest::Compact(Revision(3))).unwrap();
    for _ in 0..3 {
        replica.collect_old_versions().unwrap();
        replica.reclaim(crate::state::replica::compaction::Pressure::None).unwrap();
        replica.flush().unwrap();
    }
    assert!(!replica.tree().dir().join("values/1").exists());
    assert_eq!(space.changes(3), expected);
}

#[test]
fn a_bulk_delete_needs_no_disk_space_while_it_fits_in_memory() {
    let mut space = Space::at_level(SCALE_LEVEL);
    space.steps((0..90).map(|key| put_bytes(key, key, 0))).unwrap();
    let _full = crate::io::injected::FreeBytes::set(0);
    assert_eq!(space.steps([delete_all()]), Ok(3));
    assert_eq!((space.count(2), space.count(3)), (Some(90), Some(0)));
}

#[test]
fn a_larger_bulk_delete_has_no_effect_until_there_is_disk_space() {
    let mut space = Space::at_level(SCALE_LEVEL);
    space.steps((0..600).map(|key| put_bytes(key, 1, 0))).unwrap();
    let (index, full) = (space.index, crate::io::injected::FreeBytes::set(0));
    let entry = entry_after(index, 1_000, 0, &write(index, index, None, op([delete_all()]).into()));
    assert!(space.store.apply(ETCD_GROUP, &[entry], index).unwrap_err().is_disk_full());
    assert_eq!((space.revision(), space.count(2)), (2, Some(600)));
    drop(full);
    assert_eq!(space.steps([delete_all()]), Ok(3));
    assert_eq!((space.count(2), space.count(3)), (Some(600), Some(0)));
}

#[test]
fn an_attempt_to_copy_values_to_a_full_disk_leaves_nothing_behind() {
    let mut space = Space::at_level(SCALE_LEVEL);
    space.steps((1..4).map(|key| put_bytes(key, 100, 0))).unwrap();
    let (replica, first) = (space.store.replica(ETCD_GROUP).unwrap(), space.index);
    replica.flush().unwrap();
    let (before, full) = (replica.disk_bytes(), crate::io::injected::FreeBytes::set(0));
    let copies = (1..4).map(|key| Step::Put { key: name(key), value: None, lease: Some(0), previous: false });
    let ops = [op([put_bytes(0, 70_000, 0)]), op([put_bytes(0, 1, 0)]), op(copies)];
    let entry = |(index, op): (u64, &Op)| entry_after(index, 1_000, 0, &write(index, first, None, op.clone().into()));
    let entries: Vec<_> = (first..).zip(&ops).map(entry).collect();
    assert!(space.store.apply(ETCD_GROUP, &entries, first).unwrap_err().is_disk_full());
    drop(full);
    replica.flush().unwrap();
    assert!(replica.disk_bytes() < before + 70_000, "the failed attempt has left a value in the buffer");
    space.run_together(&ops);
    let superseded = space.scan(scan(span(0, 1), 3, 1, false)).unwrap();
    assert_eq!((space.revision(), superseded.page.items[0].value.len()), (5, 70_000));
}

/// ETCD-16
#[test]
fn a_lease_outlasts_a_lack_of_disk_space_while_others_end() {
    let mut space = Space::at_level(SCALE_LEVEL);
    for lease in 1..=2 {
        space.request("", EtcdRequest::Grant { lease, ttl_ms: 2_000 }).unwrap();
    }
    space.steps((0..20).map(|key| put_bytes(key, 1, if key < 19 { 1 } else { 2 }))).unwrap();
    let history_bytes_max = 5_000;
    let revoke = EtcdRequest::RevokeWithin { lease: 1, restriction: None, history_bytes_max };
    assert_eq!(space.request("", revoke), Err(Rejection::TooLarge));
    let keys_after = |space: &mut Space, seconds| {
        for _ in 0..seconds {
            space.apply(1_000, &Command::Tick);
            space.request("", EtcdRequest::ExpireWithin { history_bytes_max }).unwrap();
        }
        space.count(space.revision())
    };
    assert_eq!(keys_after(&mut space, 40), Some(19));
    space.steps([Step::Delete { span: span(0, 10), previous: false }]).unwrap();
    assert_eq!(keys_after(&mut space, 30), Some(0));
}

/// ETCD-16
#[test]
fn a_lease_that_exceeds_its_share_of_the_space_ends_as_soon_as_it_gets_all_of_it() {
    let mut space = Space::at_level(SCALE_LEVEL);
    space.request("", EtcdRequest::Grant { lease: 1, ttl_ms: 2_000 }).unwrap();
    space.steps((0..20).map(|key| put_bytes(key, 1, 1))).unwrap();
    (0..3).for_each(|_| _ = space.apply(1_000, &Command::Tick));
    let share = EtcdRequest::ExpireWithinShare { history_bytes_max: 5_000 };
    for (expire, keys) in [(share, 20), (EtcdRequest::ExpireWithin { history_bytes_max: 10_000 }, 0)] {
        let expire = Op::Etcd(Box::new(expire));
        let Outcome::Done(done) = space.run("", expire) else { panic!() };
        assert_eq!((done.results, space.count(space.revision())), (vec![OpResult::Expire { more: false }], Some(keys)));
    }
}

#[test]
fn the_events_of_a_revision_are_in_the_order_of_its_operations() {
    let mut space = Space::at_level(SCALE_LEVEL);
    space.steps((10..30).map(|key| put_bytes(key, 1, 0))).unwrap();
    let delete = |start, end| Step::Delete { span: span(start, end), previous: false };
    space.steps([put_bytes(50, 1, 0), delete(20, 30), put_bytes(5, 1, 0), delete(10, 25)]).unwrap();
    let expected = [50..51, 20..30, 5..6, 10..20].into_iter().flatten().map(name);
    assert!(space.changes(2).into_iter().map(|change| change.key).eq(expected));
}

/// ETCD-12
#[test]
fn items_that_do_not_fit_in_an_outcome_stay_readable_despite_a_compaction() {
    let mut space = Space::at_level(SCALE_LEVEL);
    (0..3).for_each(|key| _ = space.steps([put_bytes(key, 1 << 20, 0)]).unwrap());
    let Outcome::Done(done) = space.run("", op([range(all()), Step::Delete { span: all(), previous: true }])) else {
        panic!()
    };
    let deferred = vec![(0, StepResult::Deferred { changed: 0 }), (1, StepResult::Deferred { changed: 3 })];
    assert_eq!(done.results, [OpResult::Etcd(EtcdResult::Steps(deferred))]);
    space.request("", EtcdRequest::Compact(Revision(5))).unwrap();
    (0..3).for_each(|_| space.store.replica(ETCD_GROUP).unwrap().collect_old_versions().unwrap());
    assert_eq!(space.scan(scan(all(), 4, 9, true)), None);
    assert_eq!(space.scan(ScanQuery { is_continued: true, ..scan(all(), 4, 9, true) }).unwrap().page.count, 3);
}

/// ETCD-13
#[test]
fn each_lease_ends_in_exactly_one_revision_of_its_own() {
    let mut space = Space::at_level(SCALE_LEVEL);
    for lease in 1..=3 {
        space.request("", EtcdRequest::Grant { lease, ttl_ms: 2_000 }).unwrap();
    }
    space.steps((0..30).map(|key| put_bytes(key, key, 3.min(key + 1)))).unwrap();
    (0..3).for_each(|_| drop(space.apply(1_000, &Command::Tick)));
    (0..4).for_each(|_| drop(space.run("", Op::ExpireDue)));
    assert_eq!(space.revision(), 5);
    assert_eq!([3, 4, 5].map(|revision| space.count(revision)), [29, 28, 0].map(Some));
}

#[test]
fn scale_checks_detect_planted_faults() {
    assert_detects(Fault::CountsMissDeletion, counts_lists_and_events_agree_at_every_revision);
    assert_detects(Fault::HoldIgnored, items_that_do_not_fit_in_an_outcome_stay_readable_despite_a_compaction);
    assert_detects(Fault::LeasesShareRevision, each_lease_ends_in_exactly_one_revision_of_its_own);
}

#[test]
fn a_wide_transaction_overwrites_more_than_it_holds_in_memory() {
    let mut space = Space::at_level(SCALE_LEVEL);
    for key in 0..129 {
        space.steps([put_bytes(key, 70_000 + key, 0)]).unwrap();
    }
    let copy = |key| Step::Put { key: name(key), value: None, lease: Some(0), previous: false };
    let revision = space.revision();
    let delete = Step::Delete { span: all(), previous: false };
    assert_eq!(space.steps((0..129).map(copy).chain([delete])), Err(Rejection::TooLarge));
    let unflushed = space.store.replica(ETCD_GROUP).unwrap().unflushed();
    assert_eq!(space.steps((0..129).map(copy)), Ok(revision + 1));
    let added = space.store.replica(ETCD_GROUP).unwrap().unflushed().saturating_sub(unflushed);
    assert!(added < 140_000, "ETCD-32: {added} bytes of the copies are in memory");
    assert_eq!(space.steps((0..200).map(|key| put_bytes(key, 1, 0))), Ok(revision + 2));
    for key in 0..129 {
        let bytes_at = |revision| {
            let page = space.scan(scan(Span::new(name(key), Bytes::new()), revision, 1, false)).unwrap();
            page.page.items[0].value.len() as u64
        };
        assert_eq!([revision, revision + 1, revision + 2].map(bytes_at), [70_000 + key, 70_000 + key, 1]);
    }
    assert_eq!([revision + 1, revision + 2].map(|revision| space.count(revision)), [129, 200].map(Some));
}

/// ETCD-32: a put that names the stored value is the reference for outcomes, pairs and leaves.
#[test]
fn puts_that_keep_their_values_have_the_same_effect_as_ordinary_ones() {
    let (mut spaces, mut next) = ([SCALE_LEVEL; 2].map(Space::at_level), random(7));
    for round in 0..21 {
        // Some values are large. Those that an entry of the same batch has written are not in the tree yet.
        let fill = op((0..40).map(|key| put_bytes(key, key, 0)));
        let mut steps: Vec<_> = (next(3)..40).step_by(2).map(|key| put_bytes(key, key, next(2))).collect();
        let start = next(40);
        steps.extend([range(all()), Step::Delete { span: span(start, start + next(9)), previous: true }, range(all())]);
        let mut keeping = steps.clone();
        for step in &mut keeping {
            if let Step::Put { value, .. } = step {
                *value = None;
            }
        }
        let mut requests = [steps, keeping].into_iter();
        let [reference, copied] = spaces.each_mut().map(|space| {
            space.run_together(&[Op::Etcd(Box::new(GRANT)), fill.clone()]);
            let ops = [op([put_bytes(30, 30, 0)]), op(requests.next().unwrap()), op([put_bytes(32, 32, 0)])];
            let (before, outcomes) = (space.revision(), space.run_together(&ops));
            let replica = space.store.replica(ETCD_GROUP).unwrap();
            let leaves: Vec<_> = outcomes
                .iter()
                .map(|(index, _)| crate::state::store::verify::leaf_of(&replica, *index).unwrap().unwrap())
                .collect();
            (outcomes, space.changes(before), leaves, replica.with_state(|state| (state.digest, state.data_bytes)))
        });
        assert_eq!(reference, copied, "round {round}");
        if round % 10 == 0 {
            spaces[1].store.flush_all().unwrap();
            spaces[1].store.maintain().unwrap();
            spaces = spaces.map(Space::collect_and_restart);
            spaces[1].store.verify_pairs(ETCD_GROUP).unwrap();
        }
    }
}

/// SUP-4
#[test]
fn a_transaction_that_scans_its_own_writes_reports_progress() {
    let mut space = Space::at_level(SCALE_LEVEL);
    let steps = (0..90).map(|key| put_bytes(key, 1, 0)).chain(std::iter::repeat_n(range(all()), 90));
    assert!(crate::hangs::steps_of(|| assert_eq!(space.steps(steps), Ok(2))) >= 90 * 90);
}
