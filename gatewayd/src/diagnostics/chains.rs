//! What TamperLock has found: copies that differ, that are in quarantine, or that were rebuilt.

use super::explain::{Explain, finding, level};
use super::findings::is_plain;
use crate::text::{bounded, count, duration, list, sentence};
use mareedb_api::v1;
use mareedb_api::values::{GroupKind, Healing, QuarantineCause, TrustState};
use mareedb_ipc::wire::view::ClusterView;
use std::collections::BTreeSet;

/// The code of all that is wrong with a chain.
pub(crate) const CHAIN_MISMATCH: &str = "CHAIN_MISMATCH";
const RUNBOOK: &str = "docs/runbooks/chain-mismatch.md";
const TAMPERLOCK: &str = "maree-db-cli tamperlock";
/// A rebuild is told for so long.
const REBUILT_MS: u64 = 86_400_000;
const FROM_TRUSTED: &str = " --from TRUSTED";

/// What is wrong with the chains, the worst first.
pub(super) fn findings(view: &ClusterView, chains: &[v1::Chain]) -> Vec<v1::Reason> {
    let mut found = Vec::new();
    for chain in chains {
        found.extend(none_serves(view, chain));
        found.extend(chain.mismatch.iter().flat_map(|one| mismatch(chain, one)));
        let copies = in_quarantine(view, chain);
        found.extend(copies.map(|(node, quarantine)| quarantined(chain, node, quarantine)));
    }
    // A node whose copy cannot be opened may know no more than this.
    if let Some(why) = &view.quarantine
        && !found.iter().any(|one| one.node.as_ref() == Some(&view.me.name))
    {
        let (name, why) = (&view.me.name, bounded(why));
        let headline = format!("The copy on {name} is in quarantine");
        let own = about_chain(format!("the copy on {name} is in quarantine: {why}"));
        found.push(own.on(name).says(headline, sentence(&why)));
    }
    found.sort_by_key(|one| (one.level != level::BAD, one.node.is_some()));
    if view.bft.is_some() {
        found.iter_mut().for_each(without_trust);
    }
    found
}

/// In BFT mode no single node's copy is trusted, and a node takes orders from its own machine only.
fn without_trust(found: &mut v1::Reason) {
    found.message = found.message.replace(FROM_TRUSTED, "");
    found.steps.retain(|step| !step.command.ends_with(FROM_TRUSTED));
    let is_order = |step: &&mut v1::Step| [" rebuild ", " release "].iter().any(|order| step.command.contains(order));
    for step in found.steps.iter_mut().filter(is_order) {
        step.text = format!("{}, on that node:", step.text.trim_end_matches(':'));
    }
}

/// The names of the nodes that have a copy in quarantine.
pub(super) fn quarantined_nodes(view: &ClusterView, chains: &[v1::Chain]) -> Vec<String> {
    let copies = chains.iter().flat_map(|chain| in_quarantine(view, chain));
    let own = view.quarantine.as_ref().map(|_| view.me.name.as_str());
    let names = copies.map(|(node, _)| node).chain(own);
    names.map(str::to_owned).collect()
}

/// The copies in quarantine. What a node has told before it went down is left out: it is told as down.
fn in_quarantine<'a>(
    view: &'a ClusterView,
    chain: &'a v1::Chain,
) -> impl Iterator<Item = (&'a str, &'a v1::Quarantine)> {
    let copies = chain.nodes.iter().filter(|copy| !is_down(view, copy));
    copies.filter_map(|copy| Some((copy.node.as_str(), copy.quarantine.as_ref()?)))
}

fn is_down(view: &ClusterView, copy: &v1::ChainCopy) -> bool {
    let member = view.member_named(&copy.node);
    member.is_some_and(|member| !member.online)
}

/// A finding with the first step that all have.
fn about_chain(message: String) -> v1::Reason {
    let status = format!("{TAMPERLOCK} status");
    finding(CHAIN_MISMATCH, message).run("See what differs, and since when:", status).see(RUNBOOK)
}

/// What follows the word "copy". Nothing for the first partition: most clusters have no other.
fn of_group(chain: &v1::Chain) -> String {
    match chain.group {
        _ if chain.kind == GroupKind::Meta.as_str() => " of the meta group".into(),
        1 => String::new(),
        group => format!(" of partition {group}"),
    }
}

/// A node's name in a command; a placeholder if a shell would take it for something else.
fn argument(name: &str) -> &str {
    if is_plain(name) { name } else { "NODE" }
}

/// All voters that are online are in quarantine, so that nobody can lead.
fn none_serves(view: &ClusterView, chain: &v1::Chain) -> Option<v1::Reason> {
    let voters = chain.nodes.iter().filter(|copy| copy.is_voter);
    let (down, online): (Vec<_>, Vec<_>) = voters.partition(|copy| is_down(view, copy));
    if online.is_empty() || online.iter().any(|copy| copy.quarantine.is_none()) {
        return None;
    }
    let down: Vec<&str> = down.iter().map(|copy| copy.node.as_str()).collect();
    let of = of_group(chain);
    let (which, way_out) = match down.as_slice() {
        [] => ("", "Decide which copy you trust.".to_owned()),
        down => (" that is online", format!("Start {}, or decide which copy you trust.", list(down))),
    };
    let what = format!("every copy{of}{which} is in quarantine");
    let means = format!("None of them may lead, or answer a read. The log is kept meanwhile. {way_out}");
    let found = about_chain(format!("{what}, and nothing can be served: {TAMPERLOCK} status"))
        .level(level::BAD)
        .says(format!("Nothing can be served: {what}"), means)
        .run("Let the copy that you trust serve as it is:", order(chain, "release", "TRUSTED"));
    Some(rebuild_from_trusted(found, chain, "NODE"))
}

/// An order for this group alone: in another one, another node may have the right copy.
fn order(chain: &v1::Chain, what: &str, node: &str) -> String {
    format!("{TAMPERLOCK} {what} {node} --group {}", chain.group)
}

fn rebuild_from_trusted(found: v1::Reason, chain: &v1::Chain, node: &str) -> v1::Reason {
    found.run("Replace a wrong copy by one that you trust:", order(chain, "rebuild", node) + FROM_TRUSTED)
}

/// Copies that differ, and still serve.
fn mismatch(chain: &v1::Chain, mismatch: &v1::Mismatch) -> Vec<v1::Reason> {
    let of = of_group(chain);
    let at = mismatch.difference.as_ref().map_or("", |at| &at.text);
    if !mismatch.has_majority {
        let nodes: Vec<&str> = mismatch.nodes.iter().map(String::as_str).collect();
        let what = format!("the copies{of} on {} differ {at}", list(&nodes));
        let means = format!(
            "{} No copy is touched, and each goes on to answer, so that answers may differ. Start the nodes that are down, or decide which copy you trust.",
            sentence(&what)
        );
        let message = format!(
            "{what}, and no majority agrees: no copy is touched until an operator decides ({TAMPERLOCK} status)"
        );
        let found = about_chain(message)
            .says(format!("The copies{of} differ, and no majority agrees"), means)
            .run("Have all nodes compare all their data:", format!("{TAMPERLOCK} seal"));
        return vec![rebuild_from_trusted(found, chain, "NODE")];
    }
    let serves = |node: &&String| {
        let mut copies = chain.nodes.iter();
        !copies.any(|copy| copy.node == **node && copy.quarantine.is_some())
    };
    let outvoted = mismatch.nodes.iter().filter(serves).map(|node| {
        let message = format!(
            "the copy{of} on {node} differs from the majority {at}, and goes into quarantine ({TAMPERLOCK} status)"
        );
        about_chain(message).on(node).says(
            format!("The copy{of} on {node} is wrong"),
            format!("It differs from the majority {at}. It goes into quarantine within seconds."),
        )
    });
    outvoted.collect()
}

fn quarantined(chain: &v1::Chain, node: &str, quarantine: &v1::Quarantine) -> v1::Reason {
    let (of, name) = (of_group(chain), argument(node));
    let (cause, healing) = (&quarantine.cause_text, &quarantine.healing_text);
    let needs_operator = quarantine.healing == Healing::NeedsOperator.as_str();
    let rebuild = order(chain, "rebuild", name);
    let next = match (needs_operator, has_sound_majority(chain)) {
        (false, _) => format!("{TAMPERLOCK} status"),
        (true, true) => rebuild.clone(),
        (true, false) => format!("{rebuild}{FROM_TRUSTED}"),
    };
    let message = format!("the copy{of} on {node} is in quarantine, since {cause}; {healing} ({next})");
    let means = format!(
        "{} It answers no read from this copy and leads nothing; it still votes, and stores the log. {}",
        sentence(cause),
        sentence(healing)
    );
    let mut found = about_chain(message).on(node).says(format!("The copy{of} on {node} is in quarantine"), means);
    found.since_unix_ms = Some(quarantine.since_unix_ms);
    if quarantine.cause != QuarantineCause::Ordered.as_str() {
        found = look_at_machine(found, node);
    }
    if !needs_operator {
        return found;
    }
    if has_sound_majority(chain) {
        found = found.run("Replace its copy by that of a majority that agrees:", rebuild);
    }
    let found = rebuild_from_trusted(found, chain, name);
    if quarantine.cause == QuarantineCause::Damaged.as_str() {
        return found;
    }
    let release = order(chain, "release", name);
    found.run("Only if its copy is the right one:", release)
}

/// Whether a rebuild needs no operator's word on whom to trust.
fn has_sound_majority(chain: &v1::Chain) -> bool {
    let voters = chain.nodes.iter().filter(|copy| copy.is_voter);
    let is_sound = |copy: &&v1::ChainCopy| copy.quarantine.is_none() && !copy.is_unconfirmed;
    voters.clone().filter(is_sound).count() > voters.count() / 2
}

fn look_at_machine(found: v1::Reason, node: &str) -> v1::Reason {
    found.run(
        format!("Look for faults of disk and memory, and for who was there, on {node}:"),
        "dmesg | tail -30; last | head",
    )
}

/// The rebuilds of the last day.
pub(super) fn notices(chains: &[v1::Chain], now_ms: u64) -> Vec<v1::Reason> {
    let mut notices = Vec::new();
    for chain in chains {
        for copy in &chain.nodes {
            let Some(rebuilt) = &copy.last_rebuild else {
                continue;
            };
            // In both directions: the time is that of another clock.
            if now_ms.abs_diff(rebuilt.at_unix_ms) < REBUILT_MS {
                notices.push(was_rebuilt(chain, &copy.node, rebuilt, now_ms));
            }
        }
    }
    notices
}

fn was_rebuilt(chain: &v1::Chain, node: &str, rebuilt: &v1::Rebuilt, now_ms: u64) -> v1::Reason {
    let (of, cause, files) = (of_group(chain), &rebuilt.cause_text, &rebuilt.old_files);
    let from = rebuilt.from.as_deref().unwrap_or("the leader");
    let ago = duration(now_ms.saturating_sub(rebuilt.at_unix_ms));
    let message = format!(
        "the copy{of} on {node} was rebuilt from {from} {ago} ago, since {cause}; the old files are in {files} of its data directory"
    );
    let means = format!(
        "It got a new one from {from}, since {cause}. The old files are kept in {files} of its data directory."
    );
    let mut found = finding("COPY_REBUILT", message)
        .level(level::INFO)
        .on(node)
        .says(format!("The copy{of} on {node} was rebuilt"), means)
        .see(RUNBOOK);
    found.since_unix_ms = Some(rebuilt.at_unix_ms);
    if rebuilt.cause == QuarantineCause::Ordered.as_str() {
        return found;
    }
    look_at_machine(found, node)
}

/// The state of TamperLock, with a sentence.
pub(crate) fn tamperlock(view: &ClusterView, chains: &[v1::Chain]) -> v1::Feature {
    let found = findings(view, chains);
    let least_agreed = chains.iter().min_by_key(|chain| chain.agreeing);
    let nodes = quarantined_nodes(view, chains);
    let nodes: Vec<&str> = BTreeSet::from_iter(nodes.iter().map(String::as_str)).into_iter().collect();
    let (state, text) = match (found.first(), least_agreed) {
        (Some(worst), _) if worst.node.is_some() && nodes.len() > 1 => {
            (TrustState::Alarm, format!("The copies on {} are in quarantine.", list(&nodes)))
        }
        (Some(worst), _) => (TrustState::Alarm, sentence(&worst.headline)),
        (None, Some(chain)) => (TrustState::On, agreement(chain)),
        (None, None) if view.ready => {
            let text =
                "Off until the upgrade is finished. When all nodes run this release: maree-db-cli cluster finalize";
            (TrustState::Off, text.to_owned())
        }
        (None, None) => (TrustState::Off, "This node knows of no chain yet.".to_owned()),
    };
    v1::Feature { state: state.into(), text }
}

fn agreement(chain: &v1::Chain) -> String {
    let (agreeing, all) = (chain.agreeing as usize, chain.nodes.len());
    match (agreeing, all) {
        (_, 0 | 1) => "The history is chained. There is no other copy to compare it with.".into(),
        (0 | 1, _) => "The history is chained. No other copy could be compared lately.".into(),
        _ if agreeing == all => format!("All {all} copies have the same history."),
        _ => format!(
            "{agreeing} of {all} copies have the same history. {} could not be compared lately.",
            count(all.saturating_sub(agreeing), "node")
        ),
    }
}
