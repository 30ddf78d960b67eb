//! Runs storaged: the real shard, log and state machines, over a simulated disk, with simulated threads.

use crate::cluster::Cluster;
use crate::executor::{Process, yield_now};
use futures::future::select;
use mareedb_ipc::world::Timer;
use mareedb_ipc::{BoardWriter, ExitCode, Gauge, Role, Waiter};
use mareedb_storaged::log::Write;
use mareedb_storaged::shard::Ended;
use mareedb_storaged::shard::simulated::{AGAIN, Did, SimShard, Thread};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The maximum interval between iterations of the shard's main loop, as in storaged.
const TURN: Duration = Duration::from_millis(40);
/// The polling interval of the flush thread. It is longer than in storaged, which makes the simulation much faster.
const FLUSH: Duration = Duration::from_millis(500);
/// The interval between compactions. It is longer than in storaged.
const MERGE: Duration = Duration::from_secs(10);

/// The errno that a failed disk returns.
const EIO: i32 = 5;

/// One run of storaged.
struct Storaged {
    cluster: Rc<Cluster>,
    process: Process,
    shard: Rc<RefCell<SimShard>>,
    /// The status page through which consensusd sees that storaged is alive.
    board: BoardWriter,
    busy: RefCell<BTreeSet<Thread>>,
}

/// Runs storaged until it is killed or exits.
pub async fn run(cluster: Rc<Cluster>, process: Process) {
    let node = &cluster.nodes[process.node];
    let mut inheritance = cluster.attach(process.node, Role::Storage);
    let disk = node.disk.clone();
    let opened = SimShard::open(&mut inheritance, &node.first_config, Arc::new(move || Box::new(disk.clone())));
    let shard = match opened {
        Ok(shard) => Rc::new(RefCell::new(shard)),
        Err(ended) => {
            cluster.storage_ended(process, &ended);
            return;
        }
    };
    *node.shard.borrow_mut() = Some(shard.clone());
    let board = inheritance.board();
    board.set(Gauge::Ready, 1);
    let storaged = Rc::new(Storaged { cluster: cluster.clone(), process, shard, board, busy: RefCell::default() });
    let flusher = flush_and_merge(storaged.clone());
    cluster.world.spawn(Some(process), flusher);
    if let Err(ended) = storaged.main_loop().await {
        storaged.end(&ended);
    }
}

impl Storaged {
    async fn main_loop(self: &Rc<Self>) -> Result<(), Ended> {
        loop {
            self.board.beat();
            let (quiet, writes) = {
                let mut shard = self.shard.borrow_mut();
                let quiet = shard.turn()?;
                (quiet, shard.begun())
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
            let rung = world.wait_for_bell(self.process.node, Waiter::Shard(0));
            select(pin!(rung), Timer::after(TURN)).await;
        }
    }

    /// Starts a write, which becomes durable after a delay. A crash before then may persist any part of it.
    fn write(self: &Rc<Self>, write: Write) {
        let cluster = &self.cluster;
        let node = &cluster.nodes[self.process.node];
        let flight = node.disk.with(|disk| disk.start(write.location.segment, write.location.offset, &write.bytes));
        let stall = node.stalled_until.get().saturating_sub(cluster.world.now_ns());
        let takes = stall + cluster.write_ns();
        let (storaged, lsn) = (Rc::downgrade(self), write.lsn);
        cluster.world.after(takes, move || {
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
        self.shard.borrow_mut().ended(lsn, result);
        cluster.world.ring_bell(self.process.node, Waiter::Shard(0));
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
            let did = self.shard.borrow_mut().work(thread);
            match did {
                Ok(Did::Nothing) => break,
                Ok(Did::Work) => {}
                Ok(Did::Full) => {
                    Timer::after(AGAIN).await;
                    self.shard.borrow().again();
                }
                Err(ended) => {
                    self.end(&ended);
                    return;
                }
            }
        }
        self.busy.borrow_mut().remove(&thread);
    }

    /// Lets the shard audit its own state, then checks the results.
    fn audit(&self) -> Result<(), Ended> {
        let mut shard = self.shard.borrow_mut();
        while shard.audit()? {}
        let (node, store) = (self.process.node, shard.store());
        for (group, ..) in store.replicas() {
            self.cluster.observe_chain(node, store, group);
        }
        Ok(())
    }

    fn end(&self, ended: &Ended) {
        self.shard.borrow().tell(ended);
        self.cluster.storage_ended(self.process, ended);
    }
}

/// Simulates the threads that flush memtables, audit the state and compact tables.
async fn flush_and_merge(storaged: Rc<Storaged>) {
    let mut since_merge = Duration::ZERO;
    loop {
        Timer::after(FLUSH).await;
        since_merge += FLUSH;
        let mut done = storaged.shard.borrow_mut().look();
        if done.is_ok() {
            done = storaged.audit();
        }
        if done.is_ok() && since_merge >= MERGE {
            since_merge = Duration::ZERO;
            done = storaged.shard.borrow_mut().merge();
        }
        if let Err(ended) = done {
            storaged.end(&ended);
            return;
        }
    }
}

/// Returns whether this exit is fatal, so that the supervisor does not restart the node.
pub fn is_final(ended: &Ended) -> bool {
    matches!(ended, Ended::Failed(ExitCode::DiskFault | ExitCode::LogDamaged | ExitCode::StateDamaged, _))
}
