//! A file system model that tracks durability and generates the images that a crash may leave.
//!
//! It guarantees no more than POSIX does: a file's content is durable once the file is synced, and a name once its
//! directory is synced. Any subset of the other changes may survive, regardless of their order. A file may keep any
//! sectors written since its last sync, and have any intermediate size. A directory may keep any of the creations,
//! renames and removals since its last sync.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const SECTOR: usize = 512;

/// The id of a file or directory. Ids are never reused.
pub type Id = u64;
/// The directory whose changes are recorded.
pub const ROOT: Id = 0;

/// A change to the file or directory with the given id.
#[derive(Clone, Debug)]
pub enum Op {
    /// Creates a directory.
    MakeDir(Id, String, Id),
    /// Creates an empty file.
    Create(Id, String, Id),
    /// Writes bytes at an offset.
    Write(Id, u64, Vec<u8>),
    /// Sets the size of a file.
    Truncate(Id, u64),
    /// Renames within a directory.
    Rename(Id, String, String),
    /// Removes a file or directory.
    Remove(Id, String),
    /// Syncs a file or directory.
    Sync(Id),
}

impl Op {
    /// Returns a short description for the step journal.
    pub fn describe(&self) -> String {
        match self {
            Op::Write(id, at, bytes) => format!("write {id} at {at}, {} bytes", bytes.len()),
            other => format!("{other:?}"),
        }
    }
}

#[derive(Clone, Debug)]
enum Node {
    File { durable: Vec<u8>, pending: Vec<Op> },
    Dir { durable: BTreeMap<String, Id>, pending: Vec<Op> },
}

/// A seeded pseudo-random number generator (xorshift64*).
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Rng {
        Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    /// Returns a random number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 11) % bound.max(1)
    }
}

/// All files and directories.
#[derive(Clone, Debug)]
pub struct Files {
    nodes: BTreeMap<Id, Node>,
}

fn write(content: &mut Vec<u8>, at: u64, bytes: &[u8]) {
    let at = usize::try_from(at).expect("files are small here");
    if content.len() < at + bytes.len() {
        content.resize(at + bytes.len(), 0);
    }
    content[at..at + bytes.len()].copy_from_slice(bytes);
}

fn change_file(content: &mut Vec<u8>, op: &Op) {
    match op {
        Op::Write(_, at, bytes) => write(content, *at, bytes),
        Op::Truncate(_, len) => content.resize(usize::try_from(*len).expect("files are small"), 0),
        other => panic!("{other:?} is not a file operation"),
    }
}

/// Applies an operation to a directory's entries. `moved` is the renamed file, whose old name may not have become
/// durable.
fn change_dir(names: &mut BTreeMap<String, Id>, op: &Op, moved: Id) {
    match op {
        Op::MakeDir(_, name, id) | Op::Create(_, name, id) => {
            names.insert(name.clone(), *id);
        }
        Op::Remove(_, name) => {
            names.remove(name);
        }
        Op::Rename(_, from, to) => {
            names.remove(from);
            names.insert(to.clone(), moved);
        }
        other => panic!("{other:?} is not a directory operation"),
    }
}

impl Files {
    /// Creates a file system with an empty root directory.
    pub fn new() -> Files {
        let root = Node::Dir { durable: BTreeMap::new(), pending: Vec::new() };
        Files { nodes: BTreeMap::from([(ROOT, root)]) }
    }

    /// Returns the highest id used so far.
    pub fn last_id(&self) -> Id {
        *self.nodes.keys().next_back().expect("the root always exists")
    }

    /// Applies a change.
    pub fn apply(&mut self, op: &Op) {
        let (of, created) = match op {
            Op::MakeDir(dir, _, id) => {
                let node = Node::Dir { durable: BTreeMap::new(), pending: Vec::new() };
                (*dir, Some((*id, node)))
            }
            Op::Create(dir, _, id) => {
                let node = Node::File { durable: Vec::new(), pending: Vec::new() };
                (*dir, Some((*id, node)))
            }
            Op::Write(id, ..) | Op::Truncate(id, _) | Op::Rename(id, ..) | Op::Remove(id, _) => (*id, None),
            Op::Sync(id) => return self.sync(*id),
        };
        self.nodes.extend(created);
        match self.nodes.get_mut(&of).expect("the file or directory should exist") {
            Node::File { pending, .. } | Node::Dir { pending, .. } => pending.push(op.clone()),
        }
    }

    fn sync(&mut self, id: Id) {
        let (content, names) = (self.content(id), self.names(id));
        match self.nodes.get_mut(&id).expect("the file or directory should exist") {
            Node::File { durable, pending } => {
                (*durable, *pending) = (content, Vec::new());
            }
            Node::Dir { durable, pending } => {
                (*durable, *pending) = (names, Vec::new());
            }
        }
    }

    /// Returns a file's content, including unsynced changes.
    pub fn content(&self, id: Id) -> Vec<u8> {
        let Some(Node::File { durable, pending }) = self.nodes.get(&id) else {
            return Vec::new();
        };
        let mut content = durable.clone();
        pending.iter().for_each(|op| change_file(&mut content, op));
        content
    }

    /// Returns a directory's entries, including unsynced changes.
    pub fn names(&self, id: Id) -> BTreeMap<String, Id> {
        let Some(Node::Dir { durable, pending }) = self.nodes.get(&id) else {
            return BTreeMap::new();
        };
        self.replay_names(durable, pending, |_| true)
    }

    fn replay_names(
        &self,
        durable: &BTreeMap<String, Id>,
        pending: &[Op],
        mut survives: impl FnMut(usize) -> bool,
    ) -> BTreeMap<String, Id> {
        // The file that a rename refers to does not depend on which operations survive.
        let mut live = durable.clone();
        let mut names = durable.clone();
        for (at, op) in pending.iter().enumerate() {
            let moved = match op {
                Op::Rename(_, from, _) => live[from],
                _ => ROOT,
            };
            change_dir(&mut live, op, moved);
            if survives(at) {
                change_dir(&mut names, op, moved);
            }
        }
        names
    }

    /// Returns whether `id` is a directory.
    pub fn is_dir(&self, id: Id) -> bool {
        matches!(self.nodes.get(&id), Some(Node::Dir { .. }))
    }

    /// Returns a possible crash image, with all durable data and a random subset of the rest.
    pub fn crash(&self, rng: &mut Rng) -> Files {
        let mut image = Files { nodes: BTreeMap::new() };
        for (id, node) in &self.nodes {
            let node = match node {
                Node::File { durable, pending } => {
                    Node::File { durable: torn(durable, pending, rng), pending: Vec::new() }
                }
                Node::Dir { durable, pending } => {
                    let mode = rng.below(4);
                    let upto = rng.below(pending.len() as u64 + 1);
                    let survived: Vec<bool> = (0..pending.len() as u64)
                        .map(|at| match mode {
                            0 => false,
                            1 => true,
                            2 => at < upto,
                            _ => rng.below(2) == 0,
                        })
                        .collect();
                    Node::Dir { durable: self.replay_names(durable, pending, |at| survived[at]), pending: Vec::new() }
                }
            };
            image.nodes.insert(*id, node);
        }
        image
    }

    /// Returns all reachable files, with their paths relative to the root.
    pub fn paths(&self) -> Vec<(String, Id)> {
        let mut out = Vec::new();
        let mut dirs = vec![(String::new(), ROOT)];
        while let Some((path, dir)) = dirs.pop() {
            for (name, id) in self.names(dir) {
                let path = format!("{path}{name}");
                if self.is_dir(id) {
                    dirs.push((format!("{path}/"), id));
                } else {
                    out.push((path, id));
                }
            }
        }
        out.sort();
        out
    }

    /// Writes the model's files to a real, empty directory.
    pub fn materialize(&self, dir: &Path) {
        self.materialize_dir(ROOT, dir);
    }

    fn materialize_dir(&self, id: Id, dir: &Path) {
        for (name, id) in self.names(id) {
            let path = dir.join(name);
            if self.is_dir(id) {
                fs::create_dir(&path).expect("failed to create the directory");
                self.materialize_dir(id, &path);
            } else {
                fs::write(&path, self.content(id)).expect("failed to create the file");
            }
        }
    }

    /// Compares a real directory with the model, to check that no change was missed.
    pub fn check(&self, dir: &Path) {
        self.check_dir(ROOT, dir);
    }

    fn check_dir(&self, id: Id, dir: &Path) {
        let names = self.names(id);
        let real: Vec<String> = fs::read_dir(dir)
            .expect("failed to list the directory")
            .map(|entry| {
                entry
                    .expect("failed to read a directory entry")
                    .file_name()
                    .into_string()
                    .expect("the name should be valid UTF-8")
            })
            .collect();
        assert_eq!(real.len(), names.len(), "{}: {real:?}, recorded {names:?}", dir.display());
        for (name, id) in names {
            let path = dir.join(&name);
            if self.is_dir(id) {
                self.check_dir(id, &path);
            } else {
                let content = fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
                assert!(content == self.content(id), "{} differs from the recorded content", path.display());
            }
        }
    }
}

/// Returns a file's content with a random subset of its unsynced sectors written.
fn torn(durable: &[u8], pending: &[Op], rng: &mut Rng) -> Vec<u8> {
    let mode = rng.below(4);
    let upto = rng.below(pending.len() as u64 + 1);
    let mut content = durable.to_vec();
    let mut longest = durable.len();
    for (number, op) in pending.iter().enumerate() {
        let whole = match mode {
            0 => Some(false),
            1 => Some(true),
            2 => Some((number as u64) < upto),
            _ => None,
        };
        let Op::Write(_, at, bytes) = op else {
            if whole.unwrap_or_else(|| rng.below(2) == 0) {
                change_file(&mut content, op);
            }
            continue;
        };
        longest = longest.max(usize::try_from(*at).expect("files are small") + bytes.len());
        // Sector boundaries are relative to the file, not to the start of the write.
        let mut from = 0;
        while from < bytes.len() {
            let offset = usize::try_from(*at).expect("files are small") + from;
            let len = (SECTOR - offset % SECTOR).min(bytes.len() - from);
            if whole.unwrap_or_else(|| rng.below(2) == 0) {
                write(&mut content, offset as u64, &bytes[from..from + len]);
            }
            from += len;
        }
    }
    if mode == 3 && content.len() < longest && rng.below(2) == 0 {
        // The new size became durable before the data did.
        content.resize(longest, 0);
    }
    content
}
