//! Reports the transactions across partitions that wait for an unavailable group (ADR 70).

use super::DiagnosticInput;
use super::explain::{Explain, finding};
use crate::text::{count, list, sentence};
use mareedb_api::v1;
use mareedb_ipc::wire::view::{ClusterView, GroupView};
use mareedb_ipc::wire::{GroupId, META_GROUP};

/// The number of groups that get a notice of each kind.
const NOTICES_MAX: usize = 5;

pub(super) fn notices(input: &DiagnosticInput<'_>, view: &ClusterView) -> Vec<v1::Reason> {
    let is_unavailable = |id: GroupId| view.group(id).is_some_and(|group| group.leader.is_none() || !group.quorum_ok);
    let unavailable = view.partitions().iter().filter(|group| is_unavailable(group.id));
    let mut notices = Vec::from_iter(unavailable.filter_map(committed).take(NOTICES_MAX));
    if is_unavailable(META_GROUP) {
        notices.extend(held(view));
    }
    let requests = input.waiting_transactions.iter().filter(|(group, _)| is_unavailable(**group));
    notices.extend(requests.take(NOTICES_MAX).map(|(group, total)| requested(&view.me.name, *group, *total)));
    notices
}

fn notice(group: GroupId, message: String, consequence: &str) -> v1::Reason {
    let explanation = format!("{} {consequence}", sentence(&message));
    finding("TRANSACTIONS_WAITING", message)
        .with_summary(format!("Transactions wait for {group}"), explanation)
        .with_command("List the partitions' keys and nodes:", "maree-db-cli partition list")
        .with_runbook("docs/runbooks/lost-partition.md")
}

/// Describes the holds that cannot end without the meta group.
fn held(view: &ClusterView) -> Option<v1::Reason> {
    let counts = view.partitions().iter().filter_map(|group| Some((group.id, group.partition.as_ref()?.holds)));
    let counts = Vec::from_iter(counts.filter(|(_, holds)| *holds > 0));
    let mut places =
        Vec::from_iter(counts.iter().take(NOTICES_MAX).map(|(group, holds)| format!("{holds} in {group}")));
    if counts.len() > places.len() {
        places.push(format!("others in {}", count(counts.len() - places.len(), "more partition")));
    }
    let places = list(&Vec::from_iter(places.iter().map(String::as_str)));
    let message = format!("transactions hold keys until the meta group is available: {places}");
    let consequence =
        "Linearizable reads of the keys that they write have to wait. A recovery can lose their decisions.";
    (!counts.is_empty()).then(|| notice(META_GROUP, message, consequence))
}

/// Describes the requests that a node is still coordinating.
fn requested(node: &str, group: GroupId, total: usize) -> v1::Reason {
    let verb = if total == 1 { "waits" } else { "wait" };
    let message = format!("{} on {node} {verb} for a leader of {group}", count(total, "transaction"));
    notice(group, message, "A request fails when its timeout passes. Each node reports only its own requests.")
}

/// Describes the decisions that a partition has yet to apply.
fn committed(group: &GroupView) -> Option<v1::Reason> {
    let partition = group.partition.as_ref().filter(|partition| partition.waiting_transactions > 0)?;
    let total = usize::try_from(partition.waiting_transactions).unwrap_or(usize::MAX);
    let mut revisions = Vec::from_iter(partition.waiting_revisions.iter().map(|revision| revision.0.to_string()));
    if total > revisions.len() {
        revisions.push(format!("{} more", total - revisions.len()));
    }
    let revisions = list(&Vec::from_iter(revisions.iter().map(String::as_str)));
    let (verb, noun) = if total == 1 { ("waits", "revision") } else { ("wait", "revisions") };
    let message = format!("{} {verb} for {}, at {noun} {revisions}", count(total, "committed transaction"), group.id);
    let consequence = "The partition applies its parts as soon as it has a leader again. A recovery can lose them.";
    Some(notice(group.id, message, consequence))
}
