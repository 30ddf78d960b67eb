//! Runs storaged: the real shard, log and state machines, over a simulated disk, with simulated threads.

use crate::cluster::Cluster;
use crate::executor::{Process, yield_now};
use futures::future::select;
use mareedb_ipc::world::Timer;
use mareedb_ipc::{ExitCode, Gauge, Role, StatusPageWriter, Waiter};
use mareedb_storaged::log::Write;
use mareedb_storaged::shard::ExitReason;
use mareedb_storaged::shard::simulated::{RETRY_DELAY, SimShard, Thread, WorkOutcome};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The maximum interval between iterations of the shard's main loop, as in storaged.
const TICK: Duration = Duration::from_millis(40);
/// The polling interval of the flush thread. It is longer than in storaged, which makes the simulation much faster.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between compactions. It is longer than in storaged.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);

/// The errno that a failed disk returns.
const EIO: i32 = 5;

/// One run of storaged.
struct Storaged {
    cluster: Rc<Cluster>,
    process: Process,
    shard: Rc<RefCell<SimShard>>,
    /// The status page through which consensusd sees that storaged is alive.
    status_page: StatusPageWriter,
    busy: RefCell<BTreeSet<Thread>>,
}

/// Runs storaged until it is killed or exits.
pub async fn run(cluster: Rc<Cluster>, process: Process) {
    let node = &cluster.nodes[process.node];
    let mut inheritance = cluster.attach(process.node, Role::Storage);
    let disk = node.disk.clone();
    let opened = SimShard::open(&mut inheritance, &node.initial_config, Arc::new(move || Box::new(disk.clone())));
    let shard = match opened {
        Ok(shard) => Rc::new(RefCell::new(shard)),
        Err(reason) => {
            cluster.storage_exited(process, &reason);
            return;
        }
    };
    *node.shard.borrow_mut() = Some(shard.clone());
    let status_page = inheritance.status_page();
    status_page.set(Gauge::Ready, 1);
    let storaged =
        Rc::new(Storaged { cluster: cluster.clone(), process, shard, status_page, busy: RefCell::default() });
    let flusher = flush_and_compact(storaged.clone());
    cluster.world.spawn(Some(process), flusher);
    if let Err(reason) = storaged.main_loop().await {
        storaged.exit(&reason);
    }
}

impl Storaged {
    async fn main_loop(self: &Rc<Self>) -> Result<(), ExitReason> {
        loop {
            self.status_page.heartbeat();
            let (quiet, writes) = {
                let mut shard = self.shard.borrow_mut();
                let quiet = shard.turn()?;
                (quiet, shard.take_started_writes())
            };
            for write in writes {
                self.write(write);
            }
            self.cluster.observe_storage(self.process.node, &self.shard.borrow());
            self.wake_threads();
            if !quiet {
                yield_now().await;
                continue;
            }
            let world = &self.cluster.world;
            let rung = world.wait_for_doorbell(self.process.node, Waiter::Shard(0));
            select(pin!(rung), Timer::after(TICK)).await;
        }
    }

    /// Starts a write, which becomes durable after a delay. A crash before then may persist any part of it.
    fn write(self: &Rc<Self>, write: Write) {
        let cluster = &self.cluster;
        let node = &cluster.nodes[self.process.node];
        let flight = node.disk.with(|disk| disk.start(write.location.segment, write.location.offset, &write.bytes));
        let stall = node.stalled_until.get().saturating_sub(cluster.world.now_ns());
        let latency = stall + cluster.write_ns();
        let (storaged, lsn) = (Rc::downgrade(self), write.lsn);
        cluster.world.after(latency, move || {
            if let Some(storaged) = storaged.upgrade() {
                storaged.finish_write(flight, lsn);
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
            let storaged = Rc::downgrade(self);
            cluster.world.after(stall, move || {
                if let Some(storaged) = storaged.upgrade() {
                    storaged.finish_write(flight, lsn);
                }
            });
            return;
        }
        let result = if node.broken.get() {
            node.disk.with(|disk| disk.fail(flight));
            Err(std::io::Error::from_raw_os_error(EIO))
        } else {
            node.disk.with(|disk| disk.finish(flight));
            Ok(())
        };
        self.shard.borrow_mut().complete_write(lsn, result);
        cluster.world.ring_doorbell(self.process.node, Waiter::Shard(0));
    }

    fn wake_threads(self: &Rc<Self>) {
        for thread in Thread::ALL {
            let due = self.shard.borrow().has_work(thread);
            if due && self.busy.borrow_mut().insert(thread) {
                let storaged = self.clone();
                let work = async move { storaged.run_thread(thread).await };
                self.cluster.world.spawn(Some(self.process), work);
            }
        }
    }

    async fn run_thread(self: Rc<Self>, thread: Thread) {
        loop {
            Timer::after(Duration::from_nanos(self.cluster.work_ns())).await;
            let progress = self.shard.borrow_mut().work(thread);
            match progress {
                Ok(WorkOutcome::Idle) => break,
                Ok(WorkOutcome::Worked) => {}
                Ok(WorkOutcome::DiskFull) => {
                    Timer::after(RETRY_DELAY).await;
                    self.shard.borrow().retry_prepare();
                }
                Err(reason) => {
                    self.exit(&reason);
                    return;
                }
            }
        }
        self.busy.borrow_mut().remove(&thread);
    }

    /// Lets the shard audit its own state, then checks the results.
    fn audit(&self) -> Result<(), ExitReason> {
        let mut shard = self.shard.borrow_mut();
        while shard.check_integrity()? {}
        let (node, store) = (self.process.node, shard.store());
        for (group, ..) in store.replicas() {
            self.cluster.observe_chain(node, store, group);
        }
        Ok(())
    }

    fn exit(&self, reason: &ExitReason) {
        self.shard.borrow().record_exit(reason);
        self.cluster.storage_exited(self.process, reason);
    }
}

/// Simulates the threads that flush memtables, audit the state and compact tables.
async fn flush_and_compact(storaged: Rc<Storaged>) {
    let mut since_compaction = Duration::ZERO;
    loop {
        Timer::after(FLUSH_INTERVAL).await;
        since_compaction += FLUSH_INTERVAL;
        let mut result = storaged.shard.borrow_mut().flush_due();
        if result.is_ok() {
            result = storaged.audit();
        }
        if result.is_ok() && since_compaction >= COMPACTION_INTERVAL {
            since_compaction = Duration::ZERO;
            result = storaged.shard.borrow_mut().compact();
        }
        if let Err(reason) = result {
            storaged.exit(&reason);
            return;
        }
    }
}

/// Returns whether this exit is fatal, so that the supervisor does not restart the node.
pub fn is_fatal(reason: &ExitReason) -> bool {
    matches!(reason, ExitReason::Failed(ExitCode::DiskFault | ExitCode::LogDamaged | ExitCode::StateDamaged, _))
}
