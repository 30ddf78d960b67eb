//! Everything that the test does not compare. docs/etcd.md describes the deliberate differences.
//!
//! Besides the transactions that [`is_excluded`] names, these inputs are never generated:
//!
//! - With etcd 3.5, an unknown sort order or sort target. It ignores the former, and crashes on the latter.
//! - Requests between etcd's size limit and the higher one of Maree-DB.
//! - Leases that expire with keys, and periodic progress notifications, because both depend on timing.
//! - Progress requests while a watch waits for a future revision, because they get no response.
//! - Sorts of more than 12 keys with ties, because etcd's sort is not stable beyond that.
//!
//! Of a lease id that the server chooses, only the sign is compared.

use super::calls::{Call, Response};
use mareedb_api::etcd as pb;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response::{ResponseRange, ResponseTxn};

/// The releases of etcd with which the test can compare. Where they differ, Maree-DB follows 3.7.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    V3_5,
    V3_7,
}

/// An upper bound on the duration of a seed, and so on the time that a lease has used up.
const ELAPSED_S_MAX: i64 = 600;

/// Returns the call that etcd gets. A Range replaces a RangeStream that etcd cannot serve: 3.5 does not have that call,
/// and 3.7 neither filters a stream nor sorts it as a whole.
pub(super) fn call_for_etcd(release: Release, call: &Call) -> Call {
    let Call::RangeStream(range) = call else { return call.clone() };
    let filters =
        [range.min_mod_revision, range.max_mod_revision, range.min_create_revision, range.max_create_revision];
    let is_plain =
        filters == [0; 4] && range.sort_target() == SortTarget::Key && range.sort_order() != SortOrder::Descend;
    if release == Release::V3_7 && is_plain { call.clone() } else { Call::Range(range.clone()) }
}

/// Joins the messages of a RangeStream where a client cannot tell the difference, because each server chooses their
/// sizes. That is only so if a message has nothing but keys, and the next has keys too.
pub(super) fn join_messages(messages: Vec<pb::RangeResponse>) -> Vec<pb::RangeResponse> {
    let mut joined = Vec::new();
    for mut message in messages {
        let has_only_keys =
            |it: &mut pb::RangeResponse| !it.kvs.is_empty() && (it.header, it.more, it.count) == (None, false, 0);
        if !message.kvs.is_empty()
            && let Some(mut previous) = joined.pop_if(has_only_keys)
        {
            previous.kvs.append(&mut message.kvs);
            message.kvs = previous.kvs;
        }
        joined.push(message);
    }
    joined
}

/// Removes the leases that etcd 3.7 omits from Maree-DB's response. Maree-DB returns them, as etcd 3.5 does.
pub(super) fn omit_leases(release: Release, call: &Call, response: &mut Response) {
    match (release, call, response) {
        (Release::V3_7, Call::Range(range) | Call::RangeStream(range), Response::Range(response)) => {
            omit_leases_of_range(range, response);
        }
        (Release::V3_7, Call::Txn(txn), Response::Txn(response)) => omit_leases_of_txn(txn, response),
        _ => {}
    }
}

/// etcd 3.7 serves `keys_only` from its index, which has no leases, unless it needs the values for sorting.
fn omit_leases_of_range(range: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    if range.keys_only && range.sort_target() != SortTarget::Value {
        response.kvs.iter_mut().for_each(|pair| pair.lease = 0);
    }
}

fn omit_leases_of_txn(txn: &pb::TxnRequest, response: &mut pb::TxnResponse) {
    let branch = if response.succeeded { &txn.success } else { &txn.failure };
    for (op, response) in branch.iter().zip(&mut response.responses) {
        match (&op.request, &mut response.response) {
            (Some(Request::RequestRange(range)), Some(ResponseRange(response))) => {
                omit_leases_of_range(range, response)
            }
            (Some(Request::RequestTxn(txn)), Some(ResponseTxn(response))) => omit_leases_of_txn(txn, response),
            _ => {}
        }
    }
}

/// Removes from a response what would also differ between two etcd clusters.
pub(super) fn normalize(mut response: Response) -> Response {
    normalize_header(response.header());
    match &mut response {
        Response::TimeToLive(lease) => {
            if lease.ttl > 0 && (0..ELAPSED_S_MAX).contains(&(lease.granted_ttl - lease.ttl)) {
                lease.ttl = lease.granted_ttl;
            }
            // etcd returns the keys in random order.
            lease.keys.sort();
        }
        // The order follows the remaining TTLs.
        Response::Leases(list) => list.leases.sort_by_key(|lease| lease.id),
        _ => {}
    }
    response
}

/// Reduces the ids and the term to whether they are set.
fn normalize_header(header: Option<&mut pb::ResponseHeader>) {
    let Some(pb::ResponseHeader { cluster_id, member_id, raft_term, .. }) = header else { return };
    for field in [cluster_id, member_id, raft_term] {
        *field = u64::from(*field != 0);
    }
}

/// Splits a watch response into one per revision, because batching depends on timing. Responses are never joined, so a
/// revision that a server has split still causes a mismatch.
pub(super) fn normalize_watch(mut response: pb::WatchResponse) -> Vec<pb::WatchResponse> {
    normalize_header(response.header.as_mut());
    if response.events.is_empty() {
        return vec![response];
    }
    let (header, events) = (response.header.unwrap(), std::mem::take(&mut response.events));
    let revision_of = |event: &pb::Event| event.kv.as_ref().unwrap().mod_revision;
    let single = |events: &[pb::Event]| {
        // The header may be ahead of the events, but not behind them.
        let header = pb::ResponseHeader { revision: header.revision.min(revision_of(&events[0])), ..header };
        pb::WatchResponse { header: Some(header), events: events.to_vec(), ..response.clone() }
    };
    events.chunk_by(|a, b| revision_of(a) == revision_of(b)).map(single).collect()
}

/// Only in etcd, a compacted watch blocks progress responses until it is canceled. The test cancels it on both servers.
pub(super) fn blocks_progress(response: &pb::WatchResponse) -> bool {
    response.compact_revision != 0
}

/// Returns whether a transaction could show a deliberate difference.
pub(super) fn is_excluded(txn: &pb::TxnRequest) -> bool {
    [&txn.success, &txn.failure].into_iter().any(|branch| {
        reads_negative_revision(branch) || may_keep_part_of_deleted_key(branch) || nested(branch).any(is_excluded)
    })
}

/// A negative revision means the newest one. Only within a transaction, etcd reports it as compacted instead.
fn reads_negative_revision(branch: &[pb::RequestOp]) -> bool {
    branch.iter().any(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.revision < 0))
}

/// etcd crashes if a put keeps the value or lease of a key that its transaction has deleted, which a delete without an
/// upper bound makes possible. Maree-DB returns `key not found`.
fn may_keep_part_of_deleted_key(branch: &[pb::RequestOp]) -> bool {
    let (mut puts, mut deletes) = (operations(branch), operations(branch));
    puts.retain(|op| matches!(op, Request::RequestPut(put) if put.ignore_value || put.ignore_lease));
    deletes.retain(|op| matches!(op, Request::RequestDeleteRange(delete) if delete.range_end == "\0"));
    overlap(&puts, &deletes)
}

/// Returns whether a put of the first list lies in the range of a delete of the second.
fn overlap(puts: &[&Request], deletes: &[&Request]) -> bool {
    puts.iter().flat_map(|put| deletes.iter().map(move |delete| (put, delete))).any(|pair| {
        let (Request::RequestPut(put), Request::RequestDeleteRange(delete)) = pair else { return false };
        match &delete.range_end[..] {
            [] => delete.key == put.key,
            end => delete.key <= put.key && (end == [0] || put.key < end),
        }
    })
}

fn nested(branch: &[pb::RequestOp]) -> impl Iterator<Item = &pb::TxnRequest> {
    branch.iter().filter_map(|op| if let Some(Request::RequestTxn(txn)) = &op.request { Some(txn) } else { None })
}

/// Lists the operations of a branch at all depths.
fn operations(branch: &[pb::RequestOp]) -> Vec<&Request> {
    branch.iter().filter_map(|op| op.request.as_ref()).chain(nested(branch).flat_map(operations_of_txn)).collect()
}

fn operations_of_txn(txn: &pb::TxnRequest) -> Vec<&Request> {
    [operations(&txn.success), operations(&txn.failure)].concat()
}

#[test]
fn only_the_sizes_of_the_messages_of_a_range_stream_are_ignored() {
    let keys = |count| pb::RangeResponse { kvs: vec![pb::KeyValue::default(); count], ..Default::default() };
    let last = |count| pb::RangeResponse { count: 9, ..keys(count) };
    assert_eq!(join_messages(vec![keys(1), keys(2), last(3)]), [last(6)]);
    for messages in [vec![keys(6), last(0)], vec![keys(0), last(6)], vec![last(3), keys(3)], vec![last(3), last(3)]] {
        assert_eq!(join_messages(messages.clone()), messages);
    }
}
