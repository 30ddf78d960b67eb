//! Checks the data directory: whose it is, how much room there is, how fast writes are durable.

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

/// How long writes are timed, and how many at most.
const WRITES_LIMIT: Duration = Duration::from_millis(1_800);
const WRITES_MAX: usize = 1_000;
const WRITE_BYTES: usize = 4 << 10;
/// The writes go round in a file of this size.
const FILE_BYTES: usize = 1 << 20;
/// A log write that takes longer is slow (docs/metrics.md has the alert).
const SLOW: Duration = Duration::from_millis(50);
/// Less free space is to be acted upon.
const SPACE_GOOD: u64 = 2_000_000_000;

const MORE_SPACE: &str = "Grow the volume, or delete files outside of the data directory, never in it";

/// Directories and files that a node makes in its data directory.
const OF_NODE: [&str; 3] = ["LOCK", "log", "state"];

fn chown(user: Uid, dir: &Path) -> String {
    format!("chown -R {}: {}", user_name(user), dir.display())
}

/// Checks that the data directory and what is in it belong to the node's user.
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
        let why = "The node does not start.";
        return finding(Severity::Bad, format!("{name} is a file"), why, remedy);
    }
    let (owner, me) = (Uid::from_raw(data.uid()), geteuid());
    if node_user.is_none() && owner != me && !me.is_root() {
        let (owner, me) = (user_name(owner), user_name(me));
        let what = format!("{name} belongs to {owner}, you are {me}");
        let why = "A node that you start yourself can neither read nor write there.";
        let remedy = format!("Start it as {owner}, and ask as that user: sudo -u {owner} maree-db-cli doctor");
        return finding(Severity::Warn, what, why, remedy);
    }
    // Where neither a node nor a unit tells, the node is the directory's owner.
    let user = node_user.unwrap_or(owner);
    if owner != user && !user.is_root() {
        let what = format!("{name} belongs to {}, the node runs as {}", user_name(owner), user_name(user));
        return finding(Severity::Bad, what, "It can neither read nor write there.", chown(user, dir));
    }
    let strange = OF_NODE.iter().map(|part| dir.join(part)).find_map(|part| {
        let inside = fs::read_dir(&part).into_iter().flatten().flatten();
        let mut all = std::iter::once(part).chain(inside.map(|entry| entry.path()));
        all.find(|path| fs::metadata(path).is_ok_and(|file| file.uid() != user.as_raw()))
    });
    match strange {
        Some(path) if !user.is_root() => {
            let what = format!("{} belongs to another user than {}", path.display(), user_name(user));
            let why = "Somebody else has started the node once, root mostly. It cannot read and write its files.";
            finding(Severity::Bad, what, why, chown(user, dir))
        }
        _ => Finding::ok("data directory", format!("{name} belongs to {}", user_name(user))),
    }
}

/// A directory that the first start makes.
fn missing(dir: &Path, node_user: Option<Uid>) -> Finding {
    let name = dir.display();
    let above = existing(dir);
    let me = geteuid();
    // What another user may do there is not known from here.
    let may =
        node_user.is_some_and(|user| user != me) || eaccess(&above, AccessFlags::W_OK | AccessFlags::X_OK).is_ok();
    if may {
        return Finding::ok("data directory", format!("{name} will be made at the first start"));
    }
    let what = format!("{name} is not there, and {} may not make it in {}", user_name(me), above.display());
    let remedy = format!("mkdir -p {name} && {}", chown(me, dir));
    Finding::new("data directory", Severity::Bad, what, "The node does not start.", remedy)
}

/// The directory, or the one above it that exists: it is on the same file system, unless that is mounted later.
fn existing(dir: &Path) -> PathBuf {
    let found = dir.ancestors().find(|dir| dir.is_dir());
    found.unwrap_or(Path::new("/")).to_owned()
}

/// Checks the free space for who is not root.
pub fn space(machine: &Machine) -> Vec<Finding> {
    let dir = existing(machine.data_dir());
    let storage = &machine.config.storage;
    // What the log takes; a node that has its files needs room for growth only.
    let needed = storage.log_retain_bytes + 4 * storage.segment_bytes;
    vec![match statvfs(&dir) {
        Ok(found) if found.flags().contains(FsFlags::ST_RDONLY) => Finding::new(
            "disk space",
            Severity::Bad,
            format!("{} is mounted read-only", dir.display()),
            "The node can write nothing. After errors of a disk the kernel does this by itself.",
            "dmesg | tail. After errors unmount it, and run fsck. Else: mount -o remount,rw ".to_owned()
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
        (Severity::Bad, "The log has no room: the node acknowledges no writes.")
    } else {
        (Severity::Warn, "On a full disk the node acknowledges no writes.")
    };
    Finding::new("disk space", level, what, why, MORE_SPACE)
}

/// Times durable writes in a file without a name, which is gone with this process, however that ends.
pub fn disk_speed(machine: &Machine) -> Vec<Finding> {
    let dir = existing(machine.data_dir());
    let stalls = Duration::from_millis(machine.config.storage.stall_limit_ms);
    vec![match time_writes(&dir) {
        Ok(times) => speed_finding(times, stalls),
        Err(error) => not_seen("disk speed", &dir, &error),
    }]
}

/// Why a directory could not be looked at, or written to.
fn not_seen(check: &'static str, dir: &Path, error: &io::Error) -> Finding {
    let what = format!("{}: {error}", dir.display());
    match error.kind() {
        // As root, too, where a container or a file system of another machine says so.
        ErrorKind::PermissionDenied if geteuid().is_root() => {
            Finding::new(check, Severity::Unknown, what, "", "Ask as the node's user")
        }
        ErrorKind::PermissionDenied => {
            let remedy = "Ask as root, or as the node's user: sudo maree-db-cli doctor";
            Finding::new(check, Severity::Unknown, what, "", remedy)
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            let why = "On a full disk the node acknowledges no writes.";
            Finding::new(check, Severity::Bad, what, why, MORE_SPACE)
        }
        _ => {
            let why = "The node meets the same error.";
            let remedy = "dmesg | tail shows errors of disks";
            Finding::new(check, Severity::Bad, what, why, remedy)
        }
    }
}

fn time_writes(dir: &Path) -> io::Result<Vec<Duration>> {
    let began = Instant::now();
    let mut file = tempfile::tempfile_in(dir)?;
    // Written before, as the node's log is: then a write changes nothing but its data.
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
        "{} durable writes of 4 KiB: half took at most {} us, 99 % at most {} us",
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
    let why = "Each write of a client waits for the disks of a quorum.";
    let remedy = "iostat -x 1 shows who else uses the disk; set server.data_dir to a faster one";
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
        assert!(began.elapsed() < Duration::from_secs(30), "for busy machines");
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
        assert!(slow.what.contains("at most 1000 us, 99 % at most 60000 us"), "{slow:?}");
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
        assert_eq!(directory_finding(&data, Some(me)).level, Severity::Ok, "not made yet");
        fs::create_dir_all(data.join("log")).unwrap();
        assert_eq!(directory_finding(&data, Some(me)).level, Severity::Ok);
        let other = Uid::from_raw(me.as_raw() + 4_711);
        let finding = directory_finding(&data, Some(other));
        assert_eq!(finding.level, Severity::Bad, "{finding:?}");
        let remedy = format!("chown -R {other}: {}", data.display());
        assert_eq!(finding.remedy, remedy);
        if me.is_root() {
            // As after a start by root: the directory is right, a file in it is not.
            std::os::unix::fs::chown(&data, Some(other.as_raw()), None).unwrap();
            let finding = directory_finding(&data, Some(other));
            assert!(finding.what.contains("data/log belongs to another"), "{finding:?}");
        }
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(directory_finding(&file, Some(me)).what.ends_with("is a file"));
    }
}
