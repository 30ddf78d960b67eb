//! Limits the CPU and memory of processes with control groups (cgroups). Requires root.
//!
//! Invariant: dropping a [`ControlGroup`] moves its remaining processes to the parent cgroup, and removes it with the
//! cgroups of its threads. Creating one removes any cgroups that killed runs left behind.

use crate::process::stale_entries;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Mount point of the cgroup file system.
const MOUNT: &str = "/sys/fs/cgroup";
/// Prefix of every cgroup name. It is followed by this process's pid and a counter.
const PREFIX: &str = "mdb";
/// CPU quota period. A cgroup that has used its quota is throttled until the next period. The kernel's default is ten
/// times as long and would dominate the measured latencies.
const PERIOD_US: u32 = 10_000;
/// Maximum time to wait for killed processes to leave a cgroup.
const LEAVE_LIMIT: Duration = Duration::from_secs(5);

/// Combined resource limits for the processes of a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Limits {
    /// CPU quota in cores, for example 0.33, or `None` for no limit.
    pub cores: Option<f64>,
    /// Memory limit in bytes, including the page cache, or `None` for no limit.
    pub memory_bytes: Option<u64>,
}

/// A cgroup. It has one directory with cgroup v2, and one per controller with cgroup v1.
pub struct ControlGroup(Vec<PathBuf>);

impl ControlGroup {
    /// Creates an empty cgroup.
    ///
    /// # Errors
    /// Returns an error if permission is denied or a required controller is unavailable.
    pub fn new(limits: &Limits) -> io::Result<ControlGroup> {
        ControlGroup::with_period(limits, PERIOD_US)
    }

    /// Like [`ControlGroup::new`], but with the given period for the CPU quota. A quota must be at least 1 ms.
    ///
    /// # Errors
    /// See [`ControlGroup::new`].
    pub fn with_period(limits: &Limits, period_us: u32) -> io::Result<ControlGroup> {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("{PREFIX}-{}-{number}", std::process::id());
        let mount = Path::new(MOUNT);
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let mut group = ControlGroup(Vec::new());
        for (controller, settings) in settings(limits, period_us) {
            let (parent, settings) = match parent(mount, &own, controller) {
                Some(parent) => (parent, settings.v1),
                // cgroup v2 cannot set limits under a cgroup that contains processes, except under the root.
                None => (mount.to_owned(), settings.v2),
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
                    let reason = format!("{} has no controller `{controller}`", parent.display());
                    return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
                }
                fs::write(&file, text).map_err(|error| with_path(&file, &error))?;
            }
        }
        Ok(group)
    }

    /// Returns a command prefix that runs a command and its children in the cgroup, preserving the pid.
    pub fn launcher(&self) -> Vec<OsString> {
        let script = r#"while [ "$1" != -- ]; do echo $$ > "$1/cgroup.procs" || exit; shift; done; shift; exec "$@""#;
        let mut launcher: Vec<OsString> = ["sh", "-c", script, "sh"].map(OsString::from).into();
        launcher.extend(self.0.iter().map(OsString::from));
        launcher.push("--".into());
        launcher
    }

    /// Moves a process, but not its existing children, into the cgroup.
    ///
    /// # Errors
    /// Returns an error if the process has exited.
    pub fn add(&self, pid: u32) -> io::Result<()> {
        let mut dirs = self.0.iter();
        dirs.try_for_each(|dir| fs::write(dir.join("cgroup.procs"), pid.to_string()))
    }

    /// Gives one thread a CPU quota of its own, within that of the cgroup. Its process must be in the cgroup. A thread
    /// that has exited is ignored, and so is one that the kernel does not move, as some do with io_uring's threads.
    ///
    /// # Errors
    /// Returns an error if the cgroup has no CPU quota, or if the thread already has one.
    pub fn limit_thread(&self, thread: u32, cores: f64, period_us: u32) -> io::Result<()> {
        let write = |file: PathBuf, text: &str| fs::write(&file, text).map_err(|error| with_path(&file, &error));
        // The directory of the cpu controller comes first.
        let parent = self.0.first().ok_or_else(|| io::Error::other("the cgroup has no CPU quota"))?;
        let dir = parent.join(thread.to_string());
        fs::create_dir(&dir).map_err(|error| with_path(&dir, &error))?;
        let quota = cpu_settings(cores, period_us);
        let (settings, members) = if dir.join("cgroup.type").exists() {
            // cgroup v2 separates the threads of a process only in a threaded subtree.
            write(dir.join("cgroup.type"), "threaded")?;
            write(parent.join("cgroup.subtree_control"), "+cpu")?;
            (quota.v2, dir.join("cgroup.threads"))
        } else {
            (quota.v1, dir.join("tasks"))
        };
        for (file, text) in settings {
            write(dir.join(file), &text)?;
        }
        match fs::write(&members, thread.to_string()) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ESRCH | libc::EINVAL)) => Ok(()),
            moved => moved.map_err(|error| with_path(&members, &error)),
        }
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        let deadline = Instant::now() + LEAVE_LIMIT;
        for dir in &self.0 {
            let groups = children_and_self(dir);
            for group in &groups {
                let inside = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
                for pid in inside.lines() {
                    // The process may have exited already.
                    let _ = fs::write(dir.join("../cgroup.procs"), pid);
                }
            }
            for group in &groups {
                // Killed processes remain in the cgroup until the kernel has cleaned them up.
                while fs::remove_dir(group).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
                    && Instant::now() < deadline
                {
                    std::thread::sleep(Duration::from_millis(5));
                }
            }
        }
    }
}

/// Control files and their values, for cgroup v1 and v2.
struct Settings {
    v1: Vec<(&'static str, String)>,
    v2: Vec<(&'static str, String)>,
}

/// Returns the controllers and settings that enforce `limits`.
fn settings(limits: &Limits, period_us: u32) -> Vec<(&'static str, Settings)> {
    let cpu = limits.cores.map(|cores| ("cpu", cpu_settings(cores, period_us)));
    let memory = limits.memory_bytes.map(|bytes| {
        let v1 = vec![("memory.limit_in_bytes", bytes.to_string())];
        let v2 = vec![("memory.max", bytes.to_string())];
        ("memory", Settings { v1, v2 })
    });
    cpu.into_iter().chain(memory).collect()
}

fn cpu_settings(cores: f64, period_us: u32) -> Settings {
    let quota = (cores * f64::from(period_us)).round();
    let v1 = vec![("cpu.cfs_period_us", period_us.to_string()), ("cpu.cfs_quota_us", quota.to_string())];
    let v2 = vec![("cpu.max", format!("{quota} {period_us}"))];
    Settings { v1, v2 }
}

/// Returns a cgroup and those of its threads, in the order in which they can be removed.
fn children_and_self(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).chain([dir.to_owned()]).collect()
}

/// Returns this process's cgroup for a v1 controller. Its limits also apply to its child cgroups.
fn parent(mount: &Path, own: &str, controller: &str) -> Option<PathBuf> {
    own.lines().find_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let found = controllers.split(',').any(|one| one == controller);
        found.then(|| mount.join(controller).join(path.trim_start_matches('/')))
    })
}

/// Removes cgroups whose creating process has exited.
fn remove_stale(parent: &Path) {
    for name in stale_entries(parent, &format!("{PREFIX}-"), '-') {
        for group in children_and_self(&parent.join(name)) {
            let _ = fs::remove_dir(group);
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
            Err(reason) => return eprintln!("SKIPPED: {reason}"),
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
        let is_alive = child.try_wait().unwrap().is_none();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(was_inside && is_alive);
        assert!(!dirs.is_empty() && !dirs.iter().any(|dir| dir.exists()));
    }

    #[test]
    fn the_cgroup_of_a_thread_is_removed_with_the_group() {
        let group = match ControlGroup::with_period(&Limits { cores: Some(0.08), memory_bytes: None }, 50_000) {
            Ok(group) => group,
            Err(reason) => return eprintln!("SKIPPED: {reason}"),
        };
        let mut command = Command::new("sleep");
        command.arg("600").stdin(Stdio::null());
        let mut child = spawn_child(command).unwrap();
        let (pid, dir) = (child.id(), group.0[0].clone());
        let limited = group.add(pid).and_then(|()| group.limit_thread(pid, 0.04, 50_000));
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        drop(group);
        child.kill().unwrap();
        child.wait().unwrap();
        limited.unwrap();
        assert!(cgroups.contains(&format!("/{pid}\n")), "{cgroups}");
        assert!(!dir.exists());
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
