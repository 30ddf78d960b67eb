//! `maree-db-bench scale`: runs the data and requests of a large Kubernetes cluster on Maree-DB and on etcd.
//!
//! The systems run one after the other, and each loads its data once for all rows of the report.

pub(crate) mod objects;
mod operations;
mod report;
pub(crate) mod requests;
mod rows;

use crate::local::this_server;
use crate::output::{to_text, write_json};
use crate::system::{Api, Plan, Servers, Stop, check_installed};
use crate::usage::Memory;
use mareedb_testbed::control_group::Limits;
use mareedb_testbed::directory::{RunDirectory, lock_and_empty};
use objects::{PODS, Sizes};
use report::{Report, Unit};
use requests::Endpoints;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The limits of each node with `--large`.
const LARGE_LIMITS: Limits = Limits { cores: None, memory_bytes: Some(1 << 30) };
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Numbers of pods. Each gets its own run, and determines the numbers of the other objects.
    #[arg(long, value_delimiter = ',', default_value = "15000,150000")]
    #[arg(value_parser = clap::value_parser!(u64).range(600..=100_000_000))]
    pub pods: Vec<u64>,
    /// Run one Maree-DB node in 1 GiB of memory instead, with this many gigabytes of pods (20 if omitted), or as many
    /// as fit on the disk. Requires root and cgroups.
    #[arg(long, value_name = "GB", num_args = 0..=1, default_missing_value = "20")]
    #[arg(conflicts_with_all = ["pods", "systems"])]
    pub large: Option<f64>,
    /// Rows to measure. The default omits restart, backup and join, or with --large, renewals and mixed.
    #[arg(long, value_delimiter = ',')]
    pub rows: Vec<Row>,
    /// Duration of the renewals row in seconds. The mixed row takes a quarter of it.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub seconds: u64,
    /// With --large, stop loading pods after this many seconds, and continue with those that are stored.
    #[arg(long, requires = "large")]
    pub load_seconds: Option<u64>,
    /// Seconds after which a row fails.
    #[arg(long, default_value_t = 1_800)]
    pub row_limit: u64,
    /// Systems to benchmark.
    #[arg(long, value_delimiter = ',', default_values_t = [Api::MareeEtcd, Api::Etcd])]
    pub systems: Vec<Api>,
    /// Maree-DB's server executable, with maree-db-cli next to it. Defaults to the one next to this program.
    #[arg(long)]
    pub server: Option<PathBuf>,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/scale")]
    pub dir: PathBuf,
    /// Write the results to this file as JSON, after each row.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

/// A part of the benchmark. The rows run in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Row {
    /// Write the objects. This row always runs.
    Load,
    /// Count the pods, and read their first page.
    Count,
    /// Read all pages of the pods.
    List,
    /// Replay the history of the node leases in a watch.
    Watch,
    /// Renew the node leases beside idle data.
    Renewals,
    /// Write, list, watch and compact at the same time.
    Mixed,
    /// Kill the leader's storaged, or etcd's leader, during writes.
    Pause,
    /// Kill all nodes and start them again.
    Restart,
    /// Take a backup (Maree-DB only).
    Backup,
    /// Delete objects and compact once.
    Compact,
    /// Add a node (Maree-DB only).
    Join,
}

impl Args {
    fn selects(&self, row: Row, api: Api) -> bool {
        match row {
            Row::Load => true,
            Row::Backup | Row::Join if api == Api::Etcd => false,
            _ if !self.rows.is_empty() => self.rows.contains(&row),
            Row::Restart | Row::Backup | Row::Join => self.large.is_some(),
            Row::Renewals | Row::Mixed => self.large.is_none(),
            _ => true,
        }
    }
}

/// One system with one size of data.
struct Run<'a> {
    args: &'a Args,
    report: &'a mut Report,
    server: &'a Path,
    dir: &'a Path,
    servers: Servers,
    endpoints: Endpoints,
    sizes: Sizes,
    /// The total size of the current keys and values.
    live_bytes: u64,
    /// The revision before the first version of a node lease.
    before_leases: i64,
    peak_memory_kib: u64,
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if any row has failed, after running the others.
pub async fn run(args: &Args) -> Result<(), String> {
    if let Some(other) = args.systems.iter().find(|api| !api.is_etcd_protocol()) {
        return Err(format!("this benchmark uses etcd's protocol; remove {other} from --systems"));
    }
    let dir = lock_and_empty(&args.dir)?;
    let (systems, all_sizes) = match args.large {
        Some(gigabytes) => (&[Api::MareeEtcd][..], vec![Sizes::large(pods_that_fit(gigabytes, dir.path())?)]),
        None => (&args.systems[..], args.pods.iter().copied().map(Sizes::of).collect()),
    };
    check_installed(systems)?;
    let mut report = Report::default();
    for sizes in all_sizes {
        report.begin(sizes.pods);
        for api in systems {
            if let Err(reason) = measure(args, *api, sizes, &dir, &mut report).await {
                report.fail(format!("{api}: {reason}"));
            }
        }
    }
    report.print();
    write_json(args.json.as_deref(), &report)?;
    report.result()
}

/// Returns the number of pods in `gigabytes`, or fewer if the disk cannot hold two copies and a reserve.
#[allow(clippy::cast_possible_truncation, reason = "the result is rounded down on purpose")]
fn pods_that_fit(gigabytes: f64, dir: &Path) -> Result<u64, String> {
    let disk = nix::sys::statvfs::statvfs(dir).map_err(to_text)?;
    let free = disk.blocks_available() as f64 * disk.fragment_size() as f64 / 1e9;
    let size = gigabytes.min((free - 2.0) / 2.25);
    if gigabytes.is_nan() || size < 0.01 {
        return Err(format!("--large needs at least 0.01 GB of pods and 3 GB of disk space; {free:.1} GB are free"));
    }
    eprintln!("loading {size:.2} GB of pods; {free:.0} GB are free");
    Ok((size * 1e9) as u64 / PODS.object_bytes())
}

async fn measure(args: &Args, api: Api, sizes: Sizes, dir: &RunDirectory, report: &mut Report) -> Result<(), String> {
    let server = args.server.clone().map_or_else(this_server, Ok)?;
    let name = format!("{api}-{}", sizes.pods);
    let mut plan = Plan { server: Some(&server), name: Some(&name), ..Plan::new(api, "") };
    if args.large.is_some() {
        (plan.nodes, plan.limits) = (1, LARGE_LIMITS);
    }
    let servers = Servers::start(&plan, dir).await?;
    let data: Vec<_> = (0..servers.count()).map(|node| servers.data_and_log(node).1).collect();
    let mut run = Run {
        args,
        report,
        server: &server,
        dir: &dir.path().join(&name),
        endpoints: Endpoints::new(&servers.addrs),
        servers,
        sizes,
        live_bytes: 0,
        before_leases: 0,
        peak_memory_kib: 0,
    };
    for &row in <Row as clap::ValueEnum>::value_variants().iter().filter(|row| args.selects(**row, api)) {
        if let Err(reason) = run.observe(row).await {
            run.report.fail(format!("{api}, {} pods, {row:?}: {reason}", run.sizes.pods));
        }
        write_json(args.json.as_deref(), &run.report)?;
        if run.live_bytes == 0 {
            break;
        }
    }
    run.record("peak memory of a node, without the page cache", Unit::Mib, run.peak_memory_kib as f64 / 1024.0);
    for node in 0..run.servers.count() {
        run.servers.stop_node(node, Stop::Kill).await?;
    }
    // The nodes' log messages are outside these directories, and remain.
    data.iter().filter_map(|log| log.parent()).try_for_each(std::fs::remove_dir_all).map_err(to_text)
}

impl Run<'_> {
    fn record(&mut self, name: &'static str, unit: Unit, value: f64) {
        self.report.record(self.servers.api, name, unit, value);
    }

    /// Runs a row while sampling the memory, and checks that no process dies unexpectedly.
    async fn observe(&mut self, row: Row) -> Result<(), String> {
        let (api, processes, started) = (self.servers.api, self.servers.all_processes(), Instant::now());
        let (limit, mut peak_kib) = (Duration::from_secs(self.args.row_limit), 0);
        let sample = async {
            let mut next_progress = PROGRESS_INTERVAL;
            while started.elapsed() < limit {
                for node in &processes {
                    let memory = Memory::sum(node.iter().map(|(_, pid)| *pid));
                    peak_kib = peak_kib.max(memory.anon_kib + memory.shmem_kib);
                }
                if started.elapsed() > next_progress {
                    eprintln!("  {api}: {row:?} has run for {next_progress:?}, in up to {} MiB", peak_kib >> 10);
                    next_progress += PROGRESS_INTERVAL;
                }
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        };
        let result = tokio::select! {
            result = Box::pin(self.execute(row)) => result,
            () = sample => Err(format!("not finished after {limit:?}; see --row-limit")),
        };
        eprintln!("  {api}: {row:?} took {:.1?}, in up to {} MiB", started.elapsed(), peak_kib >> 10);
        self.peak_memory_kib = self.peak_memory_kib.max(peak_kib);
        if !matches!(row, Row::Pause | Row::Restart) {
            self.servers.check_unchanged(&processes)?;
        }
        result
    }

    async fn execute(&mut self, row: Row) -> Result<(), String> {
        match row {
            Row::Load => self.load().await,
            Row::Count => self.count().await,
            Row::List => self.list().await,
            Row::Watch => self.replay().await,
            Row::Renewals => self.renewals().await,
            Row::Mixed => self.mixed().await,
            Row::Pause => self.pause().await,
            Row::Restart => self.restart().await,
            Row::Backup => self.backup().await,
            Row::Compact => self.compact().await,
            Row::Join => self.join().await,
        }
    }
}
