//! Tests the sandboxes from the inside, using ptrace to make the real daemons issue the system calls that an intruder
//! would.

use super::*;
use crate::support::{bed, healthy};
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
struct Inside {
    pid: Pid,
    memory: File,
    before: libc::user_regs_struct,
    /// The address of a `syscall` instruction.
    gadget: u64,
    /// The upper end of the unused part of the thread's stack.
    free: u64,
}

fn ptrace<T>(request: u32, pid: Pid, data: *mut T) -> bool {
    // SAFETY: each request used here either takes no data or takes a register set, in which case `data` points to one.
    unsafe { libc::ptrace(request, pid.as_raw(), 0, data) == 0 }
}

const NOTHING: *mut () = std::ptr::null_mut();

impl Inside {
    fn enter(node: &Node, daemon: &str) -> Inside {
        let pid = Pid::from_raw(node.daemon_pid(daemon).unwrap().cast_signed());
        assert!(ptrace(libc::PTRACE_ATTACH, pid, NOTHING));
        waitpid(pid, Some(WaitPidFlag::__WALL)).unwrap();
        // SAFETY: the struct contains only integers, so all zeroes is a valid value.
        let mut before: libc::user_regs_struct = unsafe { std::mem::zeroed() };
        assert!(ptrace(libc::PTRACE_GETREGS, pid, &raw mut before));
        let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).unwrap();
        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
        let (vdso, _) = maps.lines().find(|line| line.ends_with("[vdso]")).unwrap().split_once('-').unwrap();
        let (vdso, mut code) = (u64::from_str_radix(vdso, 16).unwrap(), [0; 8192]);
        let _ = memory.read_at(&mut code, vdso).unwrap();
        let gadget = vdso + code.windows(2).position(|it| it == [0x0f, 0x05]).unwrap() as u64;
        Inside { pid, memory, before, gadget, free: (before.rsp - 1024) & !7 }
    }

    /// Copies `bytes` and a terminating NUL onto the daemon's stack, and returns their address.
    fn put(&mut self, bytes: &[u8]) -> i64 {
        self.free -= (bytes.len() as u64 + 8) & !7;
        self.memory.write_all_at(&[bytes, &[0]].concat(), self.free).unwrap();
        self.free.cast_signed()
    }

    fn word(&self, at: i64) -> i64 {
        let mut bytes = [0; 4];
        self.memory.read_exact_at(&mut bytes, at.cast_unsigned()).unwrap();
        i32::from_le_bytes(bytes).into()
    }

    /// Executes a system call in the daemon, and returns its result or negated errno. Returns `None` if seccomp killed
    /// the daemon.
    fn call(&self, number: i64, arguments: &[i64]) -> Option<i64> {
        let [rdi, rsi, rdx, r10, r8, r9] =
            std::array::from_fn(|at| arguments.get(at).copied().unwrap_or(0).cast_unsigned());
        let mut now = libc::user_regs_struct {
            rip: self.gadget,
            rax: number.cast_unsigned(),
            orig_rax: u64::MAX,
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..self.before
        };
        assert!(
            ptrace(libc::PTRACE_SETREGS, self.pid, &raw mut now) && ptrace(libc::PTRACE_SINGLESTEP, self.pid, NOTHING)
        );
        match waitpid(self.pid, Some(WaitPidFlag::__WALL)).unwrap() {
            WaitStatus::Stopped(_, Signal::SIGTRAP) => {
                ptrace(libc::PTRACE_GETREGS, self.pid, &raw mut now).then(|| now.rax.cast_signed())
            }
            WaitStatus::Signaled(_, Signal::SIGSYS, _) => None,
            other => panic!("{other:?}"),
        }
    }

    fn open(&mut self, path: &Path, flags: i32) -> i64 {
        let path = self.put(path.as_os_str().as_bytes());
        self.call(SYS_openat, &[libc::AT_FDCWD.into(), path, flags.into(), 0o600]).unwrap()
    }

    /// Executes one operation in a new io_uring, where seccomp does not see it, and returns the result. Returns `None`
    /// if io_uring is unavailable.
    fn by_ring(&mut self, operation: u8, fd: i64, offset: i64, address: i64) -> Option<i64> {
        let params = self.put(&[0; 120]);
        let ring = self.call(SYS_io_uring_setup, &[1, params]).filter(|ring| *ring >= 0)?;
        let map = |offset| self.call(SYS_mmap, &[0, 4096, 3, libc::MAP_SHARED.into(), ring, offset]).unwrap();
        let (rings, entries) = (map(0), map(0x1000_0000));
        let entry = [i64::from(operation) | fd << 32, offset, address].map(i64::to_le_bytes);
        self.memory.write_all_at(entry.as_flattened(), entries.cast_unsigned()).unwrap();
        // Offsets 44 and 100 are `sq_off.tail` and `cq_off.cqes` in `io_uring_params`.
        self.memory.write_all_at(&[1], (rings + self.word(params + 44)).cast_unsigned()).unwrap();
        assert_eq!(self.call(SYS_io_uring_enter, &[ring, 1, 1, 1]), Some(1));
        Some(self.word(rings + self.word(params + 100) + 8))
    }
}

impl Drop for Inside {
    fn drop(&mut self) {
        // Ignore failures, because the daemon may have been killed.
        ptrace(libc::PTRACE_SETREGS, self.pid, &raw mut self.before);
        ptrace(libc::PTRACE_DETACH, self.pid, NOTHING);
    }
}

fn errno(number: i32) -> i64 {
    -i64::from(number)
}

/// Starts a single-node cluster. Also returns the kernel's Landlock version.
async fn one_node(is_boxed: bool) -> (Bed, u64) {
    let bed = bed(1, "");
    bed.cluster.nodes[0].add_setting("server", &format!("sandbox = {is_boxed}")).unwrap();
    let bed = healthy(bed).await;
    let status = bed.cluster.nodes[0].get_json("/v1/node").await.unwrap();
    (bed, status["security"]["landlock"].as_u64().unwrap())
}

/// As a control, the test also checks that every path can be opened without a sandbox.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn box_1_each_daemon_opens_only_its_own_files() {
    for is_boxed in [true, false] {
        let (bed, landlock) = one_node(is_boxed).await;
        if landlock == 0 {
            return eprintln!("SKIPPED: this kernel has no Landlock");
        }
        let node = &bed.cluster.nodes[0];
        for daemon in DAEMONS {
            let memory = format!("/proc/{}/mem", node.pid().unwrap());
            let mut inside = Inside::enter(node, daemon);
            for (path, flags, is_own) in [
                (node.data.clone(), libc::O_RDONLY, daemon == "storaged"),
                (node.data.join(daemon), libc::O_WRONLY | libc::O_CREAT, daemon == "storaged"),
                (node.config.clone(), libc::O_WRONLY, false),
                (node.config.clone(), libc::O_RDONLY, false),
                (memory.into(), libc::O_RDONLY, false),
            ] {
                assert_eq!(
                    inside.open(&path, flags).min(0),
                    if is_own || !is_boxed { 0 } else { errno(EACCES) },
                    "{daemon}: {}",
                    path.display()
                );
            }
            let status = fs::read_to_string(format!("/proc/{}/status", inside.pid)).unwrap();
            assert!(!is_boxed || status.contains("NoNewPrivs:\t1"), "{status}");
            assert!(!is_boxed || daemon == "storaged" || status.contains("CapPrm:\t0000000000000000"), "{status}");
        }
    }
}

/// SEC-15
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn box_2_no_daemon_starts_a_program_and_only_gatewayd_has_the_network() {
    let (bed, landlock) = one_node(true).await;
    let node = &bed.cluster.nodes[0];
    let tcp = [libc::AF_INET.into(), libc::SOCK_STREAM.into()];
    let own_port = [&2_u16.to_ne_bytes()[..], &node.rest().port().to_be_bytes(), &node.host.octets(), &[0; 8]].concat();
    let mut inside = Inside::enter(node, "storaged");
    // IORING_OP_SOCKET, IORING_OP_CONNECT
    if let Some(socket) = inside.by_ring(45, tcp[0], tcp[1], 0).filter(|socket| *socket >= 0 && landlock >= 4) {
        let address = inside.put(&own_port);
        assert_eq!(inside.by_ring(16, socket, 16, address), Some(errno(EACCES)));
    }
    drop(inside);
    for daemon in DAEMONS {
        if std::env::var_os("MAREEDB_SANDBOX_STRICT").is_none() {
            let inside = Inside::enter(node, daemon);
            for call in [libc::SYS_times, libc::SYS_fork, libc::SYS_clone, libc::SYS_clone3, libc::SYS_kill] {
                assert_eq!(inside.call(call, &[]), Some(errno(ENOSYS)), "{daemon}: call {call}");
            }
        }
        // Older C libraries call `lstat`, so it must be allowed.
        let lstat = Inside::enter(node, daemon).call(libc::SYS_lstat, &[0, 0]);
        assert_eq!(lstat, Some(errno(libc::EFAULT)), "{daemon}");
        root(node, "put it serves");
        for call in [SYS_execve, SYS_socket] {
            let mut inside = Inside::enter(node, daemon);
            let (pid, program) = (inside.pid.as_raw().cast_unsigned(), [inside.put(b"/bin/true"), 0]);
            let result = inside.call(call, if call == SYS_socket { &tcp } else { &program });
            drop(inside);
            assert_eq!(result.is_some(), (daemon, call) == ("gatewayd", SYS_socket), "{daemon}: call {call}");
            if result.is_none() {
                node.await_restart(daemon, pid, PATIENCE).await.unwrap();
                root(node, "put it serves");
            }
        }
    }
    assert_eq!(root(node, "node status").matches("SIGSYS").count(), 3);
}

/// The sandbox is disabled to simulate a kernel on which storaged can connect to the admin socket through io_uring.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn box_3_a_daemon_is_no_admin_at_the_socket() {
    let (bed, _) = one_node(false).await;
    let node = &bed.cluster.nodes[0];
    let (socket, request) = (node.data.join("admin.sock"), b"GET /v1/auth HTTP/1.0\r\n\r\n");
    let mut curl = Command::new("curl");
    assert_eq!(
        run(curl.args(["-sSf", "--noproxy", "*", "http://localhost/v1/auth", "--unix-socket"]).arg(&socket), "").0,
        0
    );
    let mut inside = Inside::enter(node, "storaged");
    let address = [&1_u16.to_ne_bytes()[..], socket.as_os_str().as_bytes()].concat();
    let (length, address, text) = (i64::try_from(address.len()).unwrap(), inside.put(&address), inside.put(request));
    let fd = inside.call(SYS_socket, &[libc::AF_UNIX.into(), libc::SOCK_STREAM.into()]).unwrap();
    assert_eq!(inside.call(SYS_connect, &[fd, address, length]), Some(0));
    inside.call(libc::SYS_sendto, &[fd, text, i64::try_from(request.len()).unwrap(), libc::MSG_NOSIGNAL.into()]);
    assert!(inside.call(libc::SYS_read, &[fd, text, 8]).unwrap() <= 0);
}
