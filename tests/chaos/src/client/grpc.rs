//! Sends requests over the native gRPC API.

use super::{Compare, Condition, Failure, Item, Reply, Request, Step, TIMEOUT_MS};
use bytes::Bytes;
use mareedb_api::v1::kv_client::KvClient;
use mareedb_api::{ApiError, v1};
use mareedb_client::Channel;
use mareedb_history::Consistency;

/// Returns what an error from a node means for the request, or `None` for any other error, such as a broken connection.
pub(super) fn classify(status: &tonic::Status) -> Option<Failure> {
    match ApiError::from_status(status) {
        Some(error) => Some(Failure::of(error.code)),
        None => (status.code() == tonic::Code::DataLoss).then(|| Failure::Malformed(status.message().to_owned())),
    }
}

pub(super) async fn call(channel: Channel, request: &Request, key: Option<&str>) -> Result<Reply, tonic::Status> {
    let mut client = KvClient::new(channel);
    let idempotency_key = key.unwrap_or_default().to_owned();
    match request.clone() {
        Request::Put(key, value, condition) => {
            let request = v1::PutRequest {
                signature: String::new(),
                key: key.into(),
                value: value.into(),
                if_mod_revision: match condition {
                    Condition::Revision(revision) => Some(revision),
                    Condition::None | Condition::Absent => None,
                },
                if_absent: condition == Condition::Absent,
                idempotency_key,
                timeout_ms: TIMEOUT_MS,
                ..v1::PutRequest::default()
            };
            let response = client.put(request).await?.into_inner();
            Ok(Reply::Written(response.revision))
        }
        Request::Get { key, consistency } => {
            let (consistency, max_staleness_ms, revision) = freshness(consistency);
            let request = v1::GetRequest {
                key: key.into(),
                revision,
                consistency,
                timeout_ms: TIMEOUT_MS,
                max_staleness_ms,
                ..v1::GetRequest::default()
            };
            let fetched = client.get(request).await?.into_inner();
            let items = fetched.item.into_iter().map(item);
            Ok(Reply::Items(items.collect::<Result<_, _>>()?))
        }
        Request::Delete(key) => {
            let request = v1::DeleteRequest {
                signature: String::new(),
                key: key.into(),
                if_mod_revision: None,
                idempotency_key,
                timeout_ms: TIMEOUT_MS,
            };
            let response = client.delete(request).await?.into_inner();
            Ok(Reply::Deleted(response.deleted, response.revision.filter(|_| response.deleted)))
        }
        Request::Range { prefix, consistency } => {
            let (consistency, max_staleness_ms, revision) = freshness(consistency);
            let request = v1::RangeRequest {
                prefix: Some(prefix.into()),
                revision,
                consistency,
                timeout_ms: TIMEOUT_MS,
                max_staleness_ms,
                ..v1::RangeRequest::default()
            };
            let mut parts = client.range(request).await?.into_inner();
            let mut items = Vec::new();
            while let Some(part) = parts.message().await? {
                for fetched in part.items {
                    items.push(item(fetched)?);
                }
            }
            Ok(Reply::Items(items))
        }
        Request::Txn(compare, steps) => {
            let request = v1::TxnRequest {
                signature: String::new(),
                compare: compare.into_iter().map(comparison).collect(),
                success: steps.into_iter().map(operation).collect(),
                failure: Vec::new(),
                idempotency_key,
                timeout_ms: TIMEOUT_MS,
            };
            let response = client.txn(request).await?.into_inner();
            let mut read = Vec::new();
            for result in response.results {
                read.push(match result.result {
                    Some(v1::op_result::Result::Get(fetched)) => fetched.item.map(item).transpose()?,
                    _ => None,
                });
            }
            Ok(Reply::Txn { succeeded: response.succeeded, revision: response.revision, read })
        }
    }
}

/// Returns the `consistency`, `max_staleness_ms` and `revision` fields for a read.
fn freshness(consistency: Consistency) -> (i32, u64, u64) {
    let linearizable = v1::Consistency::Linearizable.into();
    match consistency {
        Consistency::Linearizable => (linearizable, 0, 0),
        Consistency::MaxStalenessMs(ms) => (linearizable, ms, 0),
        Consistency::Stale => (v1::Consistency::Stale.into(), 0, 0),
        Consistency::At(revision) => (linearizable, 0, revision),
    }
}

fn comparison(compare: Compare) -> v1::Compare {
    use v1::compare::{Operator, Target};
    let (key, target) = match compare {
        Compare::Value(key, value) => (key, Target::Value(value.into())),
        Compare::Revision(key, revision) => (key, Target::ModRevision(revision)),
    };
    v1::Compare { key: key.into(), op: Operator::Equal.into(), target: Some(target), ..v1::Compare::default() }
}

fn operation(step: Step) -> v1::Op {
    use v1::op;
    let op = match step {
        Step::Put(key, value) => op::Op::Put(op::Put { key: key.into(), value: value.into(), ..op::Put::default() }),
        Step::Get(key) => op::Op::Get(op::Get { key: key.into(), ..op::Get::default() }),
        Step::Delete(key) => op::Op::Delete(op::Delete { key: key.into() }),
    };
    v1::Op { op: Some(op) }
}

pub(super) fn text(bytes: Bytes) -> Result<String, tonic::Status> {
    String::from_utf8(bytes.into()).map_err(|error| tonic::Status::data_loss(format!("corrupt key or value: {error}")))
}

fn item(item: v1::Item) -> Result<Item, tonic::Status> {
    Ok(Item { key: text(item.key)?, value: text(item.value)?, revision: item.mod_revision, version: item.version })
}
