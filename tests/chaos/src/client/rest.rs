//! Sends requests over REST.

use super::{Compare, Condition, Failure, Item, RESPONSE_TIMEOUT, Reply, Request, Step, TIMEOUT_MS};
use bytes::Bytes;
use http::Method;
use mareedb_api::rest;
use mareedb_api::rest::{Scalar, encode_key};
use mareedb_api::{ErrorCode, IDEMPOTENCY_HEADER, REVISION_HEADER};
use mareedb_history::Consistency;
use mareedb_testbed::http::{Client, RequestError, Response};
use serde::de::DeserializeOwned;
use std::io::ErrorKind;

/// Sends a request without retrying.
pub(super) async fn send(client: &mut Client, request: &Request, key: Option<&str>) -> Result<Reply, Failure> {
    let mut headers: Vec<(&str, String)> = Vec::new();
    if let Some(key) = key {
        headers.push((IDEMPOTENCY_HEADER, key.to_owned()));
    }
    let path = |name: &str| format!("/v1/kv/{}?timeout_ms={TIMEOUT_MS}", encode_key(name.as_bytes()));
    let (method, path, body) = match request {
        Request::Put(name, value, condition) => {
            match condition {
                Condition::None => {}
                Condition::Absent => headers.push(("if-none-match", "*".to_owned())),
                Condition::Revision(revision) => headers.push(("if-match", revision.to_string())),
            }
            (Method::PUT, path(name), Bytes::copy_from_slice(value.as_bytes()))
        }
        Request::Get { key, consistency } => {
            let path = path(key) + &freshness(*consistency);
            (Method::GET, path, Bytes::new())
        }
        Request::Delete(name) => (Method::DELETE, path(name), Bytes::new()),
        Request::Range { prefix, consistency } => {
            return range(client, prefix, *consistency).await;
        }
        Request::Txn(compare, steps) => {
            let body = rest::TxnBody {
                compare: compare.iter().map(comparison).collect(),
                success: steps.iter().map(operation).collect(),
                failure: Vec::new(),
            };
            let path = format!("/v1/txn?encoding=utf8&timeout_ms={TIMEOUT_MS}");
            let body = serde_json::to_vec(&body).map_err(malformed)?;
            (Method::POST, path, body.into())
        }
    };
    let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let response = client.request(method, &path, &headers, body, RESPONSE_TIMEOUT).await.map_err(no_response)?;
    if response.status == 404 && matches!(request, Request::Get { .. }) {
        return Ok(Reply::Items(Vec::new()));
    }
    check_status(&response)?;
    match request {
        Request::Put(..) => {
            let parsed: rest::PutAnswer = parse(&response)?;
            Ok(Reply::Written(parsed.revision.0))
        }
        Request::Get { key, .. } => Ok(Reply::Items(vec![value_item(key, &response)?])),
        Request::Delete(_) => {
            let parsed: rest::DeleteAnswer = parse(&response)?;
            Ok(Reply::Deleted(parsed.deleted, parsed.revision.map(|at| at.0)))
        }
        Request::Range { .. } => unreachable!("ranges are handled above"),
        Request::Txn(..) => {
            let parsed: rest::TxnAnswer = parse(&response)?;
            let read = parsed.results.into_iter().map(|result| match result {
                rest::OpResult::Get { item } => item.map(to_item),
                _ => None,
            });
            Ok(Reply::Txn { succeeded: parsed.succeeded, revision: parsed.revision.0, read: read.collect() })
        }
    }
}

/// Reads all pages of a range. The page token pins later pages to the revision of the first.
async fn range(client: &mut Client, prefix: &str, consistency: Consistency) -> Result<Reply, Failure> {
    let mut items = Vec::new();
    let mut token = String::new();
    loop {
        let path = format!(
            "/v1/kv?encoding=utf8&limit=100&timeout_ms={TIMEOUT_MS}&prefix={}{}{token}",
            encode_key(prefix.as_bytes()),
            freshness(consistency),
        );
        let response =
            client.request(Method::GET, &path, &[], Bytes::new(), RESPONSE_TIMEOUT).await.map_err(no_response)?;
        check_status(&response)?;
        let page: rest::RangeAnswer = parse(&response)?;
        items.extend(page.items.into_iter().map(to_item));
        match page.next_page_token {
            Some(next) => token = format!("&page_token={}", encode_key(next.as_bytes())),
            None => return Ok(Reply::Items(items)),
        }
    }
}

/// Returns the query parameter that selects a read's consistency level.
fn freshness(consistency: Consistency) -> String {
    match consistency {
        Consistency::Linearizable => String::new(),
        Consistency::MaxStalenessMs(ms) => format!("&max_staleness_ms={ms}"),
        Consistency::Stale => "&consistency=stale".to_owned(),
        Consistency::At(revision) => format!("&revision={revision}"),
    }
}

fn comparison(compare: &Compare) -> rest::Compare {
    let (key, target, value) = match compare {
        Compare::Value(key, value) => (key, rest::CompareTarget::Value, Scalar::Text(value.clone())),
        Compare::Revision(key, revision) => (key, rest::CompareTarget::ModRevision, Scalar::Text(revision.to_string())),
    };
    rest::Compare { key: key.clone(), target, op: rest::CompareOp::Equal, value, or_absent: false }
}

fn operation(step: &Step) -> rest::Op {
    match step {
        Step::Put(key, value) => rest::Op::Put(rest::PutOp {
            key: key.clone(),
            value: value.clone(),
            ttl_ms: None,
            lease: None,
            on_expiry: None,
        }),
        Step::Get(key) => rest::Op::Get(rest::GetOp { key: key.clone(), ..rest::GetOp::default() }),
        Step::Delete(key) => rest::Op::Delete(rest::KeyOp { key: key.clone() }),
    }
}

fn to_item(item: rest::Item) -> Item {
    Item { key: item.key, value: item.value, revision: item.mod_revision.0, version: item.version }
}

/// Parses the response to `GET /v1/kv/{key}`, which does not include the version.
fn value_item(key: &str, response: &Response) -> Result<Item, Failure> {
    let revision = response
        .headers
        .get(REVISION_HEADER)
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .ok_or_else(|| malformed("the response has no revision"))?;
    Ok(Item {
        key: key.to_owned(),
        value: String::from_utf8(response.body.to_vec()).map_err(malformed)?,
        revision,
        version: 0,
    })
}

fn no_response(error: RequestError) -> Failure {
    match error {
        RequestError::Connect(error) if error.kind() == ErrorKind::ConnectionRefused => Failure::Refused,
        RequestError::Connect(error) => Failure::NoEffect(format!("cannot connect: {error}")),
        other => Failure::Unknown(other.to_string()),
    }
}

fn check_status(response: &Response) -> Result<(), Failure> {
    if response.status == 200 {
        return Ok(());
    }
    let code: Option<ErrorCode> =
        serde_json::from_slice::<rest::ErrorBody>(&response.body).ok().and_then(|body| body.code.parse().ok());
    Err(match code {
        Some(code) => Failure::of(code),
        None => Failure::Unknown(format!("status {}: {:?}", response.status, response.body)),
    })
}

fn parse<T: DeserializeOwned>(response: &Response) -> Result<T, Failure> {
    serde_json::from_slice(&response.body).map_err(|error| malformed(format!("{error}: {:?}", response.body)))
}

fn malformed(reason: impl std::fmt::Display) -> Failure {
    Failure::Malformed(reason.to_string())
}
