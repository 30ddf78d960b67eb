//! Fuzzes the reader of etcd's snapshot files. The input is a history, from which the gateway's writer builds a file,
//! and changes to that file's bytes. The intact file must yield the last version of each key. A changed one must be
//! rejected by its checksum. Without the checksum it must be rejected when it is opened, or be readable to its end.

// Only the CLI uses the users and roles.
#[allow(dead_code)]
#[path = "../../../cli/src/transfer/snapshot/mod.rs"]
mod snapshot;

use super::{next, stream};
use mareedb_api::etcd::KeyValue;
use mareedb_gatewayd::bolt::{Tree, Writer, node_pages};
use prost::Message;
use snapshot::records::{Lease, Permission, Role, User};
use snapshot::{Error, ReadAt, Snapshot};
use std::collections::BTreeMap;
use std::io;

/// A key, and the size of its new value or `None` for a deletion.
pub type Change = (u8, Option<u8>);
/// An offset, which wraps around, and the bits to flip there.
pub type Damage = (u32, u8);

/// Inputs are long enough for a file that etcd wrote, and a history of that length would slow the fuzzer down.
const CHANGES_MAX: usize = 200;

type Records = Vec<(Vec<u8>, Vec<u8>)>;

impl ReadAt for [u8] {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut rest = usize::try_from(offset).ok().and_then(|offset| self.get(offset..)).unwrap_or_default();
        io::Read::read_exact(&mut rest, buffer)
    }
}

fn revision_key(revision: i64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

/// Returns the records that etcd writes for a history, and the keys that exist after it.
fn apply(history: &[Change]) -> (Records, Vec<KeyValue>) {
    let (mut records, mut keys) = (Vec::new(), BTreeMap::<u8, KeyValue>::new());
    for (revision, (name, value_size)) in (2..).zip(history) {
        let bare = KeyValue { key: vec![*name].into(), ..KeyValue::default() };
        let previous = keys.remove(name);
        let Some(size) = value_size else {
            records.push(([revision_key(revision), b"t".to_vec()].concat(), bare.encode_to_vec()));
            continue;
        };
        let previous = previous.unwrap_or(KeyValue { create_revision: revision, ..bare });
        let value = vec![*size; 5 * usize::from(*size)].into();
        let pair = KeyValue { mod_revision: revision, version: previous.version + 1, value, ..previous };
        records.push((revision_key(revision), pair.encode_to_vec()));
        keys.insert(*name, pair);
    }
    (records, keys.into_values().collect())
}

/// Builds a database without its checksum.
fn write(buckets: &[(&str, Records)], records_per_leaf: usize) -> Vec<u8> {
    let leaf_count = |records: &Records| records.len().div_ceil(records_per_leaf) as u64;
    let leaves = buckets.iter().flat_map(|(_, records)| records.chunks(records_per_leaf));
    let leaf_pages = leaves.map(|leaf| node_pages(leaf.len(), leaf.iter().map(|it| it.0.len() + it.1.len()).sum()));
    let branch_pages = buckets.iter().map(|(_, records)| Tree::pages(leaf_count(records)));
    let (mut writer, mut roots) = (Writer::new(leaf_pages.chain(branch_pages).sum()), Vec::new());
    for (name, records) in buckets {
        let mut tree = Tree::new(leaf_count(records));
        for leaf in records.chunks(records_per_leaf) {
            let page = writer.leaf(leaf);
            tree.add(&mut writer, leaf[0].0.clone(), page);
        }
        roots.push((*name, tree.finish(&mut writer)));
    }
    writer.finish(roots);
    writer.take()
}

/// Returns a file's revision, leases and sorted keys. Only opening it may fail.
fn read(file: &[u8], needs_checksum: bool, remembered_max: u64) -> Result<(u64, Vec<Lease>, Vec<KeyValue>), Error> {
    let snapshot = Snapshot::open(file, file.len() as u64, needs_checksum, &mut |_| {})?;
    let leases = snapshot.leases().collect::<Result<_, _>>().expect("the leases were validated");
    let mut keys: Vec<_> = snapshot.keys(remembered_max).collect::<Result<_, _>>().expect("the keys were validated");
    keys.sort_by(|a, b| a.key.cmp(&b.key));
    assert!(keys.windows(2).all(|pair| pair[0].key != pair[1].key), "a key was returned twice");
    Ok((snapshot.revision, leases, keys))
}

/// Gives both meta pages a valid checksum, wherever the file's page size puts the second one.
fn repair_meta_pages(file: &mut [u8]) {
    let page_bytes =
        file.get(24..).and_then(<[u8]>::first_chunk::<4>).map_or(0, |size| u32::from_le_bytes(*size) as usize);
    for start in [0, page_bytes] {
        if let Some(meta) = file.get_mut(start..start + 80) {
            let checksum = snapshot::bolt::fnv1a(&meta[16..72]);
            meta[72..].copy_from_slice(&checksum.to_le_bytes());
        }
    }
}

/// Checks one case. `shape` selects the size of the leaves, the number of passes and the compacted revision.
/// Returns the reason, if any, for which the changed file is rejected once its checksums no longer protect it.
pub fn check(shape: u8, history: &[Change], damage: &[Damage]) -> Option<String> {
    let ((changes, keys), lease) = (apply(history), Lease { id: -1, ttl: 60, remaining_ttl: 5 });
    let revision = (1 + changes.len() as u64).max(shape.into());
    let remembered_max = 1 + changes.len() as u64 / (1 + u64::from(shape % 3));
    let permission = Permission { kind: 2, key: b"/app/".to_vec(), range_end: b"/app0".to_vec() };
    let role = Role { name: b"app".to_vec(), permissions: vec![permission] };
    let user = User { name: b"alice".to_vec(), roles: vec![role.name.clone()] };
    let buckets = [
        ("auth", vec![(b"authEnabled".to_vec(), vec![1])]),
        ("authRoles", vec![(role.name.clone(), role.encode_to_vec())]),
        ("authUsers", vec![(user.name.clone(), user.encode_to_vec())]),
        ("key", changes),
        ("lease", vec![(lease.id.to_be_bytes().to_vec(), lease.encode_to_vec())]),
        ("meta", vec![(b"finishedCompactRev".to_vec(), revision_key(shape.into()))]),
    ];
    let mut intact = write(&buckets, 1 + usize::from(shape % 5));
    assert!(matches!(read(&intact, true, remembered_max), Err(Error::NoChecksum)));
    let checksum = ring::digest::digest(&ring::digest::SHA256, &intact);
    intact.extend(checksum.as_ref());
    assert_eq!(read(&intact, true, remembered_max).expect("the file is intact"), (revision, vec![lease], keys));

    let mut file = intact.clone();
    for (offset, bits) in damage {
        file[*offset as usize % intact.len()] ^= bits;
    }
    assert_eq!(read(&file, true, remembered_max).is_ok(), file == intact);
    repair_meta_pages(&mut file);
    if let Some((offset, _)) = damage.first() {
        assert!(read(&intact[..*offset as usize % intact.len()], true, remembered_max).is_err());
    }
    rejection(&file, remembered_max)
}

/// Reads a file without checking its SHA-256, and returns the reason for its rejection, if there is one.
pub fn rejection(file: &[u8], remembered_max: u64) -> Option<String> {
    read(file, false, remembered_max).err().map(|error| error.to_string())
}

pub fn run(mut bytes: &[u8]) {
    // The corpus also has a file that etcd wrote, with larger pages and inline buckets.
    let mut file = bytes.to_vec();
    repair_meta_pages(&mut file);
    rejection(&file, u64::MAX);
    if let Some((shape, history, damage)) = next::<(u8, Vec<Change>, Vec<Damage>)>(&mut bytes) {
        check(shape, &history[..history.len().min(CHANGES_MAX)], &damage);
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let history: Vec<Change> = (0..40).map(|number| (number % 7, (number % 5 != 0).then_some(number * 3))).collect();
    let cases: [(u8, Vec<Change>, Vec<Damage>); 3] =
        [(0, Vec::new(), Vec::new()), (5, history.clone(), vec![(1_034, 4)]), (101, history, vec![(1_044, 1)])];
    cases.iter().map(|case| stream(std::slice::from_ref(case))).collect()
}
