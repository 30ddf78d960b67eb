//! Measures how long nodes take to serve again after being stopped or killed.

use crate::system::{Client, Servers, Stop};
use mareedb_testbed::failover::median_and_max_ms;
use mareedb_testbed::load::micros;
use std::time::{Duration, Instant};

/// Maximum time for a restarted node to serve requests.
const RESTART_LIMIT: Duration = Duration::from_secs(60);
/// Interval between attempts to read from a restarted node.
const RETRY: Duration = Duration::from_millis(5);

/// Restarts nodes in turn, `times` times after a graceful stop and as often after SIGKILL. Prints the time from the
/// start of a node until it serves a linearizable read.
///
/// # Errors
/// Returns an error if a node does not serve requests after its restart.
pub async fn restart_nodes(servers: &mut Servers, times: u32) -> Result<(), String> {
    let mut kinds = [(Stop::Graceful, "stopped", Vec::new()), (Stop::Kill, "killed", Vec::new())];
    for node in (0..servers.count()).cycle().take(times as usize) {
        for (stop_mode, _, delays) in &mut kinds {
            servers.stop_node(node, *stop_mode).await?;
            // Wait until the other nodes serve without this one, so that it has log entries to catch up on.
            await_read(servers, (node + 1) % servers.count()).await?;
            let started = Instant::now();
            servers.start_node(node)?;
            await_read(servers, node).await?;
            delays.push(micros(started.elapsed()));
            if let Some(cluster) = servers.cluster() {
                cluster.await_healthy(RESTART_LIMIT).await?;
            }
            for node in 0..servers.count() {
                await_read(servers, node).await?;
            }
        }
    }
    for (_, verb, delays) in kinds.iter().filter(|_| times > 0) {
        let (median, maximum) = median_and_max_ms(delays.iter());
        println!("  a {verb} node serves a linearizable read after {median:.0} ms (median), {maximum:.0} (maximum)");
    }
    Ok(())
}

/// Waits until a node serves a linearizable read.
async fn await_read(servers: &Servers, node: usize) -> Result<(), String> {
    let deadline = Instant::now() + RESTART_LIMIT;
    loop {
        let read = async {
            let mut client = Client::connect(servers.api, servers.addrs[node]).await?;
            client.get("first".into()).await
        };
        match read.await {
            Ok(()) => return Ok(()),
            Err(reason) if Instant::now() > deadline => return Err(reason),
            // Poll, because there is no notification when the port opens.
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}
