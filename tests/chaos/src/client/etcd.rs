//! Sends requests over the etcd API, and classifies its errors.

use super::grpc::text;
use super::{Compare, Condition, Failure, Item, Reply, Request, Step, TIMEOUT_MS};
use mareedb_api::etcd as pb;
use mareedb_api::keys::after_prefix;
use mareedb_client::Channel;
use mareedb_history::Consistency;
use pb::compare::{CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use std::time::Duration;
use tonic::{Code, Status};

/// Returns what an error from a node means for the request, or `None` for any other error, such as a broken connection.
/// Like etcd's own client, this compares the whole text, because one code covers both rejections and timeouts.
pub(crate) fn classify(status: &Status) -> Option<Failure> {
    let message = status.message();
    match (status.code(), message) {
        (Code::Unavailable, "etcdserver: no leader")
        | (Code::ResourceExhausted, "etcdserver: too many requests" | "etcdserver: mvcc: database space exceeded")
        | (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
        | (Code::NotFound, "etcdserver: requested lease not found") => Some(Failure::NoEffect(message.into())),
        (Code::Unavailable, "etcdserver: request timed out") => Some(Failure::Unknown(message.into())),
        // All requests are valid and permitted, and name only revisions that exist, so no fault explains these codes.
        (
            Code::InvalidArgument
            | Code::OutOfRange
            | Code::Unauthenticated
            | Code::PermissionDenied
            | Code::Unimplemented
            | Code::DataLoss,
            _,
        ) => Some(Failure::Malformed(message.into())),
        _ => None,
    }
}

pub(super) async fn call(channel: Channel, request: &Request) -> Result<Reply, Status> {
    let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    match request.clone() {
        Request::Put(key, value, condition) => {
            let expected = match condition {
                Condition::None => {
                    let response = client.put(with_deadline(put_request(key, value))).await?.into_inner();
                    return Ok(Reply::Written(revision_of(response.header)?));
                }
                Condition::Absent => 0,
                Condition::Revision(revision) => revision,
            };
            txn(client, vec![Compare::Revision(key.clone(), expected)], vec![Step::Put(key, value)]).await
        }
        Request::Get { key, consistency } => range(client, get_request(key), consistency).await,
        Request::Range { prefix, consistency } => range(client, prefix_request(&prefix), consistency).await,
        Request::Delete(key) => {
            let response = client.delete_range(with_deadline(delete_request(key))).await?.into_inner();
            let existed = response.deleted > 0;
            Ok(Reply::Deleted(existed, existed.then_some(revision_of(response.header)?)))
        }
        Request::Txn(compare, steps) => txn(client, compare, steps).await,
    }
}

async fn range(
    mut client: KvClient<Channel>,
    mut request: pb::RangeRequest,
    consistency: Consistency,
) -> Result<Reply, Status> {
    match consistency {
        // A linearizable read satisfies every staleness bound.
        Consistency::Linearizable | Consistency::MaxStalenessMs(_) => {}
        Consistency::Stale => request.serializable = true,
        Consistency::At(revision) => request.revision = revision.cast_signed(),
    }
    let response = client.range(with_deadline(request)).await?.into_inner();
    if response.more || usize::try_from(response.count) != Ok(response.kvs.len()) {
        let (returned, count) = (response.kvs.len(), response.count);
        return Err(Status::data_loss(format!("a range without a limit returned {returned} of {count} keys")));
    }
    Ok(Reply::Items(response.kvs.into_iter().map(item).collect::<Result<_, _>>()?))
}

async fn txn(mut client: KvClient<Channel>, compare: Vec<Compare>, steps: Vec<Step>) -> Result<Reply, Status> {
    let response = client.txn(with_deadline(txn_request(compare, steps))).await?.into_inner();
    let read = response.responses.into_iter().map(|result| match result.response {
        Some(pb::response_op::Response::ResponseRange(mut range)) => range.kvs.pop().map(item).transpose(),
        _ => Ok(None),
    });
    let read = read.collect::<Result<_, _>>()?;
    Ok(Reply::Txn { succeeded: response.succeeded, revision: revision_of(response.header)?, read })
}

fn with_deadline<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(Duration::from_millis(TIMEOUT_MS));
    request
}

pub(crate) fn put_request(key: String, value: String) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

pub(crate) fn get_request(key: String) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

pub(crate) fn prefix_request(prefix: &str) -> pb::RangeRequest {
    pb::RangeRequest { range_end: after_prefix(prefix.as_bytes()), ..get_request(prefix.into()) }
}

pub(crate) fn delete_request(key: String) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), ..Default::default() }
}

pub(crate) fn txn_request(compare: Vec<Compare>, steps: Vec<Step>) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: compare.into_iter().map(comparison).collect(),
        success: steps.into_iter().map(operation).collect(),
        failure: Vec::new(),
    }
}

fn comparison(compare: Compare) -> pb::Compare {
    let (key, target, expected) = match compare {
        Compare::Value(key, value) => (key, CompareTarget::Value, TargetUnion::Value(value.into())),
        Compare::Revision(key, revision) => (key, CompareTarget::Mod, TargetUnion::ModRevision(revision.cast_signed())),
    };
    pb::Compare { key: key.into(), target: target.into(), target_union: Some(expected), ..Default::default() }
}

fn operation(step: Step) -> pb::RequestOp {
    use pb::request_op::Request as Op;
    let request = match step {
        Step::Put(key, value) => Op::RequestPut(put_request(key, value)),
        Step::Get(key) => Op::RequestRange(get_request(key)),
        Step::Delete(key) => Op::RequestDeleteRange(delete_request(key)),
    };
    pb::RequestOp { request: Some(request) }
}

pub(crate) fn revision_of(header: Option<pb::ResponseHeader>) -> Result<u64, Status> {
    let revision = header.map(|header| header.revision).filter(|revision| *revision > 0);
    revision.map(i64::cast_unsigned).ok_or_else(|| Status::data_loss("the response has no revision"))
}

fn item(pair: pb::KeyValue) -> Result<Item, Status> {
    let (revision, version) = (pair.mod_revision.cast_unsigned(), pair.version.cast_unsigned());
    Ok(Item { key: text(pair.key)?, value: text(pair.value)?, revision, version })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_of_an_error_proves_a_rejection() {
        let is_rejection = |status: Status| matches!(classify(&status), Some(Failure::NoEffect(_)));
        assert!(is_rejection(Status::unavailable("etcdserver: no leader")));
        assert!(is_rejection(Status::resource_exhausted("etcdserver: too many requests")));
        assert!(!is_rejection(Status::unavailable("etcdserver: request timed out")));
        assert!(!is_rejection(Status::unavailable("connection reset")));
        assert!(!is_rejection(Status::resource_exhausted("h2 protocol error")));
        let future = Status::out_of_range("etcdserver: mvcc: required revision is a future revision");
        assert!(matches!(classify(&future), Some(Failure::Malformed(_))));
    }
}
