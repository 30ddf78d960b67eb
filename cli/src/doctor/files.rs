//! Checks the data directory: ownership, free space and the latency of durable writes.

use super::finding::{Finding, Severity};
use super::machine::{Machine, user_name};
use crate::table::size;
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, Uid, eaccess, geteuid};
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The write benchmark stops after this time or after `WRITES_MAX` writes.
const BENCHMARK_DURATION: Duration = Duration::from_millis(1_800);
const WRITES_MAX: usize = 1_000;
const WRITE_BYTES: usize = 4 << 10;
/// Size of the benchmark file. Writes wrap around at its end.
const FILE_BYTES: usize = 1 << 20;
/// Latency at which a log write counts as slow (see the alert in docs/metrics.md).
const SLOW_WRITE: Duration = Duration::from_millis(50);
/// Free space, in bytes, below which the check warns.
const SPACE_RECOMMENDED: u64 = 2_000_000_000;

const SPACE_REMEDY: &str = "Grow the volume, or delete files outside the data directory. Never delete files inside it";

/// Directories and files that a node creates in its data directory.
const NODE_ENTRIES: [&str; 3] = ["LOCK", "log", "state"];

fn chown(user: Uid, dir: &Path) -> String {
    format!("chown -R {}: {}", user_name(user), dir.display())
}

/// Checks that the node's user owns the data directory and its contents.
pub fn directory(machine: &Machine) -> Vec<Finding> {
    vec![directory_finding(machine.data_dir(), machine.user)]
}

fn directory_finding(dir: &Path, node_user: Option<Uid>) -> Finding {
    let finding = |level, message: String, impact: &str, remedy: String| {
        Finding::new("data directory", level, message, impact, remedy)
    };
    let name = dir.display();
    let data = match fs::metadata(dir) {
        Ok(data) => data,
        Err(error) if error.kind() == ErrorKind::NotFound => return missing_directory_finding(dir, node_user),
        Err(error) => return io_error_finding("data directory", dir, &error),
    };
    if !data.is_dir() {
        let remedy = "Move the file away, or set server.data_dir to a directory".into();
        let impact = "The node cannot start.";
        return finding(Severity::Bad, format!("{name} is a file"), impact, remedy);
    }
    let (owner, current_user) = (Uid::from_raw(data.uid()), geteuid());
    if node_user.is_none() && owner != current_user && !current_user.is_root() {
        let (owner, current_user) = (user_name(owner), user_name(current_user));
        let message = format!("{name} is owned by {owner}, but you are {current_user}");
        let impact = "A node started under your user cannot read or write this directory.";
        let remedy =
            format!("Start the node as {owner}, and run the checks as that user: sudo -u {owner} maree-db-cli doctor");
        return finding(Severity::Warn, message, impact, remedy);
    }
    // Without a running node or a systemd unit, assume that the node runs as the directory's owner.
    let user = node_user.unwrap_or(owner);
    if owner != user && !user.is_root() {
        let message = format!("{name} is owned by {}, but the node runs as {}", user_name(owner), user_name(user));
        return finding(Severity::Bad, message, "The node cannot read or write this directory.", chown(user, dir));
    }
    let wrong_owner = NODE_ENTRIES.iter().map(|part| dir.join(part)).find_map(|part| {
        let inside = fs::read_dir(&part).into_iter().flatten().flatten();
        let mut all = std::iter::once(part).chain(inside.map(|entry| entry.path()));
        all.find(|path| fs::metadata(path).is_ok_and(|file| file.uid() != user.as_raw()))
    });
    match wrong_owner {
        Some(path) if !user.is_root() => {
            let message = format!("{} is not owned by {}", path.display(), user_name(user));
            let impact = "The node was once started as another user, probably root. It cannot read or write its files.";
            finding(Severity::Bad, message, impact, chown(user, dir))
        }
        _ => Finding::ok("data directory", format!("{name} is owned by {}", user_name(user))),
    }
}

/// Checks that the node can create a missing data directory on its first start.
fn missing_directory_finding(dir: &Path, node_user: Option<Uid>) -> Finding {
    let name = dir.display();
    let ancestor = existing_ancestor(dir);
    let current_user = geteuid();
    // This process cannot test another user's permissions, so assume that they are sufficient.
    let can_create = node_user.is_some_and(|user| user != current_user)
        || eaccess(&ancestor, AccessFlags::W_OK | AccessFlags::X_OK).is_ok();
    if can_create {
        return Finding::ok("data directory", format!("{name} will be created on the first start"));
    }
    let message = format!(
        "{name} does not exist, and {} has no permission to create it in {}",
        user_name(current_user),
        ancestor.display()
    );
    let remedy = format!("mkdir -p {name} && {}", chown(current_user, dir));
    Finding::new("data directory", Severity::Bad, message, "The node cannot start.", remedy)
}

/// Returns `dir` or its nearest existing ancestor, which is on the same file system unless one is mounted later.
fn existing_ancestor(dir: &Path) -> PathBuf {
    let found = dir.ancestors().find(|dir| dir.is_dir());
    found.unwrap_or(Path::new("/")).to_owned()
}

/// Checks the disk space that is available to unprivileged users.
pub fn space(machine: &Machine) -> Vec<Finding> {
    let dir = existing_ancestor(machine.data_dir());
    let storage = &machine.config.storage;
    // This is the size of the log. A node whose files already exist only needs space to grow.
    let needed = storage.log_retain_bytes + 4 * storage.segment_bytes;
    vec![match statvfs(&dir) {
        Ok(stats) if stats.flags().contains(FsFlags::ST_RDONLY) => Finding::new(
            "disk space",
            Severity::Bad,
            format!("{} is mounted read-only", dir.display()),
            "The node cannot write. The kernel remounts a file system read-only after disk errors.",
            "Check dmesg | tail. If it shows errors, unmount the volume and run fsck. Otherwise: mount -o remount,rw "
                .to_owned()
                + &dir.display().to_string(),
        ),
        Ok(stats) => space_finding(stats.blocks_available() * stats.fragment_size(), needed, &dir),
        Err(error) => {
            let message = format!("{}: {error}", dir.display());
            Finding::new("disk space", Severity::Unknown, message, "", "")
        }
    }]
}

fn space_finding(free: u64, needed: u64, dir: &Path) -> Finding {
    let message = format!("{} free in {}", size(free), dir.display());
    if free >= SPACE_RECOMMENDED.max(needed) {
        return Finding::ok("disk space", message);
    }
    let (level, impact) = if free < needed {
        (Severity::Bad, "There is not enough space for the log, so the node cannot acknowledge writes.")
    } else {
        (Severity::Warn, "The node cannot acknowledge writes when the disk is full.")
    };
    Finding::new("disk space", level, message, impact, SPACE_REMEDY)
}

/// Measures the latency of durable writes. The file is unnamed, so it disappears however this process exits.
pub fn disk_speed(machine: &Machine) -> Vec<Finding> {
    let dir = existing_ancestor(machine.data_dir());
    let stall_limit = Duration::from_millis(machine.config.storage.stall_limit_ms);
    vec![match time_writes(&dir) {
        Ok(times) => speed_finding(times, stall_limit),
        Err(error) => io_error_finding("disk speed", &dir, &error),
    }]
}

/// Returns the finding for a directory that could not be inspected or written to.
pub fn io_error_finding(check: &'static str, dir: &Path, error: &io::Error) -> Finding {
    let message = format!("{}: {error}", dir.display());
    match error.kind() {
        // Even root can be denied access in a container or on a network file system.
        ErrorKind::PermissionDenied if geteuid().is_root() => {
            Finding::new(check, Severity::Unknown, message, "", "Run this command as the node's user")
        }
        ErrorKind::PermissionDenied => {
            let remedy = "Run as root or as the node's user: sudo maree-db-cli doctor";
            Finding::new(check, Severity::Unknown, message, "", remedy)
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            let impact = "The node cannot acknowledge writes when the disk is full.";
            Finding::new(check, Severity::Bad, message, impact, SPACE_REMEDY)
        }
        _ => {
            let impact = "The node will get the same error.";
            let remedy = "Check for disk errors: dmesg | tail";
            Finding::new(check, Severity::Bad, message, impact, remedy)
        }
    }
}

fn time_writes(dir: &Path) -> io::Result<Vec<Duration>> {
    let started = Instant::now();
    let mut file = tempfile::tempfile_in(dir)?;
    // Pre-fill the file, as the node does with its log, so that the timed writes change only data.
    file.write_all(&vec![1; FILE_BYTES])?;
    file.sync_all()?;
    let block = vec![2; WRITE_BYTES];
    let mut times = Vec::new();
    for at in (0..FILE_BYTES as u64).step_by(WRITE_BYTES).cycle().take(WRITES_MAX) {
        let before = Instant::now();
        file.write_all_at(&block, at)?;
        file.sync_data()?;
        times.push(before.elapsed());
        if started.elapsed() >= BENCHMARK_DURATION {
            break;
        }
    }
    Ok(times)
}

fn speed_finding(mut times: Vec<Duration>, stall_limit: Duration) -> Finding {
    times.sort_unstable();
    let percentile = |percent: usize| {
        let at = (times.len() * percent).div_ceil(100).saturating_sub(1);
        times.get(at).copied().unwrap_or_default()
    };
    let (p50, p99) = (percentile(50), percentile(99));
    let message =
        format!("{} durable writes of 4 KiB: p50 {} us, p99 {} us", times.len(), p50.as_micros(), p99.as_micros());
    let level = if p50 >= stall_limit {
        Severity::Bad
    } else if p99 >= SLOW_WRITE {
        Severity::Warn
    } else {
        return Finding::ok("disk speed", message);
    };
    let impact = "Every client write waits for the disks of a quorum.";
    let remedy = "Check for other load on the disk with iostat -x 1, or set server.data_dir to a faster disk";
    Finding::new("disk speed", level, message, impact, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_benchmark_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let started = Instant::now();
        let times = time_writes(dir.path()).unwrap();
        assert!(!times.is_empty() && times.len() <= WRITES_MAX);
        assert!(started.elapsed() < Duration::from_secs(30), "too slow, even for a busy machine");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn slow_disk_is_reported_with_percentiles() {
        let ms = Duration::from_millis;
        let stall_limit = ms(500);
        let mut times = vec![ms(1); 98];
        times.extend([ms(60), ms(70)]);
        let slow = speed_finding(times, stall_limit);
        assert_eq!(slow.level, Severity::Warn);
        assert!(slow.what.contains("p50 1000 us, p99 60000 us"), "{slow:?}");
        assert_eq!(speed_finding(vec![ms(1); 100], stall_limit).level, Severity::Ok);
        assert_eq!(speed_finding(vec![ms(600)], stall_limit).level, Severity::Bad);
    }

    #[test]
    fn only_permission_errors_suggest_running_as_root() {
        let finding = |kind| io_error_finding("disk speed", Path::new("/data"), &io::Error::from(kind));
        let full = finding(ErrorKind::StorageFull);
        assert_eq!(full.level, Severity::Bad);
        assert!(full.remedy.starts_with("Grow the volume"), "{full:?}");
        let read_only = finding(ErrorKind::ReadOnlyFilesystem);
        assert!(!read_only.remedy.contains("root"), "{read_only:?}");
        let denied = finding(ErrorKind::PermissionDenied);
        assert_eq!(denied.level, Severity::Unknown);
        assert_ne!(denied.remedy.contains("as root"), geteuid().is_root());
    }

    #[test]
    fn free_space_must_at_least_fit_the_log() {
        let level = |free| space_finding(free, 100_000_000, Path::new("/data")).level;
        assert_eq!(level(99_000_000), Severity::Bad);
        assert_eq!(level(1_000_000_000), Severity::Warn);
        assert_eq!(level(3_000_000_000), Severity::Ok);
    }

    #[test]
    fn wrong_owner_is_reported_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let (data, current_user) = (dir.path().join("data"), geteuid());
        assert_eq!(directory_finding(&data, Some(current_user)).level, Severity::Ok, "not created yet");
        fs::create_dir_all(data.join("log")).unwrap();
        assert_eq!(directory_finding(&data, Some(current_user)).level, Severity::Ok);
        let other = Uid::from_raw(current_user.as_raw() + 4_711);
        let finding = directory_finding(&data, Some(other));
        assert_eq!(finding.level, Severity::Bad, "{finding:?}");
        let remedy = format!("chown -R {other}: {}", data.display());
        assert_eq!(finding.remedy, remedy);
        if current_user.is_root() {
            // Simulate an earlier start as root: the directory has the correct owner, but an entry in it does not.
            std::os::unix::fs::chown(&data, Some(other.as_raw()), None).unwrap();
            let finding = directory_finding(&data, Some(other));
            assert!(finding.what.contains("data/log is not owned by"), "{finding:?}");
        }
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(directory_finding(&file, Some(current_user)).what.ends_with("is a file"));
    }
}
