//! Tests the sandboxes from the inside, using ptrace to make the real daemons issue the system calls that an intruder
//! would.

use super::*;
use crate::support::{healthy, test_cluster};
use libc::{
    EACCES, ENOSYS, SYS_connect, SYS_execve, SYS_io_uring_enter, SYS_io_uring_setup, SYS_mmap, SYS_openat, SYS_socket,
};
use mareedb_testbed::cluster::DAEMONS;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// A daemon's main thread, stopped under ptrace. The thread resumes on drop.
struct Tracee {
    pid: Pid,
    memory: File,
    saved_registers: libc::user_regs_struct,
    /// The address of a `syscall` instruction.
    gadget: u64,
    /// The upper end of the unused part of the thread's stack.
    free: u64,
}

fn ptrace<T>(request: u32, pid: Pid, data: *mut T) -> bool {
    // SAFETY: each request used here either takes no data or takes a register set, in which case `data` points to one.
    unsafe { libc::ptrace(request, pid.as_raw(), 0, data) == 0 }
}

const NO_DATA: *mut () = std::ptr::null_mut();

impl Tracee {
    fn attach(node: &Node, daemon: &str) -> Tracee {
        let pid = Pid::from_raw(node.daemon_pid(daemon).unwrap().cast_signed());
        assert!(ptrace(libc::PTRACE_ATTACH, pid, NO_DATA));
        waitpid(pid, Some(WaitPidFlag::__WALL)).unwrap();
        // SAFETY: the struct contains only integers, so all zeroes is a valid value.
        let mut saved_registers: libc::user_regs_struct = unsafe { std::mem::zeroed() };
        assert!(ptrace(libc::PTRACE_GETREGS, pid, &raw mut saved_registers));
        let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).unwrap();
        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
        let (vdso, _) = maps.lines().find(|line| line.ends_with("[vdso]")).unwrap().split_once('-').unwrap();
        let (vdso, mut code) = (u64::from_str_radix(vdso, 16).unwrap(), [0; 8192]);
        let _ = memory.read_at(&mut code, vdso).unwrap();
        let gadget = vdso + code.windows(2).position(|it| it == [0x0f, 0x05]).unwrap() as u64;
        Tracee { pid, memory, saved_registers, gadget, free: (saved_registers.rsp - 1024) & !7 }
    }

    /// Copies `bytes` and a terminating NUL onto the daemon's stack, and returns their address.
    fn push_bytes(&mut self, bytes: &[u8]) -> i64 {
        self.free -= (bytes.len() as u64 + 8) & !7;
        self.memory.write_all_at(&[bytes, &[0]].concat(), self.free).unwrap();
        self.free.cast_signed()
    }

    fn read_i32(&self, address: i64) -> i64 {
        let mut bytes = [0; 4];
        self.memory.read_exact_at(&mut bytes, address.cast_unsigned()).unwrap();
        i32::from_le_bytes(bytes).into()
    }

    /// Executes a system call in the daemon, and returns its result or negated errno. Returns `None` if seccomp killed
    /// the daemon.
    fn syscall(&self, number: i64, arguments: &[i64]) -> Option<i64> {
        let [rdi, rsi, rdx, r10, r8, r9] =
            std::array::from_fn(|index| arguments.get(index).copied().unwrap_or(0).cast_unsigned());
        let mut registers = libc::user_regs_struct {
            rip: self.gadget,
            rax: number.cast_unsigned(),
            orig_rax: u64::MAX,
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..self.saved_registers
        };
        assert!(
            ptrace(libc::PTRACE_SETREGS, self.pid, &raw mut registers)
                && ptrace(libc::PTRACE_SINGLESTEP, self.pid, NO_DATA)
        );
        match waitpid(self.pid, Some(WaitPidFlag::__WALL)).unwrap() {
            WaitStatus::Stopped(_, Signal::SIGTRAP) => {
                ptrace(libc::PTRACE_GETREGS, self.pid, &raw mut registers).then(|| registers.rax.cast_signed())
            }
            WaitStatus::Signaled(_, Signal::SIGSYS, _) => None,
            other => panic!("{other:?}"),
        }
    }

    fn open(&mut self, path: &Path, flags: i32) -> i64 {
        let path = self.push_bytes(path.as_os_str().as_bytes());
        self.syscall(SYS_openat, &[libc::AT_FDCWD.into(), path, flags.into(), 0o600]).unwrap()
    }

    /// Executes one operation in a new io_uring, where seccomp does not see it, and returns the result. Returns `None`
    /// if io_uring is unavailable.
    fn io_uring_op(&mut self, operation: u8, fd: i64, offset: i64, address: i64) -> Option<i64> {
        let params = self.push_bytes(&[0; 120]);
        let ring = self.syscall(SYS_io_uring_setup, &[1, params]).filter(|ring| *ring >= 0)?;
        let map = |offset| self.syscall(SYS_mmap, &[0, 4096, 3, libc::MAP_SHARED.into(), ring, offset]).unwrap();
        let (rings, entries) = (map(0), map(0x1000_0000));
        let entry = [i64::from(operation) | fd << 32, offset, address].map(i64::to_le_bytes);
        self.memory.write_all_at(entry.as_flattened(), entries.cast_unsigned()).unwrap();
        // Offsets 44 and 100 are `sq_off.tail` and `cq_off.cqes` in `io_uring_params`.
        self.memory.write_all_at(&[1], (rings + self.read_i32(params + 44)).cast_unsigned()).unwrap();
        assert_eq!(self.syscall(SYS_io_uring_enter, &[ring, 1, 1, 1]), Some(1));
        Some(self.read_i32(rings + self.read_i32(params + 100) + 8))
    }
}

impl Drop for Tracee {
    fn drop(&mut self) {
        // Ignore failures, because the daemon may have been killed.
        ptrace(libc::PTRACE_SETREGS, self.pid, &raw mut self.saved_registers);
        ptrace(libc::PTRACE_DETACH, self.pid, NO_DATA);
    }
}

fn errno(number: i32) -> i64 {
    -i64::from(number)
}

/// Starts a single-node cluster. Also returns the kernel's Landlock version.
async fn one_node(is_sandboxed: bool) -> (TestCluster, u64) {
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("server", &format!("sandbox = {is_sandboxed}")).unwrap();
    let testbed = healthy(testbed).await;
    let status = testbed.cluster.nodes[0].get_json("/v1/node").await.unwrap();
    (testbed, status["security"]["landlock"].as_u64().unwrap())
}

/// As a control, the test also checks that every path can be opened without a sandbox.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn box_1_each_daemon_opens_only_its_own_files() {
    for is_sandboxed in [true, false] {
        let (testbed, landlock) = one_node(is_sandboxed).await;
        if landlock == 0 {
            return eprintln!("SKIPPED: this kernel has no Landlock");
        }
        let node = &testbed.cluster.nodes[0];
        for daemon in DAEMONS {
            let memory = format!("/proc/{}/mem", node.pid().unwrap());
            let mut tracee = Tracee::attach(node, daemon);
            for (path, flags, is_own) in [
                (node.data.clone(), libc::O_RDONLY, daemon == "storaged"),
                (node.data.join(daemon), libc::O_WRONLY | libc::O_CREAT, daemon == "storaged"),
                (node.config.clone(), libc::O_WRONLY, false),
                (node.config.clone(), libc::O_RDONLY, false),
                (memory.into(), libc::O_RDONLY, false),
            ] {
                assert_eq!(
                    tracee.open(&path, flags).min(0),
                    if is_own || !is_sandboxed { 0 } else { errno(EACCES) },
                    "{daemon}: {}",
                    path.display()
                );
            }
            let status = fs::read_to_string(format!("/proc/{}/status", tracee.pid)).unwrap();
            assert!(!is_sandboxed || status.contains("NoNewPrivs:\t1"), "{status}");
            assert!(!is_sandboxed || daemon == "storaged" || status.contains("CapPrm:\t0000000000000000"), "{status}");
        }
    }
}

/// SEC-15
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn box_2_no_daemon_starts_a_program_and_only_gatewayd_has_the_network() {
    let (testbed, landlock) = one_node(true).await;
    let node = &testbed.cluster.nodes[0];
    let tcp = [libc::AF_INET.into(), libc::SOCK_STREAM.into()];
    let own_port = [&2_u16.to_ne_bytes()[..], &node.rest().port().to_be_bytes(), &node.host.octets(), &[0; 8]].concat();
    let mut tracee = Tracee::attach(node, "storaged");
    // IORING_OP_SOCKET, IORING_OP_CONNECT
    if let Some(socket) = tracee.io_uring_op(45, tcp[0], tcp[1], 0).filter(|socket| *socket >= 0 && landlock >= 4) {
        let address = tracee.push_bytes(&own_port);
        assert_eq!(tracee.io_uring_op(16, socket, 16, address), Some(errno(EACCES)));
    }
    drop(tracee);
    for daemon in DAEMONS {
        if std::env::var_os("MAREEDB_SANDBOX_STRICT").is_none() {
            let tracee = Tracee::attach(node, daemon);
            for call in [libc::SYS_times, libc::SYS_fork, libc::SYS_clone, libc::SYS_clone3, libc::SYS_kill] {
                assert_eq!(tracee.syscall(call, &[]), Some(errno(ENOSYS)), "{daemon}: call {call}");
            }
        }
        // Older C libraries call `lstat`, so it must be allowed.
        let lstat = Tracee::attach(node, daemon).syscall(libc::SYS_lstat, &[0, 0]);
        assert_eq!(lstat, Some(errno(libc::EFAULT)), "{daemon}");
        run_as_root(node, "put it serves");
        for call in [SYS_execve, SYS_socket] {
            let mut tracee = Tracee::attach(node, daemon);
            let (pid, program) = (tracee.pid.as_raw().cast_unsigned(), [tracee.push_bytes(b"/bin/true"), 0]);
            let result = tracee.syscall(call, if call == SYS_socket { &tcp } else { &program });
            drop(tracee);
            assert_eq!(result.is_some(), (daemon, call) == ("gatewayd", SYS_socket), "{daemon}: call {call}");
            if result.is_none() {
                node.await_restart(daemon, pid, TIMEOUT).await.unwrap();
                run_as_root(node, "put it serves");
            }
        }
    }
    assert_eq!(run_as_root(node, "node status").matches("SIGSYS").count(), 3);
}

/// The sandbox is disabled to simulate a kernel on which storaged can connect to the admin socket through io_uring.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn box_3_admin_socket_rejects_daemons() {
    let (testbed, _) = one_node(false).await;
    let node = &testbed.cluster.nodes[0];
    let (socket, request) = (node.data.join("admin.sock"), b"GET /v1/auth HTTP/1.0\r\n\r\n");
    let mut curl = Command::new("curl");
    assert_eq!(
        run(curl.args(["-sSf", "--noproxy", "*", "http://localhost/v1/auth", "--unix-socket"]).arg(&socket), "").0,
        0
    );
    let mut tracee = Tracee::attach(node, "storaged");
    let address = [&1_u16.to_ne_bytes()[..], socket.as_os_str().as_bytes()].concat();
    let (length, address, text) =
        (i64::try_from(address.len()).unwrap(), tracee.push_bytes(&address), tracee.push_bytes(request));
    let fd = tracee.syscall(SYS_socket, &[libc::AF_UNIX.into(), libc::SOCK_STREAM.into()]).unwrap();
    assert_eq!(tracee.syscall(SYS_connect, &[fd, address, length]), Some(0));
    tracee.syscall(libc::SYS_sendto, &[fd, text, i64::try_from(request.len()).unwrap(), libc::MSG_NOSIGNAL.into()]);
    assert!(tracee.syscall(libc::SYS_read, &[fd, text, 8]).unwrap() <= 0);
}
