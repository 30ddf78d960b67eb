//! Fuzzes snapshot installation. A snapshot must be installed completely, or be rejected without changing the state. An
//! installed state must tolerate arbitrary further commands.
//!
//! The input supplies the key-value pairs. The target sorts them and computes the state record's digest and counts,
//! unless the input asks for incorrect values.

use super::{command, next, stream};
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Command, Election, Outcome, Rules, Stamp, encode_command};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::stable::local_query::LocalQuery;
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry, SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::stable::tamperlock::{CHAIN_LEVEL, SealMark};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, NodeId, RandomId, Revision, encode};
use mareedb_trust::leaf::{Kind, Leaf};
use mareedb_trust::merkle::{Frontier, root_of};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::OnceLock;

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

const GROUP: mareedb_ipc::wire::GroupId = FIRST_DATA_GROUP;

/// The first part of the input, from which the state record is built.
#[derive(Serialize, Deserialize)]
struct Header {
    meta: SnapshotMeta,
    clock: u64,
    expired: u64,
    next_expiry: u64,
    rules: Rules,
    oldest: u64,
    elected_term: u64,
    /// Offsets that are added to the counts and the digest to make them incorrect. Values below 0xf0 are ignored.
    wrong: [u8; 4],
    /// Number of pairs per chunk.
    chunk: u8,
}

/// An input element that describes key-value pairs of the tree (docs/formats/state.md).
#[derive(Serialize, Deserialize)]
enum Element {
    Current(Bytes, (u64, u64, u64, Option<Bytes>)),
    History(Bytes, u64, (u64, u64, u64, Option<Bytes>)),
    Garbage(u64, Bytes, u64),
    Idempotent(String, (u128, u64, Outcome)),
    Expiry(u64, String),
    Session(u8, (u64, u64, u64)),
    Result(u8, u64, Outcome),
    Election(u64, Election),
    Raw(Bytes, Bytes),
    /// Terminates the list of pairs. Steps follow in the input.
    End,
    /// An older version that records when it was superseded.
    Superseded(Bytes, u64, u64, (u64, u64, u64, Option<Bytes>)),
    /// Leaves or a hash of the chain, by level and number.
    Tile(u8, u64, Bytes),
    /// All pairs of a chain. Later elements may overwrite them.
    Chain(Chain),
    /// All pairs, including the state record, of a prebuilt store with leases, TTLs, changes and a retained prefix.
    Prebuilt,
    /// Sets the byte at offset `at` in the concatenated key and value of a pair. Removes the pair if the offset is out
    /// of range.
    Edit {
        pair: u8,
        at: u16,
        byte: u8,
    },
}

/// A chain that ends with the snapshot's last entry.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Chain {
    /// The number of leaves, modulo 1024.
    leaves: u16,
    pruned_tiles: u8,
    seal: Option<SealMark>,
}

impl Chain {
    /// Inserts the chain's pairs and returns its Merkle frontier.
    fn add_to(self, pairs: &mut Pairs) -> Frontier {
        let leaf = |number: u16| Leaf { kind: Kind::Write, revision: number.into(), outcome: 0, writes: [0; 32] };
        let leaves: Vec<Leaf> = (0..self.leaves % 1024).map(leaf).collect();
        for (number, leaves) in (0..).zip(leaves.chunks(256)) {
            if number >= u64::from(self.pruned_tiles) {
                let encoded = leaves.iter().flat_map(Leaf::encode);
                pairs.insert(tile(0, number), encoded.collect());
            }
            if leaves.len() == 256 {
                let root = root_of(leaves.iter().map(Leaf::hash));
                pairs.insert(tile(1, number), root.to_vec());
            }
        }
        let mut tree = Frontier::default();
        leaves.iter().for_each(|leaf| tree.push(leaf.hash()));
        tree
    }
}

fn tile(level: u8, number: u64) -> Vec<u8> {
    [&[b't', level][..], &number.to_be_bytes()].concat()
}

fn history(key: &[u8], revision: u64) -> Vec<u8> {
    let mut out = b"h".to_vec();
    for byte in key {
        out.push(*byte);
        if *byte == 0 {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&[0, 1]);
    out.extend_from_slice(&(!revision).to_be_bytes());
    out
}

fn session(number: u8) -> [u8; 16] {
    u128::from(number % 4).to_be_bytes()
}

impl Element {
    fn pair(self) -> Option<(Vec<u8>, Vec<u8>)> {
        Some(match self {
            Element::Current(key, version) => ([&b"d"[..], &key[..]].concat(), encode(&version)),
            Element::History(key, revision, version) => (history(&key, revision), encode(&version)),
            Element::Garbage(at, key, revision) => {
                ([&b"g"[..], &at.to_be_bytes()[..], &history(&key, revision)].concat(), Vec::new())
            }
            Element::Idempotent(key, (fingerprint, at, outcome)) => {
                ([&b"i"[..], key.as_bytes()].concat(), encode(&(fingerprint, at, Bytes::from(encode(&outcome)))))
            }
            Element::Expiry(at, key) => ([&b"e"[..], &at.to_be_bytes()[..], key.as_bytes()].concat(), Vec::new()),
            Element::Session(number, value) => ([&b"o"[..], &session(number)[..]].concat(), encode(&value)),
            Element::Result(number, sequence, outcome) => {
                ([&b"r"[..], &session(number)[..], &sequence.to_be_bytes()].concat(), encode(&outcome))
            }
            Element::Election(at, election) => ([&b"v"[..], &at.to_be_bytes()[..]].concat(), encode(&election)),
            Element::Raw(key, value) => (key.to_vec(), value.to_vec()),
            Element::Tile(level, number, value) => (tile(level, number), value.to_vec()),
            Element::End | Element::Chain(_) | Element::Prebuilt | Element::Edit { .. } => return None,
            Element::Superseded(key, revision, at, version) => {
                ([&history(&key, revision)[..], &at.to_be_bytes()].concat(), encode(&version))
            }
        })
    }
}

fn hash(key: &[u8], value: &[u8]) -> u128 {
    let mut hasher = xxhash_rust::xxh3::Xxh3::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    hasher.digest128()
}

fn digest_of(pairs: &Pairs) -> u128 {
    let counted = pairs.iter().filter(|(key, _)| key.first().is_some_and(|first| b"dijklorvwx".contains(first)));
    counted.fold(0, |sum, (key, value)| sum.wrapping_add(hash(key, value)))
}

/// Returns the snapshot for [`Element::Prebuilt`].
fn prebuilt() -> &'static (SnapshotMeta, Pairs) {
    static PREBUILT: OnceLock<(SnapshotMeta, Pairs)> = OnceLock::new();
    PREBUILT.get_or_init(|| {
        let dir = tempfile::tempdir().expect("failed to create a directory");
        let store = command::open(dir.path());
        command::create(&store);
        // Apply the commands up to and including the lease renewal.
        for (index, given) in (0..).zip(command::commands_of_level_3().take(10)) {
            let stamp = Stamp::at(Revision::from_unix_ms(1 + index));
            let entry = LogEntry {
                position: LogPosition { term: 1, index },
                body: EntryBody::Normal(stamp.prepend_to(&encode_command(&given))),
            };
            store.apply(GROUP, &[entry], 0).expect("apply failed");
        }
        let (snapshot, meta) = store.open_snapshot(GROUP).expect("failed to open the snapshot");
        let chunk = store.read_snapshot(snapshot, &[], u32::MAX).expect("failed to read the snapshot");
        let pairs: Pairs = chunk.entries.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        assert!(b"abcklx".iter().all(|space| pairs.keys().any(|key| key[0] == *space)), "{pairs:?}");
        (meta, pairs)
    })
}

fn edit(pairs: &mut Pairs, pair: u8, at: u16, byte: u8) {
    let key = pairs.keys().nth(pair.into()).cloned();
    if let Some((mut key, mut value)) = key.and_then(|key| pairs.remove_entry(&key))
        && let Some(old) = key.iter_mut().chain(&mut value).nth(at.into())
    {
        *old = byte;
        pairs.insert(key, value);
    }
}

/// Updates the digest and checksum in the state record of [`prebuilt`] to match the current pairs.
fn fix_state_record(pairs: &mut Pairs) {
    let (old, new) = (encode(&digest_of(&prebuilt().1)), encode(&digest_of(pairs)));
    if let Some(record) = pairs.get_mut(&b"s-state"[..])
        && let Some(at) = record.windows(old.len()).position(|bytes| bytes == old)
    {
        record.splice(at..at + old.len(), new);
        let sum = crc32c::crc32c(&record[5..]);
        record[1..5].copy_from_slice(&sum.to_le_bytes());
    }
}

/// Encodes the state record for the given pairs.
fn state_record(header: &Header, pairs: &Pairs, chain: Option<(Chain, Frontier)>) -> Vec<u8> {
    let (digest, mut data, mut idempotent, mut elections) = (digest_of(pairs), 0u64, 0u64, 0u64);
    for (key, value) in pairs {
        match key.first() {
            Some(b'd') => {
                let mut rest = &value[..];
                let version = next::<(u64, u64, u64, Option<Bytes>)>(&mut rest);
                let len = version.and_then(|version| version.3).map_or(0, |value| value.len());
                data += (key.len() - 1 + len) as u64;
            }
            Some(b'i') => idempotent += 1,
            Some(b'v') => elections += 1,
            _ => {}
        }
    }
    let [a, b, c, d] = header.wrong.map(|by| if by < 0xf0 { 0 } else { u64::from(by) });
    let mut body = encode(&(
        &header.meta,
        header.clock,
        // Logged time.
        header.clock,
        data.wrapping_add(a),
        idempotent.wrapping_add(b),
        header.expired,
        header.next_expiry,
        digest.wrapping_add(c.into()),
        &header.rules,
        header.oldest,
        vec![(header.clock / 2, header.oldest / 2), (header.clock, header.oldest)],
        header.elected_term,
        elections.wrapping_add(d),
    ));
    let mut out = vec![if chain.is_some() { 6 } else { 4 }];
    if let Some((chain, tree)) = chain {
        let last = header.meta.last_applied.map_or(0, |at| at.index);
        let first = last.wrapping_add(1).wrapping_sub(tree.size());
        body.extend(encode(&(CHAIN_LEVEL, first, Revision(0), tree, chain.seal)));
    }
    out.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
    out.extend_from_slice(&body);
    out
}

pub fn run(mut bytes: &[u8]) {
    let Some(mut header) = next::<Header>(&mut bytes) else {
        return;
    };
    let mut pairs = BTreeMap::new();

    let mut chain = None;
    while let Some(element) = next::<Element>(&mut bytes) {
        match element {
            Element::Chain(given) => chain = Some((given, given.add_to(&mut pairs))),
            Element::Prebuilt => (header.meta, pairs) = prebuilt().clone(),
            Element::Edit { pair, at, byte } => edit(&mut pairs, pair, at, byte),
            element => match element.pair() {
                Some((key, value)) => drop(pairs.insert(key, value)),
                None => break,
            },
        }
    }
    if pairs.contains_key(&b"s-state"[..]) {
        fix_state_record(&mut pairs);
    } else {
        if chain.is_some() {
            pairs.insert(b"L".to_vec(), encode(&CHAIN_LEVEL));
        }
        pairs.insert(b"s-state".to_vec(), state_record(&header, &pairs, chain));
    }
    let dir = tempfile::tempdir().expect("failed to create a directory");
    let store = command::open(dir.path());
    command::create(&store);
    let before = store.digest(GROUP);
    let install = RandomId(1);
    store.begin_install(GROUP, install).expect("failed to start the installation");
    let mut pairs: Vec<_> = pairs.into_iter().map(|(key, value)| (Bytes::from(key), Bytes::from(value))).collect();
    let mut accepted = 0;
    for (number, entries) in (0..).zip(pairs.chunks(usize::from(header.chunk).max(1))) {
        let after = pairs.get(accepted + entries.len());
        let chunk = SnapshotChunk { entries: entries.to_vec(), next: after.map(|(key, _)| key.clone()) };
        if store.install_chunk(install, number, &chunk).is_err() {
            break;
        }
        accepted += entries.len();
    }
    // The chunks before a rejected chunk may form a complete snapshot.
    pairs.truncate(accepted);
    let Ok(installed) = store.finish_install(GROUP, install, &header.meta) else {
        assert_eq!(store.digest(GROUP), before);
        return;
    };
    // A snapshot that is not ahead of the state does not replace it.
    if installed != header.meta || header.meta.last_applied.is_none() {
        assert_eq!(store.digest(GROUP), before);
        return;
    }
    // A snapshot of the installed state must contain the same pairs.
    let (snapshot, meta) = store.open_snapshot(GROUP).expect("failed to open the snapshot");
    let chunk = store.read_snapshot(snapshot, &[], u32::MAX).expect("failed to read the snapshot");
    assert_eq!(chunk.entries, pairs);
    store.close_snapshot(snapshot);
    assert_eq!(Some(&meta), store.persisted(GROUP).as_ref());
    // Apply further log entries. Some may fail, as they would on every replica.
    let mut at = meta.last_applied;
    let mut ms = Revision(header.clock).unix_ms();
    let mut failed = false;
    while let Some(step) = next::<command::Step>(&mut bytes) {
        let body = match step {
            command::Step::Apply(delay_ms, given) => {
                ms += u64::from(delay_ms);
                let given = encode_command(&command::make_plausible(given));
                let stamp = Stamp { revision: Revision::from_unix_ms(ms), elapsed_ms: delay_ms };
                EntryBody::Normal(stamp.prepend_to(&given))
            }
            command::Step::At(revision, given) => {
                let given = encode_command(&command::make_plausible(given));
                EntryBody::Normal(Stamp::at(Revision(revision)).prepend_to(&given))
            }
            command::Step::Read(query) => {
                let _ = command::read(&store, query);
                continue;
            }
            command::Step::QueryChain(query) => {
                let _ = store.query_chain(GROUP, query);
                continue;
            }
            command::Step::QueryLocal(kind) => {
                let _ = store.local_query(&LocalQuery { group: GROUP, min_index: 0, epoch: 0, kind }, 1 << 10);
                continue;
            }
            command::Step::Flush => {
                let _ = store.flush(GROUP);
                continue;
            }
            command::Step::Maintain => {
                let _ = store.maintain();
                continue;
            }
            command::Step::Blank => EntryBody::Blank,
            _ => continue,
        };
        let index = at.map_or(0, |at| at.index.wrapping_add(1));
        let term = at.map_or(1, |at| at.term);
        let position = LogPosition { term, index };
        let entry = LogEntry { position, body };
        failed |= store.apply(GROUP, &[entry], 0).is_err();
        if failed {
            break;
        }
        at = Some(position);
    }
    for query in [
        Query::Elections,
        Query::Range {
            start: Bytes::new(),
            end: Bytes::new(),
            limit: u32::MAX,
            max_bytes: u32::MAX,
            revision: Some(Revision(header.clock)),
            keys_only: false,
        },
    ] {
        let _ = command::read(&store, query);
    }
    while store.compute_seals().is_ok_and(|has_more| has_more) {}
    let _ = store.maintain();
}

pub fn seeds() -> Vec<Vec<u8>> {
    let at = LogPosition { term: 2, index: 9 };
    let header = |index: u64, wrong: u8| Header {
        meta: SnapshotMeta {
            last_applied: Some(LogPosition { index, ..at }),
            membership: Some((at, Bytes::from_static(b"m"))),
        },
        clock: 5 << 18,
        expired: 0,
        next_expiry: 1 << 18,
        rules: Rules { history_ms: 1000, ..Rules::default() },
        oldest: 1 << 18,
        elected_term: 2,
        wrong: [wrong, 0, 0, 0],
        chunk: 3,
    };
    let key = |text: &'static str| Bytes::from_static(text.as_bytes());
    let elements = || {
        let value = Some(key("v"));
        vec![
            Element::Current(key("a"), (1 << 18, 4 << 18, 2, value.clone())),
            Element::Current(key("b"), (2 << 18, 2 << 18, 1, value.clone())),
            Element::History(key("a"), 1 << 18, (1 << 18, 1 << 18, 1, value.clone())),
            Element::Garbage(4 << 18, key("a"), 1 << 18),
            Element::Superseded(key("a"), 2 << 18, 3 << 18, (1 << 18, 2 << 18, 2, value)),
            Element::Idempotent("k".into(), (5, 3 << 18, Outcome::Ticked)),
            Element::Expiry(3 << 18, "k".into()),
            Element::Session(1, (1, 2, 3 << 18)),
            Element::Result(1, 2, Outcome::SessionOpen),
            Element::Election(
                1 << 18,
                Election { term: 2, node: NodeId(1), cause: mareedb_ipc::wire::stable::command::Cause::NoLeader },
            ),
            Element::End,
        ]
    };
    let steps = || {
        let writes = command::txns().into_iter().zip(2..);
        let mut steps: Vec<_> =
            writes.map(|(txn, number)| command::Step::Apply(1, command::write(number, Some("k"), txn))).collect();
        steps.push(command::Step::Maintain);
        steps.push(command::Step::Apply(700_000, Command::Tick));
        steps.push(command::Step::Apply(1, command::lead(Rules::default())));
        steps.push(command::Step::Read(Query::Get { key: key("a"), revision: Some(Revision(2 << 18)) }));
        steps.push(command::Step::Apply(700_000, Command::Tick));
        steps.push(command::Step::Maintain);
        steps.push(command::Step::Apply(1, Command::Seal));
        steps.extend(command::chain_queries().map(command::Step::QueryChain));
        steps
    };
    let seed = |header: Header, elements: Vec<Element>| [encode(&header), stream(&elements), stream(&steps())].concat();
    let max_version = Element::Current(key("a"), (1 << 18, 4 << 18, u64::MAX, Some(key("v"))));
    let raw = Element::Raw(key("xk"), key("v"));
    let chained = |pruned_tiles: u8, wrong: Option<Element>| {
        let chain = Element::Chain(Chain { leaves: 600, pruned_tiles, seal: None });
        let all = [chain].into_iter().chain(wrong).chain(elements());
        seed(header(999, 0), all.collect())
    };
    vec![
        seed(header(9, 0), elements()),
        seed(header(0, 0), vec![Element::End]),
        seed(header(9, 0xff), elements()),
        seed(header(9, 0), vec![raw, Element::End]),
        // An index and a version at `u64::MAX`.
        seed(header(u64::MAX, 0), elements()),
        seed(header(9, 0), vec![max_version, Element::End]),
        [
            encode(&header(0, 0)),
            stream(&[Element::Prebuilt, Element::Edit { pair: 99, at: 0, byte: 0 }, Element::End]),
            stream(&command::steps_of_level_3()[10..]),
        ]
        .concat(),
        chained(0, None),
        chained(1, None),
        chained(0, Some(Element::Tile(1, 0, vec![0; 32].into()))),
    ]
}
