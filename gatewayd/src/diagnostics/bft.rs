//! Diagnoses validators in BFT mode.

use super::explain::{Explain, finding, level};
use super::findings::is_shell_safe;
use crate::text::{count, list, sentence};
use crate::view::node_name;
use mareedb_api::v1;
use mareedb_api::values::{TrustState, ValidatorState};
use mareedb_ipc::wire::bft::{BftView, ValidatorView};
use mareedb_ipc::wire::stable::bft::Abstention;
use mareedb_ipc::wire::view::{ClusterView, MemberView};

const RUNBOOK: &str = "docs/runbooks/validator.md";

/// Returns whether a validator is voting and has no known faults.
pub(crate) fn is_healthy(validator: &ValidatorView) -> bool {
    state(validator).0 == ValidatorState::Voting
}

/// Returns the members that are unhealthy validators.
pub(super) fn unhealthy_validators(view: &ClusterView) -> impl Iterator<Item = &MemberView> {
    let validators = view.bft.iter().flat_map(|bft| &bft.validators);
    validators.filter(|it| !is_healthy(it)).filter_map(|it| view.member(it.node))
}

/// Returns whether a quorum of validators is healthy and not quarantined, and no replicas have diverged.
pub(crate) fn is_safe(view: &ClusterView, bft: &BftView, chains: &[v1::Chain]) -> bool {
    let replicas = chains.iter().flat_map(|chain| &chain.nodes);
    let is_quarantined =
        |name: String| replicas.clone().any(|replica| replica.node == name && replica.quarantine.is_some());
    let healthy = bft.validators.iter().filter(|it| is_healthy(it) && !is_quarantined(node_name(view, it.node)));
    bft.has_quorum && healthy.count() >= bft.quorum && chains.iter().all(|chain| chain.mismatch.is_none())
}

fn abstention_reason(abstention: Abstention) -> &'static str {
    match abstention {
        Abstention::Joining => "it has not yet learned that it is a validator",
        Abstention::Cloned => "another node is signing with its key",
        Abstention::RecoveringVotes => "it has just started and is waiting for a quorum to report its last vote",
        Abstention::StaleDisk => "its data directory is an outdated copy that is missing votes it has already sent",
        Abstention::SmallRings => "its IPC rings are too small for the cluster's blocks",
        Abstention::Disk => "its disk is not accepting blocks",
        Abstention::Behind => "it is catching up",
        Abstention::ClockBehind => "its clock is behind those of the other nodes",
    }
}

/// Returns a validator's state and a description that can follow its name.
pub(crate) fn state(validator: &ValidatorView) -> (ValidatorState, String) {
    if let Some(evidence) = &validator.votes.evidence {
        (ValidatorState::Lied, format!("signed two conflicting {}s at height {}", evidence.step, evidence.height))
    } else if let Some(fault) = &validator.fault {
        (ValidatorState::Faulty, format!("sent {fault}"))
    } else if let Some(abstention) = validator.abstains {
        (ValidatorState::Abstains, format!("is not voting: {}", abstention_reason(abstention)))
    } else if validator.is_voting {
        (ValidatorState::Voting, "is voting".into())
    } else {
        (ValidatorState::Silent, "is not sending votes".into())
    }
}

/// Explains why no blocks are being committed, and names the missing validators.
pub(crate) fn halt_reason(view: &ClusterView, bft: &BftView) -> String {
    let missing = bft.validators.iter().filter(|it| !it.is_voting);
    let missing: Vec<String> = missing.map(|it| node_name(view, it.node)).collect();
    let (total, quorum) = (bft.validators.len(), bft.quorum);
    let voting = total - missing.len();
    if voting >= quorum {
        return format!(
            "{voting} of {total} validators are voting, but fewer than {quorum} agree on a block: they cannot all \
             reach each other, or their clocks differ"
        );
    }
    format!("{voting} of {total} validators are voting, {quorum} are needed; missing: {}", missing.join(", "))
}

pub(super) fn no_quorum(view: &ClusterView, bft: &BftView) -> v1::Reason {
    let message = halt_reason(view, bft);
    let explanation = format!(
        "{} The cluster resumes automatically once a quorum votes. No acknowledged writes are lost.",
        sentence(&message)
    );
    finding("NO_QUORUM", message)
        .level(level::BAD)
        .with_summary("Reads and writes are blocked: too few validators are voting", explanation)
        .with_command("Check which validators are voting:", "maree-db-cli cluster bft")
        .with_runbook(RUNBOOK)
}

/// Returns the finding for a misbehaving or non-voting validator. A member that is merely down gets none.
pub(super) fn problem(view: &ClusterView, member: &MemberView) -> Option<v1::Reason> {
    let validator = view.bft.as_ref()?.validator(member.id)?;
    let ((state, text), name) = (state(validator), &member.name);
    let (code, headline, explanation) = match (state, validator.abstains) {
        (ValidatorState::Lied, _) => (
            "VALIDATOR_LIED",
            "signed conflicting messages",
            "A correct node never does this: either its host is compromised, or two nodes are using its key. It \
             counts as one of the tolerated faults until it is replaced.",
        ),
        (ValidatorState::Faulty, _) => (
            "VALIDATOR_FAULTY",
            "is violating the protocol",
            "A correct node never does this. This node ignores it for a few seconds after each violation. Other \
             nodes may have detected it too.",
        ),
        (ValidatorState::Voting, _) => return None,
        _ if !member.online => return None,
        (_, Some(Abstention::Cloned)) => {
            ("CLONED", "shares its key with another node", "Stop the clone, then restart the original node.")
        }
        (_, Some(Abstention::StaleDisk)) => (
            "STALE_DISK",
            "is running on an outdated copy of its disk",
            "It resumes voting automatically once the other validators have committed the height of its last vote.",
        ),
        (_, Some(Abstention::SmallRings)) => (
            "VALIDATOR_ABSTAINS",
            "is not voting",
            "Give it the same ipc and limits settings as the other nodes, and restart it.",
        ),
        (_, Some(Abstention::ClockBehind)) => (
            "VALIDATOR_ABSTAINS",
            "has a clock that is behind",
            "Correct its clock. A node does not vote for a block with a timestamp in the future.",
        ),
        (_, Some(_)) => {
            ("VALIDATOR_ABSTAINS", "is not voting", "It resumes voting automatically once this is resolved.")
        }
        (_, None) => (
            "VALIDATOR_SILENT",
            "is not voting",
            "It is online but reports no reason. Its disk may be stalled, its clock may be behind, or it may be \
             withholding votes.",
        ),
    };
    let message = format!("{name} {text}");
    let found = finding(code, &message)
        .with_node(name)
        .with_summary(format!("{name} {headline}"), format!("{message}. {explanation}"))
        .with_runbook(RUNBOOK);
    if state == ValidatorState::Lied && is_shell_safe(name) {
        return Some(found.with_command(
            "To replace it, start a new node and run this on a quorum of the other members:",
            format!("maree-db-cli cluster add-node ADDR --replace {name}"),
        ));
    }
    Some(found.with_command("Check the votes on this node and on others:", "maree-db-cli cluster bft"))
}

/// Reports whether the cluster is protected against Byzantine nodes.
pub(crate) fn feature(view: &ClusterView) -> v1::Feature {
    let with_state = |state: TrustState, text: String| v1::Feature { state: state.into(), text };
    let Some(bft) = &view.bft else {
        return with_state(
            TrustState::Off,
            "Off: the cluster tolerates crashes but not Byzantine faults. A new cluster of 7 or more nodes can \
             set cluster.bft_mode."
                .into(),
        );
    };
    let byzantine = bft.validators.iter().filter(|it| it.has_equivocated || it.fault.is_some());
    let byzantine: Vec<String> = byzantine.map(|it| node_name(view, it.node)).collect();
    let byzantine: Vec<&str> = byzantine.iter().map(String::as_str).collect();
    let rule = format!(
        "{} of {} validators must agree on each block, and up to {} may be Byzantine",
        bft.quorum,
        bft.validators.len(),
        bft.tolerance
    );
    if !bft.has_quorum {
        with_state(TrustState::Alarm, format!("Halted: {}.", halt_reason(view, bft)))
    } else if byzantine.is_empty() {
        with_state(TrustState::On, format!("On: {rule}."))
    } else {
        with_state(
            TrustState::Alarm,
            format!("Byzantine behaviour by {}: {}. {rule}.", count(byzantine.len(), "validator"), list(&byzantine)),
        )
    }
}
