//! Seccomp filters that restrict the system calls of each daemon.

use mareedb_ipc::Role;
use mareedb_planted::planted;
use nix::libc;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    apply_filter_all_threads,
};
use std::collections::BTreeMap;
use std::error::Error;

/// If this environment variable is set, an unlisted system call kills the daemon. Tests use it to check the allowlists.
const STRICT: &str = "MAREEDB_SANDBOX_STRICT";

const COMMON: &[i64] = &[
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_readv,
    libc::SYS_writev,
    libc::SYS_pread64,
    libc::SYS_lseek,
    libc::SYS_close,
    libc::SYS_openat,
    libc::SYS_readlinkat,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_statx,
    libc::SYS_fstat,
    libc::SYS_newfstatat,
    libc::SYS_getdents64,
    libc::SYS_getcwd,
    libc::SYS_fcntl,
    libc::SYS_futex,
    libc::SYS_mmap,
    libc::SYS_munmap,
    libc::SYS_mprotect,
    libc::SYS_madvise,
    libc::SYS_mremap,
    libc::SYS_brk,
    libc::SYS_set_robust_list,
    libc::SYS_set_tid_address,
    libc::SYS_rseq,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_rt_sigtimedwait,
    libc::SYS_sigaltstack,
    libc::SYS_getpid,
    libc::SYS_getppid,
    libc::SYS_gettid,
    libc::SYS_getrandom,
    libc::SYS_getrusage,
    libc::SYS_getcpu,
    libc::SYS_sysinfo,
    libc::SYS_uname,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_ppoll,
    libc::SYS_eventfd2,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_socketpair,
    libc::SYS_sendto,
    libc::SYS_recvfrom,
    libc::SYS_clock_gettime,
    libc::SYS_clock_getres,
    libc::SYS_gettimeofday,
    libc::SYS_clock_nanosleep,
    libc::SYS_nanosleep,
    libc::SYS_restart_syscall,
];

const STORAGE: &[i64] = &[
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    libc::SYS_signalfd4,
    libc::SYS_mlock,
    libc::SYS_timerfd_create,
    libc::SYS_timerfd_settime,
    libc::SYS_setpriority,
    libc::SYS_membarrier,
    libc::SYS_flock,
    libc::SYS_statfs,
    libc::SYS_fstatfs,
    libc::SYS_mkdirat,
    libc::SYS_renameat,
    libc::SYS_renameat2,
    libc::SYS_unlinkat,
    libc::SYS_linkat,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
    libc::SYS_fadvise64,
    libc::SYS_copy_file_range,
];

const GATEWAY: &[i64] = &[
    libc::SYS_socket,
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_accept4,
    libc::SYS_getsockopt,
    libc::SYS_setsockopt,
    libc::SYS_getsockname,
    libc::SYS_getpeername,
    libc::SYS_shutdown,
    libc::SYS_sendmsg,
    libc::SYS_sendmmsg,
    libc::SYS_recvmsg,
    libc::SYS_pwrite64,
    libc::SYS_getpgid,
    libc::SYS_getuid,
    libc::SYS_geteuid,
];

/// Legacy system calls that newer architectures provide only in another form. The first list is for all daemons, and
/// the second for storaged.
#[cfg(target_arch = "x86_64")]
const LEGACY: [&[i64]; 2] = [
    &[
        libc::SYS_poll,
        libc::SYS_epoll_wait,
        libc::SYS_readlink,
        libc::SYS_open,
        libc::SYS_access,
        libc::SYS_stat,
        // `realpath` uses this up to glibc 2.32.
        libc::SYS_lstat,
    ],
    &[libc::SYS_mkdir, libc::SYS_rename, libc::SYS_unlink, libc::SYS_rmdir],
];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY: [&[i64]; 2] = [&[], &[]];

/// System calls that only a compromised daemon would make. They kill the process.
const FORBIDDEN: &[i64] = &[
    libc::SYS_execve,
    libc::SYS_execveat,
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    libc::SYS_bpf,
    libc::SYS_mount,
    libc::SYS_unshare,
    libc::SYS_setns,
];

/// Maps system calls to rules for their arguments. An empty list matches any arguments.
type Rules = BTreeMap<i64, Vec<SeccompRule>>;

fn argument(index: u8, op: SeccompCmpOp, value: u64) -> Result<SeccompRule, Box<dyn Error>> {
    let condition = SeccompCondition::new(index, SeccompCmpArgLen::Dword, op, value)?;
    Ok(SeccompRule::new(vec![condition])?)
}

fn one_of<const N: usize>(index: u8, values: [impl TryInto<u64>; N]) -> Result<Vec<SeccompRule>, Box<dyn Error>> {
    let values = values.into_iter().filter_map(|value| value.try_into().ok());
    values.map(|value| argument(index, SeccompCmpOp::Eq, value)).collect()
}

fn any_arguments(lists: &[&[i64]]) -> Rules {
    lists.concat().into_iter().map(|call| (call, Vec::new())).collect()
}

fn allowed(role: Role) -> Result<Rules, Box<dyn Error>> {
    let mut rules = match role {
        Role::Storage => any_arguments(&[COMMON, LEGACY[0], STORAGE, LEGACY[1]]),
        Role::Gateway => any_arguments(&[COMMON, LEGACY[0], GATEWAY]),
        _ => any_arguments(&[COMMON, LEGACY[0]]),
    };
    // BOX-2: Allow new threads but not new processes. A filter cannot inspect the flags of `clone3`, but glibc works
    // without that call.
    let thread = u64::try_from(libc::CLONE_THREAD)?;
    rules.extend([
        (libc::SYS_clone, vec![argument(0, SeccompCmpOp::MaskedEq(thread), thread)?]),
        (libc::SYS_tgkill, one_of(0, [std::process::id()])?),
        (libc::SYS_prlimit64, one_of(0, [0])?),
        (libc::SYS_prctl, one_of(0, [libc::PR_SET_NAME, libc::PR_GET_NAME, libc::PR_SET_VMA])?),
        (
            libc::SYS_ioctl,
            one_of(
                1,
                [libc::FIONBIO, libc::FIONREAD, libc::FIOCLEX, libc::TCGETS, libc::SIOCGIFINDEX, libc::SIOCGIFNAME],
            )?,
        ),
    ]);
    if role == Role::Storage {
        // A shard may pin only its own thread.
        rules.insert(libc::SYS_sched_setaffinity, one_of(0, [0])?);
    }
    Ok(rules)
}

fn program(rules: Rules, otherwise: SeccompAction, then: SeccompAction) -> Result<BpfProgram, Box<dyn Error>> {
    let arch = std::env::consts::ARCH.try_into()?;
    Ok(SeccompFilter::new(rules, otherwise, then, arch)?.try_into()?)
}

/// Returns whether this process can install a seccomp filter.
pub(super) fn has_seccomp() -> bool {
    let action = libc::SECCOMP_RET_KILL_PROCESS;
    // SAFETY: The call only reads `action`.
    unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_GET_ACTION_AVAIL, 0, &raw const action) == 0 }
}

/// Permanently restricts the system calls of all threads in this process. Does nothing if the kernel does not support
/// seccomp.
pub fn filter_syscalls(role: Role) -> Result<(), Box<dyn Error>> {
    if !has_seccomp() {
        return Ok(());
    }
    planted!(ConsensusdHasNetwork if role == Role::Consensus => let role = Role::Gateway);
    // BOX-2: Only gatewayd may call `socket`.
    let sockets: &[i64] = if role == Role::Gateway { &[] } else { &[libc::SYS_socket] };
    let forbidden = program(any_arguments(&[FORBIDDEN, sockets]), SeccompAction::Allow, SeccompAction::KillProcess)?;
    let mut allowed = allowed(role)?;
    // SEC-15: Return ENOSYS as an older kernel would, so that a newer C library falls back to an older system call.
    let unknown = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    apply_filter_all_threads(&forbidden)?;
    let mut otherwise = unknown.clone();
    let is_strict = std::env::var_os(STRICT).is_some();
    planted!(UnlistedCallKills => let is_strict = true);
    if is_strict {
        apply_filter_all_threads(&program(any_arguments(&[&[libc::SYS_clone3]]), SeccompAction::Allow, unknown)?)?;
        allowed.insert(libc::SYS_clone3, Vec::new());
        otherwise = SeccompAction::KillProcess;
    }
    Ok(apply_filter_all_threads(&program(allowed, otherwise, SeccompAction::Allow)?)?)
}
