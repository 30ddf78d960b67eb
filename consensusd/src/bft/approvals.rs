//! Collects approvals of configuration changes.
//!
//! BFT-20: members, guards and settings change only when a quorum of validators has signed the same change. Each
//! validator signs on behalf of its own operator or its own configuration file.

use crate::bft_types::block::ApprovedChange;
use crate::bft_types::config::{Change, ClusterConfig};
use crate::bft_types::keys::{Keys, Purpose, Signature};
use crate::bft_types::vote::Signatures;
use mareedb_ipc::wire::NodeId;
use std::collections::BTreeMap;

/// Maximum number of changes that one validator may approve at the same time.
pub const APPROVALS_MAX: usize = 8;
/// Lifetime of an operator's approval.
const OPERATOR_TTL_MS: u64 = 3_600_000;
/// Interval at which approvals are resent.
const RESEND_MS: u64 = 500;
/// Time after which an approval expires unless it is resent or renewed.
const FRESH_MS: u64 = 2_000;

struct Approval {
    change: Change,
    signature: Signature,
    at: u64,
}

#[derive(Default)]
pub(super) struct Approvals {
    /// The changes that this node approves, each with its expiry time.
    own: Vec<(Change, u64)>,
    /// The approvals signed for the current configuration, by validator.
    signed: BTreeMap<NodeId, Vec<Approval>>,
    send_at: u64,
}

/// Returns whether `change` is valid for `config` and is not a no-op.
fn is_applicable(config: &ClusterConfig, change: &Change) -> bool {
    let changed = config.with_change(change);
    changed.is_ok_and(|next| ClusterConfig { number: config.number, ..next } != *config)
}

impl Approvals {
    /// Approves a change on behalf of an operator. Returns `false` if this node has too many pending approvals.
    pub(super) fn approve(&mut self, change: Change, now: u64) -> bool {
        self.approve_until(change, now + OPERATOR_TTL_MS)
    }

    /// Approves a change for [`FRESH_MS`]. The caller renews the approval for as long as its reason holds.
    pub(super) fn renew(&mut self, change: Change, now: u64) {
        self.approve_until(change, now + FRESH_MS);
    }

    fn approve_until(&mut self, change: Change, until: u64) -> bool {
        if let Some((_, known)) = self.own.iter_mut().find(|(known, _)| *known == change) {
            *known = until.max(*known);
        } else if self.own.len() < APPROVALS_MAX {
            self.own.push((change, until));
            self.send_at = 0;
        } else {
            return false;
        }
        true
    }

    /// Withdraws this node's approvals of the changes that match `predicate`. Returns whether there were any.
    pub(super) fn withdraw(&mut self, me: NodeId, predicate: impl Fn(&Change) -> bool) -> bool {
        self.signed.entry(me).or_default().retain(|it| !predicate(&it.change));
        self.own.extract_if(.., |(change, _)| predicate(change)).count() > 0
    }

    /// Signs and returns this node's approvals if they are due to be sent, and also counts them locally.
    pub(super) fn due(
        &mut self,
        me: NodeId,
        config: &ClusterConfig,
        keys: &Keys,
        now: u64,
    ) -> Vec<(Change, Signature)> {
        if now < self.send_at {
            return Vec::new();
        }
        self.send_at = now + RESEND_MS;
        for approvals in self.signed.values_mut() {
            approvals.retain(|approval| now < approval.at + FRESH_MS);
        }
        self.own.retain(|(change, until)| now < *until && config.is_validator(me) && is_applicable(config, change));
        let sign =
            |(change, _): &(Change, u64)| (change.clone(), keys.sign(Purpose::Approval, &(config.number, change)));
        let signed: Vec<_> = self.own.iter().map(sign).collect();
        let approval = |(change, signature): (Change, Signature)| Approval { change, signature, at: now };
        self.signed.insert(me, signed.iter().cloned().map(approval).collect());
        signed
    }

    /// Records a validator's approval. An invalid signature is not misbehaviour, because it may have been made for
    /// another configuration.
    pub(super) fn receive(
        &mut self,
        from: NodeId,
        (change, signature): (Change, Signature),
        config: &ClusterConfig,
        keys: &Keys,
        now: u64,
    ) {
        let known = self.signed.entry(from).or_default();
        if let Some(same) = known.iter_mut().find(|it| it.change == change && it.signature == signature) {
            same.at = now;
        } else if known.len() < APPROVALS_MAX
            && known.iter().all(|it| it.change != change)
            && keys.is_signed(from, Purpose::Approval, &(config.number, &change), &signature)
            && is_applicable(config, &change)
        {
            known.push(Approval { change, signature, at: now });
        }
    }

    /// Returns the changes that `node` approves, with its signatures.
    pub(super) fn signed_by(&self, node: NodeId) -> Vec<(Change, Signature)> {
        self.signed.get(&node).into_iter().flatten().map(|it| (it.change.clone(), it.signature)).collect()
    }

    /// Returns every change that has at least one approval, with the signatures collected so far.
    pub(super) fn all(&self) -> Vec<ApprovedChange> {
        let mut all: Vec<ApprovedChange> = Vec::new();
        for (node, approval) in self.signed.iter().flat_map(|(node, own)| own.iter().map(move |it| (*node, it))) {
            let signed = (node, approval.signature);
            match all.iter_mut().find(|known| known.change == approval.change) {
                Some(known) => known.approvals.0.push(signed),
                None => {
                    all.push(ApprovedChange { change: approval.change.clone(), approvals: Signatures(vec![signed]) })
                }
            }
        }
        all
    }

    /// Returns a change that a quorum has approved, if there is one.
    pub(super) fn approved(&self, config: &ClusterConfig) -> Option<ApprovedChange> {
        self.all().into_iter().find(|it| it.approvals.0.len() >= config.quorum())
    }

    /// Discards all signatures. Must be called after a configuration change, because they cover the previous
    /// configuration.
    pub(super) fn reset(&mut self) {
        self.signed.clear();
        self.send_at = 0;
    }
}
