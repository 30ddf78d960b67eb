//! The metrics of BFT mode. In Raft mode there are none.

use super::text::Text;
use super::zero_or_one;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::bft::BftView;

pub(super) fn votes(out: &mut Text, bft: &BftView, name_of: impl Fn(NodeId) -> String) {
    let votes = &bft.votes;
    out.gauge("mareedb_bft_height", "Height of the last block.", votes.height);
    out.gauge("mareedb_bft_round", "Present round of the next height, from 0.", votes.round.unwrap_or(0).into());
    out.gauge("mareedb_bft_has_quorum", "1: blocks can be decided.", bft.has_quorum.into());
    let name = "mareedb_bft_rounds_failed_total";
    out.family(name, "counter", "Rounds that have decided nothing.");
    out.sample(name, &[], votes.rounds_failed as f64);
    let name = "mareedb_bft_decide_seconds";
    out.family(name, "histogram", "Time from the start of a height to its decision.");
    out.histogram(name, None, &votes.decisions);
    let name = "mareedb_bft_block_commands";
    out.family(name, "summary", "Commands of a block.");
    out.sample(&format!("{name}_sum"), &[], votes.commands as f64);
    out.sample(&format!("{name}_count"), &[], votes.blocks as f64);

    let validators = bft.validators.iter().map(|it| (name_of(it.node), it));
    let name = "mareedb_bft_voting";
    out.family(name, "gauge", "1: the validator's votes come.");
    for (node, validator) in validators.clone() {
        out.sample(name, &[("validator", &node)], zero_or_one(validator.is_voting));
    }
    let name = "mareedb_bft_votes_missed_total";
    out.family(name, "counter", "Heights without the validator's vote.");
    for (node, validator) in validators.clone() {
        out.sample(name, &[("validator", &node)], validator.votes.missed as f64);
    }
    let name = "mareedb_bft_evidence_total";
    out.family(
        name,
        "counter",
        "Heights with two votes of the validator, and messages of it that no honest node sends.",
    );
    for (node, validator) in validators {
        let twice = validator.votes.evidence.as_ref().map_or(0, |it| it.count);
        for (kind, count) in [("double_vote", twice), ("invalid_message", validator.votes.faults)] {
            out.sample(name, &[("validator", &node), ("kind", kind)], count as f64);
        }
    }
}
