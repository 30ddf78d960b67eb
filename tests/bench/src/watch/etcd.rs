//! Runs the watch benchmark over etcd's protocol, with one stream per watch as in the native API. No node is killed,
//! because this client does not resume watches.

use super::{Args, HOT, time_events};
use crate::output::to_text;
use crate::system::{Api, Client, Plan, Servers};
use bytes::Bytes;
use futures::{StreamExt, stream};
use mareedb_api::etcd::watch_client::WatchClient;
use mareedb_api::etcd::watch_request::RequestUnion;
use mareedb_api::etcd::{WatchCreateRequest, WatchRequest};
use mareedb_api::v1::KeyRange;
use mareedb_testbed::directory::lock_and_empty;
use std::net::SocketAddr;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Maximum number of streams per connection, as in the Rust client.
const STREAMS_MAX: usize = 250;

/// The `key` and `range_end` of a watch.
type Range = (Bytes, Bytes);

/// Returns the ranges of `count` distinct prefixes.
pub(crate) fn idle_ranges(count: usize) -> Vec<Range> {
    (0..count).filter_map(|number| KeyRange::of_prefix(format!("idle/{number}/")).bounds()).collect()
}

fn create_request((key, range_end): Range) -> WatchRequest {
    let request = WatchCreateRequest { key, range_end, ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

/// Opens a watch for each range, and returns the tasks that count their events.
pub(crate) async fn open_all(
    addr: SocketAddr,
    ranges: &[Range],
    per_stream: usize,
    events: &watch::Sender<u64>,
) -> Result<JoinSet<()>, String> {
    let mut tasks = JoinSet::new();
    for ranges in ranges.chunks(STREAMS_MAX * per_stream) {
        let mut client = WatchClient::connect(format!("http://{addr}")).await.map_err(to_text)?;
        for ranges in ranges.chunks(per_stream) {
            let requests: Vec<_> = ranges.iter().cloned().map(create_request).collect();
            let response = client.watch(stream::iter(requests).chain(stream::pending())).await;
            let (mut messages, events) = (response.map_err(to_text)?.into_inner(), events.clone());
            for _ in ranges {
                match messages.message().await.map_err(to_text)? {
                    Some(response) if response.created && !response.canceled => {}
                    other => return Err(format!("a watch was not created: {other:?}")),
                }
            }
            tasks.spawn(async move {
                while let Ok(Some(message)) = messages.message().await {
                    events.send_modify(|count| *count += message.events.len() as u64);
                }
            });
        }
    }
    Ok(tasks)
}

pub(super) async fn measure(args: &Args, api: Api) -> Result<(), String> {
    let dir = lock_and_empty(&args.dir)?;
    let servers = Servers::start(&Plan::new(api, ""), &dir).await?;
    let leader = servers.leader(None).await.ok_or("no node reports a leader")?;
    let (addr, before, events) = (servers.addrs[leader], servers.memory_mib(leader), watch::Sender::new(0));
    let _idle = open_all(addr, &idle_ranges(args.idle), 1, &events).await?;
    let total = servers.memory_mib(leader);
    println!(
        "{api}\n  {} idle watches on one node: the node uses {:.0} MiB more, {total:.0} MiB in total",
        args.idle,
        total - before
    );
    let hot: Vec<Range> = (0..args.hot).filter_map(|_| KeyRange::of_key(HOT).bounds()).collect();
    let _hot = open_all(addr, &hot, 1, &events).await?;
    let mut client = Client::connect(api, addr).await?;
    time_events(args, &events, async || client.put(HOT.into(), "v".into()).await).await
}
