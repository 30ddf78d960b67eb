//! Control groups, which hold processes to a share of the processors, or to little memory. They take root.
//!
//! Invariant: dropping a [`ControlGroup`] removes it, and moves processes that still run to the group above; the next one removes those of
//! killed processes.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Where the kernel's file system of control groups is mounted.
const MOUNT: &str = "/sys/fs/cgroup";
/// Prefix of every name; the pid of this process and a number follow.
const PREFIX: &str = "mdb";
/// A group that has used its share of so much time waits for the next period. The kernel's default is ten times as long, which would be all that
/// latencies show.
const PERIOD_US: u32 = 10_000;
/// Time in which killed processes leave a group.
const LEAVE_LIMIT: Duration = Duration::from_secs(5);

/// What the processes of a group may take together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Limits {
    /// Processors, for example 0.33; `None`: all.
    pub cores: Option<f64>,
    /// Bytes of memory, with what the kernel keeps of their files; `None`: all.
    pub memory_bytes: Option<u64>,
}

/// A group: one directory with version 2 of control groups, and one for each controller with version 1.
pub struct ControlGroup(Vec<PathBuf>);

impl ControlGroup {
    /// Creates a group without processes.
    ///
    /// # Errors
    /// This process may not, or the kernel has no controller for a limit there.
    pub fn new(limits: &Limits) -> io::Result<ControlGroup> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let name = format!("{PREFIX}-{}-{number}", std::process::id());
        let mount = Path::new(MOUNT);
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let mut group = ControlGroup(Vec::new());
        for (controller, settings) in settings(limits) {
            let (parent, settings) = match parent(mount, &own, controller) {
                Some(parent) => (parent, settings.first),
                // Version 2 limits nothing below a group that has processes itself, but below the root.
                None => (mount.to_owned(), settings.second),
            };
            remove_stale(&parent);
            let dir = parent.join(&name);
            if !group.0.contains(&dir) {
                fs::create_dir(&dir).map_err(|error| with_path(&dir, &error))?;
                group.0.push(dir.clone());
            }
            for (file, text) in settings {
                let file = dir.join(file);
                if !file.exists() {
                    let why = format!("{} has no controller `{controller}`", parent.display());
                    return Err(io::Error::new(io::ErrorKind::Unsupported, why));
                }
                fs::write(&file, text).map_err(|error| with_path(&file, &error))?;
            }
        }
        Ok(group)
    }

    /// Prefix for a command that is to run in the group with all its children; the pid stays the same.
    pub fn launcher(&self) -> Vec<OsString> {
        let script = r#"while [ "$1" != -- ]; do echo $$ > "$1/cgroup.procs" || exit; shift; done; shift; exec "$@""#;
        let mut launcher: Vec<OsString> = ["sh", "-c", script, "sh"].map(OsString::from).into();
        launcher.extend(self.0.iter().map(OsString::from));
        launcher.push("--".into());
        launcher
    }

    /// Moves a process into the group, without its children.
    ///
    /// # Errors
    /// It has ended.
    pub fn add(&self, pid: u32) -> io::Result<()> {
        let mut dirs = self.0.iter();
        dirs.try_for_each(|dir| fs::write(dir.join("cgroup.procs"), pid.to_string()))
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        let end = Instant::now() + LEAVE_LIMIT;
        for dir in &self.0 {
            let inside = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            for pid in inside.lines() {
                // It fails if the process has ended.
                let _ = fs::write(dir.join("../cgroup.procs"), pid);
            }
            // Processes that were killed are there until the kernel is done with them.
            while fs::remove_dir(dir).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
                && Instant::now() < end
            {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
}

/// Files and what is written to them, for both versions of control groups.
struct Settings {
    first: Vec<(&'static str, String)>,
    second: Vec<(&'static str, String)>,
}

/// The controllers that limits need.
fn settings(limits: &Limits) -> Vec<(&'static str, Settings)> {
    let cpu = limits.cores.map(|cores| {
        let quota = (cores * f64::from(PERIOD_US)).round();
        let first = vec![("cpu.cfs_period_us", PERIOD_US.to_string()), ("cpu.cfs_quota_us", quota.to_string())];
        let second = vec![("cpu.max", format!("{quota} {PERIOD_US}"))];
        ("cpu", Settings { first, second })
    });
    let memory = limits.memory_bytes.map(|bytes| {
        let first = vec![("memory.limit_in_bytes", bytes.to_string())];
        let second = vec![("memory.max", bytes.to_string())];
        ("memory", Settings { first, second })
    });
    cpu.into_iter().chain(memory).collect()
}

/// The group of this process for a controller of version 1: what limits it limits those below, too.
fn parent(mount: &Path, own: &str, controller: &str) -> Option<PathBuf> {
    own.lines().find_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let found = controllers.split(',').any(|one| one == controller);
        found.then(|| mount.join(controller).join(path.trim_start_matches('/')))
    })
}

/// Removes the groups of processes that have ended.
fn remove_stale(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| {
            let (pid, _) = name.strip_prefix(PREFIX)?.strip_prefix('-')?.split_once('-')?;
            pid.parse::<u32>().ok()
        });
        if owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            let _ = fs::remove_dir(entry.path());
        }
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::spawn_child;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn a_command_runs_in_the_group_and_outlives_it() {
        let limits = Limits { cores: Some(0.5), memory_bytes: Some(64 << 20) };
        let group = match ControlGroup::new(&limits) {
            Ok(group) => group,
            Err(why) => return eprintln!("SKIPPED: {why}"),
        };
        let line = group.launcher();
        let mut command = Command::new(&line[0]);
        command.args(&line[1..]).args(["sh", "-c", "echo; exec sleep 600"]).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = spawn_child(command).unwrap();
        let mut started = [0];
        let mut output = child.stdout.take().unwrap();
        output.read_exact(&mut started).unwrap();
        let dirs = group.0.clone();
        let is_inside = |dir: &PathBuf| {
            let inside = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            inside.lines().any(|pid| pid == child.id().to_string())
        };
        let was_inside = dirs.iter().all(is_inside);
        drop(group);
        let lives = child.try_wait().unwrap().is_none();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(was_inside && lives);
        assert!(!dirs.is_empty() && !dirs.iter().any(|dir| dir.exists()));
    }

    #[test]
    fn a_controller_may_share_its_hierarchy_with_another() {
        let own = "5:cpu,cpuacct:/a.slice\n4:memory:/\n0::/b\n";
        let of = |controller| parent(Path::new("/mount"), own, controller);
        assert_eq!(of("cpu"), Some("/mount/cpu/a.slice".into()));
        assert_eq!(of("memory"), Some("/mount/memory/".into()));
        assert_eq!(of("io"), None);
    }
}
