//! Checks the operating system: resource limits, memory, io_uring and time synchronisation.
//!
//! The node runs the same checks at startup (supervisor/src/os_checks.rs) and works around problems where it can.

use super::finding::{Finding, Severity};
use super::machine::Machine;
use crate::program;
use crate::table::size;
use mareedb_config::StorageIo;
use nix::errno::Errno;
use nix::libc;
use nix::sched::sched_getaffinity;
use nix::unistd::Pid;
use std::fs;
use std::os::fd::{FromRawFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

/// Locked memory required by one shard. By default, a node has only as many shards as the limit allows.
const MEMLOCK_BYTES: u64 = 1 << 20;
/// Minimum and recommended memory for a node with default settings (docs/containers.md).
const MEMORY_MIN: u64 = 128 << 20;
const MEMORY_RECOMMENDED: u64 = 512 << 20;

/// The resource limits of a process, or of the systemd unit that will start it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Human-readable name of the process or unit.
    pub source: String,
    /// Bytes of locked memory.
    pub memlock: u64,
    /// Open files.
    pub files: u64,
    /// Processes and threads.
    pub threads: u64,
}

impl Limits {
    /// Reads the hard limits of a process and the limits of its cgroups. Soft limits are ignored, because a node raises
    /// them.
    pub fn from_process(pid: &str, source: &str) -> Option<Limits> {
        let text = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let hard = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name))?;
            number(line.split_whitespace().nth(1)?)
        };
        let cgroup_limit = cgroup_min(pid, "pids.max").unwrap_or(u64::MAX);
        Some(Limits {
            source: source.to_owned(),
            memlock: hard("Max locked memory")?,
            files: hard("Max open files")?,
            threads: hard("Max processes")?.min(cgroup_limit),
        })
    }

    /// Parses the unit's limits from the output of `systemctl show`.
    pub fn from_unit(properties: &str) -> Option<Limits> {
        let property = |name: &str| {
            let line = properties.lines().find_map(|line| line.strip_prefix(name));
            number(line?.strip_prefix('=')?)
        };
        Some(Limits {
            source: "the systemd unit mareedb".into(),
            memlock: property("LimitMEMLOCK")?,
            files: property("LimitNOFILE")?,
            threads: property("TasksMax")?,
        })
    }
}

fn number(text: &str) -> Option<u64> {
    match text.trim() {
        "unlimited" | "infinity" | "max" => Some(u64::MAX),
        digits => digits.parse().ok(),
    }
}

/// Returns the minimum value of `file` across the cgroup of a process and its ancestors.
fn cgroup_min(pid: &str, file: &str) -> Option<u64> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let dir = Path::new("/sys/fs/cgroup").join(group);
    let dirs = dir.ancestors().take_while(|dir| dir.starts_with("/sys/fs/cgroup"));
    let values = dirs.filter_map(|dir| number(&fs::read_to_string(dir.join(file)).ok()?));
    values.min()
}

/// Checks the CPUs in `storage.shard_cores`. A stopped node may get another affinity than this process has.
fn shard_cores(machine: &Machine) -> Option<Finding> {
    let remedy = "List only CPUs that the node may use in storage.shard_cores, or remove the setting";
    if let Some(core) = machine.config.missing_shard_core() {
        let message = format!("storage.shard_cores lists CPU {core}, which this machine does not have");
        return Some(Finding::new("limits", Severity::Bad, message, "The node cannot start.", remedy));
    }
    let (pid, source) = machine.pid.map_or((0, "this shell"), |pid| (pid, "the node"));
    let allowed = sched_getaffinity(Pid::from_raw(pid.try_into().ok()?)).ok()?;
    let core = machine.config.storage.shard_cores.iter().find(|core| allowed.is_set(**core as usize) != Ok(true))?;
    let message = format!("storage.shard_cores lists CPU {core}, which is not in the CPU affinity of {source}");
    Some(Finding::new("limits", Severity::Warn, message, "The node cannot start with this affinity.", remedy))
}

/// Checks locked memory, open files, threads and the CPUs of the shards.
pub fn limits(machine: &Machine) -> Vec<Finding> {
    let Some(limits) = &machine.limits else {
        let message = "the limits of this process cannot be read";
        return vec![Finding::new("limits", Severity::Unknown, message, "", "")];
    };
    let files = machine.config.descriptors_needed();
    let tasks = machine.config.tasks_needed();
    let mut findings = Vec::from_iter(shard_cores(machine));
    let mut check = |have: u64, needed: u64, level, name: &str, impact: &str, remedy: String| {
        if have < needed {
            let message = format!("{} is limited to {have} {name}, but {needed} are needed", limits.source);
            findings.push(Finding::new("limits", level, message, impact, remedy));
        }
    };
    if machine.config.storage.io != StorageIo::Threads {
        let level = match machine.config.storage.io {
            StorageIo::IoUring => Severity::Bad,
            _ => Severity::Warn,
        };
        check(
            limits.memlock,
            MEMLOCK_BYTES,
            level,
            "bytes of locked memory",
            "The log cannot use io_uring, and the fallback is slower with many clients.",
            "Set LimitMEMLOCK=64M in the systemd unit, or use --ulimit memlock=67108864 for a container".into(),
        );
    }
    check(
        limits.files,
        files,
        Severity::Warn,
        "open files",
        "Client connections beyond the limit are refused.",
        format!("Set LimitNOFILE={files} in the systemd unit, or lower limits.connections_max"),
    );
    check(
        limits.threads,
        tasks,
        Severity::Bad,
        "threads",
        "The node or one of its daemons cannot start.",
        format!(
            "Set TasksMax=infinity in the systemd unit, use --pids-limit {} for a container, or lower storage.shards \
             or server.gateway_workers",
            tasks.max(256)
        ),
    );
    if findings.is_empty() {
        let message = format!("the limits of {} are sufficient", limits.source);
        findings.push(Finding::ok("limits", message));
    }
    findings
}

/// Checks the memory available to the node, including the memory that it already uses.
pub fn memory(machine: &Machine) -> Vec<Finding> {
    let Some(available) = fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib << 10)
    }) else {
        let message = "cannot read MemAvailable from /proc/meminfo";
        return vec![Finding::new("memory", Severity::Unknown, message, "", "")];
    };
    let used: u64 = machine.node.iter().flat_map(|node| &node.daemons).map(|daemon| daemon.rss_bytes).sum();
    let pid = machine.pid.map_or_else(|| "self".into(), |pid| pid.to_string());
    let cgroup_limit = cgroup_min(&pid, "memory.max").unwrap_or(u64::MAX);
    vec![memory_finding(available.saturating_add(used).min(cgroup_limit))]
}

fn memory_finding(bytes: u64) -> Finding {
    let message = format!("{} available to the node", size(bytes));
    if bytes >= MEMORY_RECOMMENDED {
        return Finding::ok("memory", message);
    }
    let (level, impact) = if bytes < MEMORY_MIN {
        (Severity::Bad, "The kernel will kill daemons when memory runs out.")
    } else {
        (Severity::Warn, "Below 512 MiB, caches are smaller and reads are slower.")
    };
    let remedy = "Stop other programs, or raise the container's limit or the systemd unit's MemoryMax to 512M";
    Finding::new("memory", level, message, impact, remedy)
}

/// Checks that io_uring is available, unless `storage.io` is `threads`. Prefers the report of a running node to a local
/// probe.
pub fn io_uring(machine: &Machine) -> Vec<Finding> {
    let configured = machine.config.storage.io;
    if configured == StorageIo::Threads {
        return vec![Finding::ok("io_uring", "not used: storage.io is threads")];
    }
    let node_disk = machine.node.as_ref().and_then(|node| node.disk.as_ref());
    let error = match node_disk {
        Some(disk) => disk.io_reason.clone(),
        None => io_uring_error(),
    };
    vec![io_uring_finding(error, configured)]
}

fn io_uring_finding(error: Option<String>, configured: StorageIo) -> Finding {
    match error {
        None => Finding::ok("io_uring", "available"),
        Some(reason) if configured == StorageIo::IoUring => Finding::new(
            "io_uring",
            Severity::Bad,
            format!("unavailable: {reason}"),
            "The node cannot start, because storage.io is io_uring.",
            "Set storage.io = \"auto\", or run sysctl -w kernel.io_uring_disabled=0",
        ),
        // Threads give the same guarantees, and are even faster with few clients.
        Some(reason) => {
            Finding::ok("io_uring", format!("the log is written by threads instead (no action needed): {reason}"))
        }
    }
}

/// Returns the reason that this process cannot use io_uring, or `None` if it can.
fn io_uring_error() -> Option<String> {
    // `struct io_uring_params` is 120 bytes. Zeroing it sets no flags.
    let mut params = [0u64; 15];
    // SAFETY: the kernel reads and writes 120 bytes through the pointer. The array has that size and outlives the call.
    let fd = unsafe { libc::syscall(libc::SYS_io_uring_setup, 4u32, params.as_mut_ptr()) };
    let errno = Errno::last();
    let Some(fd) = i32::try_from(fd).ok().filter(|fd| *fd >= 0) else {
        let disabled = fs::read_to_string("/proc/sys/kernel/io_uring_disabled");
        return Some(match disabled.as_deref().map(str::trim) {
            Ok("1" | "2") => "disabled by the sysctl kernel.io_uring_disabled".into(),
            _ => errno.desc().to_owned(),
        });
    };
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    drop(unsafe { OwnedFd::from_raw_fd(fd) });
    None
}

/// Checks that a time service synchronises this machine's clock.
pub fn time_service(_: &Machine) -> Vec<Finding> {
    // SAFETY: an all-zero `timex` is valid, and requests no adjustment.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel reads and writes `state`, which outlives the call.
    let result = unsafe { libc::adjtimex(&raw mut state) };
    let is_synchronised = result >= 0 && state.status & libc::STA_UNSYNC == 0;
    if is_synchronised {
        return vec![Finding::ok("clock", "synchronised by a time service")];
    }
    // The kernel eventually marks the clock as unsynchronised if the time service has nothing to correct.
    let limit = Duration::from_secs(2);
    let args = ["show", "-p", "NTPSynchronized", "--value"];
    let result = program::output("timedatectl", &args, 100, limit);
    if result.is_ok_and(|result| result.trim_ascii() == b"yes") {
        return vec![Finding::ok("clock", "synchronised by a time service")];
    }
    vec![unsynchronised_clock()]
}

/// Returns the finding for a missing time service. It is only a note: a single node does not need an accurate clock,
/// and the host may synchronise the clock of a container or virtual machine. The peer check detects actual skew.
fn unsynchronised_clock() -> Finding {
    Finding::new(
        "clock",
        Severity::Note,
        "no time synchronisation service detected",
        "A container uses its host's clock. Otherwise, clocks drift by seconds per day, and a node whose clock is \
         ahead of the others cannot be a leader.",
        "Run timedatectl set-ntp true, or apt-get install chrony",
    )
}

#[cfg(test)]
mod tests {
    use super::super::finding::Report;
    use super::*;

    fn machine(limits: Limits) -> Machine {
        Machine { limits: Some(limits), ..Machine::default() }
    }

    #[test]
    fn each_low_limit_names_its_setting() {
        let low = machine(Limits { source: "this shell".into(), memlock: 64 << 10, files: 1_024, threads: 20 });
        let findings = limits(&low);
        let remedies = ["LimitMEMLOCK=64M", "LimitNOFILE=9216", "TasksMax"];
        assert_eq!(findings.len(), remedies.len(), "{findings:?}");
        for (finding, remedy) in findings.iter().zip(remedies) {
            assert!(finding.remedy.contains(remedy), "{finding:?}");
            assert!(finding.what.starts_with("this shell is limited to "));
        }
        let mut by_threads = low;
        by_threads.config.storage.io = StorageIo::Threads;
        assert_eq!(limits(&by_threads).len(), 2);
    }

    #[test]
    fn the_settings_of_workers_and_shards_are_checked_against_the_machine() {
        let mut machine = machine(Limits { source: "it".into(), memlock: u64::MAX, files: u64::MAX, threads: 64 });
        assert_eq!(limits(&machine)[0].level, Severity::Ok);
        (machine.config.server.gateway_workers, machine.config.storage.shards) = (4, 4);
        assert_eq!(limits(&machine)[0].what, "it is limited to 64 threads, but 160 are needed");
        machine.config.storage.shard_cores = vec![99_999; 4];
        assert!(limits(&machine)[0].what.contains("CPU 99999"));
    }

    #[test]
    fn limits_come_from_the_process_or_from_the_unit() {
        let own = Limits::from_process("self", "this shell").unwrap();
        assert!(own.files > 0 && own.threads > 0, "{own:?}");
        let unit = "LoadState=loaded\nLimitMEMLOCK=67108864\nLimitNOFILE=65536\nTasksMax=infinity\n";
        let unit = Limits::from_unit(unit).unwrap();
        assert_eq!((unit.memlock, unit.files), (67_108_864, 65_536));
        assert_eq!(unit.threads, u64::MAX);
        assert_eq!(limits(&machine(unit))[0].level, Severity::Ok);
    }

    #[test]
    fn missing_time_service_is_not_a_problem() {
        let report = Report::new(vec![unsynchronised_clock()]);
        assert!(report.is_well, "{report:?}");
    }

    #[test]
    fn severity_depends_on_available_memory() {
        let level = |mib: u64| memory_finding(mib << 20).level;
        assert_eq!([100, 300, 600].map(level), [Severity::Bad, Severity::Warn, Severity::Ok]);
    }

    #[test]
    fn missing_io_uring_is_a_problem_only_if_required() {
        let error = || Some("seccomp".to_owned());
        let level = |io| io_uring_finding(error(), io).level;
        assert_eq!(level(StorageIo::Auto), Severity::Ok);
        assert_eq!(level(StorageIo::IoUring), Severity::Bad);
    }
}
