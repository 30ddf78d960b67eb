//! Per-group TamperLock metrics. A group without a chain has no samples.

use super::text::Text;
use super::{Family, zero_or_one};
use mareedb_api::v1;
use mareedb_api::values::Healing;
use mareedb_ipc::wire::{ETCD_GROUP, Revision};

/// The inputs for one group's samples.
struct ChainInput<'a> {
    chain: &'a v1::Chain,
    /// This node's replica.
    own: Option<&'a v1::ChainCopy>,
    now_ms: u64,
}

impl ChainInput<'_> {
    fn quarantine(&self) -> Option<&v1::Quarantine> {
        self.own?.quarantine.as_ref()
    }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

/// Writes the TamperLock metrics. `me` is the name of this node.
pub(super) fn chains(out: &mut Text, chains: &[v1::Chain], me: &str, now_ms: u64) {
    let families: [Family<ChainInput<'_>>; 7] = [
        ("mareedb_tamperlock_size", "gauge", "Number of leaves in this node's chain.", |input| {
            Some(input.chain.size as f64)
        }),
        ("mareedb_tamperlock_agreeing", "gauge", "Replicas known to have the same history.", |input| {
            Some(input.chain.agreeing.into())
        }),
        ("mareedb_tamperlock_mismatch", "gauge", "Whether serving replicas have diverged (1) or not (0).", |input| {
            Some(zero_or_one(input.chain.mismatch.is_some()))
        }),
        (
            "mareedb_tamperlock_quarantined",
            "gauge",
            "Whether this node's replica is quarantined (1) or not (0).",
            |input| Some(zero_or_one(input.quarantine().is_some())),
        ),
        (
            "mareedb_tamperlock_needs_operator",
            "gauge",
            "Whether this node's replica needs an operator to leave quarantine (1) or not (0).",
            |input| {
                let healing = input.quarantine().map(|one| one.healing.as_str());
                Some(zero_or_one(healing == Some(Healing::NeedsOperator.as_str())))
            },
        ),
        (
            "mareedb_tamperlock_seal_age_seconds",
            "gauge",
            "Age of the last seal, or of the chain if it has never been sealed.",
            |input| {
                let seal = input.chain.seal.as_ref();
                // In the etcd group, only the revision of a seal encodes a time.
                let start = (input.chain.group != u64::from(ETCD_GROUP.0)).then_some(input.chain.since_revision);
                let since = seal.map(|seal| seal.revision).or(start)?;
                let age_ms = input.now_ms.saturating_sub(Revision(since).unix_ms());
                (since > 0).then_some(seconds(age_ms))
            },
        ),
        (
            "mareedb_tamperlock_last_rebuild_timestamp_seconds",
            "gauge",
            "Unix time of the last rebuild of this node's replica, or 0 if it was never rebuilt.",
            |input| {
                let rebuilt = input.own?.last_rebuild.as_ref();
                Some(seconds(rebuilt.map_or(0, |rebuilt| rebuilt.at_unix_ms)))
            },
        ),
    ];
    for (name, kind, help, value) in families {
        out.family(name, kind, help);
        for chain in chains {
            let own = chain.nodes.iter().find(|replica| replica.node == me);
            if let Some(value) = value(&ChainInput { chain, own, now_ms }) {
                out.sample(name, &[("group", &chain.group.to_string())], value);
            }
        }
    }
}
