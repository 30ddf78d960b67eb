//! Fuzzes small on-disk files and records, such as the identity, manifests and the log key. Arbitrary bytes must yield
//! a valid value or an error, and a bootstrap that starts from them must tolerate arbitrary messages.

use super::{bootstrap, next, stream, wire};
use bytes::Bytes;
use mareedb_consensusd::bootstrap::{ACCEPTED, IDENTITY, Identity};
use mareedb_consensusd::members::{InitialCluster, Metadata};
use mareedb_ipc::wire::stable::command::{Op, Rules};
use mareedb_ipc::wire::stable::log::{KeyRange, NodeRecord};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, ReplicaId, encode};
use mareedb_storaged::io::{Disk as _, StdDisk};
use mareedb_storaged::origin::Origin;
use mareedb_storaged::state::{Store, StoreError, StoreOptions};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;

/// The on-disk data under test.
#[derive(Serialize, Deserialize)]
enum Disk {
    /// Well-formed node records. Bootstrap steps follow in the input.
    Bootstrap { identity: Option<Identity>, accepted: Option<InitialCluster> },
    /// Node records with arbitrary bytes. Bootstrap steps follow in the input.
    Bytes { identity: Option<Bytes>, accepted: Option<Bytes> },
    /// A manifest with a valid checksum, next to a replica's tree.
    Manifest { version: u8, replicas: Vec<(GroupId, ReplicaId, KeyRange, u64)>, next_tree: u64, suffix: Vec<u8> },
    /// A manifest with arbitrary bytes.
    Raw(Vec<u8>),
    /// A tree's `current` file, which points to its file list. `flips` has (offset, bit mask) pairs to apply. Then
    /// `trim` bytes are removed from the end, and `suffix` is appended.
    Current { flips: Vec<(u8, u8)>, trim: u8, suffix: Vec<u8> },
    /// A `current` file with arbitrary bytes.
    RawCurrent(Vec<u8>),
    /// A log key file with a valid checksum, followed by `suffix`.
    Key { key: u64, suffix: Vec<u8> },
    /// A log key file with arbitrary bytes.
    RawKey(Vec<u8>),
    /// Keys and values of the meta group.
    Metadata(Vec<(Bytes, Bytes)>),
    /// A value file whose index has a valid checksum. The index lists versions with their offsets and lengths, followed
    /// by `suffix`.
    Values { index: Vec<(Bytes, u64, u32)>, suffix: Vec<u8> },
    /// A value file with arbitrary bytes.
    RawValues(Vec<u8>),
    /// A tree's file list with a valid checksum, after flipping bits as in `Current`.
    FileList(Vec<(u16, u8)>),
    /// An `origin` file with arbitrary bytes.
    Origin(Vec<u8>),
}

fn record(name: &str, value: Option<Bytes>) -> Option<NodeRecord> {
    Some(NodeRecord { name: name.into(), value: value? })
}

fn check_bootstrap(identity: Option<Bytes>, accepted: Option<Bytes>, steps: &[u8]) {
    let records: Vec<_> = [record(IDENTITY, identity), record(ACCEPTED, accepted)].into_iter().flatten().collect();
    if let Ok(mut bootstrap) = bootstrap::start(&records) {
        bootstrap::drive(&mut bootstrap, steps);
    }
}

fn try_open(dir: &Path) -> Result<Store, StoreError> {
    Store::open(StoreOptions {
        dir: dir.to_owned(),
        cache_bytes: 1 << 20,
        unflushed_bytes_max: 1 << 20,
        proofs_bytes: 1 << 20,
        initial_rules: Rules::default(),
    })
}

fn open(dir: &Path) -> Option<Store> {
    try_open(dir).ok()
}

/// Creates a store with one replica, which uses `tree-0`.
fn make_tree(dir: &Path) {
    open(dir)
        .expect("failed to open the store")
        .create_replica(FIRST_DATA_GROUP, ReplicaId(1), KeyRange::full())
        .expect("failed to create the replica");
}

fn check_manifest(manifest: &[u8], tree: bool) {
    let dir = tempfile::tempdir().expect("failed to create a directory");
    if tree {
        make_tree(dir.path());
    }
    std::fs::write(dir.path().join("manifest"), manifest).expect("failed to write the manifest");
    if let Some(store) = open(dir.path()) {
        let group = GroupId(2);
        let created = store.create_replica(group, ReplicaId(1), KeyRange::full());
        let _ = (store.replicas(), store.flush(FIRST_DATA_GROUP));
        drop(store);
        let again = open(dir.path()).expect("a store that opened once should open again");
        assert!(created.is_err() || again.applied(group).is_some());
    }
}

/// Applies `change` to a tree's `current` file and opens the store. The store must report damage if and only if the
/// file has changed.
fn check_current(change: impl FnOnce(Vec<u8>) -> Vec<u8>) {
    let dir = tempfile::tempdir().expect("failed to create a directory");
    make_tree(dir.path());
    let path = dir.path().join("tree-0").join("current");
    let written = std::fs::read(&path).expect("failed to read the file");
    let file = change(written.clone());
    std::fs::write(&path, &file).expect("failed to write the file");
    match try_open(dir.path()) {
        Ok(_) => assert_eq!(file, written),
        Err(StoreError::Damaged(_)) => assert_ne!(file, written),
        Err(error) => panic!("expected StoreError::Damaged, got: {error}"),
    }
}

/// Changes a tree's file list and its checksum. The store must open or report damage.
fn check_file_list(flips: &[(u16, u8)]) {
    let dir = tempfile::tempdir().expect("failed to create a directory");
    make_tree(dir.path());
    let tree = dir.path().join("tree-0");
    let mut current = std::fs::read(tree.join("current")).expect("failed to read the file");
    let path = tree.join(format!("v{}", current[0]));
    let mut list = std::fs::read(&path).expect("failed to read the list");
    for (at, bits) in flips {
        let at = usize::from(*at) % list.len();
        list[at] ^= bits;
    }
    current[8..24].copy_from_slice(&xxhash_rust::xxh3::xxh3_128(&list).to_le_bytes());
    std::fs::write(path, list).and(std::fs::write(tree.join("current"), current)).expect("failed to write the list");
    if let Err(error) = try_open(dir.path()) {
        assert!(matches!(error, StoreError::Damaged(_)) && !flips.is_empty(), "{error}");
    }
}

/// Runs store maintenance on a value file that no tree references. The file must be either deleted or reported as
/// damaged.
fn check_values(file: &[u8]) {
    let dir = tempfile::tempdir().expect("failed to create a directory");
    make_tree(dir.path());
    let values = dir.path().join("tree-0").join("values");
    std::fs::create_dir(&values).expect("failed to create a directory");
    std::fs::write(values.join("7"), file).expect("failed to write the value file");
    let store = open(dir.path()).expect("failed to open the store");
    match store.maintain() {
        Ok(_) => {
            store.flush(FIRST_DATA_GROUP).expect("flush failed");
            assert!(!values.join("7").exists());
        }
        Err(StoreError::Damaged(_)) => assert!(values.join("7").exists()),
        Err(error) => panic!("expected StoreError::Damaged, got: {error}"),
    }
}

fn values_file(index: &[u8]) -> Vec<u8> {
    let mut file = b"MAREEVAL\0\0\0\0".to_vec();
    file.extend_from_slice(index);
    file.extend_from_slice(&(index.len() as u64).to_le_bytes());
    file.extend_from_slice(&crc32c::crc32c(index).to_le_bytes());
    file
}

fn key_file(key: u64) -> Vec<u8> {
    let mut file = b"MAREEKEY".to_vec();
    file.extend_from_slice(&key.to_le_bytes());
    file.extend_from_slice(&crc32c::crc32c(&file).to_le_bytes());
    file
}

fn check_key(file: &[u8]) {
    let dir = tempfile::tempdir().expect("failed to create a directory");
    let mut disk = StdDisk::open(dir.path()).expect("failed to open the log directory");
    std::fs::write(dir.path().join("key"), file).expect("failed to write the key file");
    let valid_file = |key: &[u8]| key_file(u64::from_le_bytes(key.try_into().expect("the key has eight bytes")));
    let is_valid = file.get(8..16).is_some_and(|key| valid_file(key) == file);
    match disk.key() {
        Ok(key) => assert_eq!(file, key_file(key)),
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}");
            assert!(!is_valid, "{error}");
        }
    }
}

/// Whatever an `origin` file holds, the next start must come to the same result.
fn check_origin(file: &[u8]) {
    let dir = tempfile::tempdir().expect("failed to create a directory");
    let log = dir.path().join("log/shard-0");
    std::fs::create_dir_all(&log).and(std::fs::write(log.join("origin"), file)).expect("failed to write the file");
    let read = || Origin::read(dir.path()).expect("failed to read the file");
    let first = read();
    first.save();
    assert_eq!(read().record(), first.record());
}

fn read_metadata(items: &[(Bytes, Bytes)]) -> Option<Metadata> {
    let pairs = items.iter().map(|(key, value)| (key, value));
    Metadata::read(pairs).ok()?
}

fn to_pairs(metadata: &Metadata) -> Vec<(Bytes, Bytes)> {
    let puts = metadata.initial_write().success.into_iter();
    puts.filter_map(|op| match op {
        Op::Put { key, value } => Some((key, value)),
        _ => None,
    })
    .collect()
}

fn check_metadata(items: &[(Bytes, Bytes)]) {
    if let Some(metadata) = read_metadata(items) {
        assert_eq!(read_metadata(&to_pairs(&metadata)), Some(metadata));
    }
}

pub fn run(mut bytes: &[u8]) {
    match next::<Disk>(&mut bytes) {
        Some(Disk::Bootstrap { identity, accepted }) => check_bootstrap(
            identity.map(|mut identity| {
                identity.name = "node1".into();
                encode(&identity).into()
            }),
            accepted.map(|accepted| encode(&accepted).into()),
            bytes,
        ),
        Some(Disk::Bytes { identity, accepted }) => check_bootstrap(identity, accepted, bytes),
        Some(Disk::Manifest { version, replicas, next_tree, suffix }) => {
            let mut body = encode(&(replicas, next_tree));
            body.extend_from_slice(&suffix);
            let mut file = b"MAREEMAN".to_vec();
            let len = u32::try_from(body.len()).expect("inputs are small");
            for word in [u32::from(version), len, crc32c::crc32c(&body)] {
                file.extend_from_slice(&word.to_le_bytes());
            }
            file.extend_from_slice(&body);
            check_manifest(&file, true);
        }
        Some(Disk::Raw(manifest)) => check_manifest(&manifest, false),
        Some(Disk::Current { flips, trim, suffix }) => check_current(|mut file| {
            for (at, bits) in flips {
                let at = usize::from(at) % file.len();
                file[at] ^= bits;
            }
            file.truncate(file.len().saturating_sub(trim.into()));
            file.extend_from_slice(&suffix);
            file
        }),
        Some(Disk::RawCurrent(file)) => check_current(|_| file),
        Some(Disk::Key { key, suffix }) => check_key(&[key_file(key), suffix].concat()),
        Some(Disk::RawKey(file)) => check_key(&file),
        Some(Disk::Metadata(items)) => check_metadata(&items),
        Some(Disk::Values { index, suffix }) => {
            check_values(&values_file(&[encode(&index), suffix].concat()));
        }
        Some(Disk::RawValues(file)) => check_values(&file),
        Some(Disk::FileList(flips)) => check_file_list(&flips),
        Some(Disk::Origin(file)) => check_origin(&file),
        None => {}
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let identity = Identity { incarnation: bootstrap::ME, name: "node1".into(), formed: None };
    let formed = Identity { formed: Some(bootstrap::proposal()), ..identity.clone() };
    let accepted = Some(bootstrap::proposal());
    let disk = |identity, accepted| Disk::Bootstrap { identity, accepted };
    let disks = [
        disk(None, None),
        disk(Some(identity.clone()), None),
        disk(Some(identity.clone()), accepted.clone()),
        disk(Some(formed.clone()), accepted.clone()),
    ];
    let mut seeds = Vec::new();
    for disk in disks {
        for steps in [bootstrap::steps(), bootstrap::proposal_steps()] {
            seeds.push([encode(&disk), stream(&steps)].concat());
        }
    }
    // A cluster without members.
    let no_members = || {
        let mut no_members = bootstrap::proposal();
        no_members.members.clear();
        Some(no_members)
    };
    let founded = Identity { formed: no_members(), ..identity.clone() };
    for disk in [disk(Some(identity), no_members()), disk(Some(founded), None)] {
        seeds.push([encode(&disk), stream(&bootstrap::steps())].concat());
    }
    let versions: [&'static [u8]; 3] = [b"hkey\0\x01\xff\xff\xff\xff\xff\xff\xff\xfe", b"hkey", b""];
    for version in versions {
        seeds.push(encode(&Disk::Values { index: vec![(Bytes::from_static(version), 12, 100)], suffix: Vec::new() }));
    }
    seeds.push(encode(&Disk::RawValues(values_file(&[0]))));
    seeds.push(encode(&Disk::Manifest { version: 1, replicas: Vec::new(), next_tree: u64::MAX, suffix: Vec::new() }));
    seeds.push(encode(&Disk::Bytes {
        identity: Some(encode(&formed).into()),
        accepted: Some(encode(&bootstrap::proposal()).into()),
    }));
    let listed = |number: u32| {
        let group = GroupId(number);
        (group, ReplicaId(1), KeyRange::full(), u64::from(number) - 1)
    };
    for replicas in [vec![], vec![listed(1)], vec![listed(1), listed(3)]] {
        seeds.push(encode(&Disk::Manifest {
            version: 1,
            next_tree: replicas.len() as u64,
            replicas,
            suffix: Vec::new(),
        }));
    }
    // Version 2 stores an integrity status for each replica. The second replica's tree is missing.
    for (replicas, statuses) in [(1, 1), (2, 2), (2, 1)] {
        seeds.push(encode(&Disk::Manifest {
            version: 2,
            replicas: [1, 3].map(listed)[..replicas].to_vec(),
            next_tree: 3,
            suffix: encode(&vec![wire::integrity_status(); statuses]),
        }));
    }
    seeds.push(encode(&Disk::Raw(b"MAREEMAN\x01\0\0\0".to_vec())));
    // A `current` file contains the file list's number (8 bytes), its checksum (16) and the checksum type (1).
    for (flips, trim, suffix) in [
        (vec![], 0, vec![]),
        (vec![(0, 1)], 0, vec![]),
        (vec![(8, 1)], 0, vec![]),
        (vec![(24, 1)], 0, vec![]),
        (vec![], 1, vec![]),
        (vec![], 0, vec![0]),
    ] {
        seeds.push(encode(&Disk::Current { flips, trim, suffix }));
    }
    seeds.extend((8..36).map(|at| encode(&Disk::FileList(vec![(at, 0x81)]))));
    seeds.push(encode(&Disk::RawCurrent(vec![0; 25])));
    for suffix in [vec![], vec![0]] {
        seeds.push(encode(&Disk::Key { key: 7, suffix }));
    }
    seeds.push(encode(&Disk::Origin(vec![7, 1, 5, 9, 1, 3])));
    seeds.push(encode(&Disk::RawKey(b"MAREEKEY".to_vec())));
    seeds.push(encode(&Disk::RawKey(key_file(7)[..16].to_vec())));
    seeds.push(encode(&Disk::Metadata(to_pairs(&Metadata::initial(&bootstrap::proposal())))));
    seeds
}
