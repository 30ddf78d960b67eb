//! Verifies a stopped node's data directory without modifying it. Checks the logs, each state file, and their
//! consistency with each other.

use crate::consistency;
use crate::exit::ExitReason;
use crate::io::StdDisk;
use crate::shard::open::store_options;
use crate::state::{Store, StoreError, verify_tables};
use crate::stored_logs::{StoredLogs, log_failure};
use mareedb_config::Config;
use mareedb_ipc::ExitCode;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::stable::tamperlock::Head;
use std::path::Path;

/// Maximum size of the entries in one log read.
const ENTRIES_BYTES: usize = 1 << 20;

/// A problem found during verification.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The code with which a node exits when it encounters the problem.
    pub exit: ExitCode,
    /// A description of the problem, including the file and the location in it.
    pub text: String,
}

/// A replica whose state matches its own metadata and the log.
#[derive(Clone, Debug)]
pub struct Verified {
    /// The replica's group.
    pub group: GroupId,
    /// Index of the last entry that is persisted in the replica's files.
    pub applied: u64,
    /// The chain head at that entry, or `None` if the replica has no chain.
    pub head: Option<Head>,
    /// Number of log entries that were compared with their leaves.
    pub entries: u64,
}

/// The result of verifying a data directory.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The replicas without a finding.
    pub verified: Vec<Verified>,
    /// The problems found. The list is empty if the directory is intact.
    pub findings: Vec<Finding>,
}

impl Report {
    fn add(&mut self, reason: impl Into<ExitReason>) {
        if let ExitReason::Failed(exit, text) = reason.into() {
            self.findings.push(Finding { exit, text });
        }
    }
}

/// Verifies a data directory whose lock the caller holds. Calls `on_read` with each file or directory before reading
/// it.
pub fn verify(config: &Config, on_read: &dyn Fn(&Path)) -> Report {
    let mut report = Report::default();
    let mut logs = StoredLogs::read(config, on_read);
    logs.failures.drain(..).for_each(|failure| report.add(failure));
    if report.findings.is_empty()
        && let Err(failure) = consistency::check_shards(&logs.by_shard(), config)
    {
        report.add(failure);
    }
    let has_all_logs = report.findings.is_empty();
    let options = store_options(config);
    let damaged = verify_tables(&options.dir, on_read).unwrap_or_else(|error| vec![error]);
    if !damaged.is_empty() {
        // Reading the key-value pairs would only report the same corruption again.
        damaged.into_iter().for_each(|error| report.add(error));
        return report;
    }
    on_read(&options.dir);
    let (store, links) = match Store::open_linked(options) {
        Ok(opened) => opened,
        Err(error) => {
            report.add(error);
            return report;
        }
    };
    for (shard, log) in &logs.intact {
        let log_dir = config.log_dir(*shard);
        for (group, state) in &log.index().groups {
            if let Err(error) = store.resume(*group, state.purged) {
                report.add(error);
            }
        }
        if let Err(ExitReason::Failed(exit, text)) = consistency::check(&store, log.index(), &log_dir) {
            let mut text = links.resolve_paths(&text);
            if exit == ExitCode::LogDamaged {
                let (segment, offset) = log.end();
                let path = StdDisk::unlocked(&log_dir).path(segment);
                text = format!("{}: the log ends at offset {offset}; {text}", path.display());
            }
            report.findings.push(Finding { exit, text });
        }
    }
    if has_all_logs && let Err(failure) = consistency::check_orphans(&store, &logs.by_shard(), config) {
        report.add(failure);
    }
    for (group, ..) in store.replicas() {
        let damaged = store.verify_values(group).unwrap_or_else(|error| vec![error]);
        let mut failures: Vec<ExitReason> = damaged.into_iter().map(ExitReason::from).collect();
        if failures.is_empty() {
            match verify_replica(&store, group, &logs, config) {
                Ok(verified) => report.verified.push(verified),
                Err(failure) => failures.push(failure),
            }
        }
        for failure in failures {
            report.add(match failure {
                ExitReason::Failed(exit, text) => ExitReason::Failed(exit, links.resolve_paths(&text)),
                other => other,
            });
        }
    }
    report
}

fn verify_replica(store: &Store, group: GroupId, logs: &StoredLogs, config: &Config) -> Result<Verified, ExitReason> {
    let status = store.chain_status(group, None)?;
    let quarantine = status.integrity.quarantine.map(|quarantine| {
        let message = format!("{group} is in quarantine: {}", quarantine.cause);
        StoreError::Damaged(message)
    });
    store.verify_pairs(group)?;
    let last_applied = store.applied(group).and_then(|meta| meta.last_applied);
    let applied = last_applied.map_or(0, |last| last.index);
    let mut entries = 0;
    if let Some((shard, log)) = logs.by_shard().into_iter().find(|(_, log)| log.index.groups.contains_key(&group))
        // After an interrupted snapshot installation, the log may still have entries that were never committed.
        && last_applied.is_none_or(|last| !log.index.is_missing(group, last))
    {
        let log_dir = config.log_dir(shard);
        let disk = StdDisk::unlocked(&log_dir);
        let purged = log.index.groups.get(&group).and_then(|state| state.purged);
        let mut next = purged.map_or(0, |purged| purged.index + 1);
        loop {
            let plan = log.plan(group, next, applied + 1, ENTRIES_BYTES);
            if plan.is_empty() {
                break;
            }
            let read = plan.fetch(&disk);
            let read = read.map_err(|error| log_failure(&log_dir, error))?;
            entries += store.verify_leaves(group, &read)?;
            next += read.len() as u64;
        }
    }
    let verified = Verified { group, applied, head: status.chain.map(|chain| chain.head), entries };
    quarantine.map_or(Ok(verified), |reason| Err(reason.into()))
}
