//! Tests a storaged with several shards, and crashes between the steps that involve two of them.

use super::*;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::{RingSizes, Topology};
use std::fs;

const SHARDS: u16 = 3;
const SECOND: GroupId = GroupId(2);

struct Node {
    storage: SimStorage,
    /// consensusd's end of each shard's rings.
    links: Vec<Consensus>,
    memory: NodeInProcess,
    dir: TempDir,
}

fn new_memory(shards: u16) -> NodeInProcess {
    NodeInProcess::new(Topology { shards, readers: 1, workers: 0, sizes: RingSizes::uniform(1 << 20) }, "")
}

fn open_all(memory: &NodeInProcess, dir: &Path) -> Result<SimStorage, ExitReason> {
    let (mut inheritance, config) = (memory.attach(Role::Storage), config(dir));
    let disk_of = |shard| -> Disks {
        let dir = config.log_dir(shard);
        StdDisk::open(&dir).unwrap();
        Arc::new(move || Box::new(StdDisk::unlocked(&dir)))
    };
    let disks = (0..inheritance.topology().shards).map(disk_of).collect();
    SimStorage::open(&mut inheritance, &config, disks)
}

/// Starts storaged as on another machine, and returns the reason why it rejects the directory.
fn rejection(shards: u16, dir: &Path) -> String {
    match open_all(&new_memory(shards), dir) {
        Err(ExitReason::Failed(ExitCode::LogDamaged, reason)) => reason,
        Err(other) => panic!("{other:?}"),
        Ok(_) => panic!("startup should fail"),
    }
}

impl Node {
    fn new() -> Node {
        let (dir, memory) = (temp_dir(), new_memory(SHARDS));
        let mut consensus = memory.attach(Role::Consensus);
        let link = |shard| Consensus {
            sender: consensus.sender(Role::Storage, Channel::Log(shard)),
            receiver: consensus.receiver(Role::Storage, Channel::Log(shard)),
            received: Vec::new(),
        };
        Node { links: (0..SHARDS).map(link).collect(), storage: open_all(&memory, dir.path()).unwrap(), memory, dir }
    }

    fn crash(self) -> Node {
        let Node { storage, links, memory, dir } = self;
        drop(storage);
        Node { storage: open_all(&memory, dir.path()).unwrap(), links, memory, dir }
    }

    fn send(&mut self, shard: u16, message: &ToStorage) {
        let sender = &mut self.links[usize::from(shard)].sender;
        assert!(sender.try_send(message).unwrap().is_some());
        sender.publish();
    }

    fn create(&mut self, shard: u16, group: GroupId, replica: u64) {
        self.send(shard, &ToStorage::CreateReplica { group, replica: ReplicaId(replica), range: KeyRange::full() });
        self.send(shard, &ToStorage::Append { group, entries: entries(0..=5) });
    }

    fn has_acknowledged_all(&mut self, shard: u16) -> bool {
        self.links[usize::from(shard)].sender.used().unwrap() == 0
    }

    /// Runs one iteration of a shard, its writes, and one job of each given thread. Returns whether all were idle.
    fn step(&mut self, shard: u16, threads: &[Thread]) -> bool {
        let mut idle = self.storage.turn(shard).unwrap();
        if let Some(running) = self.storage.with_log.get_mut(&shard) {
            for Write { lsn, location, bytes } in running.take_started_writes() {
                let result = running.shared.disk().write(location.segment, location.offset, &bytes);
                running.complete_write(lsn, result);
                idle = false;
            }
            for thread in threads {
                idle &= running.work(*thread).unwrap() == WorkOutcome::Idle;
            }
        }
        let link = &mut self.links[usize::from(shard)];
        while let Some((message, end)) = link.receiver.try_recv().unwrap() {
            link.receiver.release(end);
            link.received.push(message);
        }
        idle
    }

    fn run(&mut self, shards: &[u16], threads: &[Thread]) {
        // One shard can give another work, so all must be idle twice in a row.
        let mut idle_rounds = 0;
        while idle_rounds < 2 {
            let busy = shards.iter().filter(|shard| !self.step(**shard, threads)).count();
            idle_rounds = if busy == 0 { idle_rounds + 1 } else { 0 };
        }
    }

    fn run_all(&mut self) {
        self.run(&[0, 1, 2], &Thread::ALL);
    }

    /// Returns the replicas that a shard reports to a new consensusd, each with its last entry.
    fn reported(&mut self, shard: u16) -> Vec<(ReplicaId, Option<LogPosition>)> {
        self.send(shard, &ToStorage::Hello { attachment: 1, number: 1 });
        self.run_all();
        match self.links[usize::from(shard)].received.pop() {
            Some(FromStorage::Recovered { replicas, .. }) => replicas.iter().map(|it| (it.replica, it.last)).collect(),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_shard_has_no_log_until_it_gets_a_replica() {
    let mut node = Node::new();
    node.create(2, SECOND, 7);
    assert_eq!(node.reported(1), []);
    let mut node = node.crash();
    assert!(node.storage.shards().keys().eq(&[0, 2]));
    assert_eq!(fs::read_dir(config(node.dir.path()).log_dir(1)).unwrap().count(), 0);
    assert_eq!([0, 1, 2].map(|shard| node.reported(shard)), [vec![], vec![], vec![(ReplicaId(7), Some(at(5)))]]);
}

/// LOG-14
#[test]
fn a_further_log_acknowledges_nothing_until_the_first_lists_it() {
    let mut node = Node::new();
    node.create(1, SECOND, 7);
    node.run(&[1], &Thread::ALL);
    assert!(!node.has_acknowledged_all(1), "the loss of this log would go unnoticed");
    let mut node = node.crash();
    node.run_all();
    assert!(node.has_acknowledged_all(1));
}

/// LOG-14: nothing has been applied, so the state machines cannot reveal the loss.
#[test]
fn the_loss_of_any_log_is_detected() {
    let mut node = Node::new();
    node.create(2, SECOND, 7);
    node.run_all();
    // After this, only a checkpoint has the list.
    let mut node = node.crash();
    node.send(2, &ToStorage::Append { group: SECOND, entries: entries(6..=9) });
    node.run_all();
    let without = |paths: &[&str]| {
        let image = incomplete_copies::copy(node.dir.path());
        for path in paths.iter().map(|path| image.path().join(path)) {
            fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)).unwrap();
        }
        image
    };
    assert!(open_all(&new_memory(SHARDS), without(&[]).path()).is_ok());
    let segments = node.storage.shards()[&2].shared.disk().segments().unwrap().into_iter();
    let later: Vec<String> = segments.filter(|it| *it > 1).map(|it| format!("log/shard-2/segment-{it:010}")).collect();
    let later_segments: Vec<&str> = later.iter().map(String::as_str).collect();
    for (shards, paths, expected) in [
        (SHARDS, &["log/shard-2"][..], "the log of shard 2 is missing"),
        (1, &["log/shard-2", "state"][..], "the log of shard 2 is missing"),
        (SHARDS, &["log/shard-0"][..], "does not list the log of shard 2"),
        (SHARDS, &later_segments[..], "the end of the log is missing"),
    ] {
        let image = without(paths);
        let reason = rejection(shards, image.path());
        assert!(reason.contains(expected), "{paths:?}: {reason}");
        assert!(crate::offline_recovery::survey(&config(image.path())).is_err(), "{paths:?}");
    }
}

/// LOG-15
#[test]
fn a_drop_is_acknowledged_only_once_the_state_is_gone() {
    let mut node = Node::new();
    node.create(1, SECOND, 7);
    node.run_all();
    node.send(1, &ToStorage::DropReplica { group: SECOND, replica: ReplicaId(7) });
    node.run(&[1], &all_but_apply());
    assert!(!node.has_acknowledged_all(1), "another shard could not create the next replica yet");
    node.run_all();
    assert!(node.has_acknowledged_all(1));
    assert_eq!(node.storage.store().replicas(), []);
}

/// LOG-6, LOG-14, LOG-15: the replica is created in shard 2 and dropped, and the next one is created in shard 1.
#[test]
fn a_group_changes_its_shard_whichever_step_a_crash_follows() {
    for crash_after in 0.. {
        let (mut node, mut steps) = (Node::new(), 0);
        for phase in 0..3 {
            let shard = if phase == 2 { 1 } else { 2 };
            match phase {
                1 => node.send(shard, &ToStorage::DropReplica { group: SECOND, replica: ReplicaId(7) }),
                _ => node.create(shard, SECOND, 7 + phase),
            }
            while !node.has_acknowledged_all(shard) {
                node.step([0, shard][steps % 2], &Thread::ALL);
                if steps == crash_after {
                    node = node.crash();
                }
                steps += 1;
            }
        }
        let mut node = node.crash();
        assert_eq!([1, 2].map(|shard| node.reported(shard)), [vec![(ReplicaId(9), Some(at(5)))], vec![]]);
        assert!(node.storage.store().has(SECOND, ReplicaId(9)), "crash after step {crash_after}");
        if steps <= crash_after {
            break;
        }
    }
}

/// SM-9: the installation is recorded in the log that holds the replica, even if a crash interrupts it.
#[test]
fn a_snapshot_is_installed_only_by_the_shard_of_its_replica() {
    let mut node = Node::new();
    node.create(1, GROUP, 7);
    node.run_all();
    let (install, meta) = receive(node.storage.store(), 50);
    let finish = ToStorage::Request { request: 1, body: StorageRequest::FinishInstall { group: GROUP, install, meta } };
    node.send(0, &finish);
    node.run_all();
    assert_eq!(node.storage.store().applied(GROUP).unwrap().last_applied, None);
    node.send(1, &finish);
    node.run(&[1], &all_but_apply());
    assert_eq!(node.storage.shard_mut(1).work(Thread::Apply).unwrap(), WorkOutcome::Worked);
    assert_eq!(node.crash().reported(1), [(ReplicaId(7), Some(at(50)))]);
}
