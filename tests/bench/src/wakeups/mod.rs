//! `maree-db-bench wakeups`: lists every thread wake-up between a request and its response, with its cost.
//!
//! One client sends requests while perf records which thread wakes which. Each request's path is then traced backwards,
//! from the client's wake-up to the point where it sent the request.

mod path;
mod trace;

use crate::system::{Api, Client, GrpcClient, Plan, Servers, key, median};
use bytes::Bytes;
use mareedb_testbed::directory::{self, RunDirectory};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use trace::EventKind;

const KEYS: u64 = 1_000;
/// Number of requests to send before perf starts.
const WARM_UP: u64 = 300;
/// Wake-ups that occur less often than this per request are omitted.
const RARE: f64 = 0.05;

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Time to record each kind of request, in seconds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..60))]
    pub seconds: u32,
    /// Extra configuration lines for each node.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Directory for data, logs and perf recordings. It is emptied before the run.
    #[arg(long, default_value = "target/wakeups")]
    pub dir: PathBuf,
}

/// Runs the benchmark and prints the wake-ups.
///
/// # Errors
/// Returns an error if perf is missing, the process is not root, the cluster does not start, or a request fails.
pub async fn run(args: &Args) -> Result<(), String> {
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let servers = Servers::start(&Plan::new(Api::MareeGrpc, &args.config), &run_dir).await?;
    crate::system::fill(&servers, KEYS, 256).await?;
    let leader = servers.leader(None).await.ok_or("no node reports a leader")?;
    let follower = (leader + 1) % servers.count();
    for (label, node, is_put) in [
        ("put through the leader", leader, true),
        ("put through a follower", follower, true),
        ("get through the leader", leader, false),
        ("get through a follower", follower, false),
    ] {
        record(args, &run_dir, &servers, node, is_put).await?;
        if servers.leader(None).await != Some(leader) {
            return Err("the leader changed during the measurement; run the benchmark again".into());
        }
        let names = names(&servers, leader, node);
        print(label, &run_dir.path().join("perf.data"), &names)?;
    }
    servers.stop().await
}

/// Records a perf trace while one client sends requests to `node`.
async fn record(
    args: &Args,
    run_dir: &RunDirectory,
    servers: &Servers,
    node: usize,
    is_put: bool,
) -> Result<(), String> {
    let (api, addr) = (servers.api, servers.addrs[node]);
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = stop.clone();
    let (warm, is_warm) = mpsc::channel();
    // Use a dedicated thread, so that no other thread sits between the client and its connection.
    let client = std::thread::Builder::new().name(path::CLIENT.into());
    let client = client.spawn(move || {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
        runtime.block_on(async {
            let mut client = Client::connect_with(GrpcClient::Minimal, api, addr).await?;
            let value = Bytes::from(vec![b'v'; 256]);
            for number in 0.. {
                if number == WARM_UP {
                    let _ = warm.send(());
                }
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let key = key(number % KEYS);
                if is_put {
                    client.put(key, value.clone()).await?;
                } else {
                    client.get(key).await?;
                }
            }
            Ok::<_, String>(())
        })
    });
    let client = client.map_err(|error| error.to_string())?;
    // This fails if the client thread has exited. The join below reports the cause.
    let _ = is_warm.recv();
    let perf = Command::new("perf")
        .args(["record", "-q", "-a", "-m", "4096", "-o"])
        .arg(run_dir.path().join("perf.data"))
        .args(["-e", "sched:sched_waking,sched:sched_switch,block:block_rq_complete"])
        .args(["--", "sleep", &args.seconds.to_string()])
        .stdin(Stdio::null())
        .status();
    stop.store(true, Ordering::Relaxed);
    client.join().map_err(|_| "the client thread panicked")??;
    match perf {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("perf failed with {status}; it must run as root")),
        Err(error) => Err(format!("perf: {error}; on Debian: apt-get install linux-perf")),
    }
}

/// Returns the display name of each thread, by thread id.
fn names(servers: &Servers, leader: usize, target: usize) -> HashMap<u32, String> {
    let mut names = HashMap::new();
    for (node, processes) in servers.all_processes().iter().enumerate() {
        let role = match node {
            node if node == leader => "leader",
            node if node == target => "target follower",
            _ => "follower",
        };
        for (process, pid) in processes {
            let tasks = std::fs::read_dir(format!("/proc/{pid}/task"));
            for task in tasks.into_iter().flatten().flatten() {
                let comm = std::fs::read_to_string(task.path().join("comm")).unwrap_or_default();
                let id = task.file_name().to_string_lossy().parse().unwrap_or(0);
                let thread = thread_name(comm.trim());
                let name = if thread == *process {
                    format!("{role}: {process}")
                } else {
                    format!("{role}: {process}/{thread}")
                };
                names.insert(id, name);
            }
        }
    }
    names
}

/// Returns a thread's name without the suffix that distinguishes threads of the same kind.
fn thread_name(comm: &str) -> &str {
    let comm = comm.split('/').next().unwrap_or_default();
    comm.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-')
}

#[allow(clippy::print_stdout, reason = "the benchmark prints its results")]
fn print(label: &str, record: &Path, names: &HashMap<u32, String>) -> Result<(), String> {
    let events = trace::read(record)?;
    let client =
        trace::find_thread(&events, path::CLIENT).ok_or("the perf recording does not contain the client thread")?;
    // Also name kernel threads, because kernel workers complete disk I/O.
    let mut all = names.clone();
    all.insert(client, path::CLIENT.into());
    for event in &events {
        if let EventKind::Wakes(thread, comm) = &event.kind {
            let of_kernel = || format!("kernel: {}", thread_name(comm));
            all.entry(*thread).or_insert_with(of_kernel);
        }
    }
    let request_paths = path::request_paths(&events, client, &all);
    if request_paths.is_empty() {
        return Err("the perf recording contains no complete request".into());
    }
    let requests = request_paths.len();
    println!(
        "\n{label}: {requests} requests; medians: {:.0} us, {:.0} sequential wake-ups",
        median(request_paths.iter().map(|request_path| request_path.us())),
        median(request_paths.iter().map(|request_path| request_path.hops.len() as f64)),
    );
    println!("    per req   delay us   run us  thread <- woken by");
    for hop in path::common(&request_paths) {
        if hop.per_request >= RARE {
            println!(
                "  {:>9.2} {:>10.0} {:>8.0}  {} <- {}",
                hop.per_request, hop.delay_us, hop.runs_us, hop.thread, hop.by
            );
        }
    }
    println!("  all wake-ups of node threads, per request:");
    for (thread, woken) in path::count(&events, names) {
        let per_request = woken as f64 / requests as f64;
        if per_request >= RARE {
            println!("  {per_request:>9.2}  {thread}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::thread_name;

    #[test]
    fn threads_of_a_kind_share_a_name() {
        assert_eq!(thread_name("iou-wrk-1234"), "iou-wrk");
        assert_eq!(thread_name("kworker/1:2-dio"), "kworker");
        assert_eq!(thread_name("storaged"), "storaged");
    }
}
