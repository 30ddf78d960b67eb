//! Runs storaged: the real shards, logs and state machines, over a simulated disk, with simulated threads.

use crate::cluster::Cluster;
use crate::disk::LogDisk;
use crate::executor::{Process, yield_now};
use futures::future::select;
use mareedb_ipc::world::Timer;
use mareedb_ipc::{ExitCode, Gauge, Role, StatusPageWriter, Waiter};
use mareedb_storaged::log::Write;
use mareedb_storaged::shard::ExitReason;
use mareedb_storaged::shard::simulated::{Disks, RETRY_DELAY, SimShard, SimStorage, Thread, WorkOutcome};
use std::cell::{RefCell, RefMut};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The maximum interval between iterations of a shard's main loop, as in storaged.
const TICK: Duration = Duration::from_millis(40);
/// The polling interval of the flush thread. It is longer than in shard, which makes the simulation much faster.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between compactions. It is longer than in storaged.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);

/// The errno that a failed disk returns.
const EIO: i32 = 5;

/// One shard of one run of storaged.
struct Shard {
    cluster: Rc<Cluster>,
    process: Process,
    number: u16,
    storage: Rc<RefCell<SimStorage>>,
    disk: LogDisk,
    /// The status page through which consensusd sees that storaged is alive.
    status_page: StatusPageWriter,
    busy: RefCell<BTreeSet<Thread>>,
}

/// Runs storaged until it is killed or exits.
pub async fn run(cluster: Rc<Cluster>, process: Process) {
    let node = &cluster.nodes[process.node];
    let mut inheritance = cluster.attach(process.node, Role::Storage);
    let shards = 0..inheritance.topology().shards;
    let handles = |shard| -> Disks {
        let disk = node.disk.of_shard(shard);
        Arc::new(move || Box::new(disk.clone()))
    };
    let storage = match SimStorage::open(&mut inheritance, &node.initial_config, shards.clone().map(handles).collect())
    {
        Ok(storage) => Rc::new(RefCell::new(storage)),
        Err(reason) => {
            cluster.storage_exited(process, &reason);
            return;
        }
    };
    *node.storage.borrow_mut() = Some(storage.clone());
    inheritance.status_page().set(Gauge::Ready, 1);
    let start = |number| {
        let shard = Rc::new(Shard {
            cluster: cluster.clone(),
            process,
            number,
            storage: storage.clone(),
            disk: node.disk.of_shard(number),
            status_page: inheritance.status_page(),
            busy: RefCell::default(),
        });
        cluster.world.spawn(Some(process), flush_and_compact(shard.clone()));
        async move {
            if let Err(reason) = shard.main_loop().await {
                shard.exit(&reason);
            }
        }
    };
    let first = start(0);
    shards.skip(1).for_each(|number| cluster.world.spawn(Some(process), start(number)));
    first.await;
}

impl Shard {
    fn has_log(&self) -> bool {
        self.storage.borrow().shards().contains_key(&self.number)
    }

    /// Borrows the shard, which must have a log.
    fn shard(&self) -> RefMut<'_, SimShard> {
        RefMut::map(self.storage.borrow_mut(), |storage| storage.shard_mut(self.number))
    }

    async fn main_loop(self: &Rc<Self>) -> Result<(), ExitReason> {
        loop {
            self.status_page.heartbeat();
            let quiet = self.storage.borrow_mut().turn(self.number)?;
            if self.has_log() {
                let writes = self.shard().take_started_writes();
                writes.into_iter().for_each(|write| self.write(write));
                self.cluster.observe_storage(
                    self.process.node,
                    &self.storage.borrow().shards()[&self.number],
                    &self.disk,
                );
                self.wake_threads();
            }
            if !quiet {
                yield_now().await;
                continue;
            }
            let world = &self.cluster.world;
            let rung = world.wait_for_doorbell(self.process.node, Waiter::Shard(self.number));
            select(pin!(rung), Timer::after(TICK)).await;
        }
    }

    /// Starts a write, which becomes durable after a delay. A crash before then may persist any part of it.
    fn write(self: &Rc<Self>, write: Write) {
        let cluster = &self.cluster;
        let node = &cluster.nodes[self.process.node];
        let flight = self.disk.with(|disk| disk.start(write.location.segment, write.location.offset, &write.bytes));
        let stall = node.stalled_until.get().saturating_sub(cluster.world.now_ns());
        let latency = stall + cluster.write_ns();
        let (shard, lsn) = (Rc::downgrade(self), write.lsn);
        cluster.world.after(latency, move || {
            if let Some(shard) = shard.upgrade() {
                shard.finish_write(flight, lsn);
            }
        });
    }

    fn finish_write(self: &Rc<Self>, flight: u64, lsn: u64) {
        let cluster = &self.cluster;
        if !cluster.world.is_alive(self.process) {
            return;
        }
        let node = &cluster.nodes[self.process.node];
        let stall = node.stalled_until.get().saturating_sub(cluster.world.now_ns());
        if stall > 0 {
            // The disk stalled after the write started.
            let shard = Rc::downgrade(self);
            cluster.world.after(stall, move || {
                if let Some(shard) = shard.upgrade() {
                    shard.finish_write(flight, lsn);
                }
            });
            return;
        }
        let result = if node.broken.get() {
            self.disk.with(|disk| disk.fail(flight));
            Err(std::io::Error::from_raw_os_error(EIO))
        } else {
            self.disk.with(|disk| disk.finish(flight));
            Ok(())
        };
        self.shard().complete_write(lsn, result);
        cluster.world.ring_doorbell(self.process.node, Waiter::Shard(self.number));
    }

    fn wake_threads(self: &Rc<Self>) {
        for thread in Thread::ALL {
            let due = self.shard().has_work(thread);
            if due && self.busy.borrow_mut().insert(thread) {
                let shard = self.clone();
                let work = async move { shard.run_thread(thread).await };
                self.cluster.world.spawn(Some(self.process), work);
            }
        }
    }

    async fn run_thread(self: Rc<Self>, thread: Thread) {
        loop {
            Timer::after(Duration::from_nanos(self.cluster.work_ns())).await;
            while thread == Thread::Apply && self.cluster.nodes[self.process.node].is_apply_stalled.get() {
                Timer::after(Duration::from_millis(1)).await;
            }
            let progress = self.shard().work(thread);
            match progress {
                Ok(WorkOutcome::Idle) => break,
                Ok(WorkOutcome::Worked) => {}
                Ok(WorkOutcome::DiskFull) => {
                    Timer::after(RETRY_DELAY).await;
                    self.shard().retry_prepare();
                }
                Err(reason) => {
                    self.exit(&reason);
                    return;
                }
            }
        }
        self.busy.borrow_mut().remove(&thread);
    }

    /// Lets the first shard audit the state of all shards, then checks the results.
    fn audit(&self) -> Result<(), ExitReason> {
        while self.shard().check_integrity()? {}
        let (node, store) = (self.process.node, self.shard().store().clone());
        for (group, ..) in store.replicas() {
            self.cluster.observe_chain(node, &store, group);
        }
        Ok(())
    }

    fn exit(&self, reason: &ExitReason) {
        self.storage.borrow().shards()[&0].record_exit(reason);
        self.cluster.storage_exited(self.process, reason);
    }
}

/// Simulates the threads that flush memtables, audit the state and compact tables.
async fn flush_and_compact(shard: Rc<Shard>) {
    let mut since_compaction = Duration::ZERO;
    loop {
        Timer::after(FLUSH_INTERVAL).await;
        if !shard.has_log() {
            continue;
        }
        since_compaction += FLUSH_INTERVAL;
        let mut result = shard.shard().flush_due();
        if result.is_ok() && shard.number == 0 {
            result = shard.audit();
        }
        if result.is_ok() && since_compaction >= COMPACTION_INTERVAL {
            since_compaction = Duration::ZERO;
            result = shard.shard().compact();
        }
        if let Err(reason) = result {
            shard.exit(&reason);
            return;
        }
    }
}

/// Returns whether this exit is fatal, so that the supervisor does not restart the node.
pub fn is_fatal(reason: &ExitReason) -> bool {
    matches!(reason, ExitReason::Failed(ExitCode::DiskFault | ExitCode::LogDamaged | ExitCode::StateDamaged, _))
}
