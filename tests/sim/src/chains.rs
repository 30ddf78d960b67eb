//! TamperLock invariants, checked whenever a replica has applied entries or audited its own state.
//!
//! A replica is honest unless its state carries the marker of an injected divergence, which snapshots propagate. Honest
//! replicas have the same chain and equal seals (TL-1). No replica is quarantined unless a fault explains it, and a
//! quarantined replica serves nothing (TL-4).

use crate::checks::Violation;
use crate::node::Node;
use crate::tamper::Tampered;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest};
use mareedb_ipc::wire::stable::tamperlock::{Hash, Head, QuarantineCause};
use mareedb_ipc::wire::tamperlock::{ChainQuery, ChainQueryResponse, ChainStatus};
use mareedb_storaged::state::Store;
use std::collections::BTreeMap;

/// The roots observed on honest replicas, by size.
#[derive(Default)]
struct Roots(BTreeMap<u64, Hash>);

impl Roots {
    /// Records a head. Returns `false` if a different root was recorded for the same size.
    fn add(&mut self, head: Head) -> bool {
        *self.0.entry(head.size).or_insert(head.root) == head.root
    }

    /// Returns the largest recorded size that does not exceed `size`.
    fn size_up_to(&self, size: u64) -> Option<u64> {
        self.0.range(..=size).next_back().map(|(size, _)| *size)
    }
}

#[derive(Default)]
struct Group {
    heads: Roots,
    seals: Roots,
}

/// The state of a replica at the last check.
#[derive(Clone, Copy)]
struct Checked {
    tree: u64,
    applied: Option<u64>,
    is_quarantined: bool,
}

/// The chains of all groups.
#[derive(Default)]
pub struct Chains {
    groups: BTreeMap<GroupId, Group>,
    checked: BTreeMap<(usize, GroupId), Checked>,
    /// Number of quarantines observed while storaged was running or starting.
    pub quarantines: u64,
}

/// Returns whether a replica is neither quarantined nor affected by an injected divergence.
pub fn is_honest(store: &Store, group: GroupId) -> bool {
    !store.is_quarantined(group) && matches!(store.diverged_since(group), Ok(None))
}

fn applied(store: &Store, group: GroupId) -> Option<u64> {
    Some(store.applied(group)?.last_applied?.index)
}

fn violation(id: &'static str, node: &Node, group: GroupId, message: &str) -> Violation {
    // Hide the data directory, whose path differs between runs.
    let message = message.replace(&node.initial_config.server.data_dir, "data");
    let message = format!("{group}: node{} {message}", node.number + 1);
    Violation { id, message }
}

impl Chains {
    /// Returns whether a replica has applied entries, or has entered or left quarantine, since the last check.
    pub fn has_changed(&self, node: usize, store: &Store, group: GroupId) -> bool {
        let now = (applied(store, group), store.is_quarantined(group));
        let checked = self.checked.get(&(node, group));
        checked.is_none_or(|checked| (checked.applied, checked.is_quarantined) != now)
    }

    /// Checks a replica.
    pub fn check(&mut self, node: &Node, store: &Store, group: GroupId) -> Result<(), Violation> {
        let Some(status) = store.inspect(group) else {
            return Ok(());
        };
        let now = Checked {
            tree: status.tree,
            applied: applied(store, group),
            is_quarantined: status.integrity.quarantine.is_some(),
        };
        let before = self.checked.insert((node.number, group), now);
        let before = before.filter(|before| before.tree == now.tree);
        let Some(quarantine) = &status.integrity.quarantine else {
            return self.check_roots(node, store, (group, &status), before.is_none());
        };
        // The empty tree that replaces an unreadable one is treated as having applied everything that the log purges.
        let is_assumed = status.chain.is_none() && store.persisted(group) == store.applied(group);
        match before.filter(|before| before.is_quarantined) {
            Some(before) if before.applied != now.applied && !is_assumed => {
                return Err(violation("TL-4", node, group, "applies entries while quarantined"));
            }
            Some(_) => return Ok(()),
            None => self.quarantines += 1,
        }
        let cause = &quarantine.cause;
        if !is_explained(cause, &node.tampered.borrow(), (group, now.tree)) {
            let message = format!("is honest but quarantined: {cause}");
            return Err(violation("ALARM", node, group, &message));
        }
        if serves(store, group) {
            return Err(violation("TL-4", node, group, "serves requests while quarantined"));
        }
        Ok(())
    }

    /// Compares a replica's roots with those of other honest replicas. `is_new` means that storaged has restarted or
    /// the tree was replaced.
    fn check_roots(
        &mut self,
        node: &Node,
        store: &Store,
        (group, status): (GroupId, &ChainStatus),
        is_new: bool,
    ) -> Result<(), Violation> {
        let (mut tampered, tree) = (node.tampered.borrow_mut(), (group, status.tree));
        let (Some(chain), Ok(diverged_since)) = (status.chain, store.diverged_since(group)) else {
            return Ok(());
        };
        if diverged_since.is_some() {
            tampered.diverged.insert(tree);
            return Ok(());
        }
        let known = self.groups.entry(group).or_default();
        let differs = |message: &str, head: Head| {
            let message = format!("differs from another node in the {message} at size {}", head.size);
            Err(violation("TL-1", node, group, &message))
        };
        if !known.heads.add(chain.head) {
            return differs("head", chain.head);
        }
        // An earlier head is computed from the stored tiles. Skip edited trees, where this query would detect the edit
        // before the node does.
        if is_new
            && !tampered.edited.contains_key(&tree)
            && let Some(size) = known.heads.size_up_to(chain.head.size * 3 / 4)
            && let Ok(ChainQueryResponse::Head(head)) = store.query_chain(group, ChainQuery::Head { size })
            && !known.heads.add(head)
        {
            return differs("earlier head", head);
        }
        // A crash may lose an injected divergence but preserve its seal.
        match status.integrity.seal {
            Some(seal) if !tampered.diverged.contains(&tree) && !known.seals.add(seal) => differs("seal", seal),
            _ => Ok(()),
        }
    }

    /// Resets the checked state of a node, because its storaged will recover from disk.
    pub fn storage_killed(&mut self, node: usize) {
        self.checked.retain(|(of, _), _| *of != node);
    }
}

/// Returns whether an injected fault or an operator's order justifies the quarantine of a tree.
fn is_explained(cause: &QuarantineCause, tampered: &Tampered, tree: (GroupId, u64)) -> bool {
    match cause {
        QuarantineCause::Damaged(_) => tampered.edited.contains_key(&tree),
        QuarantineCause::Outvoted(_) => tampered.diverged.contains(&tree),
        QuarantineCause::Ordered => tampered.has_order,
        // The decision to discard has its own tests. Losing the last good state would fail the other checks.
        QuarantineCause::Discarded => true,
        // The simulation never rolls a disk back.
        QuarantineCause::Forked => false,
    }
}

/// Returns whether a replica serves reads or snapshots.
fn serves(store: &Store, group: GroupId) -> bool {
    let read = ReadRequest { group, epoch: 0, min_index: 0, query: Query::Elections };
    store.read(&read).is_ok() || store.open_snapshot(group).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::FIRST_DATA_GROUP;
    use mareedb_ipc::wire::stable::tamperlock::Difference;

    #[test]
    fn a_size_has_one_root() {
        let head = |size, byte| Head { size, root: [byte; 32] };
        let mut roots = Roots::default();
        assert!(roots.add(head(5, 1)) && roots.add(head(9, 2)) && roots.add(head(5, 1)));
        assert!(!roots.add(head(5, 2)));
        assert_eq!((roots.size_up_to(8), roots.size_up_to(4)), (Some(5), None));
    }

    #[test]
    fn a_fault_explains_only_the_matching_cause_and_tree() {
        let (edited, diverged) = ((FIRST_DATA_GROUP, 1), (FIRST_DATA_GROUP, 2));
        let tampered =
            Tampered { edited: [(edited, "table".into())].into(), diverged: [diverged].into(), has_order: false };
        let outvoted = QuarantineCause::Outvoted(Difference::Chain { leaf: 0, index: 0, revision: None });
        let explained = |cause| [edited, diverged].map(|tree| is_explained(&cause, &tampered, tree));
        let damaged = QuarantineCause::Damaged("table".into());
        assert_eq!(explained(damaged), [true, false]);
        assert_eq!(explained(outvoted), [false, true]);
        assert_eq!(explained(QuarantineCause::Ordered), [false, false]);
    }
}
