//! Runs a real storaged process, with the test acting as its supervisor and as consensusd.

use mareedb_config::Config;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::storage::{FromStorage, ReplicaState, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::{Cell, Channel, Doorbell, ExtraFds, Gauge, Receiver, Role, Sender, StatusPageReader, Waiter};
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
const TIMEOUT: Duration = Duration::from_secs(60);

/// The state that storaged sends after a Hello.
pub struct Recovered {
    pub replicas: Vec<ReplicaState>,
    pub records: Vec<NodeRecord>,
}

pub struct Host {
    pub node: NodeInProcess,
    pub dir: tempfile::TempDir,
    pub status_page: StatusPageReader,
    sender: Sender,
    receiver: Receiver,
    doorbell: Doorbell,
    child: Option<Child>,
    /// Outstanding requests, by number.
    outstanding: BTreeMap<u64, StorageRequest>,
    next_request: u64,
    next_attachment: u64,
    /// Received responses, each with its request.
    pub responses: Vec<(u64, StorageRequest, StorageResponse)>,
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
            status_page: node.memory().status_page_reader(Role::Storage),
            sender: inheritance.sender(Role::Storage, Channel::Log(0)),
            receiver: inheritance.receiver(Role::Storage, Channel::Log(0)),
            doorbell: inheritance.doorbell(Waiter::Consensus),
            node,
            dir,
            child: None,
            outstanding: BTreeMap::new(),
            next_request: 1,
            next_attachment: 1,
            responses: Vec::new(),
            up: false,
            recovered: None,
        }
    }

    pub fn start(&mut self) {
        assert!(self.child.is_none());
        let plan = self.node.memory().plan(Role::Storage, &ExtraFds::default());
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
        let started = Instant::now();
        while self.status_page.get(Gauge::Ready) == 0 {
            self.check_alive();
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for storaged to become ready");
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
        self.wait_for_exit()
    }

    /// Waits for storaged to exit.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.as_mut().unwrap().try_wait().unwrap() {
                self.child = None;
                return status;
            }
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for storaged to exit");
            self.pump(true);
        }
    }

    pub fn exit_reason(&self) -> String {
        self.status_page.read(Cell::ExitReason).unwrap_or_default()
    }

    /// Processes incoming messages. If there are none and `wait` is set, waits briefly.
    pub fn pump(&mut self, wait: bool) {
        let mut received = false;
        while let Some((message, end)) = self.receiver.try_recv::<FromStorage>().unwrap() {
            received = true;
            self.receiver.release(end);
            match message {
                FromStorage::ChainsChanged(_) | FromStorage::PartitionsChanged => {}
                FromStorage::Up { .. } => {
                    self.up = true;
                    let resend: Vec<(u64, StorageRequest)> =
                        self.outstanding.iter().map(|(n, body)| (*n, body.clone())).collect();
                    for (request, body) in resend {
                        self.send(&ToStorage::Request { request, body });
                    }
                    self.sender.publish();
                }
                FromStorage::Recovered { attachment, replicas, records, .. } => {
                    self.recovered = Some((attachment, Recovered { replicas, records }))
                }
                FromStorage::Response { request, body } => {
                    if let Some(original) = self.outstanding.remove(&request) {
                        self.responses.push((request, original, body));
                    }
                }
            }
        }
        if !received && wait {
            let head = self.sender.head().unwrap();
            // The doorbell rings for new messages and for free ring space. The timeout covers a process that has
            // exited.
            if self.receiver.arm().unwrap() && self.sender.arm_progress(head).unwrap() {
                self.doorbell.wait(Some(Duration::from_millis(10)));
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
        let started = Instant::now();
        while !self.try_send(message) {
            self.sender.publish();
            self.check_alive();
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for ring space");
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
    pub fn try_request(&mut self, body: StorageRequest) -> bool {
        let request = self.next_request;
        let message = ToStorage::Request { request, body };
        let sent = self.try_send(&message);
        if let (true, ToStorage::Request { body, .. }) = (sent, message) {
            self.outstanding.insert(request, body);
            self.next_request += 1;
        }
        sent
    }

    /// Sends a request and waits for the response.
    pub fn request(&mut self, body: StorageRequest) -> StorageResponse {
        let request = self.next_request;
        let started = Instant::now();
        while !self.try_request(body.clone()) {
            self.publish();
            self.check_alive();
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for ring space");
            self.pump(true);
        }
        self.publish();
        loop {
            if let Some(at) = self.responses.iter().position(|(n, ..)| *n == request) {
                return self.responses.remove(at).2;
            }
            self.check_alive();
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for a response");
            self.pump(true);
        }
    }

    /// Waits until everything that was sent is acknowledged.
    pub fn settle(&mut self) {
        let started = Instant::now();
        self.publish();
        while self.unacknowledged() > 0 {
            self.check_alive();
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for an acknowledgement");
            self.pump(true);
        }
    }

    /// Sends Hello to a storaged that was started, and waits for its state.
    pub fn hello(&mut self) -> Recovered {
        let started = Instant::now();
        let wait = |host: &mut Host| {
            host.check_alive();
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for storaged to start");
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
