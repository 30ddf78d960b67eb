//! Tests etcd keys above 32,000 bytes (ADR 65).

use super::scale::{GRANT, model_step, op, random, scan};
use super::*;
use mareedb_config::bounds::{ETCD_KEY_BYTES_MAX, ETCD_TTL_MS_MAX};
use mareedb_ipc::wire::encode;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::ScanQuery;
use std::collections::BTreeMap;

/// The space for one message in the default rings, less its headers.
const MESSAGE_BYTES: usize = (4 << 20) - (64 << 10);

fn key(byte: u8, length: usize, end: &[u8]) -> Bytes {
    [&vec![byte; length][..], end].concat().into()
}

fn put_key(key: &Bytes, value_bytes: usize, lease: u64) -> Step {
    Step::Put { key: key.clone(), value: Some(vec![7; value_bytes].into()), lease: Some(lease), previous: false }
}

/// Identifies a key in the message of an assertion.
fn brief(item: &Item) -> Item {
    Item { key: format!("{} {:x}", item.key.len(), xxhash_rust::xxh3::xxh3_64(&item.key)).into(), ..item.clone() }
}

impl Space {
    /// Reads a span in pages of two keys, and checks the count of each page.
    fn list(&self, mut span: Span, revision: u64) -> Vec<Item> {
        let (mut items, mut counts) = (Vec::new(), Vec::new());
        loop {
            let query = scan(span.clone(), revision, 2, false);
            let counted = self.scan(query.clone()).unwrap().page;
            counts.extend(counted.next.is_none().then_some(items.len() as u64 + counted.count));
            let page = self.scan(ScanQuery { page: PageQuery { counts: false, ..query.page }, ..query }).unwrap().page;
            assert!(encode(&page).len() < MESSAGE_BYTES);
            items.extend(page.items.iter().map(brief));
            let Some(next) = page.next else { break };
            span.start = next;
        }
        assert!(!counts.is_empty() && counts.iter().all(|count| *count == items.len() as u64), "{counts:?}");
        items
    }

    /// Replaces the store with one that has received its snapshot.
    fn moved_by_snapshot(self) -> Space {
        let (dir, install, mut next) = (TempDir::new().unwrap(), RandomId::generate(), Some(Bytes::new()));
        let store = Store::open(options(dir.path())).unwrap();
        store.create_replica(ETCD_GROUP, ReplicaId(1), KeyRange::full()).unwrap();
        store.begin_install(ETCD_GROUP, install).unwrap();
        let ((snapshot, meta), mut number) = (self.store.open_snapshot(ETCD_GROUP).unwrap(), 0);
        while let Some(cursor) = next {
            let chunk = self.store.read_snapshot(snapshot, &cursor, 256 << 10).unwrap();
            assert!(encode(&chunk).len() < MESSAGE_BYTES);
            assert!(number > 3 || self.store.read_snapshot(snapshot, &cursor, 256 << 10).unwrap() == chunk);
            store.install_chunk(install, number, &chunk).unwrap();
            (next, number) = (chunk.next, number + 1);
        }
        store.finish_install(ETCD_GROUP, install, &meta).unwrap();
        Space { store, index: self.index, dir }
    }
}

/// SM-15
#[test]
fn long_keys_match_the_model_at_every_revision() {
    let mut keys = vec![key(b'k', 1, b""), key(b'k', 32_000, b""), key(b'k', 32_001, b""), key(b'l', 1, b"")];
    // The history keys of the first two are long only because their zeros are escaped.
    let escaped = |end: &[u8]| Bytes::from([&key(b'j', 64_000, &[0; 600])[..], end].concat());
    keys.extend([escaped(b""), escaped(b"\x01"), key(b'k', 64_999, b""), key(b'k', 64_999, b"\0")]);
    keys.extend([&b""[..], b"\0", b"a", b"ab", b"z"].map(|end| key(b'k', 70_000, end)));
    keys.sort();
    let (mut space, mut next) = (Space::at_level(SCALE_LEVEL), random(4));
    let (mut states, mut oldest) = (vec![BTreeMap::<Bytes, Item>::new(); 2], 1);
    let mut pick = |below: usize| usize::try_from(next(below as u64)).unwrap();
    space.request("", GRANT).unwrap();
    for round in 1..=16 {
        let (mut model, revision) = (states.last().unwrap().clone(), Revision(states.len() as u64));
        let (first, mut steps) = (pick(keys.len()), Vec::new());
        if round % 12 == 0 {
            space.request("", EtcdRequest::Revoke { lease: 1, restriction: None }).unwrap();
            space.request("", GRANT).unwrap();
            model.retain(|_, item| item.expiry.is_none());
        } else {
            let end = keys.get(first + pick(keys.len())).cloned().unwrap_or_default();
            steps.extend(
                (round % 3 == 0)
                    .then(|| Step::Delete { span: Span { start: keys[first].clone(), end }, previous: false }),
            );
            steps.extend(keys.iter().skip(first % 3).step_by(3).map(|key| put_key(key, pick(40), pick(2) as u64)));
            steps.iter().for_each(|step| drop(model_step(&mut model, step, revision)));
            space.steps(steps).unwrap();
        }
        assert_eq!(space.revision(), revision.0, "round {round}");
        // A revision shows only the last change of a key.
        let mut replayed = states.last().unwrap().clone();
        for change in space.changes(revision.0 - 1) {
            replayed.remove(&change.key);
            replayed.extend(change.item.map(|item| (change.key, item)));
        }
        assert!(replayed == model, "round {round}");
        states.push(model);
        match round % 8 {
            1 | 3 | 6 => {
                space.store.flush_all().unwrap();
                space.store.maintain().unwrap();
            }
            4 => {
                oldest = states.len() - 2;
                space.request("", EtcdRequest::Compact(Revision(oldest as u64))).unwrap();
                space = space.collect_and_restart();
            }
            5 => space = space.moved_by_snapshot(),
            _ => {}
        }
        for at in [states.len() - 1, oldest + pick(states.len() - oldest)] {
            let end = keys.get(first + pick(keys.len())).cloned().unwrap_or_default();
            let span = Span { start: keys[pick(first + 1)].clone(), end };
            let expected: Vec<_> = states[at].values().filter(|item| span.contains(&item.key)).map(brief).collect();
            assert_eq!(space.list(span, at as u64), expected, "round {round}, revision {at}");
        }
    }
    space.store.verify_pairs(ETCD_GROUP).unwrap();
}

#[test]
fn the_longest_keys_fit_in_every_message() {
    check_longest_keys(b'k');
}

#[test]
#[ignore = "runs in ./test --long"]
fn the_longest_keys_fit_although_escaping_doubles_them() {
    check_longest_keys(0);
}

fn check_longest_keys(byte: u8) {
    let mut space = Space::at_level(SCALE_LEVEL);
    let keys = [b"a", b"b"].map(|end| key(byte, ETCD_KEY_BYTES_MAX - 1, end));
    space.steps(keys.iter().map(|key| put_key(key, 1, 0))).unwrap();
    assert_eq!(space.steps(keys.iter().map(|key| put_key(key, 2, 0))), Ok(3));
    let (mut after, mut changes) = (Position::after(Revision(2)), 0);
    while after != Position::after(Revision(3)) {
        let detail = Detail::Items { values: true, previous: true };
        let query = ChangesQuery { after, until: Revision(3), filter: Filter::all(), detail, target_bytes: u32::MAX };
        let Some(LocalQueryResponse::Changes(page)) = space.query(LocalQueryKind::Changes(query)) else { panic!() };
        assert!(encode(&page).len() < MESSAGE_BYTES);
        (after, changes) = (page.upto, changes + page.changes.len());
    }
    assert_eq!(changes, 2);
    assert_eq!(space.moved_by_snapshot().list(all(), 3).len(), 2);
}

/// DET-1: release 0.3 rejects these requests.
#[test]
fn long_keys_and_ttls_need_format_level_5() {
    let long = key(b'k', 32_002, b"");
    let requests = [
        op([put_key(&long, 1, 0)]),
        op([Step::Delete { span: Span::new(long, Bytes::new()), previous: false }]),
        Op::Etcd(Box::new(EtcdRequest::Grant { lease: 1, ttl_ms: ETCD_TTL_MS_MAX })),
        op([put_key(&key(b'k', ETCD_KEY_BYTES_MAX, b"k"), 1, 0)]),
    ];
    for (level, expected) in [(ETCD_LEVEL, [false; 4]), (SCALE_LEVEL, [true, true, true, false])] {
        let mut space = Space::at_level(level);
        let is_applied = |request| match space.run("", request) {
            Outcome::Done(result) => !matches!(result.results[0], OpResult::Etcd(EtcdResult::Rejected(_))),
            _ => false,
        };
        assert_eq!(requests.clone().map(is_applied), expected, "level {level}");
    }
}
