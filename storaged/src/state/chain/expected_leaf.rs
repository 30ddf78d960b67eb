//! Decides whether a leaf fits a log entry, without the state to which the entry was applied.
//!
//! `--verify` reports a leaf that does not fit as damage, so these rules must accept every leaf that applying can
//! produce. Debug builds assert that for each entry.

use mareedb_ipc::wire::stable::command::{Command, Op, after_stamp, unstamp};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, Step};
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry};
use mareedb_trust::hash::EMPTY;
use mareedb_trust::leaf::{Kind, Leaf, Write, writes_root};

/// Maximum number of deletes in a branch whose writes are verified. Each delete may or may not have found its key, so
/// all subsets are tried.
const DELETIONS_MAX: usize = 8;

/// Returns whether applying the entry to some state could have produced this leaf.
pub(in crate::state) fn may_be_leaf_of(leaf: &Leaf, follows_clock: bool, entry: &LogEntry) -> bool {
    let payload = match &entry.body {
        EntryBody::Blank | EntryBody::Block(_) => {
            return (leaf.kind, leaf.writes) == (Kind::Blank, EMPTY);
        }
        EntryBody::Membership(_) => return (leaf.kind, leaf.writes) == (Kind::Membership, EMPTY),
        EntryBody::Normal(payload) => payload,
    };
    match unstamp(payload) {
        // `Advance` uses the revision in the command, regardless of the leader's clock.
        Ok((_, Command::Advance { .. })) => (leaf.kind, leaf.writes) == (Kind::Other, EMPTY),
        // A round leaves the clock unchanged.
        Ok((_, Command::Round(_))) => (leaf.kind, leaf.writes) == (Kind::Other, EMPTY),
        // The writes of a part are in the entry that has held it.
        Ok((_, Command::Finish { decision, .. })) => match leaf.kind {
            Kind::Write => leaf.revision == decision.revision.0,
            kind => (kind, leaf.writes) == (Kind::Other, EMPTY),
        },
        Ok((stamp, _)) if follows_clock && after_stamp(payload).0.is_none() && leaf.revision < stamp.revision.0 => {
            false
        }
        Ok((
            _,
            Command::Write { txn, .. }
            | Command::Signed { txn, .. }
            | Command::WriteBy { txn, .. }
            | Command::WriteAfter { txn, .. },
        )) => {
            let mut branches = [&txn.success, &txn.failure].into_iter();
            // A duplicate or rejected request writes nothing.
            leaf.kind == Kind::Write && (leaf.writes == EMPTY || branches.any(|ops| may_write(ops, leaf)))
        }
        Ok(_) => (leaf.kind, leaf.writes) == (Kind::Other, EMPTY),
        Err(_) => false,
    }
}

fn may_write(ops: &[Op], leaf: &Leaf) -> bool {
    let (mut puts, mut deletions) = (Vec::new(), Vec::new());
    for op in ops {
        match op {
            Op::Put { key, value } | Op::PutExpiring { key, value, .. } => puts.push(Write { key, value: Some(value) }),
            Op::Delete { key } => deletions.push(Write { key, value: None }),
            // Every path through nested transactions may write different keys, so only a single put is verified.
            Op::Etcd(request) => {
                let EtcdRequest::Steps { steps, .. } = &**request else { return true };
                let [Step::Put { key, value: Some(value), .. }] = &steps[..] else { return true };
                puts.push(Write { key, value: Some(value) });
            }
            // These discard the group's keys.
            Op::Replace(_) | Op::AbandonRestore => return true,
            op if op.writes_unnamed_keys() => return true,
            _ => {}
        }
    }
    deletions.len() > DELETIONS_MAX
        || (0..1_u32 << deletions.len()).any(|found| {
            let deleted = (0..).zip(&deletions).filter(|(at, _)| found >> at & 1 == 1);
            writes_root(puts.iter().chain(deleted.map(|(_, write)| write)).copied()) == leaf.writes
        })
}
