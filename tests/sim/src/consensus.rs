//! Runs consensusd: the real host with its real tasks, in a simulated main loop.

use crate::cluster::Cluster;
use crate::executor::yield_now;
use futures::future::select;
use mareedb_consensusd::host::{Channels, Host};
use mareedb_ipc::world::Timer;
use mareedb_ipc::{Channel, Role, Waiter};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum interval between iterations of the main loop, as in consensusd.
const TICK: Duration = Duration::from_millis(20);

/// Runs consensusd until it is killed.
pub async fn run(cluster: Rc<Cluster>, number: usize) {
    let node = &cluster.nodes[number];
    let mut inheritance = cluster.attach(number, Role::Consensus);
    let wake = Arc::new(Notify::new());
    let channels = Channels::take(&mut inheritance);
    let mut host = Host::new(
        node.config(cluster.known_addrs()),
        node.name(),
        inheritance.status_page(),
        inheritance.peer_status_page(Role::Storage),
        channels,
        inheritance.sender(Role::Storage, Channel::Log(0)),
        wake.clone(),
    );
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
