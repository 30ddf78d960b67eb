//! BFT mode metrics, which are absent in Raft mode.

use super::text::Text;
use super::zero_or_one;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::bft::BftView;

pub(super) fn votes(out: &mut Text, bft: &BftView, name_of: impl Fn(NodeId) -> String) {
    let votes = &bft.votes;
    out.gauge("mareedb_bft_height", "Height of the last block.", votes.height);
    out.gauge("mareedb_bft_round", "Current round of the next height, starting at 0.", votes.round.unwrap_or(0).into());
    out.gauge(
        "mareedb_bft_has_quorum",
        "Whether a quorum is available to decide blocks (1) or not (0).",
        bft.has_quorum.into(),
    );
    let name = "mareedb_bft_rounds_failed_total";
    out.family(name, "counter", "Rounds that ended without a decision.");
    out.sample(name, &[], votes.rounds_failed as f64);
    let name = "mareedb_bft_decide_seconds";
    out.family(name, "histogram", "Time from the start of a height to its decision.");
    out.histogram(name, None, &votes.decisions);
    let name = "mareedb_bft_block_commands";
    out.family(name, "summary", "Number of commands per block.");
    out.sample(&format!("{name}_sum"), &[], votes.commands as f64);
    out.sample(&format!("{name}_count"), &[], votes.blocks as f64);

    let validators = bft.validators.iter().map(|it| (name_of(it.node), it));
    let name = "mareedb_bft_voting";
    out.family(name, "gauge", "Whether votes are arriving from the validator (1) or not (0).");
    for (node, validator) in validators.clone() {
        out.sample(name, &[("validator", &node)], zero_or_one(validator.is_voting));
    }
    let name = "mareedb_bft_votes_missed_total";
    out.family(name, "counter", "Heights decided without the validator's vote.");
    for (node, validator) in validators.clone() {
        out.sample(name, &[("validator", &node)], validator.votes.missed as f64);
    }
    let name = "mareedb_bft_evidence_total";
    out.family(
        name,
        "counter",
        "Evidence against the validator: heights at which it voted twice, and messages that no honest node sends.",
    );
    for (node, validator) in validators {
        let double_votes = validator.votes.evidence.as_ref().map_or(0, |it| it.count);
        for (kind, count) in [("double_vote", double_votes), ("invalid_message", validator.votes.faults)] {
            out.sample(name, &[("validator", &node), ("kind", kind)], count as f64);
        }
    }
}
