//! Runs the watch benchmark against etcd, with one stream per watch as for Maree-DB. No node is killed, because this
//! client does not resume watches.

use super::{Args, HOT, time_events};
use crate::output::to_text;
use crate::system::etcd_api::watch_client::WatchClient;
use crate::system::etcd_api::{WatchCreateRequest, WatchRequest};
use crate::system::{Api, Client, Plan, Servers};
use crate::usage::Memory;
use futures::{StreamExt, stream};
use mareedb_api::v1::KeyRange;
use mareedb_testbed::directory::lock_and_empty;
use std::net::SocketAddr;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Maximum number of watches per connection, as in the Rust client.
const STREAMS_MAX: usize = 250;

/// Opens a watch for each range, and returns the tasks that count their events.
async fn open_all(addr: SocketAddr, ranges: Vec<KeyRange>, events: &watch::Sender<u64>) -> Result<JoinSet<()>, String> {
    let mut tasks = JoinSet::new();
    for ranges in ranges.chunks(STREAMS_MAX) {
        let mut client = WatchClient::connect(format!("http://{addr}")).await.map_err(to_text)?;
        for (key, range_end) in ranges.iter().filter_map(KeyRange::bounds) {
            let request = WatchRequest { create_request: Some(WatchCreateRequest { key, range_end }) };
            let response = client.watch(stream::iter([request]).chain(stream::pending())).await;
            let (mut messages, events) = (response.map_err(to_text)?.into_inner(), events.clone());
            // The first message confirms that the watch was created.
            messages.message().await.map_err(to_text)?;
            tasks.spawn(async move {
                while let Ok(Some(message)) = messages.message().await {
                    events.send_modify(|count| *count += message.events.len() as u64);
                }
            });
        }
    }
    Ok(tasks)
}

#[allow(clippy::print_stdout, reason = "the benchmark prints its results")]
pub(super) async fn measure(args: &Args) -> Result<(), String> {
    let dir = lock_and_empty(&args.dir)?;
    let servers = Servers::start(&Plan::new(Api::Etcd, ""), &dir).await?;
    let leader = servers.leader(None).await.ok_or("no node reports a leader")?;
    let (addr, pid) = (servers.addrs[leader], servers.processes(leader).first().map(|(_, pid)| *pid));
    let memory = || Memory::sum(pid).pss_kib as f64 / 1024.0;
    let (before, events) = (memory(), watch::Sender::new(0));
    let idle = (0..args.idle).map(|number| KeyRange::of_prefix(format!("idle/{number}/")));
    let _idle = open_all(addr, idle.collect(), &events).await?;
    println!(
        "etcd\n  {} idle watches on one node: etcd uses {:.0} MiB more, {:.0} MiB in total",
        args.idle,
        memory() - before,
        memory()
    );
    let _hot = open_all(addr, (0..args.hot).map(|_| KeyRange::of_key(HOT)).collect(), &events).await?;
    let mut client = Client::connect(Api::Etcd, addr).await?;
    time_events(args, &events, async || client.put(HOT.into(), "v".into()).await).await
}
