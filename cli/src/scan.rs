//! The `scan` command, which reads a range page by page. If a page does not arrive, the scan resumes on the next
//! endpoint, after the last key and at the same revision.
//!
//! A multi-page scan switches to the leader for its keys, so that the remaining pages are not forwarded through a
//! second node.

use crate::failure::{Exit, Failure};
use crate::kv::{Freshness, document};
use crate::leader;
use crate::output::{self, Format, readable};
use clap::Args;
use mareedb_api::rest::{CountAnswer, Order};
use mareedb_api::{ErrorCode, v1};
use mareedb_client::Repeat;
use mareedb_client::{Connection, Error};
use serde::Serialize;
use std::ffi::OsString;
use std::future::{Future, pending};
use std::os::unix::ffi::OsStringExt;
use std::pin::Pin;
use tokio::time::timeout;
use tonic::Streaming;

const MIXED_NOTE: &str = "note: the result is not a snapshot, because a group has lost its majority. It may include a \
                          write without an earlier one.\n";

/// A JSON document with a mark if it is not part of a snapshot.
#[derive(Serialize)]
struct Marked<T> {
    #[serde(flatten)]
    document: T,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    mixed_revisions: bool,
}

/// List the keys with a prefix.
#[derive(Args)]
pub struct Scan {
    /// Key prefix. An empty prefix matches all keys.
    #[arg(default_value = "")]
    prefix: OsString,
    /// Maximum number of keys to list. Use 0 for no limit.
    #[arg(long, default_value_t = 0)]
    limit: u64,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
    /// Read as of this revision.
    #[arg(long)]
    revision: Option<u64>,
    /// Read as of this time, for example 2026-12-18T10:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = crate::time_ms, conflicts_with_all = ["revision"])]
    at: Option<u64>,
    /// Sort order: key, key-descending, newest (by last write) or oldest (by creation).
    #[arg(long, default_value = "key")]
    order: Order,
    /// Print only the number of keys.
    #[arg(long, conflicts_with_all = ["limit", "keys_only", "order"])]
    count: bool,
    #[command(flatten)]
    freshness: Freshness,
}

impl Scan {
    pub async fn run(self, mut connection: Connection, format: Format) -> Result<Exit, Failure> {
        let mut request = v1::RangeRequest {
            prefix: Some(self.prefix.clone().into_vec().into()),
            limit: self.limit,
            revision: self.revision.unwrap_or(0),
            keys_only: self.keys_only,
            consistency: self.freshness.consistency(),
            max_staleness_ms: self.freshness.max_staleness_ms(),
            at_unix_ms: self.at.unwrap_or(0),
            order: self.order.into(),
            ..v1::RangeRequest::default()
        };
        if self.count {
            return count(&connection, &request, &self.freshness, format).await;
        }
        let (mut page, mut pages) = open(&connection, &request).await?;
        self.freshness.report_age(page.as_ref().and_then(|page| page.age_ms));
        let (mut pages_shown, mut is_mixed) = (0_u64, false);
        let mut leader: Pin<Box<dyn Future<Output = String>>> = Box::pin(pending());
        while let Some(current) = page {
            if current.mixed_revisions && !is_mixed {
                is_mixed = true;
                output::to_stderr(MIXED_NOTE);
            }
            for item in &current.items {
                self.show(item, is_mixed, format)?;
            }
            if advance(&mut request, &current) {
                return Ok(Exit::Success);
            }
            pages_shown += 1;
            if pages_shown == 2 && self.freshness.is_linearizable() {
                leader = Box::pin(remote_leader(&connection, &request));
            }
            let next = tokio::select! {
                biased;
                addr = &mut leader => {
                    leader = Box::pin(pending());
                    connection = connection.with_first(addr);
                    (page, pages) = open(&connection, &request).await?;
                    continue;
                }
                // Wait longer than the node's own timeout, so that the node can report its error first.
                next = timeout(connection.timeout(), pages.message()) => next,
            };
            page = match next {
                Ok(Ok(next)) => next,
                Ok(Err(status)) => {
                    let failure = Error::from_status(connection.endpoint(), &status).into();
                    resume(&connection, &request, &mut pages, failure).await?
                }
                Err(_) => {
                    let failure = Error::no_answer(connection.endpoint(), connection.timeout()).into();
                    resume(&connection, &request, &mut pages, failure).await?
                }
            };
        }
        Ok(Exit::Success)
    }

    fn show(&self, item: &v1::Item, mixed_revisions: bool, format: Format) -> Result<Exit, Failure> {
        let key = || readable(&item.key);
        match format {
            Format::Table if self.keys_only => output::line(&key()),
            Format::Table => output::line(&format!("{}\t{}", key(), readable(&item.value))),
            Format::Json => output::line(&output::compact(&Marked { document: document(item)?, mixed_revisions })?),
        }
    }
}

async fn count(
    connection: &Connection,
    request: &v1::RangeRequest,
    freshness: &Freshness,
    format: Format,
) -> Result<Exit, Failure> {
    let counted = connection.call(Repeat::Read, |channel, timeout_ms| {
        let request = v1::RangeRequest { timeout_ms, ..request.clone() };
        async move { Connection::kv(channel).count(request).await }
    });
    let counted = counted.await.map_err(|error| Freshness::explain(error.into()))?.into_inner();
    freshness.report_age(counted.age_ms);
    if counted.mixed_revisions {
        output::to_stderr(MIXED_NOTE);
    }
    match format {
        Format::Table => output::line(&counted.count.to_string()),
        Format::Json => {
            output::json(&Marked { mixed_revisions: counted.mixed_revisions, document: CountAnswer::from(counted) })
        }
    }
}

/// Resolves to the address of the leader for the rest of the scan. Never resolves if the current endpoint is the leader
/// or no leader is reachable.
fn remote_leader(connection: &Connection, rest: &v1::RangeRequest) -> impl Future<Output = String> + use<> {
    let current = connection.to(connection.endpoint(), connection.timeout());
    let found = leader::find_remote(current, rest.start.to_vec());
    async {
        match found.await {
            Some(addr) => addr,
            None => pending().await,
        }
    }
}

/// Requests the rest of the scan, and waits for its first page.
async fn open(
    connection: &Connection,
    request: &v1::RangeRequest,
) -> Result<(Option<v1::RangeResponse>, Streaming<v1::RangeResponse>), Failure> {
    connection
        .call(Repeat::Read, |channel, timeout_ms| {
            let mut request = request.clone();
            request.timeout_ms = timeout_ms;
            async move {
                let mut pages = Connection::kv(channel).range(request).await?.into_inner();
                // Wait for the first page, because response headers alone do not prove that the node is working.
                Ok((pages.message().await?, pages))
            }
        })
        .await
        .map_err(|error| Freshness::explain(error.into()))
}

/// Resumes the scan on the next endpoint, unless `failure` would also occur there.
async fn resume(
    connection: &Connection,
    request: &v1::RangeRequest,
    pages: &mut Streaming<v1::RangeResponse>,
    failure: Failure,
) -> Result<Option<v1::RangeResponse>, Failure> {
    match failure {
        Failure::NoConnection(_) => {}
        Failure::Api(ref error) if matches!(error.code, ErrorCode::NoQuorum | ErrorCode::NotReady) => {}
        failure => return Err(failure),
    }
    connection.next_endpoint();
    let page;
    (page, *pages) = open(connection, request).await?;
    Ok(page)
}

/// Advances `request` past `page`. Returns `true` if the limit has been reached.
fn advance(request: &mut v1::RangeRequest, page: &v1::RangeResponse) -> bool {
    mareedb_client::continue_after(request, if page.mixed_revisions { 0 } else { page.revision }, page.items.last());
    if request.limit == 0 {
        return false;
    }
    request.limit = request.limit.saturating_sub(page.items.len() as u64);
    request.limit == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(keys: &[&[u8]]) -> v1::RangeResponse {
        let item = |key: &&[u8]| v1::Item { key: key.to_vec().into(), ..v1::Item::default() };
        v1::RangeResponse { items: keys.iter().map(item).collect(), revision: 77, ..v1::RangeResponse::default() }
    }

    #[test]
    fn scan_resumes_after_the_last_key_at_the_same_revision() {
        let mut request = v1::RangeRequest { prefix: Some("a\u{7f}".into()), limit: 3, ..v1::RangeRequest::default() };
        assert!(!advance(&mut request, &page(&[b"a\x7f1", b"a\x7f2"])));
        assert_eq!(request.prefix, None);
        assert_eq!(&request.start[..], b"a\x7f2\0");
        assert_eq!(&request.end[..], b"a\x80");
        assert_eq!((request.limit, request.revision), (1, 77));
        assert!(advance(&mut request, &page(&[b"a\x7f3"])), "the limit should be reached");
    }
}
