//! What is wrong with the validators in BFT mode.

use super::explain::{Explain, finding, level};
use super::findings::is_plain;
use crate::text::{count, list, sentence};
use crate::view::node_name;
use mareedb_api::v1;
use mareedb_api::values::{TrustState, ValidatorState};
use mareedb_ipc::wire::bft::{BftView, ValidatorView};
use mareedb_ipc::wire::lasting::bft::Abstention;
use mareedb_ipc::wire::view::{ClusterView, MemberView};

const RUNBOOK: &str = "docs/runbooks/validator.md";

/// Whether a validator votes, and nothing is known against it.
pub(crate) fn is_sound(validator: &ValidatorView) -> bool {
    state(validator).0 == ValidatorState::Voting
}

/// The members that are validators, and not sound.
pub(super) fn unsound(view: &ClusterView) -> impl Iterator<Item = &MemberView> {
    let validators = view.bft.iter().flat_map(|bft| &bft.validators);
    validators.filter(|it| !is_sound(it)).filter_map(|it| view.member(it.node))
}

/// Whether a quorum is sound and has no copy in quarantine, and no copies differ.
pub(crate) fn is_safe(view: &ClusterView, bft: &BftView, chains: &[v1::Chain]) -> bool {
    let copies = chains.iter().flat_map(|chain| &chain.nodes);
    let is_quarantined = |name: String| copies.clone().any(|copy| copy.node == name && copy.quarantine.is_some());
    let sound = bft.validators.iter().filter(|it| is_sound(it) && !is_quarantined(node_name(view, it.node)));
    bft.has_quorum && sound.count() >= bft.quorum && chains.iter().all(|chain| chain.mismatch.is_none())
}

fn why_it_abstains(abstention: Abstention) -> &'static str {
    match abstention {
        Abstention::Joining => "it has not heard yet that it is a validator",
        Abstention::Cloned => "somebody else signs with its key",
        Abstention::Asking => "it has started, and waits until a quorum has told it its last vote",
        Abstention::StaleDisk => "its data directory is an older copy, which lacks votes that it has sent",
        Abstention::SmallRings => "its rings are too small for the cluster's blocks",
        Abstention::Disk => "its disk takes no more blocks",
        Abstention::Behind => "it catches up",
        Abstention::ClockBehind => "its clock is behind the others'",
    }
}

/// A validator's state, and the same for people.
pub(crate) fn state(validator: &ValidatorView) -> (ValidatorState, String) {
    if let Some(evidence) = &validator.votes.evidence {
        (ValidatorState::Lied, format!("has signed two different {}s at height {}", evidence.step, evidence.height))
    } else if let Some(fault) = &validator.fault {
        (ValidatorState::Faulty, format!("has sent {fault}"))
    } else if let Some(abstention) = validator.abstains {
        (ValidatorState::Abstains, format!("does not vote: {}", why_it_abstains(abstention)))
    } else if validator.is_voting {
        (ValidatorState::Voting, "votes".into())
    } else {
        (ValidatorState::Silent, "sends no votes".into())
    }
}

/// Why nothing is decided, with the validators that are missing.
pub(crate) fn halted(view: &ClusterView, bft: &BftView) -> String {
    let missing = bft.validators.iter().filter(|it| !it.is_voting);
    let missing: Vec<String> = missing.map(|it| node_name(view, it.node)).collect();
    let (total, quorum) = (bft.validators.len(), bft.quorum);
    let voting = total - missing.len();
    if voting >= quorum {
        return format!(
            "{voting} of {total} validators vote, but no {quorum} of them for one block: they do not all hear each other, or their clocks differ"
        );
    }
    format!("{voting} of {total} validators vote, {quorum} are needed; missing: {}", missing.join(", "))
}

pub(super) fn no_quorum(view: &ClusterView, bft: &BftView) -> v1::Reason {
    let what = halted(view, bft);
    let means =
        format!("{} It goes on by itself once enough vote. No acknowledged write is lost meanwhile.", sentence(&what));
    finding("NO_QUORUM", what)
        .level(level::BAD)
        .says("Reads and writes wait: too few validators vote", means)
        .run("See who votes:", "maree-db-cli cluster bft")
        .see(RUNBOOK)
}

/// What is wrong with a member as a validator, unless it is just down.
pub(super) fn problem(view: &ClusterView, member: &MemberView) -> Option<v1::Reason> {
    let validator = view.bft.as_ref()?.validator(member.id)?;
    let ((state, text), name) = (state(validator), &member.name);
    let (code, headline, means) = match (state, validator.abstains) {
        (ValidatorState::Lied, _) => (
            "VALIDATOR_LIED",
            "has lied",
            "No honest node does that: its machine is in other hands, or two nodes run with its key. It uses up one of the faults that are tolerated until it is replaced.",
        ),
        (ValidatorState::Faulty, _) => (
            "VALIDATOR_FAULTY",
            "breaks the protocol",
            "No honest node does that. This node does not listen to it for some seconds each time; others may have seen it, too.",
        ),
        (ValidatorState::Voting, _) => return None,
        _ if !member.online => return None,
        (_, Some(Abstention::Cloned)) => {
            ("CLONED", "shares its key with another node", "Stop the copy, then restart this node.")
        }
        (_, Some(Abstention::StaleDisk)) => (
            "STALE_DISK",
            "runs on an older copy of its disk",
            "It votes again by itself once the others have decided the height of that vote.",
        ),
        (_, Some(Abstention::SmallRings)) => (
            "VALIDATOR_ABSTAINS",
            "does not vote",
            "Give it the ipc and limits settings of the other nodes, and restart it.",
        ),
        (_, Some(Abstention::ClockBehind)) => (
            "VALIDATOR_ABSTAINS",
            "has a clock that is behind",
            "Set its clock right: no node votes for a block of its future.",
        ),
        (_, Some(_)) => ("VALIDATOR_ABSTAINS", "does not vote", "It votes again by itself when that is over."),
        (_, None) => (
            "VALIDATOR_SILENT",
            "does not vote",
            "It is online and gives no reason. Its disk may stand still, its clock may be behind, or it withholds its votes.",
        ),
    };
    let what = format!("{name} {text}");
    let found =
        finding(code, &what).on(name).says(format!("{name} {headline}"), format!("{what}. {means}")).see(RUNBOOK);
    if state == ValidatorState::Lied && is_plain(name) {
        return Some(found.run(
            "Start a new node, and replace it, on a quorum of the others:",
            format!("maree-db-cli cluster add-node ADDR --replace {name}"),
        ));
    }
    Some(found.run("See the votes, also on other nodes:", "maree-db-cli cluster bft"))
}

/// Whether the cluster is protected against nodes that lie.
pub(crate) fn feature(view: &ClusterView) -> v1::Feature {
    let says = |state: TrustState, text: String| v1::Feature { state: state.into(), text };
    let Some(bft) = &view.bft else {
        return says(TrustState::Off, "Off: crashes are covered, nodes that lie are not. A new cluster of 7 or more nodes can set cluster.bft_mode.".into());
    };
    let hostile = bft.validators.iter().filter(|it| it.has_lied || it.fault.is_some());
    let hostile: Vec<String> = hostile.map(|it| node_name(view, it.node)).collect();
    let hostile: Vec<&str> = hostile.iter().map(String::as_str).collect();
    let rule = format!(
        "{} of {} validators decide each block, and {} may lie",
        bft.quorum,
        bft.validators.len(),
        bft.tolerance
    );
    if !bft.has_quorum {
        says(TrustState::Alarm, format!("Halted: {}.", halted(view, bft)))
    } else if hostile.is_empty() {
        says(TrustState::On, format!("On: {rule}."))
    } else {
        says(TrustState::Alarm, format!("Caught {}: {}. {rule}.", count(hostile.len(), "validator"), list(&hostile)))
    }
}
