//! Checks io_uring, locked memory and file descriptor limits at startup, and selects the I/O backend for the log.
//!
//! Without these checks, storaged would repeatedly fail deep inside a library. The checks identify and explain the
//! cause once.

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
pub(crate) const MEMLOCK_BYTES_PER_SHARD: u64 = 1 << 20;

/// The I/O backend selected for the log on this machine.
#[derive(Debug, PartialEq, Eq)]
pub struct LogIo {
    /// The selected backend. [`StorageIo::Auto`] means that io_uring passed the checks.
    pub io: StorageIo,
    /// The reason for falling back to threads, or `None` if io_uring is used or was not requested.
    pub io_uring_unusable: Option<String>,
}

/// Raises soft limits as needed and selects the I/O backend for the log.
///
/// # Errors
/// Returns an error if io_uring is required but unavailable, or if resources are temporarily exhausted.
pub fn choose_log_io(config: &Config, shards: u16) -> Result<LogIo, StartFailure> {
    let requested = config.storage.io;
    if requested == StorageIo::Threads {
        return Ok(LogIo { io: requested, io_uring_unusable: None });
    }
    let usable = check_memlock(shards)
        .and_then(|()| check_io_uring())
        .and_then(|()| check_disk(Path::new(&config.server.data_dir)))
        .and_then(|()| check_direct(Path::new(&config.server.data_dir)));
    fall_back(requested, usable)
}

/// Falls back to threads if io_uring is unusable and the configuration allows it. A temporary resource shortage is an
/// error instead, because the next start may succeed.
fn fall_back(requested: StorageIo, usable: Result<(), Unusable>) -> Result<LogIo, StartFailure> {
    match usable {
        Ok(()) => Ok(LogIo { io: requested, io_uring_unusable: None }),
        Err(Unusable { failure, is_permanent }) if requested == StorageIo::Auto && is_permanent => Ok(LogIo {
            io: StorageIo::Threads,
            io_uring_unusable: Some(format!("{}. To use it: {}", failure.reason, failure.remedy)),
        }),
        Err(Unusable { mut failure, .. }) => {
            failure.remedy.push_str("; or set storage.io = \"threads\", which works without io_uring");
            Err(failure)
        }
    }
}

/// The reason why io_uring cannot be used.
#[derive(Debug)]
struct Unusable {
    failure: StartFailure,
    /// Whether the next start would fail in the same way. False if an operator has partially allowed io_uring.
    is_permanent: bool,
}

impl From<StartFailure> for Unusable {
    fn from(failure: StartFailure) -> Unusable {
        let is_permanent = failure.code == ExitCode::OsUnfit;
        Unusable { failure, is_permanent }
    }
}

/// Raises the soft limit to `needed`, capped at the hard limit. Returns the resulting soft limit.
pub(crate) fn raise_limit(resource: Resource, needed: u64) -> u64 {
    let Ok((soft, hard)) = getrlimit(resource) else {
        return 0;
    };
    if soft >= needed {
        return soft;
    }
    let requested = needed.min(hard);
    match setrlimit(resource, requested, hard) {
        Ok(()) => requested,
        Err(_) => soft,
    }
}

fn check_memlock(shards: u16) -> Result<(), Unusable> {
    let needed = u64::from(shards) * MEMLOCK_BYTES_PER_SHARD;
    let available = raise_limit(Resource::RLIMIT_MEMLOCK, needed);
    if available >= needed {
        return Ok(());
    }
    Err(memlock_failure(shards, needed, available).into())
}

fn memlock_failure(shards: u16, needed: u64, available: u64) -> StartFailure {
    StartFailure {
        code: ExitCode::OsUnfit,
        message: IO_URING_FAILURE.to_owned(),
        reason: format!(
            "io_uring needs {} KiB of locked memory for {shards} shard(s), but this process may lock only {} KiB \
             (RLIMIT_MEMLOCK, hard limit)",
            needed >> 10,
            available >> 10
        ),
        remedy: "set LimitMEMLOCK=64M in the systemd unit (as packaging/mareedb.service does), raise `ulimit -Hl` \
             in a shell, or pass --ulimit memlock=67108864 to Docker"
            .to_owned(),
    }
}

/// Raises the file descriptor limit. Returns a warning if it remains below `needed`.
pub fn raise_descriptor_limit(needed: u64) -> Option<String> {
    // Each partition has its own files, so raise the limit further if possible.
    let available = raise_limit(Resource::RLIMIT_NOFILE, needed.max(1 << 20));
    (available < needed).then(|| {
        format!(
            "this process may open only {available} file descriptors, but limits.connections_max on all ports \
             may need {needed}: set LimitNOFILE={needed} in the systemd unit"
        )
    })
}

const IO_URING_FAILURE: &str = "cannot use io_uring to write the log";

/// Creates a temporary io_uring instance and tries each of the io_uring system calls.
fn check_io_uring() -> Result<(), Unusable> {
    // `struct io_uring_params` is 120 bytes long. Zeroing it sets no flags.
    let mut params = [0u64; 15];
    // SAFETY: The kernel reads and writes 120 bytes, which is the size of `params`, and `params` outlives the call.
    let fd = unsafe { libc::syscall(libc::SYS_io_uring_setup, 4u32, params.as_mut_ptr()) };
    let Some(fd) = i32::try_from(fd).ok().filter(|fd| *fd >= 0) else {
        return Err(io_uring_failure(Errno::last(), sysctl_disabled(), seccomp_mode()).into());
    };
    // SAFETY: The kernel has just returned this descriptor, so it has no other owner.
    let ring = unsafe { OwnedFd::from_raw_fd(fd) };
    let none = std::ptr::null::<libc::c_void>();
    // SAFETY: The call submits nothing, waits for nothing and passes no signal mask.
    let entered = unsafe { libc::syscall(libc::SYS_io_uring_enter, ring.as_raw_fd(), 0, 0, 0, none, 0) };
    check_call("io_uring_enter", entered)?;
    const UNREGISTER_BUFFERS: libc::c_uint = 1;
    // SAFETY: This operation takes no argument. It fails because no buffers are registered, and only the errno matters.
    let registered =
        unsafe { libc::syscall(libc::SYS_io_uring_register, ring.as_raw_fd(), UNREGISTER_BUFFERS, none, 0) };
    check_call("io_uring_register", registered)
}

/// Returns an error if seccomp blocks `call` although it allows `io_uring_setup`. An operator then intended to allow
/// io_uring, and falling back to threads would hide the mistake and leave the node slow.
fn check_call(call: &str, returned: libc::c_long) -> Result<(), Unusable> {
    let errno = Errno::last();
    if returned >= 0 || ![Errno::EPERM, Errno::EACCES, Errno::ENOSYS].contains(&errno) {
        return Ok(());
    }
    let failure = StartFailure {
        code: ExitCode::OsUnfit,
        message: IO_URING_FAILURE.to_owned(),
        reason: format!("a seccomp profile allows io_uring_setup but blocks {call} ({})", errno.desc()),
        remedy: "allow io_uring_setup, io_uring_enter and io_uring_register in the profile, or none of them".to_owned(),
    };
    Err(Unusable { failure, is_permanent: false })
}

/// Disk properties that the executor reads from sysfs. It panics if any of them is missing.
const DISK_PROPERTIES: [&str; 7] = [
    "rotational",
    "minimum_io_size",
    "optimal_io_size",
    "logical_block_size",
    "physical_block_size",
    "max_sectors_kb",
    "max_segment_size",
];

/// Checks that the executor can read the properties of the data directory's disk.
///
/// The executor assumes that minor number 0 is the whole disk. For devices that are numbered consecutively, such as
/// NVMe disks, it may be a partition, which has none of these properties.
fn check_disk(data_dir: &Path) -> Result<(), Unusable> {
    let device = data_dir.ancestors().find_map(|dir| fs::metadata(dir).ok()).map_or(0, |dir| dir.dev());
    let disk = format!("/sys/dev/block/{}:0", libc::major(device));
    check_disk_properties(Path::new(&disk)).map_err(|error| {
        StartFailure {
            code: ExitCode::OsUnfit,
            message: IO_URING_FAILURE.to_owned(),
            reason: format!(
                "the io_uring executor needs the disk properties in {disk}, but they cannot be read ({error})"
            ),
            remedy: "put server.data_dir on another disk".to_owned(),
        }
        .into()
    })
}

/// Checks for O_DIRECT support, which the executor needs on every file system except tmpfs.
fn check_direct(data_dir: &Path) -> Result<(), Unusable> {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};
    use std::os::unix::fs::OpenOptionsExt;
    let data_dir = data_dir.ancestors().find(|dir| dir.exists()).unwrap_or(data_dir);
    // Use an unnamed file so that nothing is left behind.
    let opened = fs::File::options().write(true).custom_flags(libc::O_DIRECT | libc::O_TMPFILE).open(data_dir);
    let is_unsupported = opened.is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL));
    if !is_unsupported || statfs(data_dir).is_ok_and(|it| it.filesystem_type() == TMPFS_MAGIC) {
        return Ok(());
    }
    let (reason, remedy) =
        ("the file system does not support O_DIRECT".into(), "put server.data_dir on ext4 or XFS".into());
    Err(StartFailure { code: ExitCode::OsUnfit, message: IO_URING_FAILURE.to_owned(), reason, remedy }.into())
}

fn check_disk_properties(disk: &Path) -> io::Result<()> {
    let disk = match fs::canonicalize(disk) {
        Ok(disk) => disk,
        // An in-memory file system has no block device.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let queue = disk.join("queue");
    for name in DISK_PROPERTIES {
        let text = fs::read_to_string(queue.join(name))?;
        let number: Result<i64, _> = text.trim_end_matches('\n').parse();
        number.map_err(io::Error::other)?;
    }
    let cache = fs::read_to_string(queue.join("write_cache"))?;
    if !["write back", "write through"].contains(&cache.trim_end_matches('\n')) {
        return Err(io::Error::other(format!("write_cache is {cache:?}")));
    }
    fs::read_dir(disk.join("slaves")).map(drop)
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
    let (reason, remedy) = match (errno, disabled, seccomp) {
        (_, Some(2), _) => (
            "the sysctl kernel.io_uring_disabled is 2, which disables io_uring for all processes".to_owned(),
            "run sysctl -w kernel.io_uring_disabled=0, and persist the setting in /etc/sysctl.d".to_owned(),
        ),
        (Errno::EPERM, Some(1), _) => (
            "the sysctl kernel.io_uring_disabled is 1, which restricts io_uring to privileged processes and members \
             of kernel.io_uring_group"
                .to_owned(),
            "set kernel.io_uring_group to a group of the node's user, or run sysctl -w kernel.io_uring_disabled=0"
                .to_owned(),
        ),
        // Seccomp mode 2 alone is inconclusive, because a filter may allow io_uring, as the systemd unit's filter does.
        (Errno::EPERM | Errno::EACCES, _, Some(2)) => (
            format!(
                "a seccomp filter blocks io_uring ({}), as the default \
                 profiles of Docker and Kubernetes do",
                errno.desc()
            ),
            "run the container with a profile that allows io_uring_setup, io_uring_enter and io_uring_register \
             (docker run --security-opt seccomp=profile.json); in systemd check SystemCallFilter"
                .to_owned(),
        ),
        (Errno::ENOSYS, _, Some(2)) => (
            "a seccomp filter hides io_uring, as Podman's default profile does, or the kernel does not support it"
                .to_owned(),
            "allow io_uring_setup, io_uring_enter and io_uring_register in the profile (podman run --security-opt \
             seccomp=profile.json)"
                .to_owned(),
        ),
        (Errno::ENOSYS, _, _) => {
            ("this kernel does not support io_uring".to_owned(), "use Linux 5.15 or later".to_owned())
        }
        (Errno::ENOMEM, _, _) => (
            "not enough locked memory is left for this user (io_uring_setup: ENOMEM)".to_owned(),
            "set LimitMEMLOCK=64M in the systemd unit; other processes of the \
             same user also count against the limit"
                .to_owned(),
        ),
        (Errno::EMFILE | Errno::ENFILE, _, _) => {
            (errno.desc().to_owned(), "raise LimitNOFILE in the systemd unit, or the sysctl fs.file-max".to_owned())
        }
        _ => (
            errno.desc().to_owned(),
            "inspect the failing call with `strace -e io_uring_setup`; a security module may be blocking it".to_owned(),
        ),
    };
    // A resource shortage may be temporary, so use an exit code after which systemd restarts the node. It does not
    // after `OsUnfit`.
    let code = match errno {
        Errno::ENOMEM | Errno::EMFILE | Errno::ENFILE | Errno::EAGAIN => ExitCode::Failed,
        _ => ExitCode::OsUnfit,
    };
    StartFailure { code, message: IO_URING_FAILURE.to_owned(), reason, remedy }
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
        // There is no fallback if io_uring is required or if descriptors are only temporarily exhausted.
        for (requested, errno, code) in
            [(StorageIo::IoUring, Errno::EPERM, ExitCode::OsUnfit), (StorageIo::Auto, Errno::EMFILE, ExitCode::Failed)]
        {
            let error = fall_back(requested, Err(failure(errno).into())).unwrap_err();
            assert_eq!(error.code, code);
            assert!(error.remedy.contains("storage.io = \"threads\""), "{error}");
        }
    }

    #[test]
    fn a_device_without_disk_properties_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("259:0");
        // In-memory and multi-disk file systems have no block device.
        check_disk_properties(&disk).unwrap();
        fs::create_dir_all(disk.join("slaves")).unwrap();
        check_disk_properties(&disk).unwrap_err();
        fs::create_dir(disk.join("queue")).unwrap();
        for name in DISK_PROPERTIES {
            fs::write(disk.join("queue").join(name), "512\n").unwrap();
        }
        fs::write(disk.join("queue/write_cache"), "write back\n").unwrap();
        check_disk_properties(&disk).unwrap();
        fs::remove_file(disk.join("queue/rotational")).unwrap();
        check_disk_properties(&disk).unwrap_err();
        // Check this machine's real disk.
        check_disk(dir.path()).unwrap();
    }

    #[test]
    fn the_memlock_error_reports_both_sizes() {
        let text = memlock_failure(8, 8 << 20, 64 << 10).to_string();
        assert!(text.contains("8192 KiB"), "{text}");
        assert!(text.contains("64 KiB"), "{text}");
        assert!(text.contains("LimitMEMLOCK"), "{text}");
    }

    #[test]
    fn a_low_descriptor_limit_is_only_a_warning() {
        assert!(raise_descriptor_limit(1).is_none());
        let warning = raise_descriptor_limit(u64::MAX).expect("an unreachable limit should cause a warning");
        assert!(warning.contains("LimitNOFILE"), "{warning}");
    }
}
