//! The clients of a measurement. They connect before the leader is limited, so that its quota goes to their requests.

use super::{Load, Step, WARM_UP};
use crate::system::{Api, Client, GrpcClient, Servers, Workload, key, measure_with};
use crate::watch::etcd::open_all;
use bytes::Bytes;
use futures::future::try_join_all;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(super) const KEYS: u64 = 4_096;
const VALUE: &[u8] = &[b'v'; 256];
const WATCHED_KEY: &str = "hot";
/// A connection stays on one worker, so the watches need many.
const WATCH_CONNECTIONS: usize = 100;
const WATCHES_PER_CONNECTION: usize = 10;
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Clients {
    /// The clients that send requests. Watches have only one, which writes their key.
    senders: Vec<Client>,
    workload: Workload,
    /// The tasks that receive events, for each connection. Empty unless watches are measured.
    watches: Vec<JoinSet<()>>,
    events: watch::Sender<u64>,
}

impl Clients {
    /// Connects to a node, and either opens the watches or writes every key once.
    pub(super) async fn connect(
        servers: &Servers,
        node: usize,
        step: Step,
        count: usize,
        time: Duration,
    ) -> Result<Clients, String> {
        let addr = match servers.cluster() {
            Some(cluster) if step.api == Api::MareeRest => cluster.nodes[node].rest(),
            _ => servers.addrs[node],
        };
        let count = if step.load == Load::Watch { 1 } else { count };
        let (mut senders, mut watches, events) = (Vec::new(), Vec::new(), watch::Sender::new(0));
        for _ in 0..count {
            senders.push(Client::connect_with(GrpcClient::Minimal, step.api, addr).await?);
        }
        if step.load == Load::Watch {
            let ranges = vec![(Bytes::from(WATCHED_KEY), Bytes::new()); WATCHES_PER_CONNECTION];
            for _ in 0..WATCH_CONNECTIONS {
                watches.push(open_all(addr, &ranges, 1, &events).await?);
            }
        } else {
            // Single puts complete every connection's handshake, and cannot span partitions as transactions could.
            let writes = senders.iter_mut().zip(0..).map(|(client, first)| write_keys(client, first, count));
            try_join_all(writes).await?;
        }
        let workload = Workload::new(step.operation, count, time, VALUE.len(), KEYS);
        Ok(Clients { senders, workload, watches, events })
    }

    /// Runs the warm-up and the measurement. Returns the requests or events per second, and the number of failures.
    pub(super) async fn run(&mut self, servers: &Servers) -> Result<(f64, u64), String> {
        let time = self.workload.time;
        if self.watches.is_empty() {
            let stats = measure_with(&mut self.senders, servers, &self.workload, WARM_UP).await?;
            return Ok((stats.ops_per_s, stats.errors));
        }
        self.fan_out(WARM_UP).await?;
        Ok((self.fan_out(time).await?, 0))
    }

    /// Writes the watched key whenever all watches have received the previous write. Returns the events per second.
    async fn fan_out(&mut self, time: Duration) -> Result<f64, String> {
        let (started, mut received) = (Instant::now(), self.events.subscribe());
        let before = *received.borrow();
        let mut expected = before;
        while started.elapsed() < time {
            self.senders[0].put(WATCHED_KEY.into(), Bytes::from_static(VALUE)).await?;
            expected += (WATCH_CONNECTIONS * WATCHES_PER_CONNECTION) as u64;
            if tokio::time::timeout(EVENT_TIMEOUT, received.wait_for(|count| *count >= expected)).await.is_err() {
                return Err(format!("an event did not reach all watches within {EVENT_TIMEOUT:?}"));
            }
        }
        Ok((expected - before) as f64 / started.elapsed().as_secs_f64())
    }
}

async fn write_keys(client: &mut Client, first: u64, stride: usize) -> Result<(), String> {
    for number in (first..KEYS).step_by(stride) {
        let written = client.put(key(number), Bytes::from_static(VALUE)).await;
        written.map_err(|reason| format!("cannot write the keys: {reason}"))?;
    }
    Ok(())
}
