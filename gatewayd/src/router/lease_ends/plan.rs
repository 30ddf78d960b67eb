//! Turns the keys of closed leases into the transactions that end them.

use super::LOWEST_KEY;
use crate::router::expiry_across::{expiry_of, target_of};
use crate::router::put_back::target_of_job;
use bytes::Bytes;
use mareedb_ipc::two_phase::Transaction;
use mareedb_ipc::wire::stable::command::{Item, Op};
use mareedb_ipc::wire::stable::shared_lease::{ClosedKeys, Ending};
use mareedb_ipc::wire::stable::two_phase::PARTICIPANTS_MAX;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId};
use mareedb_planted::planted;
use std::collections::BTreeSet;

/// Maximum number of writes in a transaction, which is also what one partition expires in one revision.
pub(super) const WRITES_MAX: usize = 4_096;
/// Maximum size of a transaction, unless it has only one item.
const BYTES_MAX: usize = 4 << 20;
/// Maximum overhead of an item's comparison and writes beyond their keys and values.
const ITEM_EXTRA_BYTES: usize = 32;

fn lease_of(item: &Item) -> u64 {
    item.expiry.as_ref().map_or(0, |expiry| expiry.lease)
}

/// Returns how many of the first items fit into one transaction with the first partition. The first always does.
fn fitting(items: &[Item], writes_max: usize, group_of: impl Fn(&[u8]) -> GroupId) -> usize {
    let (mut writes, mut bytes, mut groups) = (0, 0, BTreeSet::from([FIRST_DATA_GROUP]));
    let exceeds = |item: &Item| {
        for key in [&item.key].into_iter().chain(target_of(item)) {
            writes += 1;
            groups.insert(group_of(key));
        }
        bytes += item.key.len() + item.bytes() + ITEM_EXTRA_BYTES;
        // The target of a job is also compared and read.
        bytes += target_of_job(item).map_or(0, |target| 3 * target.len() + ITEM_EXTRA_BYTES);
        writes > writes_max || bytes > BYTES_MAX || groups.len() > PARTICIPANTS_MAX
    };
    items.iter().position(exceeds).map_or(items.len(), |count| count.max(1))
}

/// Returns the next transactions for the closed leases `ids`, which are in ascending order.
///
/// LEASE-11: one transaction ends as many of them as fit, with all of their keys. If not even the first one does, the
/// transactions only expire some of its keys.
pub(super) fn plan(
    ids: &[u64],
    keys: ClosedKeys,
    ending: &Ending,
    writes_max: usize,
    group_of: impl Fn(&[u8]) -> GroupId,
) -> Vec<Transaction> {
    let ClosedKeys { mut items, unlisted_from, ended } = keys;
    planted!(AdoptersForgotten => let unlisted_from = None);
    let ended = BTreeSet::from_iter(ended.into_iter().map(|(id, _)| id));
    items.retain(|item| !ended.contains(&lease_of(item)));
    items.sort_by(|a, b| (lease_of(a), &a.key).cmp(&(lease_of(b), &b.key)));
    let too_large = items.get(fitting(&items, writes_max, &group_of)).map(lease_of);
    let is_whole = |id: u64| unlisted_from.into_iter().chain(too_large).all(|first| id < first);
    let ends_leases = Vec::from_iter(ids.iter().copied().filter(|id| is_whole(*id) && !ended.contains(id)));
    if !ends_leases.is_empty() {
        items.retain(|item| is_whole(lease_of(item)));
        let mut transaction = expiry_of(&items, &ends_leases, ending);
        transaction.ends_leases = ends_leases;
        // This makes the first partition a participant even if it has none of the keys.
        transaction.txn.failure.push(Op::Count { start: Bytes::new(), end: LOWEST_KEY.into() });
        return vec![transaction];
    }
    if !ended.is_empty() {
        // Their keys may have crowded out those of the next lease.
        return Vec::new();
    }
    items.retain(|item| Some(&lease_of(item)) == ids.first());
    // LEASE-9: no put may follow the deletion of a lock's key, on which a successor acts.
    if items.iter().any(|item| target_of(item).is_some()) {
        items.retain(|item| target_of(item).is_some());
    }
    let (mut transactions, mut rest) = (Vec::new(), &items[..]);
    while !rest.is_empty() {
        let (batch, later) = rest.split_at(fitting(rest, writes_max, &group_of));
        transactions.push(expiry_of(batch, &ids[..1], ending));
        rest = later;
    }
    transactions
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::stable::expiry::{Expiry, ExpiryValue, OnExpiry};

    /// Returns an item whose value is its key.
    fn item(lease: u64, key: &str, target: Option<&'static str>) -> Item {
        let on_expiry = target.map(|key| OnExpiry { key: key.into(), value: ExpiryValue::Own });
        let (key, expiry) = (Bytes::from(key.to_owned()), Expiry { lease, on_expiry, ..Expiry::default() });
        let (create_revision, mod_revision, expiry) = (Revision(1), Revision(1), Some(Box::new(expiry)));
        Item { value: key.clone(), key, create_revision, mod_revision, version: 1, expiry, by: String::new() }
    }

    /// Plans the end of leases 1 and 2, with a partition for each first byte of a key.
    fn planned(keys: ClosedKeys) -> Vec<Transaction> {
        plan(&[1, 2], keys, &Ending::Expired, WRITES_MAX, |key| GroupId(key[0].into()))
    }

    fn listed(items: &[Item], unlisted_from: Option<u64>) -> ClosedKeys {
        ClosedKeys { items: items.to_vec(), unlisted_from, ended: Vec::new() }
    }

    /// Describes the writes of each transaction, and the leases that it ends.
    fn described(transactions: &[Transaction]) -> Vec<String> {
        let write = |op: &Op| match op {
            Op::Put { key, value } => format!("{}={}", key.escape_ascii(), value.escape_ascii()),
            Op::Delete { key } => format!("-{}", key.escape_ascii()),
            other => panic!("{other:?}"),
        };
        let writes = |it: &Transaction| Vec::from_iter(it.txn.success.iter().map(write)).join(" ");
        transactions.iter().map(|it| format!("{} {:?}", writes(it), it.ends_leases)).collect()
    }

    #[test]
    fn lease_11_a_lease_ends_only_with_all_of_its_keys() {
        let items = [item(2, "a", None), item(1, "lock", None), item(1, "x", Some("y"))];
        let with = |unlisted_from| described(&planned(listed(&items, unlisted_from)));
        assert_eq!(with(None), ["-a -lock -x y=x [1, 2]"]);
        assert_eq!(with(Some(2)), ["-lock -x y=x [1]"], "LEASE-11");
        assert_eq!(with(Some(1)), ["-x y=x []"], "LEASE-9, LEASE-11");
        let after_first = |unlisted_from| ClosedKeys { ended: vec![(1, Revision(1))], ..listed(&items, unlisted_from) };
        assert_eq!(described(&planned(after_first(None))), ["-a [2]"]);
        assert!(planned(after_first(Some(1))).is_empty());
    }

    #[test]
    fn only_a_change_of_a_key_with_a_put_makes_the_end_fail() {
        let items = [item(1, "a", None), item(1, "b", Some("b")), item(2, "c", Some("z"))];
        let whole = planned(listed(&items, None)).remove(0);
        assert_eq!(Vec::from_iter(whole.txn.compare.iter().map(|it| it.key.clone())), ["b", "c"]);
        assert_eq!(whole.closed_leases, [1, 2], "LEASE-11");
        assert_eq!(planned(listed(&items, Some(1)))[0].closed_leases, [1], "LEASE-11");
    }

    #[test]
    fn puts_that_meet_other_writes_are_resolved_in_key_order() {
        let targets = [("a", "b"), ("b", "x"), ("c", "c"), ("d", "y"), ("e", "y"), ("f", "d")];
        let items = targets.map(|(key, target)| item(1, key, Some(target)));
        assert_eq!(described(&planned(listed(&items, None))), ["-a b=a c=c d=f -e -f y=d [1, 2]"]);
    }

    #[test]
    fn a_lease_that_exceeds_a_limit_loses_its_keys_in_several_transactions() {
        let sizes = |items: &[Item]| {
            let transactions = planned(listed(items, None));
            Vec::from_iter(transactions.iter().map(|it| (it.txn.success.len(), it.ends_leases.len())))
        };
        let many = Vec::from_iter((0..=WRITES_MAX).map(|number| item(1, &format!("a{number}"), None)));
        assert_eq!(sizes(&many[1..]), [(WRITES_MAX, 2)]);
        assert_eq!(sizes(&many), [(WRITES_MAX, 0), (1, 0)]);
        let large = ["a", "b"].map(|key| Item { value: vec![0; BYTES_MAX].into(), ..item(1, key, Some(key)) });
        assert_eq!(sizes(&large), [(1, 0), (1, 0)]);
        let wide = Vec::from_iter(('0'..).take(PARTICIPANTS_MAX).map(|key| item(1, &key.to_string(), None)));
        assert_eq!(sizes(&wide[1..]), [(PARTICIPANTS_MAX - 1, 2)]);
        assert_eq!(sizes(&wide), [(PARTICIPANTS_MAX - 1, 0), (1, 0)]);
    }
}
