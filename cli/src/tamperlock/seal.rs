//! The `tamperlock seal` command.

use super::status::{get_status, short_root};
use super::watch::{rebuilt_since, replicas, watch};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::partition;
use clap::Args;
use mareedb_api::v1;
use mareedb_api::values::Agreement;
use mareedb_client::Connection;
use mareedb_client::Repeat;
use mareedb_trust::Hash;
use mareedb_trust::note::Note;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

/// Seal all groups.
#[derive(Args)]
pub struct Seal {
    /// Maximum time to wait.
    #[arg(long, default_value = "10m", value_parser = crate::long_duration, allow_hyphen_values = true)]
    limit: Duration,
}

/// The progress of a seal across the replicas of one group.
#[derive(Default)]
struct Tally {
    group: u64,
    /// The nodes that have computed each root.
    roots: BTreeMap<Hash, Vec<String>>,
    /// Nodes that will not compute a root, because they are quarantined or were rebuilt in the meantime.
    excluded: Vec<String>,
    /// Nodes that are not reporting.
    unresponsive: Vec<String>,
    /// Nodes that are still computing their root.
    working: Vec<String>,
}

impl Seal {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let before = get_status(connection).await?;
        let call = connection.call(Repeat::Harmless, async |channel, timeout_ms| {
            Connection::trust(channel).seal(v1::SealRequest { timeout_ms }).await
        });
        let seals = call.await?.into_inner().seals;
        let started = Instant::now();
        let check = async |status: v1::TrustStatus| {
            let tallies: Vec<Tally> = seals.iter().map(|seal| Tally::new(seal, &before, &status)).collect();
            // Wait at most one request timeout for a node that is down.
            let wait_for_unresponsive = started.elapsed() < connection.timeout();
            match tallies.iter().find_map(|tally| tally.pending(wait_for_unresponsive)) {
                Some(pending) => ControlFlow::Continue(pending),
                None => ControlFlow::Break((status, tallies)),
            }
        };
        let (status, tallies) = match watch(connection, self.limit, check).await? {
            Ok(outcome) => outcome,
            Err(exit) => return Ok(exit),
        };
        let (exit, verdict) = if tallies.iter().any(|tally| tally.roots.len() > 1) {
            (Exit::CheckFailed, "The nodes' data DIFFERS. For the next steps, run: maree-db-cli tamperlock status")
        } else if tallies.is_empty() || !tallies.iter().all(Tally::is_complete) {
            (Exit::Degraded, "Not all nodes were compared. For the reason, run: maree-db-cli tamperlock status")
        } else {
            (Exit::Success, "All nodes have the same data.")
        };
        let printed = match format {
            Format::Table => {
                let lines: String = tallies.iter().map(Tally::text).collect();
                output::line(&(lines + verdict))
            }
            Format::Json => output::json(&status),
        };
        output::verdict(printed, exit)
    }
}

impl Tally {
    fn new(seal: &v1::SealBegun, before: &v1::TrustStatus, now: &v1::TrustStatus) -> Tally {
        let replicas = replicas(now, seal.group);
        // Nodes report only their latest seal, so a later seal supersedes the requested one.
        let size = replicas.iter().map(|replica| replica.seal_size).fold(seal.size, u64::max);
        let mut tally = Tally { group: seal.group, ..Tally::default() };
        for replica in replicas {
            let note = replica.signed_seal.parse::<Note>().ok();
            let is_excluded = replica.quarantine.is_some() || rebuilt_since(before, seal.group, replica).is_some();
            let nodes = match note.filter(|note| note.checkpoint.size == size) {
                Some(note) => tally.roots.entry(note.checkpoint.root).or_default(),
                None if is_excluded => &mut tally.excluded,
                None if replica.agreement == Agreement::Unknown.as_str() => &mut tally.unresponsive,
                None => &mut tally.working,
            };
            nodes.push(replica.node.clone());
        }
        tally
    }

    /// Describes the roots that are still outstanding, or returns `None` if no more are expected.
    fn pending(&self, wait_for_unresponsive: bool) -> Option<String> {
        let unresponsive = self.unresponsive.iter().filter(|_| wait_for_unresponsive);
        let nodes: Vec<&str> = self.working.iter().chain(unresponsive).map(String::as_str).collect();
        (!nodes.is_empty())
            .then(|| format!("group {}: no root yet from {}", partition::label(self.group), nodes.join(", ")))
    }

    fn is_complete(&self) -> bool {
        !self.roots.is_empty() && self.excluded.is_empty() && self.unresponsive.is_empty()
    }

    fn text(&self) -> String {
        let roots = self.roots.iter().map(|(root, nodes)| (format!("root {}", short_root(root)), nodes));
        let others = [
            ("no root, in quarantine or rebuilt".into(), &self.excluded),
            ("no root, not responding".into(), &self.unresponsive),
        ];
        let parts = roots.chain(others).filter(|(_, nodes)| !nodes.is_empty());
        parts
            .map(|(label, nodes)| format!("Group {}: {label}: {}\n", partition::label(self.group), nodes.join(", ")))
            .collect()
    }
}
