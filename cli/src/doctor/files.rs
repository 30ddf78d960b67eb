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
const WRITES_LIMIT: Duration = Duration::from_millis(1_800);
const WRITES_MAX: usize = 1_000;
const WRITE_BYTES: usize = 4 << 10;
/// Size of the benchmark file. Writes wrap around at its end.
const FILE_BYTES: usize = 1 << 20;
/// Latency at which a log write counts as slow (see the alert in docs/metrics.md).
const SLOW: Duration = Duration::from_millis(50);
/// Free space, in bytes, below which the check warns.
const SPACE_GOOD: u64 = 2_000_000_000;

const MORE_SPACE: &str = "Grow the volume, or delete files outside the data directory. Never delete files inside it";

/// Directories and files that a node creates in its data directory.
const OF_NODE: [&str; 3] = ["LOCK", "log", "state"];

fn chown(user: Uid, dir: &Path) -> String {
    format!("chown -R {}: {}", user_name(user), dir.display())
}

/// Checks that the node's user owns the data directory and its contents.
pub fn directory(machine: &Machine) -> Vec<Finding> {
    vec![directory_finding(machine.data_dir(), machine.user)]
}

fn directory_finding(dir: &Path, node_user: Option<Uid>) -> Finding {
    let finding =
        |level, what: String, why: &str, remedy: String| Finding::new("data directory", level, what, why, remedy);
    let name = dir.display();
    let data = match fs::metadata(dir) {
        Ok(data) => data,
        Err(error) if error.kind() == ErrorKind::NotFound => return missing(dir, node_user),
        Err(error) => return not_seen("data directory", dir, &error),
    };
    if !data.is_dir() {
        let remedy = "Move the file away, or set server.data_dir to a directory".into();
        let why = "The node cannot start.";
        return finding(Severity::Bad, format!("{name} is a file"), why, remedy);
    }
    let (owner, me) = (Uid::from_raw(data.uid()), geteuid());
    if node_user.is_none() && owner != me && !me.is_root() {
        let (owner, me) = (user_name(owner), user_name(me));
        let what = format!("{name} is owned by {owner}, but you are {me}");
        let why = "A node started under your user cannot read or write this directory.";
        let remedy = format!("Start the node as {owner}, and run the checks as that user: sudo -u {owner} maree-db-cli doctor");
        return finding(Severity::Warn, what, why, remedy);
    }
    // Without a running node or a systemd unit, assume that the node runs as the directory's owner.
    let user = node_user.unwrap_or(owner);
    if owner != user && !user.is_root() {
        let what = format!("{name} is owned by {}, but the node runs as {}", user_name(owner), user_name(user));
        return finding(Severity::Bad, what, "The node cannot read or write this directory.", chown(user, dir));
    }
    let strange = OF_NODE.iter().map(|part| dir.join(part)).find_map(|part| {
        let inside = fs::read_dir(&part).into_iter().flatten().flatten();
        let mut all = std::iter::once(part).chain(inside.map(|entry| entry.path()));
        all.find(|path| fs::metadata(path).is_ok_and(|file| file.uid() != user.as_raw()))
    });
    match strange {
        Some(path) if !user.is_root() => {
            let what = format!("{} is not owned by {}", path.display(), user_name(user));
            let why = "The node was once started as another user, probably root. It cannot read or write its files.";
            finding(Severity::Bad, what, why, chown(user, dir))
        }
        _ => Finding::ok("data directory", format!("{name} is owned by {}", user_name(user))),
    }
}

/// Checks that the node can create a missing data directory on its first start.
fn missing(dir: &Path, node_user: Option<Uid>) -> Finding {
    let name = dir.display();
    let above = existing(dir);
    let me = geteuid();
    // This process cannot test another user's permissions, so assume that they are sufficient.
    let may =
        node_user.is_some_and(|user| user != me) || eaccess(&above, AccessFlags::W_OK | AccessFlags::X_OK).is_ok();
    if may {
        return Finding::ok("data directory", format!("{name} will be created on the first start"));
    }
    let what = format!("{name} does not exist, and {} has no permission to create it in {}", user_name(me), above.display());
    let remedy = format!("mkdir -p {name} && {}", chown(me, dir));
    Finding::new("data directory", Severity::Bad, what, "The node cannot start.", remedy)
}

/// Returns `dir` or its nearest existing ancestor, which is on the same file system unless one is mounted later.
fn existing(dir: &Path) -> PathBuf {
    let found = dir.ancestors().find(|dir| dir.is_dir());
    found.unwrap_or(Path::new("/")).to_owned()
}

/// Checks the disk space that is available to unprivileged users.
pub fn space(machine: &Machine) -> Vec<Finding> {
    let dir = existing(machine.data_dir());
    let storage = &machine.config.storage;
    // This is the size of the log. A node whose files already exist only needs space to grow.
    let needed = storage.log_retain_bytes + 4 * storage.segment_bytes;
    vec![match statvfs(&dir) {
        Ok(found) if found.flags().contains(FsFlags::ST_RDONLY) => Finding::new(
            "disk space",
            Severity::Bad,
            format!("{} is mounted read-only", dir.display()),
            "The node cannot write. The kernel remounts a file system read-only after disk errors.",
            "Check dmesg | tail. If it shows errors, unmount the volume and run fsck. Otherwise: mount -o remount,rw ".to_owned()
                + &dir.display().to_string(),
        ),
        Ok(found) => space_finding(found.blocks_available() * found.fragment_size(), needed, &dir),
        Err(error) => {
            let what = format!("{}: {error}", dir.display());
            Finding::new("disk space", Severity::Unknown, what, "", "")
        }
    }]
}

fn space_finding(free: u64, needed: u64, dir: &Path) -> Finding {
    let what = format!("{} free in {}", size(free), dir.display());
    if free >= SPACE_GOOD.max(needed) {
        return Finding::ok("disk space", what);
    }
    let (level, why) = if free < needed {
        (Severity::Bad, "There is not enough space for the log, so the node cannot acknowledge writes.")
    } else {
        (Severity::Warn, "The node cannot acknowledge writes when the disk is full.")
    };
    Finding::new("disk space", level, what, why, MORE_SPACE)
}

/// Measures the latency of durable writes. The file is unnamed, so it disappears however this process exits.
pub fn disk_speed(machine: &Machine) -> Vec<Finding> {
    let dir = existing(machine.data_dir());
    let stalls = Duration::from_millis(machine.config.storage.stall_limit_ms);
    vec![match time_writes(&dir) {
        Ok(times) => speed_finding(times, stalls),
        Err(error) => not_seen("disk speed", &dir, &error),
    }]
}

/// Returns the finding for a directory that could not be inspected or written to.
fn not_seen(check: &'static str, dir: &Path, error: &io::Error) -> Finding {
    let what = format!("{}: {error}", dir.display());
    match error.kind() {
        // Even root can be denied access in a container or on a network file system.
        ErrorKind::PermissionDenied if geteuid().is_root() => {
            Finding::new(check, Severity::Unknown, what, "", "Run this command as the node's user")
        }
        ErrorKind::PermissionDenied => {
            let remedy = "Run as root or as the node's user: sudo maree-db-cli doctor";
            Finding::new(check, Severity::Unknown, what, "", remedy)
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            let why = "The node cannot acknowledge writes when the disk is full.";
            Finding::new(check, Severity::Bad, what, why, MORE_SPACE)
        }
        _ => {
            let why = "The node will get the same error.";
            let remedy = "Check for disk errors: dmesg | tail";
            Finding::new(check, Severity::Bad, what, why, remedy)
        }
    }
}

fn time_writes(dir: &Path) -> io::Result<Vec<Duration>> {
    let began = Instant::now();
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
        if began.elapsed() >= WRITES_LIMIT {
            break;
        }
    }
    Ok(times)
}

fn speed_finding(mut times: Vec<Duration>, stalls: Duration) -> Finding {
    times.sort_unstable();
    let share = |percent: usize| {
        let at = (times.len() * percent).div_ceil(100).saturating_sub(1);
        times.get(at).copied().unwrap_or_default()
    };
    let (p50, p99) = (share(50), share(99));
    let what = format!(
        "{} durable writes of 4 KiB: p50 {} us, p99 {} us",
        times.len(),
        p50.as_micros(),
        p99.as_micros()
    );
    let level = if p50 >= stalls {
        Severity::Bad
    } else if p99 >= SLOW {
        Severity::Warn
    } else {
        return Finding::ok("disk speed", what);
    };
    let why = "Every client write waits for the disks of a quorum.";
    let remedy = "Check for other load on the disk with iostat -x 1, or set server.data_dir to a faster disk";
    Finding::new("disk speed", level, what, why, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_timed_and_leave_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let began = Instant::now();
        let times = time_writes(dir.path()).unwrap();
        assert!(!times.is_empty() && times.len() <= WRITES_MAX);
        assert!(began.elapsed() < Duration::from_secs(30), "too slow, even for a busy machine");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_slow_disk_is_told_with_its_percentiles() {
        let ms = Duration::from_millis;
        let stalls = ms(500);
        let mut times = vec![ms(1); 98];
        times.extend([ms(60), ms(70)]);
        let slow = speed_finding(times, stalls);
        assert_eq!(slow.level, Severity::Warn);
        assert!(slow.what.contains("p50 1000 us, p99 60000 us"), "{slow:?}");
        assert_eq!(speed_finding(vec![ms(1); 100], stalls).level, Severity::Ok);
        assert_eq!(speed_finding(vec![ms(600)], stalls).level, Severity::Bad);
    }

    #[test]
    fn only_missing_rights_are_a_reason_to_ask_as_root() {
        let finding = |kind| not_seen("disk speed", Path::new("/data"), &io::Error::from(kind));
        let full = finding(ErrorKind::StorageFull);
        assert_eq!(full.level, Severity::Bad);
        assert!(full.remedy.starts_with("Grow the volume"), "{full:?}");
        let read_only = finding(ErrorKind::ReadOnlyFilesystem);
        assert!(!read_only.remedy.contains("root"), "{read_only:?}");
        let refused = finding(ErrorKind::PermissionDenied);
        assert_eq!(refused.level, Severity::Unknown);
        assert_ne!(refused.remedy.contains("as root"), geteuid().is_root());
    }

    #[test]
    fn room_for_the_log_is_the_least() {
        let level = |free| space_finding(free, 100_000_000, Path::new("/data")).level;
        assert_eq!(level(99_000_000), Severity::Bad);
        assert_eq!(level(1_000_000_000), Severity::Warn);
        assert_eq!(level(3_000_000_000), Severity::Ok);
    }

    #[test]
    fn a_directory_of_another_user_is_named_with_the_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let (data, me) = (dir.path().join("data"), geteuid());
        assert_eq!(directory_finding(&data, Some(me)).level, Severity::Ok, "not created yet");
        fs::create_dir_all(data.join("log")).unwrap();
        assert_eq!(directory_finding(&data, Some(me)).level, Severity::Ok);
        let other = Uid::from_raw(me.as_raw() + 4_711);
        let finding = directory_finding(&data, Some(other));
        assert_eq!(finding.level, Severity::Bad, "{finding:?}");
        let remedy = format!("chown -R {other}: {}", data.display());
        assert_eq!(finding.remedy, remedy);
        if me.is_root() {
            // Simulate an earlier start as root: the directory has the correct owner, but an entry in it does not.
            std::os::unix::fs::chown(&data, Some(other.as_raw()), None).unwrap();
            let finding = directory_finding(&data, Some(other));
            assert!(finding.what.contains("data/log is not owned by"), "{finding:?}");
        }
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(directory_finding(&file, Some(me)).what.ends_with("is a file"));
    }
}
