//! Validates etcd's key-value requests and translates them into steps. The checks run in etcd's order, so that a
//! request with several faults gets the same error.

use super::EtcdError;
use crate::router::Router;
use bytes::Bytes;
use mareedb_api::etcd as pb;
use mareedb_config::bounds::ETCD_KEY_BYTES_MAX;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::{Condition, Operand, Selection, SortBy, Span, Step};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use std::collections::BTreeSet;

fn span(key: &Bytes, range_end: &Bytes) -> Result<Span, EtcdError> {
    if key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    Ok(bounded(Span::new(key.clone(), range_end.clone())))
}

/// Cuts the bounds of a span to one byte more than the longest key. The span keeps its keys, and fits in a message.
pub(super) fn bounded(mut span: Span) -> Span {
    span.start.truncate(ETCD_KEY_BYTES_MAX + 1);
    span.end.truncate(ETCD_KEY_BYTES_MAX + 1);
    span
}

fn positive(number: i64) -> Option<u64> {
    (number > 0).then_some(number.cast_unsigned())
}

pub(super) fn range(request: &pb::RangeRequest) -> Result<Step, EtcdError> {
    let span = span(&request.key, &request.range_end)?;
    let order = SortOrder::try_from(request.sort_order).map_err(|_| EtcdError::InvalidSort)?;
    let target = SortTarget::try_from(request.sort_target).map_err(|_| EtcdError::InvalidSort)?;
    let sort = match target {
        SortTarget::Key => SortBy::Key,
        SortTarget::Version => SortBy::Version,
        SortTarget::Create => SortBy::Created,
        SortTarget::Mod => SortBy::Modified,
        SortTarget::Value => SortBy::Value,
    };
    let bounds = |min, max| (min, if max == 0 { i64::MAX } else { max });
    let created = bounds(request.min_create_revision, request.max_create_revision);
    let modified = bounds(request.min_mod_revision, request.max_mod_revision);
    let limit = positive(request.limit).unwrap_or(u64::MAX);
    let candidates = match (order, sort) {
        _ if request.count_only => 0,
        _ if [created, modified] != [bounds(0, 0); 2] => u64::MAX,
        // Without an explicit order, etcd sorts only the first keys. One beyond the limit shows that there are more.
        (SortOrder::None, _) | (SortOrder::Ascend, SortBy::Key) => limit.saturating_add(1),
        _ => u64::MAX,
    };
    let (is_descending, keys_only) = (order == SortOrder::Descend, request.keys_only);
    let selection = Box::new(Selection { span, candidates, created, modified, sort, is_descending, limit, keys_only });
    Ok(match positive(request.revision) {
        Some(revision) => Step::Historical { selection, revision: Ok(Revision(revision)) },
        None => Step::Range(selection),
    })
}

pub(super) fn put(router: &Router, request: &pb::PutRequest) -> Result<Step, EtcdError> {
    if request.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(EtcdError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(EtcdError::LeaseProvided);
    }
    router.check_value(format_args!("the value"), request.value.len() as u64)?;
    router.check_etcd_key(format_args!("the key"), &request.key, request.value.len())?;
    Ok(Step::Put {
        key: request.key.clone(),
        value: (!request.ignore_value).then(|| request.value.clone()),
        lease: (!request.ignore_lease).then_some(request.lease.cast_unsigned()),
        previous: request.prev_kv,
    })
}

pub(super) fn delete(request: &pb::DeleteRangeRequest) -> Result<Step, EtcdError> {
    Ok(Step::Delete { span: span(&request.key, &request.range_end)?, previous: request.prev_kv })
}

fn condition(compare: &pb::Compare) -> Result<Condition, EtcdError> {
    let span = span(&compare.key, &compare.range_end)?;
    let accepts = match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Less) => [true, false, false],
        Ok(CompareResult::Equal) => [false, true, false],
        Ok(CompareResult::Greater) => [false, false, true],
        Ok(CompareResult::NotEqual) => [true, false, true],
        // In etcd, an unknown comparison holds, and an unknown target equals every constant.
        Err(_) => [true; 3],
    };
    let Ok(target) = CompareTarget::try_from(compare.target) else {
        return Ok(Condition { span, operand: Operand::Version(0), accepts: [accepts[1]; 3] });
    };
    // A constant that is missing, or that belongs to another target, counts as zero.
    let operand = match (target, compare.target_union.clone()) {
        (CompareTarget::Version, Some(TargetUnion::Version(version))) => Operand::Version(version),
        (CompareTarget::Version, _) => Operand::Version(0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(revision))) => Operand::Created(revision),
        (CompareTarget::Create, _) => Operand::Created(0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(revision))) => Operand::Modified(revision),
        (CompareTarget::Mod, _) => Operand::Modified(0),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => Operand::Value(value),
        (CompareTarget::Value, _) => Operand::Value(Bytes::new()),
        (CompareTarget::Lease, Some(TargetUnion::Lease(lease))) => Operand::Lease(lease),
        (CompareTarget::Lease, _) => Operand::Lease(0),
    };
    Ok(Condition { span, operand, accepts })
}

pub(super) fn txn(router: &Router, request: &pb::TxnRequest) -> Result<Vec<Step>, EtcdError> {
    let mut steps = Vec::with_capacity(2 + request.success.len() + request.failure.len());
    add_txn(router, request, router.config.limits.txn_operations_max, &mut steps)?;
    for branch in [&request.success, &request.failure] {
        Writes::of(branch)?;
    }
    Ok(steps)
}

/// Appends the steps of a transaction. Its longest list reduces the operations allowed in nested transactions.
fn add_txn(router: &Router, txn: &pb::TxnRequest, allowed: u64, steps: &mut Vec<Step>) -> Result<(), EtcdError> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let allowed = allowed.checked_sub(longest as u64).ok_or(EtcdError::TooManyOperations)?;
    let conditions = txn.compare.iter().map(condition).collect::<Result<_, _>>()?;
    let at_if = add_branch(router, &txn.success, allowed, steps)?;
    let at_skip = add_branch(router, &txn.failure, allowed, steps)?;
    steps[at_if] = Step::If { conditions, skip: at_skip - at_if };
    Ok(())
}

/// Appends a step that skips a branch, and then the branch. Returns the index of the former.
fn add_branch(router: &Router, ops: &[pb::RequestOp], allowed: u64, steps: &mut Vec<Step>) -> Result<usize, EtcdError> {
    let at = steps.len();
    steps.push(Step::Skip(0));
    for op in ops {
        match op.request.as_ref().ok_or(EtcdError::KeyNotFound)? {
            Request::RequestRange(request) => steps.push(range(request)?),
            Request::RequestPut(request) => steps.push(put(router, request)?),
            Request::RequestDeleteRange(request) => steps.push(delete(request)?),
            Request::RequestTxn(request) => add_txn(router, request, allowed, steps)?,
        }
    }
    steps[at] = Step::Skip(steps.len() - at - 1);
    Ok(at)
}

/// The keys that a branch may write.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<&'a pb::DeleteRangeRequest>,
}

impl<'a> Writes<'a> {
    /// Collects the writes of a branch, and rejects those conflicts that etcd rejects in advance. It allows a few, such
    /// as a put into an unbounded delete, and programs use that to replace all keys.
    fn of(ops: &'a [pb::RequestOp]) -> Result<Writes<'a>, EtcdError> {
        let (mut writes, mut nested, mut puts) = (Writes::default(), Vec::new(), Vec::new());
        for op in ops {
            match &op.request {
                Some(Request::RequestDeleteRange(delete)) => writes.deletes.push(delete),
                Some(Request::RequestTxn(txn)) => nested.push(txn),
                Some(Request::RequestPut(put)) => puts.push(&put.key[..]),
                Some(Request::RequestRange(_)) | None => {}
            }
        }
        for txn in nested {
            // Only one of the two branches runs, so they may write the same keys.
            let (success, failure) = (Writes::of(&txn.success)?, Writes::of(&txn.failure)?);
            writes.add_puts(success.puts.union(&failure.puts).copied().collect())?;
            writes.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
        }
        writes.add_puts(puts)?;
        Ok(writes)
    }

    /// Nested transactions can hold thousands of puts and deletes, which is too many to compare in pairs.
    fn add_puts(&mut self, mut keys: Vec<&'a [u8]>) -> Result<(), EtcdError> {
        keys.sort_unstable();
        let is_deleted = self.deletes.iter().any(|delete| {
            let (start, end) = (&delete.key[..], &delete.range_end[..]);
            let first = keys.get(keys.partition_point(|key| *key < start));
            first.is_some_and(|key| if end.is_empty() { *key == start } else { *key < end })
        });
        if is_deleted || !keys.into_iter().all(|key| self.puts.insert(key)) {
            return Err(EtcdError::DuplicateKey);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delete_conflicts_only_with_the_puts_in_its_range() {
        let put = |key: &'static str| Request::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() });
        for (start, end, conflicts) in [("b", "", true), ("c", "", false), ("c", "d", false), ("c", "e", true)] {
            let delete = pb::DeleteRangeRequest { key: start.into(), range_end: end.into(), prev_kv: false };
            let requests = [put("d"), put("b"), Request::RequestDeleteRange(delete)];
            let ops = requests.map(|request| pb::RequestOp { request: Some(request) });
            assert_eq!(Writes::of(&ops).is_err(), conflicts, "{start}..{end}");
        }
    }
}
