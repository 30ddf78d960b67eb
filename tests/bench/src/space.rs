//! `maree-db-bench space`: measures how much disk space an idle node reclaims after keys are deleted or overwritten.

use crate::output::to_text;
use crate::system::bulk::fill_random;
use crate::system::{Api, Plan, Servers, check_installed};
use crate::usage::disk_bytes;
use mareedb_api::etcd::DeleteRangeRequest;
use mareedb_api::etcd::kv_client::KvClient;
use mareedb_client::{Client, prefix};
use mareedb_testbed::directory::lock_and_empty;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Retention period for old versions in both systems.
const HISTORY: Duration = Duration::from_secs(2);
/// Prefixes of the four quarters of the keys. One quarter is left unchanged, one is overwritten, and two are deleted.
const QUARTERS: [&str; 4] = ["kept/", "overwritten/", "deleted/a/", "deleted/b/"];

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Total size of the initial values in megabytes.
    #[arg(long, default_value_t = 200)]
    pub megabytes: usize,
    /// Value sizes in bytes. The benchmark runs once per size.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 65_536], value_parser = clap::value_parser!(u32).range(1..=500_000))]
    pub value_bytes: Vec<u32>,
    /// Time to observe the idle node, in seconds.
    #[arg(long, default_value_t = 30)]
    pub seconds: u64,
    /// Systems to benchmark.
    #[arg(long, value_delimiter = ',', default_values_t = [Api::MareeGrpc, Api::Etcd])]
    pub systems: Vec<Api>,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/space")]
    pub dir: PathBuf,
}

async fn delete(servers: &Servers) -> Result<(), String> {
    let addr = servers.addrs[0];
    if servers.api.is_etcd_protocol() {
        let request = DeleteRangeRequest { key: "deleted/".into(), range_end: "deleted0".into(), prev_kv: false };
        let mut client = KvClient::connect(format!("http://{addr}")).await.map_err(to_text)?;
        return client.delete_range(request).await.map(drop).map_err(to_text);
    }
    let client = Client::connect([addr.to_string()]).await.map_err(to_text)?.with_timeout(Duration::from_secs(60));
    client.delete_range(prefix("deleted/")).await.map(drop).map_err(to_text)
}

/// Measures one system with one value size, and returns the table row.
async fn measure(args: &Args, api: Api, value_bytes: usize) -> Result<String, String> {
    let dir = lock_and_empty(&args.dir)?;
    let servers = Servers::start(&Plan { history: Some(HISTORY), nodes: 1, ..Plan::new(api, "") }, &dir).await?;
    let keys = args.megabytes * 1_000_000 / value_bytes / QUARTERS.len();
    let megabytes = || disk_bytes(&servers.data_and_log(0).0) / 1_000_000;
    let fill = |prefix: &'static str| {
        fill_random(servers.api, servers.addrs[0], keys, value_bytes, move |number| format!("{prefix}{number:09}"))
    };
    for prefix in QUARTERS {
        fill(prefix).await?;
    }
    let written = megabytes();
    fill(QUARTERS[1]).await?;
    delete(&servers).await?;
    let (started, mut last) = (Instant::now(), (megabytes(), 0));
    while started.elapsed().as_secs() < args.seconds {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = megabytes();
        if now != last.0 {
            last = (now, started.elapsed().as_secs());
        }
    }
    servers.stop().await?;
    Ok(format!("| {api} | {value_bytes} | {written} MB | {} MB | {} MB | {} s |", args.megabytes / 2, last.0, last.1))
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if a node does not start or a request fails.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&args.systems)?;
    if args.systems.contains(&Api::MareeRest) {
        return Err("this benchmark supports only gRPC; remove maree-rest from --systems".into());
    }
    println!("| system | value bytes | initial disk usage | final live data | final disk usage | last change after |");
    println!("|---|--:|--:|--:|--:|--:|");
    for value_bytes in &args.value_bytes {
        for api in &args.systems {
            println!("{}", measure(args, *api, *value_bytes as usize).await?);
        }
    }
    Ok(())
}
