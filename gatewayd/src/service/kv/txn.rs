//! Translates transaction requests into log commands.

use super::convert::{self, Lifetime, to_result};
use super::lease_times::items_of;
use super::range::{bounds, key_range};
use super::{Identity, KvService, TXN_BOUND_BYTES_MAX, check_bounds};
use crate::auth::Caller;
use crate::router::Freshness;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_config::bounds::OUTCOME_BYTES_MAX;
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget, Move, Op, Order, Take, Txn};
use prost::Message;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Whether an operation is a historical read. History is immutable, so this node serves such reads outside the log.
pub(super) fn is_historical_read(op: &v1::Op) -> bool {
    match &op.op {
        Some(v1::op::Op::Get(get)) => get.revision != 0 || get.at_unix_ms != 0,
        Some(v1::op::Op::Range(range)) => range.revision != 0 || range.at_unix_ms != 0,
        _ => false,
    }
}

/// Returns the historical reads in a branch, each with its index.
fn historical_reads(ops: &[v1::Op]) -> Vec<(usize, v1::Op)> {
    let historical = ops.iter().enumerate().filter(|(_, op)| is_historical_read(op));
    historical.map(|(at, op)| (at, op.clone())).collect()
}

impl KvService {
    /// Executes a transaction.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn txn(&self, caller: &Caller, request: v1::TxnRequest) -> Result<v1::TxnResponse, ApiError> {
        let limits = &self.router.config.limits;
        let operations = request.compare.len().max(request.success.len()).max(request.failure.len());
        if operations as u64 > limits.txn_operations_max {
            return Err(ApiError::bad_request(format!(
                "the transaction has {operations} operations, but the limit is {}",
                limits.txn_operations_max
            ))
            .with_remedy("Split the transaction, or raise limits.txn_operations_max on all nodes."));
        }
        let historical = [historical_reads(&request.success), historical_reads(&request.failure)];
        let has_historical = historical.iter().any(|reads| !reads.is_empty());
        let txn = Txn {
            compare: request
                .compare
                .into_iter()
                .enumerate()
                .map(|(i, compare)| self.compare(i, compare))
                .collect::<Result<_, _>>()?,
            success: self.operations("success", request.success)?,
            failure: self.operations("failure", request.failure)?,
        };
        if txn.compare.is_empty() && txn.success.is_empty() && txn.failure.is_empty() && !has_historical {
            return Err(ApiError::bad_request("the transaction is empty").with_remedy("Add at least one operation."));
        }
        let deadline = self.router.deadline(request.timeout_ms)?;
        let identity = Identity { idempotency_key: &request.idempotency_key, signature: &request.signature };
        if has_historical && !request.signature.is_empty() {
            return Err(ApiError::bad_request(
                "a signed transaction cannot contain historical reads, because they bypass the validators",
            ));
        }
        // Read before writing, so that an error means that nothing was changed. Boxed because this case is rare.
        let [success, failure] = if has_historical {
            let historical = Box::pin(self.read_historical(caller, historical, deadline)).await;
            historical.map_err(|mut error| {
                if !identity.idempotency_key.is_empty() {
                    error.message.push_str("; an earlier attempt with this idempotency key may have been applied");
                }
                error
            })?
        } else {
            Default::default()
        };
        let outcome = self.transact(caller, txn, identity, deadline).await?;
        let mut results: Vec<_> = outcome.results.into_iter().map(to_result).collect();
        for (at, result) in if outcome.succeeded { success } else { failure } {
            results.insert(at.min(results.len()), result);
        }
        self.fill_lease_times(items_of(&mut results), Freshness::Linearizable, deadline).await;
        Ok(v1::TxnResponse { succeeded: outcome.succeeded, revision: outcome.revision.0, results })
    }

    /// Executes the historical reads of both branches.
    async fn read_historical(
        &self,
        caller: &Caller,
        lists: [Vec<(usize, v1::Op)>; 2],
        deadline: Instant,
    ) -> Result<[Vec<(usize, v1::OpResult)>; 2], ApiError> {
        use v1::op_result::{self, Result as Kind};
        let (mut results, mut bytes) = ([Vec::new(), Vec::new()], 0);
        for (list, results) in lists.into_iter().zip(&mut results) {
            for (at, op) in list {
                let result = match op.op {
                    Some(v1::op::Op::Get(v1::op::Get { key, revision, at_unix_ms })) => {
                        let timeout_ms = super::remaining_ms(deadline);
                        let found = self.get(
                            caller,
                            v1::GetRequest { key, revision, at_unix_ms, timeout_ms, ..v1::GetRequest::default() },
                        );
                        Kind::Get(op_result::Get { item: found.await?.item })
                    }
                    Some(v1::op::Op::Range(v1::op::Range {
                        start,
                        end,
                        prefix,
                        limit,
                        revision,
                        at_unix_ms,
                        order,
                    })) => {
                        let request = v1::RangeRequest {
                            start,
                            end,
                            prefix,
                            revision,
                            at_unix_ms,
                            order,
                            ..v1::RangeRequest::default()
                        };
                        let page =
                            self.page_with_deadline(caller, &request, self.router.page_items(limit), deadline).await?;
                        Kind::Range(op_result::Range { items: page.items, more: page.next.is_some() })
                    }
                    _ => continue,
                };
                let result = v1::OpResult { result: Some(result) };
                bytes += result.encoded_len();
                if bytes > OUTCOME_BYTES_MAX {
                    return Err(ApiError::bad_request(format!(
                        "the transaction was not executed: its historical reads exceed the limit of \
                         {OUTCOME_BYTES_MAX} bytes"
                    ))
                    .with_remedy("Read fewer keys, or read them outside the transaction."));
                }
                results.push((at, result));
            }
        }
        Ok(results)
    }

    fn take(&self, at: std::fmt::Arguments<'_>, take: v1::op::Take) -> Result<Op, ApiError> {
        let (start, end) = key_range(at, &v1::KeyRange::of_prefix(&take.prefix))?;
        let life = convert::life(at, take.ttl_ms, take.lease, take.put_back)?;
        let to = match take.to {
            None if life.is_some() => {
                return Err(ApiError::bad_request(format!(
                    "{at} has a TTL or a lease, but no destination for the key; specify `to`"
                )));
            }
            None => None,
            Some(to) if to.starts_with(&start) => {
                return Err(ApiError::bad_request(format!(
                    "{at} would move the key within its source prefix, where it would be taken again; set `to` \
                     outside that prefix"
                )));
            }
            Some(prefix) => {
                crate::limits::sizes::check_length(
                    format_args!("{at}.to"),
                    &prefix,
                    self.router.config.limits.key_bytes_max,
                )?;
                Some(Move { prefix, lifetime: life, puts_back: take.put_back })
            }
        };
        Ok(Op::Take(Box::new(Take { start, end, order: convert::order(take.order)?, to })))
    }

    fn compare(&self, i: usize, compare: v1::Compare) -> Result<Compare, ApiError> {
        use v1::compare::{Operator, Target};
        self.router.check_key(format_args!("compare[{i}].key"), &compare.key)?;
        let (plain, or_absent) = match Operator::try_from(compare.op) {
            Ok(Operator::Equal) => (CompareOp::Equal, CompareOp::EqualOrAbsent),
            Ok(Operator::NotEqual) => (CompareOp::NotEqual, CompareOp::NotEqualOrAbsent),
            Ok(Operator::Less) => (CompareOp::Less, CompareOp::LessOrAbsent),
            Ok(Operator::Greater) => (CompareOp::Greater, CompareOp::GreaterOrAbsent),
            Err(_) => {
                let op = compare.op;
                return Err(ApiError::bad_request(format!("compare[{i}].op is {op}, which is not a valid operator")));
            }
        };
        let target = match compare.target {
            Some(Target::Value(value)) => {
                self.router.check_value(format_args!("compare[{i}].value"), value.len() as u64)?;
                CompareTarget::Value(value)
            }
            Some(Target::Version(version)) => CompareTarget::Version(version),
            Some(Target::CreateRevision(revision)) => CompareTarget::CreateRevision(revision),
            Some(Target::ModRevision(revision)) => CompareTarget::ModRevision(revision),
            None => return Err(ApiError::bad_request(format!("compare[{i}] has no target"))),
        };
        Ok(Compare { key: compare.key, target, op: if compare.or_absent { or_absent } else { plain } })
    }

    /// Validates and converts the operations of the branch named `list`, skipping historical reads.
    fn operations(&self, list: &str, operations: Vec<v1::Op>) -> Result<Vec<Op>, ApiError> {
        use v1::op;
        let mut written = BTreeMap::new();
        let mut out = Vec::with_capacity(operations.len());
        for (i, operation) in operations.into_iter().enumerate() {
            if is_historical_read(&operation) {
                continue;
            }
            let op = match operation.op {
                Some(op::Op::Put(put)) => {
                    self.router.check_key(format_args!("{list}[{i}].put.key"), &put.key)?;
                    let bytes = put.value.len() as u64;
                    self.router.check_value(format_args!("{list}[{i}].put.value"), bytes)?;
                    let lifetime = Lifetime { ttl_ms: put.ttl_ms, lease: put.lease, on_expiry: put.on_expiry };
                    self.put_op(format_args!("{list}[{i}].put"), put.key, put.value, lifetime)?
                }
                Some(op::Op::Get(get)) => {
                    self.router.check_key(format_args!("{list}[{i}].get.key"), &get.key)?;
                    Op::Get { key: get.key }
                }
                Some(op::Op::Delete(delete)) => {
                    self.router.check_key(format_args!("{list}[{i}].delete.key"), &delete.key)?;
                    Op::Delete { key: delete.key }
                }
                Some(op::Op::Range(range)) => {
                    let prefix = range.prefix.as_ref();
                    let at = format_args!("{list}[{i}].range");
                    let (start, end) = bounds(at, &range.start, &range.end, prefix)?;
                    check_bounds(at, &start, &end, TXN_BOUND_BYTES_MAX)?;
                    // Keep the requested limit until the fingerprint has been computed.
                    let limit = u32::try_from(range.limit).unwrap_or(u32::MAX);
                    match convert::order(range.order)? {
                        Order::Key => Op::Range { start, end, limit },
                        order => Op::Sorted { start, end, limit, order },
                    }
                }
                Some(op::Op::Count(range)) => {
                    let (start, end) = key_range(format_args!("{list}[{i}].count"), &range)?;
                    Op::Count { start, end }
                }
                Some(op::Op::DeleteRange(range)) => {
                    let (start, end) = key_range(format_args!("{list}[{i}].delete_range"), &range)?;
                    if start.is_empty() && end.is_empty() {
                        return Err(ApiError::bad_request(format!(
                            "{list}[{i}].delete_range covers all keys; specify a non-empty prefix"
                        )));
                    }
                    Op::DeleteRange { start, end, in_parts: false }
                }
                Some(op::Op::Take(take)) => self.take(format_args!("{list}[{i}].take"), take)?,
                None => {
                    return Err(ApiError::bad_request(format!("{list}[{i}] does not specify an operation")));
                }
            };
            if let Some(key) = op.written_key()
                && let Some(first) = written.insert(key.clone(), i)
            {
                return Err(ApiError::bad_request(format!("{list}[{first}] and {list}[{i}] write the same key"))
                    .with_remedy("Write each key at most once per branch."));
            }
            out.push(op);
        }
        let bytes: usize = out
            .iter()
            .map(|op| match op {
                Op::Put { key, value } | Op::PutExpiring { key, value, .. } => key.len() + value.len(),
                op => op.keys().map_or(0, |(start, end)| start.len() + end.map_or(0, bytes::Bytes::len)),
            })
            .sum();
        let max = self.router.config.limits.request_bytes_max;
        if bytes as u64 > max {
            return Err(ApiError::new(
                ErrorCode::ValueTooLarge,
                format!(
                    "{list} has {bytes} bytes of keys and values, but the limit is {max} (limits.request_bytes_max)"
                ),
            )
            .with_remedy("Split the transaction, or raise limits.request_bytes_max on all nodes."));
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use bytes::Bytes;
    use futures::poll;
    use mareedb_config::Config;
    use mareedb_config::bounds::KEY_BYTES_MAX;
    use mareedb_ipc::wire::decode;
    use mareedb_ipc::wire::stable::command::Command;
    use std::pin::pin;
    use std::task::Poll;

    /// Returns the transaction that a node with this page limit proposes, and its fingerprint.
    async fn proposed_txn(request: v1::TxnRequest, page_items_max: u64) -> (Txn, u128) {
        let mut config = Config::default();
        config.limits.page_items_max = page_items_max;
        let mut node = TestNode::new(config);
        node.set_leaders(1, 1);
        let kv = node.services.kv.clone();
        let txn = kv.txn(Caller::internal(), request);
        tokio::pin!(txn);
        let (_, command) = node.first_proposal(txn.as_mut()).await;
        let command: Command = decode(&command).unwrap();
        match command {
            Command::Write { idempotency: Some(key), txn, .. } => (txn, key.fingerprint),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_bound_that_is_too_long_for_the_log_is_not_proposed() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let kv = node.services.kv.clone();
        let range = |start_bytes: usize, end_bytes: usize| v1::TxnRequest {
            success: vec![v1::Op {
                op: Some(v1::op::Op::Range(v1::op::Range {
                    start: vec![b'k'; start_bytes].into(),
                    end: vec![b'k'; end_bytes].into(),
                    ..v1::op::Range::default()
                })),
            }],
            ..v1::TxnRequest::default()
        };
        let beyond = KEY_BYTES_MAX + 1;
        for request in [range(beyond, 0), range(0, beyond)] {
            let result = poll!(pin!(kv.txn(Caller::internal(), request)));
            let Poll::Ready(Err(error)) = result else {
                panic!("{result:?}");
            };
            assert_eq!(error.code, ErrorCode::KeyTooLarge);
            assert!(node.has_no_call());
        }
        let longest = kv.txn(Caller::internal(), range(KEY_BYTES_MAX, KEY_BYTES_MAX));
        node.first_proposal(pin!(longest)).await;
    }

    #[tokio::test]
    async fn once_1_a_fingerprint_does_not_depend_on_the_page_limit() {
        let range = |limit| v1::Op {
            op: Some(v1::op::Op::Range(v1::op::Range {
                prefix: Some(Bytes::from_static(b"a")),
                limit,
                ..v1::op::Range::default()
            })),
        };
        let request = v1::TxnRequest {
            success: [0, 5, 20, u64::MAX].map(range).to_vec(),
            failure: vec![range(20)],
            idempotency_key: "once".into(),
            ..v1::TxnRequest::default()
        };
        let limits = |txn: Txn| -> Vec<u32> {
            let ops = txn.success.iter().chain(&txn.failure);
            ops.map(|op| match op {
                Op::Range { limit, .. } => *limit,
                other => panic!("{other:?}"),
            })
            .collect()
        };
        let (few, few_fingerprint) = proposed_txn(request.clone(), 10).await;
        let (many, many_fingerprint) = proposed_txn(request, 100).await;
        assert_eq!(few_fingerprint, many_fingerprint);
        assert_eq!(limits(few), [10, 5, 10, 10, 10]);
        assert_eq!(limits(many), [100, 5, 20, 100, 20]);
    }
}
