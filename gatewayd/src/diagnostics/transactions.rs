//! Reports the committed transactions that wait for an unavailable partition (ADR 70).

use super::explain::{Explain, finding};
use crate::text::{count, list, sentence};
use mareedb_api::v1;
use mareedb_ipc::wire::view::{ClusterView, GroupView};

/// The number of partitions that get a notice. The list of partitions shows the others.
const NOTICES_MAX: usize = 5;

pub(super) fn notices(view: &ClusterView) -> impl Iterator<Item = v1::Reason> {
    let unavailable = view.partitions().iter().filter(|group| group.leader.is_none() || !group.quorum_ok);
    unavailable.filter_map(waiting_for).take(NOTICES_MAX)
}

fn waiting_for(group: &GroupView) -> Option<v1::Reason> {
    let partition = group.partition.as_ref().filter(|partition| partition.waiting_transactions > 0)?;
    let total = usize::try_from(partition.waiting_transactions).unwrap_or(usize::MAX);
    let mut revisions = Vec::from_iter(partition.waiting_revisions.iter().map(|revision| revision.0.to_string()));
    if total > revisions.len() {
        revisions.push(format!("{} more", total - revisions.len()));
    }
    let revisions = list(&Vec::from_iter(revisions.iter().map(String::as_str)));
    let (verb, noun) = if total == 1 { ("waits", "revision") } else { ("wait", "revisions") };
    let message = format!("{} {verb} for {}, at {noun} {revisions}", count(total, "committed transaction"), group.id);
    let explanation = format!(
        "{} The partition applies its parts as soon as it has a leader again. A recovery can lose them.",
        sentence(&message)
    );
    Some(
        finding("TRANSACTIONS_WAITING", message)
            .with_summary(format!("Transactions wait for {}", group.id), explanation)
            .with_command("List the partition's keys and nodes:", "maree-db-cli partition list")
            .with_runbook("docs/runbooks/lost-partition.md"),
    )
}
