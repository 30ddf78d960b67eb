//! The switch: a thread that forwards packets between the nodes, and applies the faults of each link.

use super::packet;
use super::tun::MTU;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::eventfd::EventFd;
use nix::sys::time::TimeSpec;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Queue size of a bandwidth-limited link. Excess packets are dropped, as in a router.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of packets to read from one node before serving the next.
const BURST: usize = 64;

/// Faults of the link from one node to another, in this direction only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// All packets are dropped.
    pub cut: bool,
    /// Number of packets dropped per thousand.
    pub loss_permille: u32,
    /// Delay added to each packet.
    pub delay: Duration,
    /// Maximum additional random delay, which can reorder packets.
    pub jitter: Duration,
    /// Bandwidth limit, or 0 for no limit.
    pub bytes_per_s: u64,
    /// Established connections are reset on their next packet.
    pub reset: bool,
    /// New connections are refused, as if the port were closed.
    pub refuse: bool,
    /// Packets are dropped on connections that the sender initiated. Connections that the receiver initiated still
    /// work.
    pub drop_initiated: bool,
}

impl Link {
    /// A link without faults.
    pub const HEALTHY: Link = Link {
        cut: false,
        loss_permille: 0,
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        bytes_per_s: 0,
        reset: false,
        refuse: false,
        drop_initiated: false,
    };
}

/// A running switch; it stops when it is dropped.
pub struct Switch {
    shared: Arc<Shared>,
    nodes: usize,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    /// The link from `a` to `b` is at `a * nodes + b`.
    links: Mutex<Vec<Link>>,
    stop: AtomicBool,
    wake_up: EventFd,
}

impl Switch {
    /// Starts forwarding packets between the given interfaces.
    pub(super) fn start(tuns: Vec<(Ipv4Addr, File)>) -> io::Result<Switch> {
        let nodes = tuns.len();
        let shared = Arc::new(Shared {
            links: Mutex::new(vec![Link::HEALTHY; nodes * nodes]),
            stop: AtomicBool::new(false),
            wake_up: EventFd::new()?,
        });
        let worker = Worker {
            shared: shared.clone(),
            tuns,
            delayed: BinaryHeap::new(),
            free_at: vec![Instant::now(); nodes * nodes],
            number: 0,
            random: 0x9E37_79B9_7F4A_7C15,
        };
        let thread = std::thread::Builder::new().name("switch".into()).spawn(move || worker.run())?;
        Ok(Switch { shared, nodes, thread: Some(thread) })
    }

    fn links(&self) -> MutexGuard<'_, Vec<Link>> {
        self.shared.links.lock().expect("not poisoned")
    }

    /// Returns the faults of the link from one node to another.
    pub fn link(&self, from: usize, to: usize) -> Link {
        self.links()[from * self.nodes + to]
    }

    /// Changes the faults of the link from one node to another. Only subsequent packets are affected.
    pub fn change(&self, from: usize, to: usize, change: impl FnOnce(&mut Link)) {
        change(&mut self.links()[from * self.nodes + to]);
    }

    /// Removes the faults of all links.
    pub fn heal(&self) {
        self.links().fill(Link::HEALTHY);
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        // An error means that the counter is full, in which case the thread wakes up anyway.
        let _ = self.shared.wake_up.write(1);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A delayed packet: its delivery time, sequence number, destination node and bytes.
type Delayed = Reverse<(Instant, u64, usize, Vec<u8>)>;

struct Worker {
    shared: Arc<Shared>,
    tuns: Vec<(Ipv4Addr, File)>,
    delayed: BinaryHeap<Delayed>,
    /// Time at which each bandwidth-limited link will have drained its queue.
    free_at: Vec<Instant>,
    number: u64,
    random: u64,
}

impl Worker {
    fn run(mut self) {
        let mut buffer = vec![0u8; MTU + 64];
        while !self.shared.stop.load(Ordering::Relaxed) {
            for from in 0..self.tuns.len() {
                for _ in 0..BURST {
                    // The read fails if no packet is available or the namespace is being deleted.
                    let Ok(len) = (&self.tuns[from].1).read(&mut buffer) else {
                        break;
                    };
                    self.forward(from, &buffer[..len]);
                }
            }
            self.deliver_due();
            self.wait();
        }
    }

    /// Waits until a packet arrives, a delayed packet is due, or the switch is stopped.
    fn wait(&self) {
        let files = self.tuns.iter().map(|(_, file)| file.as_fd());
        let mut polled: Vec<PollFd> =
            files.chain([self.shared.wake_up.as_fd()]).map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let limit = match self.delayed.peek() {
            Some(Reverse((due, ..))) => due.saturating_duration_since(Instant::now()),
            None => Duration::from_secs(1),
        };
        // Interruption by a signal is harmless, because the loop polls again.
        let _ = ppoll(&mut polled, Some(TimeSpec::from_duration(limit)), None);
    }

    fn forward(&mut self, from: usize, packet: &[u8]) {
        let to = packet::addresses(packet).and_then(|(_, to)| self.tuns.iter().position(|(addr, _)| *addr == to));
        // Broadcasts, and packets for other addresses, are ignored.
        let Some(to) = to.filter(|to| *to != from) else {
            return;
        };
        let link_index = from * self.tuns.len() + to;
        let link = self.shared.links.lock().expect("not poisoned")[link_index];
        if link.cut || self.random_below(1000) < u64::from(link.loss_permille) {
            return;
        }
        if link.drop_initiated && packet::is_from_initiator(packet) {
            return;
        }
        if link.reset
            && let Some([forth, back]) = packet::reset_segments(packet)
        {
            self.write(to, &forth);
            self.write(from, &back);
            return;
        }
        if link.refuse
            && let Some(refusal) = packet::refusal(packet)
        {
            self.write(from, &refusal);
            return;
        }
        if link.delay.is_zero() && link.jitter.is_zero() && link.bytes_per_s == 0 {
            return self.write(to, packet);
        }
        let now = Instant::now();
        let mut due = now + link.delay;
        if link.bytes_per_s > 0 {
            let rate = link.bytes_per_s as f64;
            let free = self.free_at[link_index].max(now);
            if (free - now).as_secs_f64() * rate > QUEUE_BYTES_MAX as f64 {
                return;
            }
            self.free_at[link_index] = free + Duration::from_secs_f64(packet.len() as f64 / rate);
            due = self.free_at[link_index] + link.delay;
        }
        let jitter_us = u64::try_from(link.jitter.as_micros()).unwrap_or(u64::MAX);
        due += Duration::from_micros(self.random_below(jitter_us.saturating_add(1)));
        self.number += 1;
        self.delayed.push(Reverse((due, self.number, to, packet.to_vec())));
    }

    fn deliver_due(&mut self) {
        let now = Instant::now();
        while self.delayed.peek().is_some_and(|Reverse((due, ..))| *due <= now) {
            if let Some(Reverse((_, _, to, packet))) = self.delayed.pop() {
                self.write(to, &packet);
            }
        }
    }

    fn write(&self, to: usize, packet: &[u8]) {
        // If the interface's queue is full, the packet is lost, as on a real interface.
        let _ = (&self.tuns[to].1).write(packet);
    }

    /// Returns a random number below `bound` (xorshift). Packet loss does not need to be reproducible across runs.
    fn random_below(&mut self, bound: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % bound.max(1)
    }
}
