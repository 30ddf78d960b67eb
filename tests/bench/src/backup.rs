//! `maree-db-bench backup`: measures backup, restore and import throughput, and compares it with the disk's read
//! throughput for the backup file.

use crate::local::{LocalCluster, this_server};
use crate::output::to_text;
use crate::process::output_of;
use crate::system::bulk::fill_random;
use crate::system::{Api, Plan, Servers, check_installed};
use mareedb_client::Client;
use mareedb_testbed::directory::lock_and_empty;
use mareedb_testbed::etcd;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Total size of the values in megabytes.
    #[arg(long, default_value_t = 300)]
    pub megabytes: usize,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=500_000))]
    pub value_bytes: u32,
    /// Systems to benchmark.
    #[arg(long, value_delimiter = ',', default_values_t = [Api::MareeGrpc, Api::Etcd])]
    pub systems: Vec<Api>,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/backup")]
    pub dir: PathBuf,
}

async fn client_of(local: &LocalCluster) -> Result<Client, String> {
    let client = Client::connect([local.cluster.nodes[0].grpc()]).await.map_err(to_text)?;
    Ok(client.with_timeout(Duration::from_secs(60)))
}

/// Populates the cluster with incompressible values.
async fn fill(args: &Args, api: Api, addr: SocketAddr) -> Result<(), String> {
    let bytes = args.value_bytes as usize;
    fill_random(api, addr, args.megabytes * 1_000_000 / bytes, bytes, |number| format!("key/{number:012}")).await
}

/// Evicts a file from the page cache and measures the time to read it.
fn read_time(path: &Path) -> std::io::Result<Duration> {
    let file = std::fs::File::open(path)?;
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    let started = Instant::now();
    std::io::copy(&mut std::io::BufReader::with_capacity(1 << 20, file), &mut std::io::sink())?;
    Ok(started.elapsed())
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if a cluster does not start, or if the backup or restore fails.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&args.systems)?;
    for system in &args.systems {
        match system {
            Api::MareeGrpc => measure(args, &this_server()?).await.map(drop)?,
            Api::Etcd => measure_etcd(args).await?,
            other => return Err(format!("backups use the native gRPC API; remove {other} from --systems")),
        }
    }
    Ok(())
}

/// The rates at which data is loaded into a new cluster, in megabytes of its backup per second.
#[derive(Clone, Copy)]
pub(crate) struct LoadRates {
    pub restore: f64,
    pub import: f64,
}

/// Measures a server executable and the CLI next to it.
pub(crate) async fn measure(args: &Args, server: &Path) -> Result<LoadRates, String> {
    let export = args.dir.join("export.jsonl");
    let transfer = |local: &LocalCluster, verb: &str| {
        let mut cli = Command::new(server.with_file_name("maree-db-cli"));
        output_of(cli.env_clear().args(["--endpoint", &local.cluster.nodes[0].grpc(), verb]).arg(&export))
    };
    let old = LocalCluster::start(server, &args.dir.join("old")).await?;
    let (client, path) = (client_of(&old).await?, args.dir.join("backup"));
    fill(args, Api::MareeGrpc, old.cluster.nodes[0].grpc().parse().map_err(to_text)?).await?;
    let started = Instant::now();
    let counts = client.backup(&path, None, |_, _| {}).await.map_err(to_text)?.counts;
    let speed = |elapsed: Duration| counts.file_bytes as f64 / 1e6 / elapsed.as_secs_f64();
    let (seconds, backup) = (started.elapsed().as_secs_f64(), speed(started.elapsed()));
    transfer(&old, "export")?;
    drop(old);
    let disk = speed(read_time(&path).map_err(to_text)?);
    println!(
        "Maree-DB\n  backup of {} keys, {} MB: {seconds:.2} s, {backup:.0} MB/s; the disk reads the file at \
         {disk:.0} MB/s",
        counts.keys,
        counts.file_bytes / 1_000_000
    );
    let new = LocalCluster::start(server, &args.dir.join("new")).await?;
    let (client, started) = (client_of(&new).await?, Instant::now());
    client.restore(&path, None, mareedb_client::backup::Users::Restore, |_, _| {}).await.map_err(to_text)?;
    let restore = speed(started.elapsed());
    println!("  restore into three nodes: {:.2?}, {restore:.0} MB/s", started.elapsed());
    drop(new);
    let (new, started) = (LocalCluster::start(server, &args.dir.join("new")).await?, Instant::now());
    transfer(&new, "import")?;
    let import = speed(started.elapsed());
    println!("  import into three nodes: {:.2?}, {import:.0} MB/s", started.elapsed());
    [path, export].iter().try_for_each(std::fs::remove_file).map_err(to_text)?;
    Ok(LoadRates { restore, import })
}

/// Measures an etcd snapshot, which is a verbatim copy of its database file.
async fn measure_etcd(args: &Args) -> Result<(), String> {
    let dir = lock_and_empty(&args.dir.join("old"))?;
    let servers = Servers::start(&Plan::new(Api::Etcd, ""), &dir).await?;
    fill(args, Api::Etcd, servers.addrs[0]).await?;
    let mut etcdctl = etcd::command(etcd::executable("etcdctl")?);
    let (path, started) = (args.dir.join("snapshot"), Instant::now());
    output_of(etcdctl.args(["--endpoints", &servers.addrs[0].to_string(), "snapshot", "save"]).arg(&path))?;
    let (seconds, bytes) = (started.elapsed().as_secs_f64(), path.metadata().map_err(to_text)?.len());
    println!("etcd\n  snapshot, {} MB: {seconds:.2} s, {:.0} MB/s", bytes / 1_000_000, bytes as f64 / 1e6 / seconds);
    std::fs::remove_file(&path).map_err(to_text)
}
