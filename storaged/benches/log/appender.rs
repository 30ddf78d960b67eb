//! Runs storaged in a child process and appends to its log as consensusd does.

use crate::report::{Measurement, percentile};
use bytes::Bytes;
use mareedb_config::Config;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::storage::ToStorage;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, ReplicaId};
use mareedb_ipc::{
    Channel, Doorbell, ExtraFds, Gauge, Receiver, RingSizes, Role, Sender, StatusPageReader, Topology, Waiter,
};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// Warm-up time before a run starts measuring.
const WARM_UP: Duration = Duration::from_millis(100);
/// Size of the appended entries above which the log is truncated. Segments are then recycled, as on a long-running
/// node, instead of being created during the measurement.
const RETAINED_BYTES_MAX: usize = 4 << 20;
/// Interval at which storaged publishes its latencies.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);

pub struct Appender {
    _node: NodeInProcess,
    child: Child,
    sender: Sender,
    receiver: Receiver,
    doorbell: Doorbell,
    status_page: StatusPageReader,
    next_index: u64,
    retained_bytes: usize,
}

impl Drop for Appender {
    fn drop(&mut self) {
        // Stop the child before its directory is removed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Appender {
    /// Starts storaged with `dir` as its data directory.
    pub fn start(dir: &Path) -> Appender {
        let mut config = Config::default();
        dir.to_str().expect("the path should be valid UTF-8").clone_into(&mut config.server.data_dir);
        let ipc = &config.ipc;
        let topology = Topology {
            shards: 1,
            readers: 1,
            workers: 0,
            sizes: RingSizes {
                log: ipc.log_ring_bytes,
                client: ipc.client_ring_bytes,
                peer: ipc.peer_ring_bytes,
                bulk: ipc.bulk_ring_bytes,
                read: ipc.read_ring_bytes,
                may_retain_memory: true,
            },
        };
        let text = serde_json::to_string(&config).expect("the configuration is always serializable");
        let node = NodeInProcess::new(topology, &text);
        let mut inheritance = node.attach(Role::Consensus);
        let plan = node.memory().plan(Role::Storage, &ExtraFds::default());
        let set_flags = |flags: FdFlag| {
            for fd in &plan.fds {
                // SAFETY: `node` owns the descriptors of its plan and outlives this closure.
                let fd = unsafe { BorrowedFd::borrow_raw(*fd) };
                fcntl(fd, FcntlArg::F_SETFD(flags)).expect("failed to set the descriptor flags");
            }
        };
        // No other process is spawned while the descriptors are inheritable.
        set_flags(FdFlag::empty());
        let child = Command::new(std::env::current_exe().expect("failed to locate the current executable"))
            .env(plan.env.0, plan.env.1)
            .spawn()
            .expect("failed to spawn storaged");
        set_flags(FdFlag::FD_CLOEXEC);
        let mut appender = Appender {
            child,
            sender: inheritance.sender(Role::Storage, Channel::Log(0)),
            receiver: inheritance.receiver(Role::Storage, Channel::Log(0)),
            doorbell: inheritance.doorbell(Waiter::Consensus),
            status_page: node.memory().status_page_reader(Role::Storage),
            next_index: 0,
            retained_bytes: 0,
            _node: node,
        };
        appender.send(&ToStorage::Hello { attachment: 1, number: 1 });
        let end = appender.send(&ToStorage::CreateReplica {
            group: FIRST_DATA_GROUP,
            replica: ReplicaId(1),
            range: KeyRange::full(),
        });
        appender.sender.publish();
        appender.wait_for(end);
        appender
    }

    fn send(&mut self, message: &ToStorage) -> u64 {
        self.sender
            .try_send(message)
            .expect("the ring should not be corrupt")
            .expect("the ring should have space for all in-flight appends")
    }

    /// Waits until the head has passed `end`, and returns the head.
    fn wait_for(&mut self, end: u64) -> u64 {
        loop {
            let head = self.sender.head().expect("the ring should not be corrupt");
            if head >= end {
                break head;
            }
            if self.sender.arm_progress(head).expect("the ring should not be corrupt")
                && !self.doorbell.wait(Some(Duration::from_secs(10)))
            {
                panic!("storaged is not responding: {:?}", self.child.try_wait());
            }
            // Discard the responses.
            while let Some((_, end)) = self.receiver.try_recv_encoded().expect("the ring should not be corrupt") {
                self.receiver.release(end);
            }
        }
    }

    /// Sends one append and returns the ring position at which its message ends.
    fn append(&mut self, body: &Bytes) -> u64 {
        let group = FIRST_DATA_GROUP;
        if self.retained_bytes > RETAINED_BYTES_MAX {
            self.retained_bytes = 0;
            self.next_index = 0;
            self.send(&ToStorage::Truncate { group, last: None });
        }
        let index = self.next_index;
        self.next_index += 1;
        self.retained_bytes += body.len();
        let entry = LogEntry { position: LogPosition { term: 1, index }, body: EntryBody::Normal(body.clone()) };
        self.send(&ToStorage::Append { group, entries: vec![entry] })
    }

    /// Keeps `concurrent` appends of `bytes` bytes in flight, and measures them for `time`.
    pub fn run(&mut self, concurrent: usize, bytes: usize, time: Duration) -> Measurement {
        let body = Bytes::from(vec![b'v'; bytes]);
        let mut in_flight: VecDeque<(u64, Instant)> = VecDeque::with_capacity(concurrent);
        let mut latencies = Vec::new();
        let started = Instant::now();
        let (mut first, mut completed) = (None, 0_u64);
        let mut flushes = 0;
        loop {
            let now = Instant::now();
            if first.is_none() && now - started > WARM_UP {
                first = Some(now);
                flushes = self.status_page.get(Gauge::Flushes);
            }
            if first.is_some_and(|first| now - first > time) {
                break;
            }
            while in_flight.len() < concurrent {
                let end = self.append(&body);
                in_flight.push_back((end, now));
            }
            self.sender.publish();
            let oldest = in_flight.front().map_or(0, |(end, _)| *end);
            let head = self.wait_for(oldest);
            let now = Instant::now();
            while let Some((end, since)) = in_flight.front().copied()
                && end <= head
            {
                in_flight.pop_front();
                if first.is_some() {
                    completed += 1;
                    latencies.push(u64::try_from((now - since).as_nanos()).unwrap_or(u64::MAX));
                }
            }
        }
        let elapsed = first.map_or(time, |first| first.elapsed());
        let flushes = self.status_page.get(Gauge::Flushes) - flushes;
        let last = in_flight.back().map_or(0, |(end, _)| *end);
        self.wait_for(last);
        // Wait until the status page shows the latencies of this run.
        std::thread::sleep(PUBLISH_INTERVAL);
        Measurement {
            rate: completed as f64 / elapsed.as_secs_f64(),
            p50_us: percentile(&mut latencies, 50),
            p99_us: percentile(&mut latencies, 99),
            per_write: completed as f64 / flushes.max(1) as f64,
            write_p50_us: self.status_page.get(Gauge::FsyncUsP50) as f64,
        }
    }
}
