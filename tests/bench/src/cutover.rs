//! `maree-db-bench cutover`: moves a loaded etcd to Maree-DB with `import --follow --fence`, and measures how long its
//! writers have to wait.

use crate::local::this_server;
use crate::output::to_text;
use crate::system::bulk::{Retries, fill_random};
use crate::system::{Api, Client, Plan, Servers, check_installed};
use futures::future::try_join_all;
use mareedb_api::etcd::PutRequest;
use mareedb_api::etcd::kv_client::KvClient;
use mareedb_client::{Channel, Security};
use mareedb_testbed::directory::lock_and_empty;
use mareedb_testbed::process::spawn_child;
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Time between a writer's requests, and between its retries.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// The benchmark fails if a writer waits longer.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Total size of the values in megabytes.
    #[arg(long, default_value_t = 1_000)]
    pub megabytes: usize,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=500_000))]
    pub value_bytes: u32,
    /// Number of clients that write throughout the move, each up to 100 times per second.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub writers: u32,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/cutover")]
    pub dir: PathBuf,
}

/// Kills the import if the benchmark fails.
struct Import(Child);

impl Drop for Import {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn client(addr: SocketAddr) -> Result<KvClient<Channel>, String> {
    Security::default().channel(&addr.to_string(), |endpoint| endpoint).map(KvClient::new).map_err(to_text)
}

/// Waits until all members have applied the fill, so that its backlog is not measured.
async fn await_applied(source: &Servers) -> Result<(), String> {
    for addr in &source.addrs {
        let (mut client, mut retries) = (Client::connect(Api::Etcd, *addr).await?, Retries::default());
        while let Err(reason) = client.get("writer/0".into()).await {
            retries.pause(reason).await?;
        }
    }
    Ok(())
}

/// Overwrites one key in etcd until the fence rejects that, and then once in Maree-DB. Returns the time between the
/// last two acknowledgements.
async fn write(writer: u32, source: SocketAddr, target: SocketAddr) -> Result<Duration, String> {
    let (mut source, mut target) = (client(source)?, client(target)?);
    let put = |number: u64| PutRequest {
        key: format!("writer/{writer}").into(),
        value: number.to_string().into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    let (mut number, mut revision, mut written_at) = (0, 0, Instant::now());
    loop {
        match source.put(put(number + 1)).await {
            Ok(response) => revision = response.into_inner().header.unwrap_or_default().revision,
            Err(status) if status.message().contains("corrupt cluster") => break,
            // The benchmark shares the machine with etcd, whose requests may then time out.
            Err(_) => {
                sleep(WRITE_INTERVAL).await;
                continue;
            }
        }
        (number, written_at) = (number + 1, Instant::now());
        sleep(WRITE_INTERVAL).await;
    }
    let response = loop {
        match target.put(put(number + 1)).await {
            Ok(response) => break response.into_inner(),
            Err(_) => sleep(WRITE_INTERVAL).await,
        }
    };
    let (pause, previous) = (written_at.elapsed(), response.prev_kv.unwrap_or_default());
    if previous.mod_revision < revision || response.header.unwrap_or_default().revision <= revision {
        return Err(format!("writer {writer} has lost its write at revision {revision}, or the revision went back"));
    }
    Ok(pause)
}

/// Requests the cut-over once the import has caught up. Returns the time of the copy, and the import's summary.
fn cut_over(mut input: impl Write, reports: impl BufRead) -> Result<(Duration, Value), String> {
    let (started, mut copy_time) = (Instant::now(), None);
    for line in reports.lines() {
        let report: Value = serde_json::from_str(&line.map_err(to_text)?).map_err(to_text)?;
        match (report["state"].as_str(), report["reason"].as_str()) {
            (Some("complete"), _) => return Ok((copy_time.unwrap_or_default(), report)),
            (_, Some(reason)) if copy_time.is_some() => return Err(format!("the cut-over failed: {reason}")),
            (Some("following"), _) if copy_time.is_none() => {
                copy_time = Some(started.elapsed());
                input.write_all(b"cutover\n").map_err(to_text)?;
            }
            _ => {}
        }
    }
    Err("the import has failed".into())
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if a cluster does not start, the import fails, a write is lost, or a writer waits too long.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&[Api::Etcd])?;
    let (dir, bytes) = (lock_and_empty(&args.dir)?, args.value_bytes as usize);
    let source = Servers::start(&Plan::new(Api::Etcd, ""), &dir).await?;
    let keys = args.megabytes * 1_000_000 / bytes;
    fill_random(Api::Etcd, source.addrs[0], keys, bytes, |number| format!("key/{number:012}")).await?;
    await_applied(&source).await?;
    let target = Servers::start(&Plan::new(Api::MareeEtcd, ""), &dir).await?;
    let endpoint = target.cluster().ok_or("the target is not a Maree-DB cluster")?.nodes[0].grpc();

    let mut command = Command::new(this_server()?.with_file_name("maree-db-cli"));
    command.env_clear().args([
        "--endpoint",
        &endpoint,
        "-o",
        "json",
        "import",
        "--space",
        "etcd",
        "--follow",
        "--fence",
    ]);
    // Starting the target has written a key to check that it serves.
    command.args(["--replace", "--yes"]);
    command.args(["--etcd", &source.addrs[0].to_string()]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut import = Import(spawn_child(command).map_err(to_text)?);
    let (input, output) = import.0.stdin.take().zip(import.0.stdout.take()).ok_or("the import has no pipes")?;
    let moved = tokio::task::spawn_blocking(move || cut_over(input, BufReader::new(output)));
    let writers = try_join_all((0..args.writers).map(|writer| write(writer, source.addrs[0], target.addrs[0])));
    let (pauses, (copy_time, summary)) = tokio::try_join!(writers, async { moved.await.map_err(to_text)? })?;

    let longest = pauses.into_iter().max().unwrap_or_default();
    println!("{} keys, {} MB, from three etcd members to three nodes", summary["keys"], args.megabytes);
    println!("  copy while etcd serves: {copy_time:.1?}, {:.0} MB/s", args.megabytes as f64 / copy_time.as_secs_f64());
    println!("  from the fence until Maree-DB serves: {} ms", summary["pause_ms"]);
    println!("  longest pause of {} writers: {} ms; no write was lost", args.writers, longest.as_millis());
    if longest > PAUSE_MAX { Err(format!("a writer has waited for more than {PAUSE_MAX:?}")) } else { Ok(()) }
}
