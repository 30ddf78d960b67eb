//! Runs a real storaged process, with the test acting as its supervisor and as consensusd.

use mareedb_config::Config;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, StorageAnswer, StorageRequest, ToStorage};
use mareedb_ipc::{Bell, BoardReader, Cell, Extras, Gauge, Lane, Receiver, Role, Sender, Waiter};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

/// Time without progress after which a test fails.
const STALL: Duration = Duration::from_secs(60);

/// The state that storaged sends after a Hello.
pub struct Recovered {
    pub replicas: Vec<ReplicaState>,
    pub records: Vec<NodeRecord>,
}

pub struct Host {
    pub node: NodeInProcess,
    pub dir: tempfile::TempDir,
    pub board: BoardReader,
    sender: Sender,
    receiver: Receiver,
    bell: Bell,
    child: Option<Child>,
    /// Outstanding requests, by number.
    open: BTreeMap<u64, StorageRequest>,
    next_request: u64,
    next_attachment: u64,
    /// Received responses, each with its request.
    pub answers: Vec<(u64, StorageRequest, StorageAnswer)>,
    up: bool,
    recovered: Option<(u64, Recovered)>,
}

impl Host {
    pub fn new() -> Host {
        Host::within(&std::env::temp_dir())
    }

    /// Creates a host whose data directory is a new subdirectory of `directory`.
    pub fn within(directory: &Path) -> Host {
        let dir = tempfile::tempdir_in(directory).unwrap();
        let mut config = Config::default();
        config.server.data_dir = dir.path().to_str().unwrap().to_owned();
        config.storage.segment_bytes = 1 << 20;
        config.storage.log_cache_bytes = 256 << 10;
        config.storage.unflushed_bytes_max = 256 << 10;
        let node = NodeInProcess::small(&serde_json::to_string(&config).unwrap());
        let mut inheritance = node.attach(Role::Consensus);
        Host {
            board: node.memory().read_board(Role::Storage),
            sender: inheritance.sender(Role::Storage, Lane::Log(0)),
            receiver: inheritance.receiver(Role::Storage, Lane::Log(0)),
            bell: inheritance.bell(Waiter::Consensus),
            node,
            dir,
            child: None,
            open: BTreeMap::new(),
            next_request: 1,
            next_attachment: 1,
            answers: Vec::new(),
            up: false,
            recovered: None,
        }
    }

    pub fn start(&mut self) {
        assert!(self.child.is_none());
        let plan = self.node.memory().plan(Role::Storage, &Extras::default());
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.env(plan.env.0, plan.env.1);
        let fds = plan.fds;
        // SAFETY: between fork and exec, the closure only makes system calls and does not allocate. The descriptors are
        // open in the child.
        unsafe {
            command.pre_exec(move || {
                nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
                for fd in &fds {
                    let fd = BorrowedFd::borrow_raw(*fd);
                    fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty()))?;
                }
                Ok(())
            });
        }
        self.up = false;
        self.child = Some(command.spawn().unwrap());
    }

    /// Waits until the status page shows that storaged is ready.
    pub fn await_ready(&mut self) {
        let begin = Instant::now();
        while self.board.get(Gauge::Ready) == 0 {
            self.check_alive();
            assert!(begin.elapsed() < STALL, "timed out waiting for storaged to become ready");
            self.pump(true);
        }
    }

    /// Kills storaged with SIGKILL.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        let status = child.wait().unwrap();
        assert_eq!(status.signal(), Some(9), "storaged exited unexpectedly: {status}, {}", self.exit_reason());
    }

    /// Sends SIGTERM and waits for storaged to exit.
    pub fn stop(&mut self) -> ExitStatus {
        let child = self.child.as_mut().unwrap();
        kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
        self.ended()
    }

    /// Waits for storaged to exit.
    pub fn ended(&mut self) -> ExitStatus {
        let begin = Instant::now();
        loop {
            if let Some(status) = self.child.as_mut().unwrap().try_wait().unwrap() {
                self.child = None;
                return status;
            }
            assert!(begin.elapsed() < STALL, "timed out waiting for storaged to exit");
            self.pump(true);
        }
    }

    pub fn exit_reason(&self) -> String {
        self.board.read(Cell::ExitReason).unwrap_or_default()
    }

    /// Processes incoming messages. If there are none and `wait` is set, waits briefly.
    pub fn pump(&mut self, wait: bool) {
        let mut some = false;
        while let Some((message, end)) = self.receiver.try_recv::<FromStorage>().unwrap() {
            some = true;
            self.receiver.release(end);
            match message {
                FromStorage::ChainNews(_) | FromStorage::PartitionNews => {}
                FromStorage::Up { .. } => {
                    self.up = true;
                    let again: Vec<(u64, StorageRequest)> =
                        self.open.iter().map(|(n, body)| (*n, body.clone())).collect();
                    for (request, body) in again {
                        self.send(&ToStorage::Request { request, body });
                    }
                    self.sender.publish();
                }
                FromStorage::Recovered { attachment, replicas, records, .. } => {
                    self.recovered = Some((attachment, Recovered { replicas, records }))
                }
                FromStorage::Answer { request, body } => {
                    if let Some(asked) = self.open.remove(&request) {
                        self.answers.push((request, asked, body));
                    }
                }
            }
        }
        if !some && wait {
            let head = self.sender.head().unwrap();
            // The doorbell rings for new messages and for free ring space. The timeout covers a process that has
            // exited.
            if self.receiver.arm().unwrap() && self.sender.arm_progress(head).unwrap() {
                self.bell.wait(Some(Duration::from_millis(10)));
            }
        }
    }

    fn check_alive(&mut self) {
        if let Some(child) = &mut self.child
            && let Some(status) = child.try_wait().unwrap()
        {
            panic!("storaged exited unexpectedly: {status}, {}", self.exit_reason());
        }
    }

    /// Sends a message without publishing it. Returns `false` if the ring is full.
    pub fn try_send(&mut self, message: &ToStorage) -> bool {
        self.sender.try_send(message).unwrap().is_some()
    }

    /// Sends a message without publishing it, waiting for ring space if necessary.
    pub fn send(&mut self, message: &ToStorage) {
        let begin = Instant::now();
        while !self.try_send(message) {
            self.sender.publish();
            self.check_alive();
            assert!(begin.elapsed() < STALL, "timed out waiting for ring space");
            self.pump(true);
        }
    }

    pub fn publish(&mut self) {
        self.sender.publish();
    }

    /// Returns the number of unacknowledged bytes in the ring.
    pub fn unacknowledged(&mut self) -> u64 {
        self.sender.used().unwrap()
    }

    /// Sends a request whose response will be added to `responses`. Returns `false` if the ring is full.
    pub fn try_ask(&mut self, body: StorageRequest) -> bool {
        let request = self.next_request;
        let message = ToStorage::Request { request, body };
        let sent = self.try_send(&message);
        if let (true, ToStorage::Request { body, .. }) = (sent, message) {
            self.open.insert(request, body);
            self.next_request += 1;
        }
        sent
    }

    /// Sends a request and waits for the response.
    pub fn ask(&mut self, body: StorageRequest) -> StorageAnswer {
        let request = self.next_request;
        let begin = Instant::now();
        while !self.try_ask(body.clone()) {
            self.publish();
            self.check_alive();
            assert!(begin.elapsed() < STALL, "timed out waiting for ring space");
            self.pump(true);
        }
        self.publish();
        loop {
            if let Some(at) = self.answers.iter().position(|(n, ..)| *n == request) {
                return self.answers.remove(at).2;
            }
            self.check_alive();
            assert!(begin.elapsed() < STALL, "timed out waiting for a response");
            self.pump(true);
        }
    }

    /// Waits until everything that was sent is acknowledged.
    pub fn settle(&mut self) {
        let begin = Instant::now();
        self.publish();
        while self.unacknowledged() > 0 {
            self.check_alive();
            assert!(begin.elapsed() < STALL, "timed out waiting for an acknowledgement");
            self.pump(true);
        }
    }

    /// Sends Hello to a storaged that was started, and waits for its state.
    pub fn hello(&mut self) -> Recovered {
        let begin = Instant::now();
        let wait = |host: &mut Host| {
            host.check_alive();
            assert!(begin.elapsed() < STALL, "timed out waiting for storaged to start");
            host.pump(true);
        };
        while !self.up {
            wait(self);
        }
        let attachment = self.next_attachment;
        self.next_attachment += 1;
        self.send(&ToStorage::Hello { attachment, number: 0 });
        self.publish();
        loop {
            match self.recovered.take() {
                Some((of, state)) if of == attachment => return state,
                _ => wait(self),
            }
        }
    }

    /// Returns the segment paths in ascending order.
    pub fn segments(&self) -> Vec<PathBuf> {
        let dir = self.dir.path().join("log/shard-0");
        let mut paths: Vec<PathBuf> = std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| {
                let name = path.file_name().unwrap().to_str().unwrap();
                name.starts_with("segment-")
            })
            .collect();
        paths.sort();
        paths
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _gone_already = child.kill();
            let _reaped_already = child.wait();
        }
    }
}
