//! Reports TamperLock findings: replicas that have diverged, are quarantined or were rebuilt.

use super::explain::{Explain, finding, level};
use super::findings::is_shell_safe;
use crate::text::{count, duration, list, sanitize, sentence};
use mareedb_api::v1;
use mareedb_api::values::{GroupKind, Healing, QuarantineCause, TrustState};
use mareedb_ipc::wire::stable;
use mareedb_ipc::wire::view::ClusterView;
use std::collections::BTreeSet;

/// The finding code shared by all chain problems.
pub(crate) const CHAIN_MISMATCH: &str = "CHAIN_MISMATCH";
const RUNBOOK: &str = "docs/runbooks/chain-mismatch.md";
const TAMPERLOCK: &str = "maree-db-cli tamperlock";
/// How long a rebuild is reported after it completes.
const REBUILT_MS: u64 = 86_400_000;
const FROM_TRUSTED: &str = " --from TRUSTED";

/// Returns the findings for all chains, most severe first.
pub(super) fn findings(view: &ClusterView, chains: &[v1::Chain]) -> Vec<v1::Reason> {
    let mut found = Vec::new();
    for chain in chains {
        found.extend(all_quarantined(view, chain));
        found.extend(chain.mismatch.iter().flat_map(|one| mismatch(chain, one)));
        let replicas = quarantined_replicas(view, chain);
        found.extend(replicas.map(|(node, quarantine)| match is_forked(quarantine) {
            true => forked(view, chain, node, quarantine),
            false => quarantined(chain, node, quarantine),
        }));
    }
    // If the local replica cannot be opened, its quarantine may be all that this node knows about.
    if let Some(reason) = own_quarantine(view)
        && !found.iter().any(|one| one.node.as_ref() == Some(&view.me.name))
    {
        let (name, reason) = (&view.me.name, sanitize(reason));
        let headline = format!("The replica on {name} is quarantined");
        let own = chain_finding(format!("the replica on {name} is quarantined: {reason}"));
        found.push(own.with_node(name).with_summary(headline, sentence(&reason)));
    }
    found.sort_by_key(|one| (one.level != level::BAD, one.node.is_some()));
    if view.bft.is_some() {
        found.iter_mut().for_each(adapt_to_bft);
    }
    found
}

/// Adapts a finding's remedies to BFT mode, where no single replica is trusted and a node accepts repair commands only
/// from its own host.
fn adapt_to_bft(found: &mut v1::Reason) {
    found.message = found.message.replace(FROM_TRUSTED, "");
    found.steps.retain(|step| !step.command.ends_with(FROM_TRUSTED));
    let is_repair =
        |step: &&mut v1::Step| [" rebuild ", " release "].iter().any(|action| step.command.contains(action));
    for step in found.steps.iter_mut().filter(is_repair) {
        step.text = format!("{} (run on that node):", step.text.trim_end_matches(':'));
    }
}

/// Returns the names of the nodes that have a quarantined replica.
pub(super) fn quarantined_nodes(view: &ClusterView, chains: &[v1::Chain]) -> Vec<String> {
    let replicas = chains.iter().flat_map(|chain| quarantined_replicas(view, chain));
    let own = own_quarantine(view).map(|_| view.me.name.as_str());
    let names = replicas.map(|(node, _)| node).chain(own);
    names.map(str::to_owned).collect()
}

/// Returns the reason for this node's quarantine, unless it has only discarded outdated data.
fn own_quarantine(view: &ClusterView) -> Option<&String> {
    view.quarantine.as_ref().filter(|reason| **reason != stable::tamperlock::QuarantineCause::Discarded.to_string())
}

fn is_discarded(quarantine: &v1::Quarantine) -> bool {
    quarantine.cause == QuarantineCause::Discarded.as_str()
}

fn is_forked(quarantine: &v1::Quarantine) -> bool {
    quarantine.cause == QuarantineCause::Forked.as_str()
}

/// Returns a chain's quarantined replicas whose data is in doubt.
fn quarantined_replicas<'a>(
    view: &'a ClusterView,
    chain: &'a v1::Chain,
) -> impl Iterator<Item = (&'a str, &'a v1::Quarantine)> {
    replicas_out_of_service(view, chain).filter(|(_, quarantine)| !is_discarded(quarantine))
}

/// Returns a finding for each replica that has discarded its outdated data. That is no TamperLock alarm.
pub(super) fn discarded(view: &ClusterView, chains: &[v1::Chain]) -> Vec<v1::Reason> {
    let mut found = Vec::new();
    for chain in chains {
        for (node, quarantine) in replicas_out_of_service(view, chain).filter(|(_, it)| is_discarded(it)) {
            let (suffix, cause, healing) = (group_suffix(chain), &quarantine.cause_text, &quarantine.healing_text);
            let explanation = format!(
                "{} It still votes and stores the log, and serves reads once the snapshot has arrived. {}",
                sentence(cause),
                sentence(healing)
            );
            let behind = finding("MEMBER_BEHIND", format!("the replica{suffix} on {node} is catching up: {cause}"))
                .with_node(node)
                .with_summary(format!("The replica{suffix} on {node} is catching up"), explanation)
                .with_runbook("docs/runbooks/copy-behind.md");
            found.push(v1::Reason { since_unix_ms: Some(quarantine.since_unix_ms), ..behind });
        }
    }
    found
}

/// Returns a chain's quarantined replicas. Offline nodes are skipped because they are reported as down.
fn replicas_out_of_service<'a>(
    view: &'a ClusterView,
    chain: &'a v1::Chain,
) -> impl Iterator<Item = (&'a str, &'a v1::Quarantine)> {
    let replicas = chain.nodes.iter().filter(|replica| !is_down(view, replica));
    replicas.filter_map(|replica| Some((replica.node.as_str(), replica.quarantine.as_ref()?)))
}

fn is_down(view: &ClusterView, replica: &v1::ChainCopy) -> bool {
    let member = view.member_named(&replica.node);
    member.is_some_and(|member| !member.online)
}

/// Creates a chain finding with the first remedy step that all of them share.
fn chain_finding(message: String) -> v1::Reason {
    let status = format!("{TAMPERLOCK} status");
    finding(CHAIN_MISMATCH, message).with_command("Check what differs and since when:", status).with_runbook(RUNBOOK)
}

/// Returns the group qualifier that follows the word "replica". It is empty for the first partition, since most
/// clusters have no other.
fn group_suffix(chain: &v1::Chain) -> String {
    match chain.group {
        _ if chain.kind == GroupKind::Meta.as_str() => " of the meta group".into(),
        1 => String::new(),
        group => format!(" of {}", crate::text::data_group(group)),
    }
}

/// Returns a node's name for use in a command, or a placeholder if the name is not shell-safe.
fn argument(name: &str) -> &str {
    if is_shell_safe(name) { name } else { "NODE" }
}

/// Returns whether the failure of a chain's group affects only its own keys (PART-9).
fn fails_alone(view: &ClusterView, chain: &v1::Chain) -> bool {
    view.partitions().len() > 1 && chain.kind != GroupKind::Meta.as_str()
}

/// Returns the groups of a split cluster whose keys no replica can serve, because all are quarantined.
pub(super) fn quarantined_groups(view: &ClusterView, chains: &[v1::Chain]) -> Vec<u64> {
    let chains = chains.iter().filter(|chain| fails_alone(view, chain) && all_quarantined(view, chain).is_some());
    chains.map(|chain| chain.group).collect()
}

/// Returns a finding if all online voters are quarantined, so that none can become leader.
fn all_quarantined(view: &ClusterView, chain: &v1::Chain) -> Option<v1::Reason> {
    let voters = chain.nodes.iter().filter(|replica| replica.is_voter);
    let (down, online): (Vec<_>, Vec<_>) = voters.partition(|replica| is_down(view, replica));
    if online.is_empty() || online.iter().any(|replica| replica.quarantine.is_none()) {
        return None;
    }
    let down: Vec<&str> = down.iter().map(|replica| replica.node.as_str()).collect();
    let (suffix, impact) = match fails_alone(view, chain) {
        true => (format!(" of {}", crate::text::data_group(chain.group)), "its keys are unavailable"),
        false => (group_suffix(chain), "no requests can be served"),
    };
    let (which, remedy) = match down.as_slice() {
        [] => ("", "Decide which replica you trust.".to_owned()),
        down => (" that is online", format!("Start {}, or decide which replica you trust.", list(down))),
    };
    let summary = format!("every replica{suffix}{which} is quarantined");
    let explanation =
        format!("A quarantined replica cannot become leader or serve reads. The log is retained. {remedy}");
    let found = chain_finding(format!("{summary}, so {impact}; run {TAMPERLOCK} status"))
        .level(level::BAD)
        .with_summary(format!("Unavailable: {summary}"), explanation)
        .with_command("Return the trusted replica to service unchanged:", repair_command(chain, "release", "TRUSTED"));
    let has_fork = online.iter().filter_map(|replica| replica.quarantine.as_ref()).any(is_forked);
    Some(if has_fork { found } else { rebuild_from_trusted(found, chain, "NODE") })
}

/// Builds a repair command for this group only, since another group's correct replica may be on a different node.
fn repair_command(chain: &v1::Chain, action: &str, node: &str) -> String {
    format!("{TAMPERLOCK} {action} {node} --group {}", chain.group)
}

fn rebuild_from_trusted(found: v1::Reason, chain: &v1::Chain, node: &str) -> v1::Reason {
    found.with_command(
        "Rebuild a bad replica from one that you trust:",
        repair_command(chain, "rebuild", node) + FROM_TRUSTED,
    )
}

/// Returns the findings for replicas that have diverged but are still serving.
fn mismatch(chain: &v1::Chain, mismatch: &v1::Mismatch) -> Vec<v1::Reason> {
    let suffix = group_suffix(chain);
    let at = mismatch.difference.as_ref().map_or("", |at| &at.text);
    if !mismatch.has_majority {
        let nodes: Vec<&str> = mismatch.nodes.iter().map(String::as_str).collect();
        let summary = format!("the replicas{suffix} on {} differ {at}", list(&nodes));
        let explanation = format!(
            "{} All replicas are left unchanged and continue to serve, so responses may differ. Start the nodes \
             that are down, or decide which replica you trust.",
            sentence(&summary)
        );
        let message = format!(
            "{summary}, and no majority agrees: all replicas are left unchanged until an operator intervenes \
             ({TAMPERLOCK} status)"
        );
        let found = chain_finding(message)
            .with_summary(format!("The replicas{suffix} have diverged, and no majority agrees"), explanation)
            .with_command("Compare all data across all nodes:", format!("{TAMPERLOCK} seal"));
        return vec![rebuild_from_trusted(found, chain, "NODE")];
    }
    let serves = |node: &&String| {
        let mut replicas = chain.nodes.iter();
        !replicas.any(|replica| replica.node == **node && replica.quarantine.is_some())
    };
    let outvoted = mismatch.nodes.iter().filter(serves).map(|node| {
        let message = format!(
            "the replica{suffix} on {node} differs from the majority {at} and will be quarantined ({TAMPERLOCK} status)"
        );
        chain_finding(message).with_node(node).with_summary(
            format!("The replica{suffix} on {node} has diverged"),
            format!("It differs from the majority {at}. It will be quarantined within seconds."),
        )
    });
    outvoted.collect()
}

fn quarantined(chain: &v1::Chain, node: &str, quarantine: &v1::Quarantine) -> v1::Reason {
    let (suffix, name) = (group_suffix(chain), argument(node));
    let (cause, healing) = (&quarantine.cause_text, &quarantine.healing_text);
    let needs_operator = quarantine.healing == Healing::NeedsOperator.as_str();
    let rebuild = repair_command(chain, "rebuild", name);
    let next = match (needs_operator, has_healthy_majority(chain)) {
        (false, _) => format!("{TAMPERLOCK} status"),
        (true, true) => rebuild.clone(),
        (true, false) => format!("{rebuild}{FROM_TRUSTED}"),
    };
    let message = format!("the replica{suffix} on {node} is quarantined because {cause}; {healing} ({next})");
    let explanation = format!(
        "{} The replica cannot serve reads or become leader, but it still votes and stores the log. {}",
        sentence(cause),
        sentence(healing)
    );
    let mut found = chain_finding(message)
        .with_node(node)
        .with_summary(format!("The replica{suffix} on {node} is quarantined"), explanation);
    found.since_unix_ms = Some(quarantine.since_unix_ms);
    if quarantine.cause != QuarantineCause::Ordered.as_str() {
        found = add_host_check(found, node);
    }
    if !needs_operator {
        return found;
    }
    if has_healthy_majority(chain) {
        found = found.with_command("Rebuild the replica from the majority:", rebuild);
    }
    let found = rebuild_from_trusted(found, chain, name);
    if quarantine.cause == QuarantineCause::Damaged.as_str() {
        return found;
    }
    let release = repair_command(chain, "release", name);
    found.with_command("Release the replica only if its data is correct:", release)
}

/// TL-9: returns the finding for a replica that may hold the only copy of acknowledged writes. It offers no rebuild.
fn forked(view: &ClusterView, chain: &v1::Chain, node: &str, quarantine: &v1::Quarantine) -> v1::Reason {
    let suffix = group_suffix(chain);
    let cluster = view.me.cluster.map_or("ID".to_owned(), |id| id.to_string());
    let message = format!(
        "the replica{suffix} on {node} has committed entries that the other replicas lack, so it may hold the only \
         copy of acknowledged writes; keep its data directory and see {RUNBOOK}"
    );
    let explanation = format!(
        "The other nodes have continued from an older state, such as a disk snapshot. The replica is left unchanged. \
         To keep its writes, continue the cluster from {node}, and then repeat the writes that the others have \
         accepted since. Keep its data directory until you have decided."
    );
    let found = chain_finding(message)
        .with_node(node)
        .with_summary(format!("The replica{suffix} on {node} has writes that the others have lost"), explanation)
        .with_command("Save what the other nodes have accepted since:", "maree-db-cli backup FILE")
        .with_command(
            format!("Stop all nodes, and run on {node}:"),
            format!("maree-db-server recover apply --cluster {cluster} --accept-damage"),
        )
        .with_command(
            format!("Start {node} and return its replicas to service:"),
            format!("{TAMPERLOCK} release {}", argument(node)),
        );
    v1::Reason { since_unix_ms: Some(quarantine.since_unix_ms), ..found }
}

/// Returns whether a majority of voters is confirmed and not quarantined, so that a rebuild needs no operator to choose
/// a trusted source.
fn has_healthy_majority(chain: &v1::Chain) -> bool {
    let voters = chain.nodes.iter().filter(|replica| replica.is_voter);
    let is_healthy = |replica: &&v1::ChainCopy| replica.quarantine.is_none() && !replica.is_unconfirmed;
    voters.clone().filter(is_healthy).count() > voters.count() / 2
}

fn add_host_check(found: v1::Reason, node: &str) -> v1::Reason {
    found.with_command(
        format!("Check {node} for disk errors, memory errors and recent logins:"),
        "dmesg | tail -30; last | head",
    )
}

/// Returns a notice for each replica that was rebuilt in the last day.
pub(super) fn notices(chains: &[v1::Chain], now_ms: u64) -> Vec<v1::Reason> {
    let mut notices = Vec::new();
    for chain in chains {
        for replica in &chain.nodes {
            let Some(rebuilt) = &replica.last_rebuild else {
                continue;
            };
            // The timestamp comes from another node's clock, so it may be in the future.
            if now_ms.abs_diff(rebuilt.at_unix_ms) < REBUILT_MS {
                notices.push(rebuild_notice(chain, &replica.node, rebuilt, now_ms));
            }
        }
    }
    notices
}

fn rebuild_notice(chain: &v1::Chain, node: &str, rebuilt: &v1::Rebuilt, now_ms: u64) -> v1::Reason {
    let (suffix, cause, files) = (group_suffix(chain), &rebuilt.cause_text, &rebuilt.old_files);
    let from = rebuilt.from.as_deref().unwrap_or("the leader");
    let ago = duration(now_ms.saturating_sub(rebuilt.at_unix_ms));
    let message = format!(
        "the replica{suffix} on {node} was rebuilt from {from} {ago} ago because {cause}; the old files are under \
         {files} in its data directory"
    );
    let explanation = format!(
        "It was rebuilt from {from} because {cause}. The old files are kept under {files} in its data directory."
    );
    let mut found = finding("COPY_REBUILT", message)
        .level(level::INFO)
        .with_node(node)
        .with_summary(format!("The replica{suffix} on {node} was rebuilt"), explanation)
        .with_runbook(RUNBOOK);
    found.since_unix_ms = Some(rebuilt.at_unix_ms);
    if rebuilt.cause == QuarantineCause::Ordered.as_str() {
        return found;
    }
    add_host_check(found, node)
}

/// Returns the TamperLock state with a short description.
pub(crate) fn tamperlock(view: &ClusterView, chains: &[v1::Chain]) -> v1::Feature {
    let found = findings(view, chains);
    let least_agreed = chains.iter().min_by_key(|chain| chain.agreeing);
    let nodes = quarantined_nodes(view, chains);
    let nodes: Vec<&str> = BTreeSet::from_iter(nodes.iter().map(String::as_str)).into_iter().collect();
    let (state, text) = match (found.first(), least_agreed) {
        (Some(worst), _) if worst.node.is_some() && nodes.len() > 1 => {
            (TrustState::Alarm, format!("The replicas on {} are quarantined.", list(&nodes)))
        }
        (Some(worst), _) => (TrustState::Alarm, sentence(&worst.headline)),
        (None, Some(chain)) => (TrustState::On, agreement(chain)),
        (None, None) => (TrustState::Off, "This node has no chain information yet.".to_owned()),
    };
    v1::Feature { state: state.into(), text }
}

fn agreement(chain: &v1::Chain) -> String {
    let (agreeing, all) = (chain.agreeing as usize, chain.nodes.len());
    match (agreeing, all) {
        (_, 0 | 1) => "The history is hash-chained. There is no other replica to compare it with.".into(),
        (0 | 1, _) => "The history is hash-chained. No other replica could be compared recently.".into(),
        _ if agreeing == all => format!("All {all} replicas have the same history."),
        _ => format!(
            "{agreeing} of {all} replicas have the same history. {} could not be compared recently.",
            count(all.saturating_sub(agreeing), "node")
        ),
    }
}
