//! Repeatedly sends SIGKILL, at random times, to real processes at both ends of a ring and to a status page writer.
//!
//! The children run this executable and inherit a [`NodeMemory`] as daemons do. The content of each record is derived
//! from its position and the sender's attachment count, so lost, torn, reordered and replaced records are detected.
//! - The producer saves its published position in a file. After a restart, the tail must be at or past it (RING-1).
//! - The consumer logs each record to a file before releasing it. After a restart, the head must not be past the last
//!   logged record (RING-2). Unreleased records must be redelivered unchanged, and new ones must follow without a gap.
//! - Both sides sleep whenever they can, so a lost wake-up stalls the progress that the parent waits for (RING-5).
//! - Some children are *mute*: their doorbells are disconnected, as if they always crashed between publishing and
//!   ringing. The successor of a mute child must wake the other side (RING-6).
//! - A killed status page writer must leave an intact record (BOARD-2).

use libtest_mimic::{Arguments, Trial};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::{
    Cell, Channel, ExtraFds, Gauge, Inheritance, NodeMemory, RingSizes, Role, StatusPageReader, Topology, Waiter,
};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

const KILLS: u64 = 1000;
const RING_BYTES: u64 = 16 << 10;
/// A timeout so generous that only a lost wake-up reaches it.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const DIRECTORY: &str = "KILL_LOOP_DIRECTORY";
const ROUND: &str = "KILL_LOOP_ROUND";

fn main() {
    if Inheritance::present() {
        let inheritance = Inheritance::from_env().unwrap_or_else(|error| fail(&error.to_string()));
        let directory = PathBuf::from(std::env::var_os(DIRECTORY).expect("set by the parent"));
        match inheritance.role() {
            Role::Consensus => produce(inheritance, &directory),
            Role::Storage => consume(inheritance, &directory),
            Role::Gateway => write_status_page(&inheritance),
            Role::Supervisor => fail("the supervisor is not a daemon role"),
        }
        return;
    }
    let tests: [(&str, fn()); 2] = [
        ("a_wrong_inheritance_is_rejected", check_invalid_manifests),
        ("no_record_is_lost_when_either_side_is_killed", parent),
    ];
    let trials = tests.map(|(name, test)| {
        Trial::test(name, move || {
            test();
            Ok(())
        })
    });
    // Run the tests serially, or a child of one would inherit the other's descriptors.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    libtest_mimic::run(&arguments, trials.into()).exit();
}

/// A process whose descriptors do not match its manifest exits with an error. It must not panic or use unrelated files.
fn check_invalid_manifests() {
    let memory = NodeMemory::create(topology(), "{}", RandomId::generate()).unwrap();
    let (name, valid_manifest) = memory.plan(Role::Storage, &ExtraFds::default()).env;
    // The valid manifest also fails, because its descriptors are close-on-exec and the child inherits none of them.
    for text in ["", "no hexadecimal", "00", &valid_manifest] {
        let child = Command::new(std::env::current_exe().unwrap())
            .env(&name, text)
            .env(DIRECTORY, "/nowhere")
            .output()
            .unwrap();
        assert_eq!(child.status.code(), Some(3), "{text}: {child:?}");
    }
}

/// Prints `reason` and exits the child, which makes the parent fail the test.
fn fail(reason: &str) -> ! {
    eprintln!("kill_loop child {}: {reason}", std::process::id());
    std::process::exit(3);
}

/// The SplitMix64 mixing function.
fn mix(value: u64) -> u64 {
    let mut x = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Returns the message that a sender with the given attachment count writes at `position`.
fn message(position: u64, attachment: u64) -> Vec<u8> {
    let seed = mix(position ^ mix(attachment));
    let len = usize::try_from(seed % 1500).unwrap();
    let mut bytes = Vec::with_capacity(16 + len);
    bytes.extend_from_slice(&position.to_le_bytes());
    bytes.extend_from_slice(&attachment.to_le_bytes());
    bytes.extend((0..len).map(|at| seed.to_le_bytes()[at % 8] ^ at.to_le_bytes()[0]));
    bytes
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes[..8].try_into().unwrap())
}

/// Returns the published position that the producer last saved.
fn saved_tail(directory: &Path) -> u64 {
    std::fs::read(directory.join("published")).ok().filter(|bytes| bytes.len() == 8).map_or(0, |bytes| number(&bytes))
}

fn produce(mut inheritance: Inheritance, directory: &Path) {
    let mut tx = inheritance.sender(Role::Storage, Channel::Log(0));
    let doorbell = inheritance.doorbell(Waiter::Consensus);
    inheritance.ring_all_doorbells();
    if tx.tail() < saved_tail(directory) {
        fail("RING-1: a published record was lost");
    }
    let tail_file = File::options().create(true).truncate(false).write(true).open(directory.join("published")).unwrap();
    let stop = directory.join("stop");
    let attachment = tx.attachment();
    while !stop.exists() {
        for _ in 0..1 + mix(tx.written()) % 40 {
            loop {
                // Read the head before sending, so that an advance during the attempt is not missed.
                let seen = tx.head().unwrap_or_else(|error| fail(&error.to_string()));
                match tx.try_send_encoded(&message(tx.written(), attachment)) {
                    Ok(Some(_)) => break,
                    Ok(None) => {
                        if tx.arm_progress(seen).unwrap() {
                            doorbell.wait(None);
                        }
                    }
                    Err(error) => fail(&error.to_string()),
                }
            }
            if mix(tx.written() ^ 1).is_multiple_of(3) {
                tx.publish();
            }
        }
        tx.publish();
        tail_file.write_all_at(&tx.tail().to_le_bytes(), 0).unwrap();
        if mix(tx.written() ^ 2).is_multiple_of(4) {
            // Give the consumer time to go to sleep.
            std::thread::sleep(Duration::from_micros(mix(tx.written()) % 300));
        }
    }
}

/// Size of an entry in the consumer's file: start position, end position and message checksum.
const ENTRY: usize = 24;

fn handled(directory: &Path) -> Vec<[u64; 3]> {
    let mut bytes = Vec::new();
    if let Ok(mut file) = File::open(directory.join("handled")) {
        file.read_to_end(&mut bytes).unwrap();
    }
    bytes.as_chunks::<ENTRY>().0.iter().map(|entry| [0, 8, 16].map(|at| number(&entry[at..]))).collect()
}

fn consume(mut inheritance: Inheritance, directory: &Path) {
    let mut rx = inheritance.receiver(Role::Consensus, Channel::Log(0));
    let doorbell = inheritance.doorbell(Waiter::Shard(0));
    let status_page = inheritance.status_page();
    inheritance.ring_all_doorbells();
    let entries = handled(directory);
    let mut processed = entries.last().map_or(0, |entry| entry[1]);
    let known: BTreeMap<u64, u64> = entries.iter().map(|[start, _, crc]| (*start, *crc)).collect();
    if rx.head() > processed {
        fail("RING-2: a record was released but never processed");
    }
    let mut file = OpenOptions::new().create(true).append(true).open(directory.join("handled")).unwrap();
    // A kill may have truncated the last entry. Its record will be redelivered.
    file.set_len((entries.len() * ENTRY) as u64).unwrap();
    loop {
        while let Some((bytes, end)) = rx.try_recv_encoded().unwrap_or_else(|error| fail(&error.to_string())) {
            let start = number(&bytes);
            let attachment = number(&bytes[8..]);
            if bytes[..] != message(start, attachment)[..] {
                fail("received a torn record");
            }
            if start + (16 + bytes.len() as u64).next_multiple_of(8) != end {
                fail("received a record at the wrong position");
            }
            let crc = u64::from(crc32c::crc32c(&bytes));
            if end <= processed {
                if known.get(&start) != Some(&crc) {
                    fail("a redelivered record differs from the original");
                }
                status_page.add(Gauge::Flushes, 1);
            } else if start != processed {
                fail("a record was lost");
            } else {
                let entry: Vec<u8> = [start, end, crc].into_iter().flat_map(u64::to_le_bytes).collect();
                file.write_all(&entry).unwrap();
                processed = end;
            }
            if mix(end ^ 3).is_multiple_of(8) {
                rx.release(end);
                status_page.set(Gauge::Applied, end);
            }
        }
        rx.release(rx.cursor());
        status_page.set(Gauge::Applied, rx.cursor());
        if rx.arm().unwrap_or_else(|error| fail(&error.to_string())) {
            doorbell.wait(None);
        }
    }
}

fn write_status_page(inheritance: &Inheritance) {
    let status_page = inheritance.status_page();
    let round: u64 = std::env::var(ROUND).unwrap().parse().unwrap();
    for count in 0..u64::MAX {
        let letter = char::from(b'a' + u8::try_from(count % 26).unwrap());
        let len = usize::try_from(500 + mix(count) % 3000).unwrap();
        status_page.put(Cell::Digests, &(round << 32 | count, letter.to_string().repeat(len)));
        if count.is_multiple_of(50) {
            std::thread::sleep(Duration::from_micros(20));
        }
    }
}

/// Returns a disconnected replacement for each doorbell.
fn disconnected_doorbells(fds: &[RawFd]) -> Vec<(RawFd, OwnedFd)> {
    let is_doorbell =
        |fd: &&RawFd| std::fs::read_link(format!("/proc/self/fd/{fd}")).unwrap() == Path::new("anon_inode:[eventfd]");
    let replacement = || EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK).unwrap().into();
    let replacements: Vec<_> = fds.iter().filter(is_doorbell).map(|fd| (*fd, replacement())).collect();
    assert!(!replacements.is_empty());
    replacements
}

/// A child process that never outlives the test.
struct Process(Child);
impl Process {
    fn start(memory: &NodeMemory, role: Role, directory: &Path, round: u64, mute: bool) -> Process {
        let plan = memory.plan(role, &ExtraFds::default());
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.env(plan.env.0, plan.env.1).env(DIRECTORY, directory).env(ROUND, round.to_string());
        let fds = plan.fds;
        let replacements = if mute { disconnected_doorbells(&fds) } else { Vec::new() };
        // SAFETY: between fork and exec, the closure makes only plain system calls and does not allocate. The
        // descriptors are open in the child.
        unsafe {
            command.pre_exec(move || {
                nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?;
                for (fd, end) in &replacements {
                    if nix::libc::dup2(end.as_raw_fd(), *fd) < 0 {
                        return Err(std::io::Error::last_os_error());
                    }
                }
                for fd in &fds {
                    let fd = BorrowedFd::borrow_raw(*fd);
                    fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty()))?;
                }
                Ok(())
            });
        }
        Process(command.spawn().unwrap())
    }

    fn kill(mut self) {
        self.0.kill().unwrap();
        let status = self.0.wait().unwrap();
        assert_eq!(status.signal(), Some(9), "a child exited unexpectedly: {status}");
    }
}
impl Drop for Process {
    fn drop(&mut self) {
        let _gone_already = self.0.kill();
        let _reaped_already = self.0.wait();
    }
}

fn topology() -> Topology {
    Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(RING_BYTES) }
}

/// Waits until the consumer has advanced past `position`.
fn wait_for_progress(status_page: &StatusPageReader, children: &mut [&mut Process], position: u64, seed: u64) -> u64 {
    let started = Instant::now();
    loop {
        let now = status_page.get(Gauge::Applied);
        if now > position {
            return now;
        }
        for child in &mut *children {
            if let Some(status) = child.0.try_wait().unwrap() {
                panic!("seed {seed}: a child exited unexpectedly: {status}");
            }
        }
        assert!(started.elapsed() < STALL_TIMEOUT, "seed {seed}: lost wake-up at {position}");
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Checks that the record is intact and no older than the previous one (BOARD-2). Returns whether a record was found.
fn check_status_page(status_page: &StatusPageReader, last: &mut u64) -> bool {
    let Some((count, text)) = status_page.read::<(u64, String)>(Cell::Digests) else {
        return false;
    };
    assert!(count >= *last, "BOARD-2: {count} after {last}");
    *last = count;
    let letter = b'a' + u8::try_from((count & 0xffff_ffff) % 26).unwrap();
    let len = usize::try_from(500 + mix(count & 0xffff_ffff) % 3000).unwrap();
    assert!(text.len() == len && text.bytes().all(|byte| byte == letter), "BOARD-2: torn record");
    true
}

fn parent() {
    let started = Instant::now();
    let seed =
        std::env::var("KILL_LOOP_SEED").map_or_else(|_| u64::from(std::process::id()), |seed| seed.parse().unwrap());
    let kills = std::env::var("KILL_LOOP_KILLS").map_or(KILLS, |kills| kills.parse().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let memory = NodeMemory::create(topology(), "{}", RandomId::generate()).unwrap();
    let storage = memory.status_page_reader(Role::Storage);
    let gateway = memory.status_page_reader(Role::Gateway);
    let start = |role, round, mute| Process::start(&memory, role, directory, round, mute);

    let mut consumer = start(Role::Storage, 0, false);
    let mut producer = start(Role::Consensus, 0, false);
    let mut page_writer = start(Role::Gateway, 0, false);
    let (mut at, mut page_count, mut seen) = (0, 0, false);
    let mut killed = [0u64; 3];
    let mut mute: Option<Role> = None;
    while killed.iter().sum::<u64>() < kills {
        let round = killed.iter().sum::<u64>() + 1;
        let random = mix(seed ^ mix(round));
        // One in five children is killed immediately, while it attaches. A mute child can stall the ring, so do not
        // wait for progress, and kill it next.
        if mute.is_none() && !random.is_multiple_of(5) {
            at = wait_for_progress(&storage, &mut [&mut consumer, &mut producer], at, seed);
        }
        if !random.is_multiple_of(5) {
            std::thread::sleep(Duration::from_micros((random >> 8) % 4000));
        }
        let which = match mute.take() {
            Some(Role::Storage) => 3,
            Some(_) => 9,
            None => (random >> 32) % 10,
        };
        let next_is_mute = (random >> 40).is_multiple_of(6) && !(4..6).contains(&which);
        if which < 6 {
            consumer.kill();
            consumer = start(Role::Storage, round, next_is_mute);
            mute = next_is_mute.then_some(Role::Storage);
            killed[0] += 1;
        }
        if which >= 4 {
            producer.kill();
            producer = start(Role::Consensus, round, next_is_mute);
            mute = next_is_mute.then_some(Role::Consensus);
            killed[1] += 1;
        }
        seen |= check_status_page(&gateway, &mut page_count);
        if which == 0 {
            page_writer.kill();
            assert!(check_status_page(&gateway, &mut page_count) || !seen, "BOARD-2: no intact record remains");
            page_writer = start(Role::Gateway, round, false);
            killed[2] += 1;
        }
    }

    // Every published record must eventually arrive.
    if mute.take().is_some() {
        consumer.kill();
        consumer = start(Role::Storage, 0, false);
        producer.kill();
        producer = start(Role::Consensus, 0, false);
    }
    wait_for_progress(&storage, &mut [&mut consumer, &mut producer], at, seed);
    std::fs::write(directory.join("stop"), b"").unwrap();
    let status = producer.0.wait().unwrap();
    assert!(status.success(), "seed {seed}: {status}");
    let end = saved_tail(directory);
    if storage.get(Gauge::Applied) < end {
        wait_for_progress(&storage, &mut [&mut consumer], end - 1, seed);
    }
    // The consumer logs a record before releasing it. Killing it in between would leave the last record in the ring.
    let drain_started = Instant::now();
    while memory.usage().iter().any(|usage| usage.used > 0) && drain_started.elapsed() < STALL_TIMEOUT {
        std::thread::yield_now();
    }
    consumer.kill();
    page_writer.kill();
    let entries = handled(directory);
    let mut position = 0;
    for [start, end, _] in &entries {
        assert_eq!(*start, position, "seed {seed}: gap between records");
        position = *end;
    }
    assert!(position >= end, "seed {seed}: processed up to {position}, expected {end}");
    let redelivered = storage.get(Gauge::Flushes);
    assert!(redelivered > 0, "seed {seed}: no record was redelivered, so the kills interrupted nothing");
    assert!(seen && memory.usage().iter().all(|usage| usage.used == 0));
    eprintln!(
        "kill_loop seed {seed}: killed {} consumers, {} producers, {} status page writers in {:.1?}; {} records, \
         {redelivered} redelivered: ok",
        killed[0],
        killed[1],
        killed[2],
        started.elapsed(),
        entries.len(),
    );
}
