//! Runs consensusd: the real host with its real tasks, in simulated loops on logical threads.

use crate::cluster::Cluster;
use crate::executor::{Process, yield_now};
use futures::future::select;
use mareedb_consensusd::host::{Host, ShardLoop};
use mareedb_consensusd::rt::Thread;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::world::Timer;
use mareedb_ipc::{Role, Waiter};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum interval between iterations of the main loop, as in consensusd.
const TICK: Duration = Duration::from_millis(20);
/// The longest time for which one of several threads stalls, and the longest interval between stalls.
const STALL_NS_MAX: u64 = 20_000_000;
const STALL_INTERVAL_NS_MAX: u64 = 500_000_000;

/// Runs consensusd until it is killed.
pub async fn run(cluster: Rc<Cluster>, number: usize) {
    let node = &cluster.nodes[number];
    let mut inheritance = cluster.attach(number, Role::Consensus);
    let wake = Arc::new(Notify::new());
    let shards = inheritance.topology().shards;
    let threads = (1..shards).map(|shard| Thread::start(shard).expect("a logical thread should start")).collect();
    let (mut host, shard_loops) =
        Host::new(node.config(cluster.known_addrs()), node.name(), &mut inheritance, threads, wake.clone());
    let process = node.daemon(Role::Consensus).expect("consensusd should be running");
    for shard in shard_loops {
        cluster.world.spawn_on_thread(process, shard.number(), run_shard(cluster.clone(), number, shard));
    }
    if shards > 1 {
        cluster.world.spawn(Some(process), stall_threads(cluster.clone(), process, shards));
    }
    inheritance.ring_all_doorbells();
    host.hello();
    loop {
        let quiet = match host.turn() {
            Ok(quiet) => quiet,
            Err(error) => {
                cluster.report_violation("RING", format!("consensusd of node{}: {error}", number + 1));
                return;
            }
        };
        cluster.observe_host(number, &mut host);
        if cluster.kill_storage_at_start.get() == Some(number) && host.is_starting() {
            cluster.kill_storage_at_start.set(None);
            cluster.kill_and_restart(number, Role::Storage);
        }
        if !quiet {
            yield_now().await;
            continue;
        }
        let rung = pin!(cluster.world.wait_for_doorbell(number, Waiter::Consensus));
        let woken = pin!(wake.notified());
        select(select(rung, woken), Timer::after(TICK)).await;
    }
}

/// Runs the loop of a shard other than the first.
async fn run_shard(cluster: Rc<Cluster>, number: usize, mut shard: ShardLoop) {
    let wake = shard.wake();
    loop {
        match shard.turn() {
            Ok(true) => {
                let rung = pin!(cluster.world.wait_for_doorbell(number, Waiter::Groups(shard.number())));
                select(select(rung, pin!(wake.notified())), Timer::after(ShardLoop::TICK)).await;
            }
            Ok(false) => yield_now().await,
            Err(error) => {
                cluster.report_violation("RING", format!("consensusd of node{}: {error}", number + 1));
                return;
            }
        }
    }
}

/// Stalls one thread after another, as an operating system would. The random order of tasks alone would keep the threads
/// within microseconds of each other.
async fn stall_threads(cluster: Rc<Cluster>, process: Process, threads: u16) {
    let below = |limit: u64| u64::try_from(RandomId::generate().0 % u128::from(limit)).expect("it is below a u64");
    for thread in (0..threads).cycle() {
        Timer::after(Duration::from_nanos(STALL_NS_MAX + below(STALL_INTERVAL_NS_MAX))).await;
        cluster.world.stall_thread(process, thread, below(STALL_NS_MAX));
    }
}
