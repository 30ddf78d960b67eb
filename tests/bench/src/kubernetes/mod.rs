//! `maree-db-bench kubernetes`: kills the leader's processes while kubectl creates and watches objects through a real
//! kube-apiserver. It measures the stalls, and verifies that no object or event is lost.

mod apiserver;
mod events;
mod kubectl;
pub mod startup;

use crate::output::to_text;
use crate::system::{Api, Plan, Servers, Stop, check_installed, median};
use apiserver::ApiServer;
use kubectl::{Creator, Kubectl};
use mareedb_api::etcd::{RangeRequest, kv_client::KvClient};
use mareedb_api::keys::after_prefix;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::directory::{RunDirectory, lock_and_empty};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The prefix under which kube-apiserver stores the benchmark's objects.
const PREFIX: &str = "/registry/configmaps/default/";
/// A stall is attributed to a kill if it starts within this time. It exceeds the election timeouts of both systems.
const OBSERVATION: Duration = Duration::from_secs(3);
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Systems to benchmark.
    #[arg(long, value_delimiter = ',', default_values_t = [Api::MareeEtcd, Api::Etcd])]
    pub systems: Vec<Api>,
    /// Number of rounds. Each kills every daemon of Maree-DB's leader, or etcd's leader, once.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Objects to create per second.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Maree-DB's server executable. Defaults to the one next to this program.
    #[arg(long)]
    pub server: Option<PathBuf>,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/kubernetes")]
    pub dir: PathBuf,
}

/// The effect of one kill.
struct Sample {
    /// The killed process, or `None` for the baseline.
    victim: Option<&'static str>,
    /// The longest time between two acknowledged objects.
    create_stall: Duration,
    /// The longest time between two events.
    watch_stall: Duration,
    /// Whether the group has had an election, other than the one in which a restarted consensusd returns.
    has_election: bool,
}

/// The differences between what kubectl has observed and what is stored.
#[derive(Debug, Default, PartialEq, Eq)]
struct Anomalies {
    /// Objects that were acknowledged or reported by an event, but are not stored.
    lost: usize,
    /// Stored objects without an event.
    missed: usize,
    /// Events beyond the first for an object.
    duplicated: usize,
}

impl Anomalies {
    fn find(acknowledged: &[String], events: &[String], stored: &BTreeSet<String>) -> Anomalies {
        let mut observed: BTreeSet<String> = events.iter().cloned().collect();
        let (missed, duplicated) = (stored.difference(&observed).count(), events.len() - observed.len());
        observed.extend(acknowledged.iter().cloned());
        Anomalies { lost: observed.difference(stored).count(), missed, duplicated }
    }
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if a program does not start, an object or event is lost, or Maree-DB elects a leader.
pub async fn run(args: &Args) -> Result<(), String> {
    if let Some(other) = args.systems.iter().find(|api| !api.is_etcd_protocol()) {
        return Err(format!("Kubernetes needs etcd's protocol; remove {other} from --systems"));
    }
    let executables = mareedb_testbed::kubernetes::directory()?;
    check_installed(&args.systems)?;
    let run_dir = lock_and_empty(&args.dir)?;
    println!("longest stall after each kill in ms, as the median and maximum of {} rounds", args.rounds);
    println!("system      killed         create: median  maximum   watch: median  maximum  elections");
    for api in &args.systems {
        measure(args, *api, &executables, &run_dir).await.map_err(|reason| format!("{api}: {reason}"))?;
    }
    Ok(())
}

async fn measure(args: &Args, api: Api, executables: &Path, run_dir: &RunDirectory) -> Result<(), String> {
    let mut servers = Servers::start(&Plan { server: args.server.as_deref(), ..Plan::new(api, "") }, run_dir).await?;
    let dir = run_dir.path().join(format!("{api}-kubernetes"));
    let mut apiserver = ApiServer::new(executables, dir, &servers.addrs)?;
    apiserver.start(&[]).await?;
    let mut watcher = Kubectl::watch(&apiserver)?;
    let mut creator = Creator::start(&apiserver, Duration::from_secs(1) / args.rate)?;
    watcher.await_output(|lines| lines.len() > args.rate as usize).await?;

    let processes: &[&str] = if api == Api::Etcd { &["etcd"] } else { &DAEMONS };
    let victims: Vec<_> = [None].into_iter().chain(processes.iter().copied().map(Some)).collect();
    let mut samples = Vec::new();
    for victim in (0..args.rounds).flat_map(|_| &victims) {
        samples.push(kill_and_observe(&mut servers, *victim, &mut creator.kubectl, &mut watcher).await?);
    }
    for victim in victims {
        print_row(api, victim, &samples);
    }
    verify(&servers, creator, watcher).await?;
    if api != Api::Etcd && samples.iter().any(|sample| sample.has_election) {
        return Err("the etcd group elected a leader".into());
    }
    drop(apiserver);
    servers.stop().await
}

/// Kills one process of the leader, and returns once the cluster has recovered.
async fn kill_and_observe(
    servers: &mut Servers,
    victim: Option<&'static str>,
    creator: &mut Kubectl,
    watcher: &mut Kubectl,
) -> Result<Sample, String> {
    let leader = servers.leader(None).await.ok_or("no node reports a leader")?;
    let follower = (leader + 1) % servers.count();
    let term = servers.etcd_status(follower).await?.raft_term;
    let from = Instant::now();
    match (victim, servers.cluster()) {
        (None, _) => {}
        (Some(daemon), Some(cluster)) => {
            let killed = cluster.nodes[leader].signal_daemon(daemon, Signal::SIGKILL);
            killed.ok_or_else(|| format!("the leader's {daemon} is not running"))?;
        }
        (Some(_), None) => {
            // Restart etcd immediately, as Maree-DB's supervisor does with a daemon.
            servers.stop_node(leader, Stop::Kill).await?;
            servers.start_node(leader)?;
        }
    }
    let create_stall = creator.longest_stall(from, from + OBSERVATION).await?;
    let watch_stall = watcher.longest_stall(from, from + OBSERVATION).await?;
    mareedb_testbed::etcd::await_healthy(servers.addrs[leader], RECOVERY_LIMIT).await?;
    let is_returning = victim == Some("consensusd") && servers.leader(None).await == Some(leader);
    let has_election = servers.etcd_status(follower).await?.raft_term != term + u64::from(is_returning);
    Ok(Sample { victim, create_stall, watch_stall, has_election })
}

fn print_row(api: Api, victim: Option<&str>, samples: &[Sample]) {
    let samples = || samples.iter().filter(|sample| sample.victim == victim);
    let columns = |stall: fn(&Sample) -> Duration| {
        let ms = || samples().map(|sample| stall(sample).as_secs_f64() * 1000.0);
        format!("{:>15.0} {:>8.0}", median(ms()), ms().fold(0.0, f64::max))
    };
    println!(
        "{api:<11} {:<13} {} {} {:>10}",
        victim.unwrap_or("nothing"),
        columns(|sample| sample.create_stall),
        columns(|sample| sample.watch_stall),
        samples().filter(|sample| sample.has_election).count()
    );
}

/// Stops creating objects, and compares kubectl's output with the store. A create may fail, because kube-apiserver does
/// not retry a write whose connection broke.
async fn verify(servers: &Servers, creator: Creator, mut watcher: Kubectl) -> Result<(), String> {
    let (submitted, acknowledged) = creator.finish().await?;
    let stored = stored_names(servers).await?;
    let caught_up = watcher.await_output(|lines| lines.len() >= stored.len()).await;
    let anomalies = Anomalies::find(&acknowledged, &watcher.lines(), &stored);
    println!(
        "{:<11} {} objects created, {} creates failed, {} objects lost, {} events missed, {} duplicated",
        servers.api,
        acknowledged.len(),
        submitted.saturating_sub(acknowledged.len()),
        anomalies.lost,
        anomalies.missed,
        anomalies.duplicated
    );
    caught_up?;
    if anomalies == Anomalies::default() { Ok(()) } else { Err("objects or events were lost or duplicated".into()) }
}

/// Lists the objects directly, because kube-apiserver would respond from its cache, which could hide a loss.
async fn stored_names(servers: &Servers) -> Result<BTreeSet<String>, String> {
    let client = KvClient::connect(format!("http://{}", servers.addrs[0])).await.map_err(to_text)?;
    let range_end = after_prefix(PREFIX.as_bytes());
    let request = RangeRequest { key: PREFIX.into(), range_end, keys_only: true, ..Default::default() };
    let response = client.max_decoding_message_size(usize::MAX).range(request).await.map_err(to_text)?.into_inner();
    Ok(response.kvs.iter().map(|pair| String::from_utf8_lossy(&pair.key).replace(PREFIX, "")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_objects_and_wrong_events_are_detected() {
        let find = |acknowledged: &str, events: &str, stored: &str| {
            let names = |letters: &str| letters.chars().map(String::from).collect::<Vec<_>>();
            let found = Anomalies::find(&names(acknowledged), &names(events), &names(stored).into_iter().collect());
            (found.lost, found.missed, found.duplicated)
        };
        assert_eq!(find("a", "ab", "ab"), (0, 0, 0), "a failed create may have taken effect");
        assert_eq!(find("ab", "ac", "a"), (2, 0, 0));
        assert_eq!(find("ab", "aa", "ab"), (0, 1, 1));
    }
}
