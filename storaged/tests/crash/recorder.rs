//! Records a thread's changes to the files in one directory, and injects failures into its calls.

use crate::file_system::{Files, Id, Op, ROOT};
use libc::{AT_FDCWD, O_CREAT, O_DSYNC, O_SYNC, O_TRUNC, c_int};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A call that changes a directory.
#[derive(Debug)]
pub enum Call {
    /// rename(2).
    Rename(PathBuf, PathBuf),
    /// unlinkat(2).
    Remove(c_int, PathBuf),
    /// mkdir(2).
    MakeDir(PathBuf),
}

/// A durable base image and the changes made since.
#[derive(Clone, Debug)]
pub struct History {
    base: Files,
    /// All changes, in order.
    pub ops: Vec<Op>,
}

impl History {
    /// Creates a history that starts from an empty directory.
    pub fn new() -> History {
        History::from_image(Files::new())
    }

    /// Creates a history that starts from a crash image.
    pub fn from_image(base: Files) -> History {
        History { base, ops: Vec::new() }
    }

    /// Returns the files after the first `ops` changes.
    pub fn at(&self, ops: usize) -> Files {
        let mut files = self.base.clone();
        self.ops[..ops].iter().for_each(|op| files.apply(op));
        files
    }

    /// Returns the files after all changes.
    pub fn now(&self) -> Files {
        self.at(self.ops.len())
    }
}

/// A scheduled series of failing calls.
#[derive(Clone, Copy, Debug)]
pub struct FaultPlan {
    /// Number of mutating calls that succeed first.
    pub after: u64,
    /// Number of consecutive calls that then fail.
    pub calls: u64,
    /// The error code of the failing calls.
    pub errno: c_int,
}

/// A planted fault: selects the paths whose syncs report success but have no effect.
pub type SkipSync = fn(&str) -> bool;

struct Opened {
    id: Id,
    durable: bool,
    /// Device and inode, used to detect a descriptor that was closed without being intercepted.
    inode: (u64, u64),
}

/// Records the calls of a thread.
pub struct Recorder {
    root: PathBuf,
    /// Everything that was recorded.
    pub history: History,
    live: Files,
    next: Id,
    fds: BTreeMap<c_int, Opened>,
    /// The scheduled failures, if any.
    pub fault_plan: Option<FaultPlan>,
    /// Number of calls that have failed.
    pub failed: u64,
    /// Whether the last write was partial because the disk is full.
    partial: bool,
    /// Selects the syncs to skip.
    pub skip_sync: Option<SkipSync>,
}

fn inode_of_fd(fd: c_int) -> Option<(u64, u64)> {
    let meta = std::fs::metadata(format!("/proc/self/fd/{fd}")).ok()?;
    Some((meta.dev(), meta.ino()))
}

impl Recorder {
    /// Writes a history's files to `root`, and creates a recorder for further changes.
    pub fn new(root: &Path, history: History) -> Recorder {
        let live = history.now();
        live.materialize(root);
        let next = live.last_id() + 1;
        Recorder {
            root: root.to_owned(),
            history,
            live,
            next,
            fds: BTreeMap::new(),
            fault_plan: None,
            failed: 0,
            partial: false,
            skip_sync: None,
        }
    }

    /// Finishes recording, and checks that no change was missed.
    pub fn finish(self) -> History {
        self.live.check(&self.root);
        self.history
    }

    fn apply(&mut self, op: Op) {
        self.live.apply(&op);
        self.history.ops.push(op);
    }

    /// Resolves a path to its parent directory and name. The root has no name. Returns `None` for a path outside the
    /// root.
    fn resolve(&self, at: c_int, path: &Path) -> Option<(Id, Option<String>)> {
        let mut dir = ROOT;
        let below = if path.is_absolute() || at == AT_FDCWD {
            path.strip_prefix(&self.root).ok()?
        } else {
            dir = self.fds.get(&at)?.id;
            path
        };
        let mut parts: Vec<String> =
            below.components().map(|part| part.as_os_str().to_string_lossy().into_owned()).collect();
        let Some(name) = parts.pop() else {
            return Some((ROOT, None));
        };
        for part in parts {
            dir = *self.live.names(dir).get(&part)?;
        }
        Some((dir, Some(name)))
    }

    fn find(&self, at: c_int, path: &Path) -> Option<Id> {
        let (dir, name) = self.resolve(at, path)?;
        match name {
            None => Some(ROOT),
            Some(name) => self.live.names(dir).get(&name).copied(),
        }
    }

    fn path_of(&self, wanted: Id) -> Option<PathBuf> {
        let mut dirs = vec![(self.root.clone(), ROOT)];
        while let Some((path, dir)) = dirs.pop() {
            if dir == wanted {
                return Some(path);
            }
            for (name, id) in self.live.names(dir) {
                if self.live.is_dir(id) || id == wanted {
                    dirs.push((path.join(name), id));
                }
            }
        }
        None
    }

    /// Counts a mutating call, and returns an error if the call is scheduled to fail.
    fn inject_fault(&mut self) -> Result<(), c_int> {
        let Some(fault_plan) = &mut self.fault_plan else {
            return Ok(());
        };
        if fault_plan.after > 0 {
            fault_plan.after -= 1;
            return Ok(());
        }
        let errno = fault_plan.errno;
        fault_plan.calls -= 1;
        if fault_plan.calls == 0 {
            self.fault_plan = None;
        }
        self.failed += 1;
        Err(errno)
    }

    pub(crate) fn before_open(&mut self, at: c_int, path: &Path, flags: c_int) -> Result<(), c_int> {
        if flags & O_CREAT != 0 && self.resolve(at, path).is_some() && self.find(at, path).is_none() {
            return self.inject_fault();
        }
        Ok(())
    }

    pub(crate) fn after_open(&mut self, at: c_int, path: &Path, flags: c_int, fd: c_int) {
        self.fds.remove(&fd);
        let Some((dir, name)) = self.resolve(at, path) else {
            return;
        };
        let known = self.find(at, path);
        let id = match (known, name) {
            (Some(id), _) => {
                if flags & O_TRUNC != 0 {
                    self.apply(Op::Truncate(id, 0));
                }
                id
            }
            (None, Some(name)) if flags & O_CREAT != 0 => {
                let id = self.next;
                self.next += 1;
                self.apply(Op::Create(dir, name, id));
                id
            }
            _ => return,
        };
        if let Some(inode) = inode_of_fd(fd) {
            let durable = flags & (O_DSYNC | O_SYNC) != 0;
            self.fds.insert(fd, Opened { id, durable, inode });
        }
    }

    pub(crate) fn on_close(&mut self, fd: c_int) {
        self.fds.remove(&fd);
    }

    pub(crate) fn is_tracked(&mut self, fd: c_int) -> bool {
        let known = self.fds.get(&fd).map(|opened| opened.inode);
        if known.is_some() && known != inode_of_fd(fd) {
            self.fds.remove(&fd);
        }
        self.fds.contains_key(&fd)
    }

    /// Returns the number of bytes to write, which is less than `len` when the disk fills up.
    pub(crate) fn before_write(&mut self, fd: c_int, len: usize) -> Result<usize, c_int> {
        if !self.is_tracked(fd) {
            return Ok(len);
        }
        match self.inject_fault() {
            Err(libc::ENOSPC) if len > 1 && !self.partial => {
                // Write half of the data, and fail the call for the rest.
                self.partial = true;
                let calls = self.fault_plan.map_or(0, |left| left.calls) + 1;
                self.fault_plan = Some(FaultPlan { after: 0, calls, errno: libc::ENOSPC });
                Ok(len / 2)
            }
            other => {
                self.partial = false;
                other.map(|()| len)
            }
        }
    }

    pub(crate) fn after_write(&mut self, fd: c_int, at: u64, bytes: &[u8]) {
        if let Some(Opened { id, durable, .. }) = self.fds.get(&fd) {
            let (id, durable) = (*id, *durable);
            self.apply(Op::Write(id, at, bytes.to_vec()));
            if durable {
                self.apply(Op::Sync(id));
            }
        }
    }

    pub(crate) fn after_truncate(&mut self, fd: c_int, len: u64) {
        if self.is_tracked(fd)
            && let Some(opened) = self.fds.get(&fd)
        {
            let id = opened.id;
            self.apply(Op::Truncate(id, len));
        }
    }

    pub(crate) fn on_sync(&mut self, fd: c_int) -> Result<(), c_int> {
        if !self.is_tracked(fd) {
            return Ok(());
        }
        self.inject_fault()?;
        let id = self.fds[&fd].id;
        let skipped = self.skip_sync.is_some_and(|skip_sync| {
            let path = self.path_of(id).unwrap_or_default();
            let below = path.strip_prefix(&self.root).unwrap_or(&path);
            skip_sync(&below.to_string_lossy())
        });
        if !skipped {
            self.apply(Op::Sync(id));
        }
        Ok(())
    }

    pub(crate) fn before_change(&mut self, call: &Call) -> Result<(), c_int> {
        let watched = match call {
            Call::Rename(from, _) => self.find(AT_FDCWD, from).is_some(),
            Call::Remove(..) => false,
            Call::MakeDir(path) => self.resolve(AT_FDCWD, path).is_some() && self.find(AT_FDCWD, path).is_none(),
        };
        if watched { self.inject_fault() } else { Ok(()) }
    }

    pub(crate) fn after_change(&mut self, call: &Call) {
        match call {
            Call::Rename(from, to) => {
                let (Some((dir, Some(from))), Some((into, Some(to)))) =
                    (self.resolve(AT_FDCWD, from), self.resolve(AT_FDCWD, to))
                else {
                    return;
                };
                assert_eq!(dir, into, "renames across directories are not supported");
                self.apply(Op::Rename(dir, from, to));
            }
            Call::Remove(at, path) => {
                if let Some((dir, Some(name))) = self.resolve(*at, path) {
                    self.apply(Op::Remove(dir, name));
                }
            }
            Call::MakeDir(path) => {
                if let Some((dir, Some(name))) = self.resolve(AT_FDCWD, path) {
                    let id = self.next;
                    self.next += 1;
                    self.apply(Op::MakeDir(dir, name, id));
                }
            }
        }
    }
}
