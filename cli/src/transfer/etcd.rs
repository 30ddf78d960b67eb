//! Reads keys from a running etcd over gRPC, page by page at a single revision. A key attached to a lease gets the
//! lease's remaining time as its TTL.

use crate::failure::Failure;
use crate::output;
use crate::progress::Progress;
use bytes::Bytes;
use mareedb_api::keys::{after_prefix, next_key};
use mareedb_api::v1;
use mareedb_client::{Channel, Credentials, Security};
use prost::Message;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::Write;
use std::time::Duration;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Status};

/// Initial number of keys per page. If a page is too large, it is requested again with half as many.
const PAGE_KEYS: i64 = 2_000;
/// Maximum factor by which the page size grows after a small page.
const GROWTH_MAX: usize = 4;
const PAGE_BYTES_MAX: usize = 64 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

// These types declare only the fields of etcd's messages that are used here.
#[derive(Clone, PartialEq, Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
    #[prost(int64, tag = "3")]
    limit: i64,
    #[prost(int64, tag = "4")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
    #[prost(bool, tag = "3")]
    more: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
    #[prost(int64, tag = "6")]
    lease: i64,
}

#[derive(Clone, PartialEq, Message)]
struct TimeToLiveRequest {
    #[prost(int64, tag = "1")]
    id: i64,
}

#[derive(Clone, PartialEq, Message)]
struct TimeToLiveResponse {
    /// Remaining time in whole seconds, or -1 if the lease has expired.
    #[prost(int64, tag = "3")]
    ttl: i64,
}

async fn unary_call<Q: Message + 'static, A: Message + Default + 'static>(
    etcd: &mut Grpc<Channel>,
    path: &'static str,
    request: Q,
) -> Result<A, Status> {
    etcd.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let response =
        etcd.unary(tonic::Request::new(request), PathAndQuery::from_static(path), tonic_prost::ProstCodec::default());
    Ok(response.await?.into_inner())
}

/// Returns a lease's expiry time in Unix milliseconds.
async fn lease_expiry(etcd: &mut Grpc<Channel>, id: i64) -> Result<u64, Status> {
    let remaining: TimeToLiveResponse =
        unary_call(etcd, "/etcdserverpb.Lease/LeaseTimeToLive", TimeToLiveRequest { id }).await?;
    // Round up, so that keys never expire early.
    Ok(crate::now_ms() + u64::try_from(remaining.ttl + 1).unwrap_or(0) * 1000)
}

/// Copies the keys with `prefix` from etcd to `out` as JSON lines.
pub(super) async fn copy(
    url: &str,
    credentials: &Credentials,
    prefix: &Bytes,
    out: &mut impl Write,
) -> Result<(), Failure> {
    if url.contains('@') {
        // Do not print the URL, because it may contain a password.
        return Err(Failure::Usage(
            "a user name or password in the --etcd URL is not supported: pass a user's certificate with \
             --etcd-cert, or start an etcd from a snapshot"
                .into(),
        ));
    }
    let failed = |reason: &dyn std::fmt::Display, remedy: &str| {
        Failure::Local(format!("{url}: {reason}; nothing was imported\n       {remedy}"))
    };
    let status_failure = |status: Status| {
        let remedy = match status.message() {
            reason if reason.contains("compacted") => {
                "Retry while etcd is not compacting, or import one prefix at a time with --prefix."
            }
            reason if reason.contains("user name") || reason.contains("permission") => {
                "Password authentication is not supported: pass a user's certificate with --etcd-cert, or start an \
                 etcd from a snapshot."
            }
            reason if reason.contains("TLS") || url.starts_with("https://") => {
                "You may need --etcd-ca FILE, and --etcd-cert with a file that contains a client key and certificate."
            }
            _ => "Specify the client URL of a running etcd 3, for example http://10.0.0.5:2379. Use https:// for TLS.",
        };
        match status.message() {
            _ if status.code() == Code::Unimplemented => {
                failed(&"the server does not implement the etcd v3 API", remedy)
            }
            "" => failed(&status.code(), remedy),
            reason => failed(&reason, remedy),
        }
    };
    let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
    let security = if scheme == "https" { Security::with_tls(credentials) } else { Security::new(credentials) }?;
    let address = address.trim_end_matches('/');
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let address = if has_port { address.to_owned() } else { format!("{address}:2379") };
    let channel = security
        .channel(&address, |endpoint| endpoint.connect_timeout(crate::TIMEOUT).timeout(REQUEST_TIMEOUT))
        .map_err(|_| status_failure(Status::invalid_argument("invalid URL")))?;
    let mut etcd = Grpc::new(channel).max_decoding_message_size(PAGE_BYTES_MAX);
    // In etcd, a single zero byte means the first key as a range start, and no upper bound as a range end.
    let or_zero = |key: Bytes| {
        if key.is_empty() { Bytes::from_static(&[0]) } else { key }
    };
    let mut request = RangeRequest {
        key: or_zero(prefix.clone()),
        range_end: or_zero(after_prefix(prefix)),
        limit: PAGE_KEYS,
        revision: 0,
    };
    let (mut expiries, mut keys, mut progress) = (HashMap::from([(0, 0)]), 0, Progress::new());
    loop {
        let page: RangeResponse = match unary_call(&mut etcd, "/etcdserverpb.KV/Range", request.clone()).await {
            Err(status)
                if status.code() == Code::OutOfRange && status.message().contains("too large") && request.limit > 1 =>
            {
                request.limit /= 2;
                continue;
            }
            page => page.map_err(status_failure)?,
        };
        if request.revision == 0 {
            request.revision = page.header.as_ref().map_or(0, |header| header.revision);
        }
        let growth = (PAGE_BYTES_MAX / 2 / page.encoded_len().max(1)).clamp(1, GROWTH_MAX);
        request.limit = PAGE_KEYS.min(request.limit * growth as i64);
        let mut lines = Vec::new();
        for KeyValue { key, value, lease } in page.kvs {
            let expires_unix_ms = match expiries.entry(lease) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(unknown) => {
                    *unknown.insert(lease_expiry(&mut etcd, lease).await.map_err(status_failure)?)
                }
            };
            (request.key, keys) = (next_key(&key), keys + 1);
            super::json_line(&mut lines, &v1::Item { key, value, expires_unix_ms, ..v1::Item::default() })
                .map_err(Failure::Local)?;
        }
        out.write_all(&lines).map_err(|error| {
            failed(&error, "Free up space in the temporary directory, or set TMPDIR to another one.")
        })?;
        progress.show(&format!("reading etcd: {keys} keys"));
        if !page.more {
            drop(progress);
            output::to_stderr(&format!("read {keys} keys from etcd at revision {}\n", request.revision));
            return Ok(());
        }
    }
}
