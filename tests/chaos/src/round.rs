//! Runs one round: injects faults under client load, then heals the cluster and runs all checks.

use crate::chains::Heads;
use crate::checks::{self, Finding, LogCursors};
use crate::client::{Api, Client, Reply, Request, Step};
use crate::cluster::TestCluster;
use crate::contents::{self, RetainedKeys};
use crate::fault::{Fault, Requirement};
use crate::gaps::{AckLog, InjectedFault};
use crate::inject::{self, rolling_upgrade};
use crate::programs::Programs;
use crate::results::RoundResult;
use crate::schedule::Schedule;
use crate::workload::{DEFAULT_CLIENTS, PlantedFault, Workload, open_bank, read_all, run_client};
use crate::{bulk, byzantine, outages, past_reads, seals};
use futures::future::join_all;
use mareedb_history::Random;
use mareedb_history::{Consistency, History, Recorder};
use std::sync::Arc;
use std::time::Duration;

const DELETE_BATCH: usize = 100;
/// Number of clients that read the objects after healing.
const FINAL_READERS: usize = 16;

/// Parameters of a round.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Seed of the schedule and of the clients' choices.
    pub seed: u64,
    /// Duration of the load.
    pub load: Duration,
    /// The load continues after the last fault until this many writes are acknowledged. Overlapping faults can leave a
    /// cluster without a quorum for most of a short round, which would leave the checkers too little to check.
    pub min_writes: u64,
    /// Maximum number of operations per second, across all clients.
    pub rate: u32,
    /// Number of clients per node. With the native APIs, half of them use REST and half gRPC.
    pub clients: u8,
    /// The faults that may be scheduled.
    pub faults: Vec<&'static Fault>,
    /// A deliberate bug that the checks must detect.
    pub planted_fault: PlantedFault,
    /// Whether the keys are retained, to be checked again after later rounds.
    pub keep_keys: bool,
    /// Whether a backup is restored into a new cluster, and a seal compares all replicas. A filled cluster takes
    /// backups only in such a round.
    pub restores: bool,
}

/// A completed round.
pub struct Round {
    /// The round's entry for the results file.
    pub line: RoundResult,
    /// The planned faults.
    pub schedule: Schedule,
    /// The behaviour of the Byzantine nodes, if there were any.
    pub byzantine_behaviour: Option<&'static str>,
    /// The clients' operations.
    pub history: History,
    /// The violations.
    pub findings: Vec<Finding>,
    /// The failed responses to the runner's own requests, and to backups and watches.
    pub responses: Vec<String>,
    /// The retained keys, if [`Plan::keep_keys`] was set.
    pub retained: Option<RetainedKeys>,
}

impl Round {
    /// Adds a violation that was found after the round.
    pub fn add_finding(&mut self, finding: Option<Finding>) {
        if let Some(finding) = finding {
            self.findings.push(finding);
            self.line.set_findings(&self.findings);
        }
    }
}

/// Runs a round on a healthy cluster. If the cluster runs an earlier release, the round also upgrades it.
///
/// # Errors
/// Returns an error if the runner itself fails.
pub async fn run(cluster: &Arc<TestCluster>, plan: &Plan, cursors: &mut LogCursors) -> Result<Round, String> {
    let load_ms = u64::try_from(plan.load.as_millis()).unwrap_or(u64::MAX);
    // Remove inapplicable partition faults before scheduling. Their high weights would crowd out the other faults.
    let mut faults = plan.faults.clone();
    faults.retain(|fault| cluster.has_partitions || fault.requirement != Requirement::Partitions);
    let old_release = cluster.upgrading_from();
    faults.retain(|fault| old_release.is_none() || rolling_upgrade::supports(fault));
    let mut schedule = Schedule::new(plan.seed, cluster.count(), load_ms, &faults);
    schedule.injections.retain(|injection| inject::is_possible(cluster, injection));
    let byzantine_behaviour = match old_release {
        // A release has no injectable faults, so its nodes cannot misbehave.
        Some(_) => None,
        None => byzantine::start(cluster, plan.seed).map_err(|error| error.to_string())?,
    };
    if plan.planted_fault == PlantedFault::ScanAtOldestClock {
        for at in 0..cluster.count() {
            std::fs::write(cluster.node(at).data.join("scans-unsynchronized"), "")
                .map_err(|error| error.to_string())?;
        }
    }
    (0..cluster.count()).for_each(|at| inject::reset_clock(cluster, at));
    let recorder = Recorder::in_memory();
    let label = format!("s{}", plan.seed);
    let workload = Workload::new(
        label.clone(),
        recorder.clone(),
        cluster.names()[..cluster.honest()].to_vec(),
        plan.clients,
        plan.planted_fault,
        cluster.has_partitions,
    );
    if cluster.has_partitions {
        for boundary in workload.initial_boundaries(plan.load) {
            inject::split_at(cluster, &boundary).await?;
        }
    }
    let mut programs = Programs::start(cluster, &label, plan).await?;
    // The watches must see the opening, and it must not use up the time of the load and its faults.
    if cluster.has_partitions {
        let client = readers(cluster, cluster.api()).swap_remove(0);
        if let Err(reason) = open_bank(workload.clone(), client, Random::new(plan.seed), checks::HEAL_TIMEOUT).await {
            cluster.report_violation("LIVE-4", reason);
        }
    }
    let acks = Arc::new(AckLog::new(cluster.honest()));
    *cluster.load_ends_at.lock() = acks.started() + plan.load;
    let load_end_ns = recorder.now_ns().saturating_add(load_ms.saturating_mul(1_000_000));
    let targets = Arc::new(cluster.targets()[..cluster.honest()].to_vec());
    let root = Random::new(plan.seed);
    let new_client = |number: usize| {
        let api = if cluster.uses_etcd {
            Api::Etcd
        } else if (number / cluster.honest()).is_multiple_of(2) {
            Api::Rest
        } else {
            Api::Grpc
        };
        let random = root.fork("way", number as u64);
        let home = number % cluster.honest();
        let (targets, acks) = (targets.clone(), acks.clone());
        Client::new(number as u64, api, home, targets, acks, label.clone(), random)
    };
    let clients = cluster.honest() * usize::from(plan.clients);
    let per_s = f64::from(plan.rate) / clients as f64;
    let clients_running: Vec<_> = (0..clients)
        .map(|number| {
            let random = root.fork("client", number as u64);
            // The first clients of each node stay with it, and so measure its write pauses.
            let stays = ((number / cluster.honest()) as u64) < DEFAULT_CLIENTS;
            let client = if stays { new_client(number) } else { new_client(number).roaming() };
            tokio::spawn(run_client(workload.clone(), client, random, per_s))
        })
        .collect();
    let injecting: Vec<_> = schedule
        .injections
        .iter()
        .map(|injection| {
            tokio::spawn(inject::inject(cluster.clone(), workload.clone(), injection.clone(), acks.started()))
        })
        .collect();
    let load = async {
        if let Some(from) = old_release
            && let Err(finding) =
                rolling_upgrade::run(cluster, &workload, from, plan.load, root.fork("upgrade", 0)).await
        {
            cluster.report_violation(&finding.invariant, finding.evidence);
        }
        tokio::time::sleep_until((acks.started() + plan.load).into()).await;
        if tokio::time::timeout(checks::HEAL_TIMEOUT, acks.wait_for_writes(plan.min_writes)).await.is_err() {
            cluster.report_violation("LIVE-4", format!("fewer than {} writes were acknowledged", plan.min_writes));
        }
        workload.stop();
    };
    let probes = outages::watch(cluster, &workload, &acks, root.fork("probes", 0));
    let ((), heads, outages) = tokio::join!(load, Heads::watch(cluster, plan.load), Box::pin(probes));
    let mut injected_faults: Vec<InjectedFault> = Vec::new();
    for injection_task in injecting {
        injected_faults.extend(injection_task.await.map_err(|error| error.to_string())?);
    }
    let end_ms = acks.now_ms().min(load_ms);
    programs.stop().await;
    let healthy = cluster.take_healthy_statuses(acks.started());
    // Release 0.4 does not keep HEALTH-1.
    let mut findings =
        Vec::from_iter(outages::check_statuses(&outages, &healthy, &schedule).filter(|_| old_release.is_none()));
    if byzantine_behaviour.is_some() {
        findings.extend(byzantine::check_progress(cluster, &label).await.err());
    }
    cluster.heal();
    for client in clients_running {
        client.await.map_err(|error| error.to_string())?;
    }
    let mut retained = None;
    let mut checked;
    let tamperings = injected_faults.iter().filter(|fault| matches!(fault.kind, "odd-outcome" | "tree-edited"));
    let tampered_at = tamperings.map(|fault| acks.started() + Duration::from_millis(fault.started_ms)).min();
    let healed = checks::await_recovery(cluster, &label).await;
    if healed.is_ok() {
        let api = cluster.api();
        if cluster.uses_etcd {
            findings.extend(checks::await_writes(&mut readers(cluster, api), &label).await.err());
        }
        let reads = (clients..clients + FINAL_READERS).map(|number| {
            read_all(workload.clone(), new_client(number), root.fork("client", number as u64), checks::HEAL_TIMEOUT)
        });
        let unread = join_all(reads).await.into_iter().filter_map(Result::err);
        findings.extend(unread.map(|it| Finding::new("LIVE-4", format!("cannot read after healing: {it}"))));
        checked = Box::pin(programs.check(cluster, tampered_at)).await;
        findings.extend(heads.check(cluster).await.err());
        findings.extend(checks::check_leaders(cluster).await);
        findings.extend(byzantine::check_no_forged_writes(cluster).await);
        match contents::check_equal(cluster, &mut readers(cluster, api), &label).await {
            Ok(keys) => retained = Some(keys),
            Err(finding) => findings.push(finding),
        }
        match bulk::check_sample(cluster, plan.seed).await {
            Ok(keys) => checked.counts.extend([("initial-keys".to_owned(), keys)]),
            Err(finding) => findings.push(finding),
        }
        // BFT mode has one group, whose digests were compared.
        if plan.restores && !cluster.is_bft {
            match seals::check(cluster).await {
                Ok(groups) => checked.counts.extend([("sealed-groups".to_owned(), groups)]),
                Err(finding) => findings.push(finding),
            }
        }
    } else {
        checked = programs.check_observations(cluster, tampered_at).await;
    }
    findings.append(&mut checked.findings);
    let heal_ms = match healed {
        Ok(elapsed) => u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
        Err(finding) => {
            findings.push(finding);
            0
        }
    };
    findings.extend(cluster.take_findings());
    let exits = cluster.take_exits();
    findings.extend(checks::check_exits(&exits));
    injected_faults.sort_by_key(|fault| fault.started_ms);
    let (log_findings, daemon_exits) = cursors.check_logs(cluster, &injected_faults);
    findings.extend(log_findings);
    let (refused, malformed) = acks.refused_and_malformed();
    findings.extend(checks::check_refusals(&refused, &exits, &injected_faults));
    findings.extend(malformed.into_iter().map(|message| Finding::new("ANSWER", message)));
    let history = recorder.take().map_err(|error| error.to_string())?;
    // Use a blocking thread, so that the cluster's background tasks keep running.
    let has_partitions = cluster.has_partitions && !cluster.uses_etcd;
    let checking = tokio::task::spawn_blocking(move || (checks::check_history(&history, has_partitions), history));
    let (reports, history) = checking.await.map_err(|error| error.to_string())?;
    findings.extend(checks::violations(&reports));
    // In BFT mode, a snapshot has no history.
    if !cluster.is_bft {
        findings.extend(past_reads::check(&history));
    }

    let mut line = RoundResult::new(plan, cluster.count(), &schedule, &injected_faults);
    line.features = cluster.feature_names();
    // The restarts of an upgrade overlap the faults, so no pause can be attributed to one fault.
    for (at, gap_ms) in
        acks.gaps(&injected_faults, &outages, &healthy, end_ms).into_iter().filter(|_| old_release.is_none())
    {
        line.add_gap(injected_faults[at].kind, gap_ms);
        // With Byzantine nodes, any further fault exceeds what the cluster tolerates, so pauses are expected.
        findings.extend(checks::check_gap(&injected_faults[at], gap_ms).filter(|_| byzantine_behaviour.is_none()));
    }
    for (_, daemon, code) in daemon_exits {
        line.count_exit(&daemon, code);
    }
    line.count_operations(&history, load_end_ns);
    line.programs = checked.counts;
    if findings.is_empty() && !plan.keep_keys {
        delete_keys(new_client(clients), &label).await;
    }
    if findings.is_empty() && old_release.is_some() {
        cluster.complete_upgrade();
    }
    line.add_reports(&reports, heal_ms);
    line.set_findings(&findings);
    let responses = [cluster.take_responses(), checked.responses].concat();
    let retained = retained.filter(|_| plan.keep_keys);
    Ok(Round { line, schedule, byzantine_behaviour, history, findings, responses, retained })
}

/// Creates one client per node, for reading from that node only.
fn readers(cluster: &TestCluster, api: Api) -> Vec<Client> {
    Client::for_each_node(api, cluster.targets())
}

/// Checks the retained keys of an earlier round on every node, and then deletes them.
///
/// # Errors
/// Returns a finding if the keys have changed.
pub async fn recheck_retained(cluster: &TestCluster, retained: &RetainedKeys) -> Result<(), Finding> {
    let mut clients = readers(cluster, retained.api);
    contents::check_retained(cluster, &mut clients, retained).await?;
    delete_keys(clients.swap_remove(0), &retained.label).await;
    Ok(())
}

/// Deletes a round's keys, so that long runs do not fill the disk.
async fn delete_keys(mut client: Client, label: &str) {
    let request = Request::Range { prefix: format!("{label}/"), consistency: Consistency::Linearizable };
    let Ok(Reply::Items(items)) = client.send(&request, false).await else {
        return;
    };
    for batch in items.chunks(DELETE_BATCH) {
        let steps = batch.iter().map(|item| Step::Delete(item.key.clone()));
        let request = Request::Txn(Vec::new(), steps.collect());
        // Leftover keys are harmless, because later rounds use different prefixes.
        let _ = client.send(&request, false).await;
    }
}
