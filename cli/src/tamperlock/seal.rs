//! The `tamperlock seal` command.

use super::status::{get_status, short};
use super::watch::{copies, rebuilt_since, watch};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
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
    out: Vec<String>,
    /// Nodes that are not reporting.
    silent: Vec<String>,
    /// Nodes that are still computing their root.
    working: Vec<String>,
}

impl Seal {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let before = get_status(connection).await?;
        let asked = connection.call(Repeat::Harmless, async |channel, timeout_ms| {
            Connection::trust(channel).seal(v1::SealRequest { timeout_ms }).await
        });
        let seals = asked.await?.into_inner().seals;
        let began = Instant::now();
        let look = |status: v1::TrustStatus| {
            let tallies: Vec<Tally> = seals.iter().map(|seal| Tally::of(seal, &before, &status)).collect();
            // Wait at most one request timeout for a node that is down.
            let is_patient = began.elapsed() < connection.timeout();
            match tallies.iter().find_map(|tally| tally.awaited(is_patient)) {
                Some(awaited) => ControlFlow::Continue(awaited),
                None => ControlFlow::Break((status, tallies)),
            }
        };
        let (status, tallies) = match watch(connection, self.limit, look).await? {
            Ok(end) => end,
            Err(exit) => return Ok(exit),
        };
        let (exit, verdict) = if tallies.iter().any(|tally| tally.roots.len() > 1) {
            (Exit::Unwell, "The nodes' data DIFFERS. For the next steps, run: maree-db-cli tamperlock status")
        } else if tallies.is_empty() || !tallies.iter().all(Tally::is_whole) {
            (Exit::Degraded, "Not all nodes were compared. For the reason, run: maree-db-cli tamperlock status")
        } else {
            (Exit::Done, "All nodes have the same data.")
        };
        let shown = match format {
            Format::Table => {
                let lines: String = tallies.iter().map(Tally::text).collect();
                output::line(&(lines + verdict))
            }
            Format::Json => output::json(&status),
        };
        output::verdict(shown, exit)
    }
}

impl Tally {
    fn of(seal: &v1::SealBegun, before: &v1::TrustStatus, now: &v1::TrustStatus) -> Tally {
        let copies = copies(now, seal.group);
        // Nodes report only their latest seal, so a later seal supersedes the requested one.
        let size = copies.iter().map(|copy| copy.seal_size).fold(seal.size, u64::max);
        let mut tally = Tally { group: seal.group, ..Tally::default() };
        for copy in copies {
            let note = copy.signed_seal.parse::<Note>().ok();
            let is_out = copy.quarantine.is_some() || rebuilt_since(before, seal.group, copy).is_some();
            let nodes = match note.filter(|note| note.checkpoint.size == size) {
                Some(note) => tally.roots.entry(note.checkpoint.root).or_default(),
                None if is_out => &mut tally.out,
                None if copy.agreement == Agreement::Unknown.as_str() => &mut tally.silent,
                None => &mut tally.working,
            };
            nodes.push(copy.node.clone());
        }
        tally
    }

    /// Describes the roots that are still outstanding, or returns `None` if no more are expected.
    fn awaited(&self, waits_for_silent: bool) -> Option<String> {
        let silent = self.silent.iter().filter(|_| waits_for_silent);
        let nodes: Vec<&str> = self.working.iter().chain(silent).map(String::as_str).collect();
        (!nodes.is_empty()).then(|| format!("group {}: no root yet from {}", self.group, nodes.join(", ")))
    }

    fn is_whole(&self) -> bool {
        !self.roots.is_empty() && self.out.is_empty() && self.silent.is_empty()
    }

    fn text(&self) -> String {
        let roots = self.roots.iter().map(|(root, nodes)| (format!("root {}", short(root)), nodes));
        let others =
            [("no root, in quarantine or rebuilt".into(), &self.out), ("no root, not responding".into(), &self.silent)];
        let parts = roots.chain(others).filter(|(_, nodes)| !nodes.is_empty());
        parts.map(|(what, nodes)| format!("Group {}: {what}: {}\n", self.group, nodes.join(", "))).collect()
    }
}
