//! Tests of a whole node: real processes with real daemons.

use mareedb_ipc::wire::RandomId;
use mareedb_ipc::{Cell, ExitCode, ExtraFds, NodeMemory, NodeStatus, RingSizes, Role, Topology};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{BufRead, BufReader};
use std::os::fd::BorrowedFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// The daemon names in alphabetical order.
const DAEMONS: [&str; 3] = ["consensusd", "gatewayd", "storaged"];

struct Node {
    dir: tempfile::TempDir,
    supervisor: Child,
    lines: Receiver<String>,
}

impl Node {
    fn start() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let node_config = config_path(&dir);
        write_config(&dir, "info");
        let mut supervisor = Command::new(env!("CARGO_BIN_EXE_maree-db-server"))
            .arg("--config")
            .arg(node_config)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stderr = BufReader::new(supervisor.stderr.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in stderr.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Node { dir, supervisor, lines }
    }

    /// Waits for the next log line that contains all of `parts`, and returns it.
    fn line(&self, parts: &[&str]) -> String {
        let mut seen = Vec::new();
        loop {
            match self.lines.recv_timeout(Duration::from_secs(30)) {
                Ok(line) if parts.iter().all(|part| line.contains(part)) => return line,
                Ok(line) => seen.push(line),
                Err(error) => panic!("{error}: no {parts:?} in\n{}", seen.join("\n")),
            }
        }
    }

    /// Returns the pid of the supervisor's child whose process name is `name`, if any.
    fn child(&self, name: &str) -> Option<u32> {
        let pid = self.supervisor.id();
        let path = format!("/proc/{pid}/task/{pid}/children");
        std::fs::read_to_string(path)
            .unwrap_or_default()
            .split_whitespace()
            .filter_map(|child| child.parse().ok())
            .find(|child: &u32| comm(*child).as_deref() == Some(name))
    }

    fn signal(&self, signal: Signal) {
        send(self.supervisor.id(), signal);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.supervisor.kill();
        let _ = self.supervisor.wait();
    }
}

fn config_path(dir: &tempfile::TempDir) -> PathBuf {
    dir.path().join("maree-db.toml")
}

fn write_config(dir: &tempfile::TempDir, level: &str) {
    let data = dir.path().join("data");
    let text = format!(
        "[server]\ndata_dir = {data:?}\nlisten_addr = \"127.0.0.1\"\nrest_port = 0\nhang_limit_ms = 20000\n\
         [cluster]\nconsensus_port = 0\n[log]\nlevel = \"{level}\"\n"
    );
    std::fs::write(config_path(dir), text).unwrap();
}

fn comm(pid: u32) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(text.trim_end().to_owned())
}

fn send(pid: u32, signal: Signal) {
    kill(Pid::from_raw(i32::try_from(pid).unwrap()), signal).unwrap();
}

#[test]
fn daemons_are_named_children_that_restart_reload_and_stop() {
    let mut node = Node::start();
    node.line(&["supervisor[", "the node is serving"]);
    for name in DAEMONS {
        let pid = node.child(name).expect("the daemon should be a direct child with its own name");
        send(pid, Signal::SIGKILL);
        node.line(&["supervisor[", &format!("{name} ended: signal 9 (SIGKILL)")]);
        let started = node.line(&["supervisor[", &format!("started {name}"), "restarts=1"]);
        assert!(!started.contains(&format!("child_pid={pid} ")), "{started}");
        node.line(&["supervisor[", "the node is serving again"]);
    }
    write_config(&node.dir, "debug");
    node.signal(Signal::SIGHUP);
    node.line(&["supervisor[", "reloaded", "debug"]);
    let mut lines: Vec<String> = DAEMONS.iter().map(|_| node.line(&["log.level is \"debug\""])).collect();
    lines.sort();
    for (line, name) in lines.iter().zip(DAEMONS) {
        assert!(line.starts_with(name), "{lines:?}");
    }
    // Reloading an invalid file changes nothing.
    write_config(&node.dir, "loud=very");
    node.signal(Signal::SIGHUP);
    node.line(&["supervisor[", "reload rejected", "loud=very"]);
    node.signal(Signal::SIGTERM);
    for name in ["gatewayd", "consensusd", "storaged"] {
        node.line(&["supervisor[", &format!("{name} stopped")]);
    }
    assert_eq!(node.supervisor.wait().unwrap().code(), Some(0));
}

/// SUP-2: exec clears the parent-death signal if the executable has capabilities, and the supervisor may exit before
/// the daemon sets the signal again.
#[test]
fn sup_2_an_orphaned_daemon_exits_at_startup() {
    let topology = Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(1 << 16) };
    let start = RandomId::generate();
    let memory = NodeMemory::create(topology, "{}", start).unwrap();
    let exit_code_with = |supervisor| {
        let node = NodeStatus {
            start,
            pid: supervisor,
            started_unix_ms: 0,
            version: String::new(),
            without_io_uring: None,
            sandbox: Default::default(),
            is_encrypted: false,
        };
        memory.status_page().put(Cell::Node, &node);
        let plan = memory.plan(Role::Gateway, &ExtraFds::default());
        let mut daemon = Command::new(env!("CARGO_BIN_EXE_maree-db-server"));
        daemon.env(plan.env.0, plan.env.1);
        // SAFETY: the closure makes only system calls between fork and exec, on descriptors that `memory` keeps open.
        unsafe {
            daemon.pre_exec(move || {
                for fd in &plan.fds {
                    let fd = BorrowedFd::borrow_raw(*fd);
                    fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty()))?;
                }
                Ok(())
            });
        }
        daemon.output().unwrap().status.code()
    };
    let code = |exit: ExitCode| Some(i32::from(exit.code()));
    // With a live supervisor, the daemon continues until it finds that its listening sockets are missing.
    assert_eq!(exit_code_with(std::process::id()), code(ExitCode::Internal));
    assert_eq!(exit_code_with(std::process::id() + 1), code(ExitCode::Failed));
}
