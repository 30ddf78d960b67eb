//! Everything that the test does not compare. docs/etcd.md describes the deliberate differences.
//!
//! Besides the transactions that [`is_excluded`] names, these inputs are never generated:
//!
//! - An unknown sort target. Maree-DB rejects it, whereas etcd crashes.
//! - Requests between etcd's size limit and the higher one of Maree-DB.
//! - Leases that expire with keys, and periodic progress notifications, because both depend on timing.
//! - Progress requests while a watch waits for a future revision, because they get no response.
//! - Sorts of more than 12 keys with ties, because etcd's sort is not stable beyond that.
//!
//! Of a lease id that the server chooses, only the sign is compared.

use super::calls::Response;
use mareedb_api::etcd as pb;
use pb::request_op::Request;

/// An upper bound on the duration of a seed, and so on the time that a lease has used up.
const ELAPSED_S_MAX: i64 = 600;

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
