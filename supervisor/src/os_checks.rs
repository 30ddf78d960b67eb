//! Checks what the operating system provides at a start: io_uring, locked memory, file descriptors. How the log is written
//! follows from it.
//!
//! Without these checks storaged would fail deep inside a library, over and over. Here the reason is found once and explained.

use crate::start_error::StartFailure;
use mareedb_config::{Config, StorageIo};
use mareedb_ipc::ExitCode;
use nix::errno::Errno;
use nix::libc;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Locked memory that the executor of one shard needs.
const MEMLOCK_BYTES_PER_SHARD: u64 = 1 << 20;

/// How the log is written on this machine, after the checks.
#[derive(Debug, PartialEq, Eq)]
pub struct LogIo {
    /// [`StorageIo::Auto`]: over io_uring, which works here.
    pub io: StorageIo,
    /// Why io_uring is not used though the configuration allows it; `None`: it is, or was not asked for.
    pub io_uring_unusable: Option<String>,
}

/// Raises soft limits as far as needed, and decides how the log is written.
///
/// # Errors
/// io_uring is required and cannot be used, or resources are short at this moment.
pub fn choose_log_io(config: &Config, shards: u16) -> Result<LogIo, StartFailure> {
    let wanted = config.storage.io;
    if wanted == StorageIo::Threads {
        return Ok(LogIo { io: wanted, io_uring_unusable: None });
    }
    let usable = check_memlock(shards)
        .and_then(|()| check_io_uring())
        .and_then(|()| check_disk(Path::new(&config.server.data_dir)))
        .and_then(|()| check_direct(Path::new(&config.server.data_dir)));
    fall_back(wanted, usable)
}

/// Falls back to threads where io_uring cannot be used, if the configuration allows it. A shortage that may pass is an error
/// instead: it may be gone at the next start.
fn fall_back(wanted: StorageIo, usable: Result<(), Unusable>) -> Result<LogIo, StartFailure> {
    match usable {
        Ok(()) => Ok(LogIo { io: wanted, io_uring_unusable: None }),
        Err(Unusable { failure, is_permanent }) if wanted == StorageIo::Auto && is_permanent => Ok(LogIo {
            io: StorageIo::Threads,
            io_uring_unusable: Some(format!("{}. To use it: {}", failure.why, failure.remedy)),
        }),
        Err(Unusable { mut failure, .. }) => {
            failure.remedy.push_str("; or set storage.io = \"threads\", which works without io_uring");
            Err(failure)
        }
    }
}

/// Why io_uring cannot be used.
#[derive(Debug)]
struct Unusable {
    failure: StartFailure,
    /// The next start would fail in the same way, and nobody has begun to allow io_uring.
    is_permanent: bool,
}

impl From<StartFailure> for Unusable {
    fn from(failure: StartFailure) -> Unusable {
        let is_permanent = failure.code == ExitCode::OsUnfit;
        Unusable { failure, is_permanent }
    }
}

/// Raises the soft limit to `needed`, or to the hard limit; returns what it is now.
fn raise_limit(resource: Resource, needed: u64) -> u64 {
    let Ok((soft, hard)) = getrlimit(resource) else {
        return 0;
    };
    if soft >= needed {
        return soft;
    }
    let wanted = needed.min(hard);
    match setrlimit(resource, wanted, hard) {
        Ok(()) => wanted,
        Err(_) => soft,
    }
}

fn check_memlock(shards: u16) -> Result<(), Unusable> {
    let needed = u64::from(shards) * MEMLOCK_BYTES_PER_SHARD;
    let have = raise_limit(Resource::RLIMIT_MEMLOCK, needed);
    if have >= needed {
        return Ok(());
    }
    Err(memlock_failure(shards, needed, have).into())
}

fn memlock_failure(shards: u16, needed: u64, have: u64) -> StartFailure {
    StartFailure {
        code: ExitCode::OsUnfit,
        what: WHAT.to_owned(),
        why: format!(
            "{shards} shard(s) need {} KiB of locked memory for it, and this process may lock {} KiB (RLIMIT_MEMLOCK, hard limit)",
            needed >> 10,
            have >> 10
        ),
        remedy: "set LimitMEMLOCK=64M in the unit (packaging/mareedb.service does), `ulimit -Hl` in a shell, or \
                 --ulimit memlock=67108864 in Docker"
            .to_owned(),
    }
}

/// Raises the limit of file descriptors. Returns a warning if it stays too low.
pub fn raise_descriptor_limit(connections_max: u64) -> Option<String> {
    // For both ports, streams to peers, and files of the trees.
    let needed = connections_max.saturating_mul(2).saturating_add(1024);
    // Each partition has files of its own: more is taken where it can be had.
    let have = raise_limit(Resource::RLIMIT_NOFILE, needed.max(1 << 20));
    (have < needed).then(|| {
        format!(
            "this process may open {have} descriptors, limits.connections_max = {connections_max} on two ports may need {needed}: \
             set LimitNOFILE={needed} in the unit"
        )
    })
}

const WHAT: &str = "cannot write the log over io_uring";

/// Sets up a ring, calls all that io_uring is used with, and closes it.
fn check_io_uring() -> Result<(), Unusable> {
    // struct io_uring_params is 120 bytes; all zero means: no flags.
    let mut params = [0u64; 15];
    // SAFETY: the kernel reads and writes 120 bytes at the pointer, which is the size of the array; it is valid for the call.
    let fd = unsafe { libc::syscall(libc::SYS_io_uring_setup, 4u32, params.as_mut_ptr()) };
    let Some(fd) = i32::try_from(fd).ok().filter(|fd| *fd >= 0) else {
        return Err(io_uring_failure(Errno::last(), sysctl_disabled(), seccomp_mode()).into());
    };
    // SAFETY: the kernel has just returned this descriptor and nobody else knows it.
    let ring = unsafe { OwnedFd::from_raw_fd(fd) };
    let none = std::ptr::null::<libc::c_void>();
    // SAFETY: nothing is submitted, nothing awaited, and no mask of signals given.
    let entered = unsafe { libc::syscall(libc::SYS_io_uring_enter, ring.as_raw_fd(), 0, 0, 0, none, 0) };
    check_call("io_uring_enter", entered)?;
    const UNREGISTER_BUFFERS: libc::c_uint = 1;
    // SAFETY: the call has no argument. It fails, as there are no buffers; what matters is how.
    let registered =
        unsafe { libc::syscall(libc::SYS_io_uring_register, ring.as_raw_fd(), UNREGISTER_BUFFERS, none, 0) };
    check_call("io_uring_register", registered)
}

/// An error if seccomp refuses this call although it allows io_uring_setup: somebody has opened io_uring for this node, but not
/// all of it. Threads would hide that, and make a node slow that was meant to be fast.
fn check_call(call: &str, returned: libc::c_long) -> Result<(), Unusable> {
    let errno = Errno::last();
    if returned >= 0 || ![Errno::EPERM, Errno::EACCES, Errno::ENOSYS].contains(&errno) {
        return Ok(());
    }
    let failure = StartFailure {
        code: ExitCode::OsUnfit,
        what: WHAT.to_owned(),
        why: format!("a seccomp profile allows io_uring_setup and refuses {call} ({})", errno.desc()),
        remedy: "allow io_uring_setup, io_uring_enter and io_uring_register in the profile, or none of them".to_owned(),
    };
    Err(Unusable { failure, is_permanent: false })
}

/// Properties of a disk that the executor reads; it panics where one is missing.
const DISK_PROPERTIES: [&str; 7] = [
    "rotational",
    "minimum_io_size",
    "optimal_io_size",
    "logical_block_size",
    "physical_block_size",
    "max_sectors_kb",
    "max_segment_size",
];

/// Checks that the executor can read the properties of the data directory's disk. It takes minor number 0 for the whole disk of a
/// partition; where devices of one kind are numbered through, as NVMe disks are, that may be a partition, which has none of them.
fn check_disk(data_dir: &Path) -> Result<(), Unusable> {
    let device = data_dir.ancestors().find_map(|dir| fs::metadata(dir).ok()).map_or(0, |dir| dir.dev());
    let whole = format!("/sys/dev/block/{}:0", libc::major(device));
    check_disk_properties(Path::new(&whole)).map_err(|error| {
        StartFailure {
            code: ExitCode::OsUnfit,
            what: WHAT.to_owned(),
            why: format!(
                "the executor would look for the properties of the disk in {whole}, and they are not there ({error})"
            ),
            remedy: "put server.data_dir on another disk".to_owned(),
        }
        .into()
    })
}

/// The executor opens files with O_DIRECT everywhere but on tmpfs.
fn check_direct(data_dir: &Path) -> Result<(), Unusable> {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};
    use std::os::unix::fs::OpenOptionsExt;
    let data_dir = data_dir.ancestors().find(|dir| dir.exists()).unwrap_or(data_dir);
    // A file without a name, which leaves nothing behind.
    let opened = fs::File::options().write(true).custom_flags(libc::O_DIRECT | libc::O_TMPFILE).open(data_dir);
    let is_refused = opened.is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL));
    if !is_refused || statfs(data_dir).is_ok_and(|it| it.filesystem_type() == TMPFS_MAGIC) {
        return Ok(());
    }
    let (why, remedy) = ("the file system has no O_DIRECT".into(), "put server.data_dir on ext4 or XFS".into());
    Err(StartFailure { code: ExitCode::OsUnfit, what: WHAT.to_owned(), why, remedy }.into())
}

fn check_disk_properties(whole: &Path) -> io::Result<()> {
    let whole = match fs::canonicalize(whole) {
        Ok(whole) => whole,
        // No such device: a file system in memory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let queue = whole.join("queue");
    for name in DISK_PROPERTIES {
        let text = fs::read_to_string(queue.join(name))?;
        let number: Result<i64, _> = text.trim_end_matches('\n').parse();
        number.map_err(io::Error::other)?;
    }
    let cache = fs::read_to_string(queue.join("write_cache"))?;
    if !["write back", "write through"].contains(&cache.trim_end_matches('\n')) {
        return Err(io::Error::other(format!("write_cache is {cache:?}")));
    }
    fs::read_dir(whole.join("slaves")).map(drop)
}

fn sysctl_disabled() -> Option<u32> {
    let text = fs::read_to_string("/proc/sys/kernel/io_uring_disabled").ok()?;
    text.trim().parse().ok()
}

fn seccomp_mode() -> Option<u32> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|l| l.strip_prefix("Seccomp:"))?;
    line.trim().parse().ok()
}

fn io_uring_failure(errno: Errno, disabled: Option<u32>, seccomp: Option<u32>) -> StartFailure {
    let (why, remedy) = match (errno, disabled, seccomp) {
        (_, Some(2), _) => (
            "the sysctl kernel.io_uring_disabled is 2: io_uring is off for every process".to_owned(),
            "sysctl -w kernel.io_uring_disabled=0, and keep it in /etc/sysctl.d".to_owned(),
        ),
        (Errno::EPERM, Some(1), _) => (
            "the sysctl kernel.io_uring_disabled is 1: only privileged processes and the group kernel.io_uring_group may use it".to_owned(),
            "set kernel.io_uring_group to a group of the node's user, or sysctl -w kernel.io_uring_disabled=0".to_owned(),
        ),
        // Mode 2 alone proves nothing: a filter that allows io_uring, as the unit's own does, has it too.
        (Errno::EPERM | Errno::EACCES, _, Some(2)) => (
            format!("a seccomp filter refuses it ({}); the default profile of Docker and Kubernetes does so", errno.desc()),
            "run the container with a profile that allows io_uring_setup, io_uring_enter and io_uring_register (docker run \
             --security-opt seccomp=profile.json); in systemd check SystemCallFilter"
                .to_owned(),
        ),
        (Errno::ENOSYS, _, Some(2)) => (
            "a seccomp filter hides it, as Podman's default profile does, or this kernel has none".to_owned(),
            "allow io_uring_setup, io_uring_enter and io_uring_register in the profile (podman run --security-opt \
             seccomp=profile.json)"
                .to_owned(),
        ),
        (Errno::ENOSYS, _, _) => (
            "this kernel has no io_uring".to_owned(),
            "use Linux 5.15 or later".to_owned(),
        ),
        (Errno::ENOMEM, _, _) => (
            "not enough locked memory is left for this user (io_uring_setup: ENOMEM)".to_owned(),
            "set LimitMEMLOCK=64M in the unit; other processes of the same user count as well".to_owned(),
        ),
        (Errno::EMFILE | Errno::ENFILE, _, _) => (
            errno.desc().to_owned(),
            "raise LimitNOFILE in the unit, or the sysctl fs.file-max".to_owned(),
        ),
        _ => (
            errno.desc().to_owned(),
            "`strace -e io_uring_setup` shows the refusal; security modules may forbid it".to_owned(),
        ),
    };
    // A shortage may be gone at the next start; after OsUnfit systemd does not try one.
    let code = match errno {
        Errno::ENOMEM | Errno::EMFILE | Errno::ENFILE | Errno::EAGAIN => ExitCode::Failed,
        _ => ExitCode::OsUnfit,
    };
    StartFailure { code, what: WHAT.to_owned(), why, remedy }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_to_disable_io_uring_has_its_own_message() {
        let unfit = ExitCode::OsUnfit;
        let cases = [
            (Errno::EPERM, Some(2), Some(0), "is 2", unfit),
            (Errno::EPERM, Some(1), Some(0), "io_uring_group", unfit),
            (Errno::EPERM, Some(0), Some(2), "seccomp", unfit),
            (Errno::EACCES, Some(0), Some(2), "seccomp", unfit),
            (Errno::EACCES, Some(0), Some(0), "strace", unfit),
            (Errno::ENOSYS, Some(0), Some(2), "seccomp", unfit),
            (Errno::ENOSYS, None, Some(0), "Linux 5.15", unfit),
            (Errno::ENOMEM, Some(0), Some(2), "LimitMEMLOCK", ExitCode::Failed),
            (Errno::EMFILE, Some(0), Some(2), "LimitNOFILE", ExitCode::Failed),
            (Errno::ENFILE, Some(0), Some(2), "file-max", ExitCode::Failed),
        ];
        for (errno, disabled, seccomp, word, code) in cases {
            let failure = io_uring_failure(errno, disabled, seccomp);
            assert_eq!(failure.code, code, "{errno}");
            assert!(failure.to_string().contains(word), "{errno}: {failure}");
        }
    }

    #[test]
    fn threads_replace_io_uring_where_the_configuration_allows_it() {
        let failure = |errno| io_uring_failure(errno, Some(0), Some(2));
        let by_threads = fall_back(StorageIo::Auto, Err(failure(Errno::EPERM).into())).unwrap();
        assert_eq!(by_threads.io, StorageIo::Threads);
        assert!(by_threads.io_uring_unusable.unwrap().contains("seccomp"));
        // An error where io_uring is required, and where descriptors are only short at this moment.
        for (wanted, errno, code) in
            [(StorageIo::IoUring, Errno::EPERM, ExitCode::OsUnfit), (StorageIo::Auto, Errno::EMFILE, ExitCode::Failed)]
        {
            let error = fall_back(wanted, Err(failure(errno).into())).unwrap_err();
            assert_eq!(error.code, code);
            assert!(error.remedy.contains("storage.io = \"threads\""), "{error}");
        }
    }

    #[test]
    fn a_partition_in_the_place_of_its_disk_is_no_disk() {
        let dir = tempfile::tempdir().unwrap();
        let whole = dir.path().join("259:0");
        // A file system in memory, and one over several disks.
        check_disk_properties(&whole).unwrap();
        fs::create_dir_all(whole.join("slaves")).unwrap();
        check_disk_properties(&whole).unwrap_err();
        fs::create_dir(whole.join("queue")).unwrap();
        for name in DISK_PROPERTIES {
            fs::write(whole.join("queue").join(name), "512\n").unwrap();
        }
        fs::write(whole.join("queue/write_cache"), "write back\n").unwrap();
        check_disk_properties(&whole).unwrap();
        fs::remove_file(whole.join("queue/rotational")).unwrap();
        check_disk_properties(&whole).unwrap_err();
        // The real disk of this machine.
        check_disk(dir.path()).unwrap();
    }

    #[test]
    fn too_little_locked_memory_says_how_much() {
        let text = memlock_failure(8, 8 << 20, 64 << 10).to_string();
        assert!(text.contains("8192 KiB"), "{text}");
        assert!(text.contains("64 KiB"), "{text}");
        assert!(text.contains("LimitMEMLOCK"), "{text}");
    }

    #[test]
    fn descriptors_are_warned_about_only() {
        assert!(raise_descriptor_limit(1).is_none());
        let warning = raise_descriptor_limit(u64::MAX).expect("nobody has that many");
        assert!(warning.contains("LimitNOFILE"), "{warning}");
    }
}
