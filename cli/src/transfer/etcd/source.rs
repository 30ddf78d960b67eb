//! Reads keys, leases and changes from a running etcd.

use super::Access;
use crate::failure::Failure;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use mareedb_api::etcd as pb;
use mareedb_api::etcd::auth_client::AuthClient;
use mareedb_api::etcd::kv_client::KvClient;
use mareedb_api::etcd::lease_client::LeaseClient;
use mareedb_api::etcd::maintenance_client::MaintenanceClient;
use mareedb_api::etcd::watch_client::WatchClient;
use mareedb_api::keys::{after_prefix, next_key};
use mareedb_client::Channel;
use mareedb_config::bounds::ETCD_TTL_MS_MAX;
use prost::Message;
use std::cell::RefCell;
use std::collections::HashSet;
use std::fmt::Display;
use std::time::Duration;
use tokio::time::timeout;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

/// Initial number of keys per page. If a page is too large, it is requested again with half as many.
const PAGE_KEYS: i64 = 2_000;
/// Maximum factor by which the page size grows after a small page.
const GROWTH_MAX: usize = 4;
const RESPONSE_BYTES_MAX: usize = 64 << 20;
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of leases that are queried concurrently.
pub(super) const LEASE_QUERIES: usize = 64;
/// Time to wait for the events of a revision. It has none if etcd was restored at that revision.
const LAST_KEYS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the keys that are collected from one revision.
const LAST_KEYS_BYTES_MAX: usize = 64 << 10;
/// The first key as the start of a range, and no upper bound as its end.
const UNBOUNDED: Bytes = Bytes::from_static(&[0]);

/// A connection to etcd.
pub struct Source {
    pub(super) url: String,
    channel: Channel,
    has_certificate: bool,
    pub(super) login: Option<pb::AuthenticateRequest>,
    token: RefCell<Option<AsciiMetadataValue>>,
}

/// A live lease, with its times limited to the longest TTL that a cluster accepts.
pub(super) struct Lease {
    pub(super) id: i64,
    pub(super) ttl_ms: u64,
    pub(super) remaining_ms: u64,
}

impl Source {
    /// Prepares the connection, and logs in if a user is specified.
    pub async fn connect(url: &str, access: &Access) -> Result<Source, Failure> {
        if url.contains('@') {
            // Do not print the URL, because it may contain a password.
            let reason = "a user name or password in the --etcd URL is not supported: use --etcd-user NAME";
            return Err(Failure::Usage(reason.into()));
        }
        let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
        let address = address.trim_end_matches('/');
        let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let address = if has_port { address.to_owned() } else { format!("{address}:2379") };
        let channel = access
            .security(scheme == "https")?
            .channel(&address, |endpoint| endpoint.connect_timeout(crate::TIMEOUT).timeout(REQUEST_TIMEOUT))
            .map_err(|_| Failure::Local(format!("{url}: invalid URL; specify one like http://10.0.0.5:2379")))?;
        let (has_certificate, login) = (access.has_certificate(), access.login()?);
        let source = Source { url: url.into(), channel, has_certificate, login, token: RefCell::default() };
        source.log_in().await.map_err(|status| source.explain(&status))?;
        Ok(source)
    }

    pub(super) fn failure(&self, reason: &dyn Display, remedy: &str) -> Failure {
        Failure::Local(format!("{}: {reason}; nothing was imported\n       {remedy}", self.url))
    }

    /// Returns whether etcd has accepted a password, or is given a client certificate.
    pub fn is_protected(&self) -> bool {
        self.has_certificate || self.token.borrow().is_some()
    }

    /// Converts the error of a call, and adds a remedy.
    pub fn explain(&self, status: &Status) -> Failure {
        let remedy = match status.message() {
            reason if reason.contains("compacted") => "Stop the clients that write to etcd or compact it, and retry.",
            reason if reason.contains("authentication failed") => "Check --etcd-user and the password.",
            reason if reason.contains("user name") || reason.contains("permission") => {
                "Specify a user who may read all imported keys, with --etcd-user or --etcd-cert."
            }
            _ if mareedb_client::TlsFailure::find(status).is_some() || self.url.starts_with("https://") => {
                "You may need --etcd-ca FILE, --etcd-cert FILE and --etcd-key FILE. If etcd runs with --auto-tls, its \
                 CA file is fixtures/client/cert.pem in its data directory."
            }
            _ => "Specify the client URL of a running etcd 3, for example http://10.0.0.5:2379. Use https:// for TLS.",
        };
        match status.message() {
            _ if status.code() == Code::Unimplemented => {
                self.failure(&"the server does not implement the etcd v3 API", remedy)
            }
            "" => self.failure(&status.code(), remedy),
            reason => self.failure(&reason, remedy),
        }
    }

    async fn log_in(&self) -> Result<(), Status> {
        let Some(login) = self.login.clone() else { return Ok(()) };
        let token = match AuthClient::new(self.channel.clone()).authenticate(login).await {
            Err(status) if status.message().ends_with("authentication is not enabled") => return Ok(()),
            response => response?.into_inner().token,
        };
        self.token.replace(Some(token.parse().map_err(|_| Status::internal("the login token is malformed"))?));
        Ok(())
    }

    /// Adds the token to a message.
    pub(super) fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        if let Some(token) = self.token.borrow().clone() {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    /// Makes a call, and repeats it after a new login if the token has expired.
    pub(super) async fn call<A>(
        &self,
        send: impl AsyncFn(Channel) -> Result<Response<A>, Status>,
    ) -> Result<A, Status> {
        let response = match send(self.channel.clone()).await {
            Err(status)
                if status.code() == Code::Unauthenticated || status.message().ends_with("auth store is old") =>
            {
                self.log_in().await?;
                send(self.channel.clone()).await
            }
            response => response,
        };
        response.map(Response::into_inner)
    }

    async fn range(&self, range: &pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.call(async |channel| {
            let mut client = KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            client.range(self.request(range.clone())).await
        })
        .await
    }

    /// Returns the alarms that a request has listed, raised or cleared.
    pub(super) async fn alarm(&self, request: pb::AlarmRequest) -> Result<Vec<pb::AlarmMember>, Status> {
        Ok(self.call(async |channel| MaintenanceClient::new(channel).alarm(self.request(request)).await).await?.alarms)
    }

    /// Returns the cluster id, and a revision that includes every acknowledged write.
    pub async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        let any_key = pb::RangeRequest { key: UNBOUNDED, count_only: true, ..Default::default() };
        Ok(self.range(&any_key).await?.header.unwrap_or_default())
    }

    /// Returns the number of keys at a revision.
    pub(super) async fn count(&self, revision: i64) -> Result<i64, Status> {
        let all = pb::RangeRequest { key: UNBOUNDED, range_end: UNBOUNDED, ..Default::default() };
        Ok(self.range(&pb::RangeRequest { revision, count_only: true, ..all }).await?.count)
    }

    /// Starts to read the keys with `prefix` at the current revision.
    pub(super) async fn scan(&self, prefix: &Bytes) -> Result<Scan<'_>, Status> {
        let [key, range_end] =
            [prefix.clone(), after_prefix(prefix)].map(|it| if it.is_empty() { UNBOUNDED } else { it });
        let count = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        let counted = self.range(&count).await?;
        let revision = counted.header.map_or(0, |header| header.revision);
        let next = pb::RangeRequest { revision, limit: PAGE_KEYS, count_only: false, ..count };
        Ok(Scan { source: self, next, has_more: true, total: counted.count })
    }

    pub(super) async fn lease_ids(&self) -> Result<Vec<i64>, Status> {
        let list = self.call(async |channel| {
            let mut client = LeaseClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            client.lease_leases(self.request(pb::LeaseLeasesRequest {})).await
        });
        Ok(list.await?.leases.iter().map(|lease| lease.id).collect())
    }

    /// Returns a lease, or `None` if it no longer exists.
    pub(super) async fn lease(&self, id: i64) -> Result<Option<Lease>, Status> {
        let found = self.call(async |channel| {
            let request = self.request(pb::LeaseTimeToLiveRequest { id, keys: false });
            LeaseClient::new(channel).lease_time_to_live(request).await
        });
        let found = found.await?;
        let millis = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000).min(ETCD_TTL_MS_MAX);
        let ttl_ms = millis(found.granted_ttl);
        // etcd rounds down to whole seconds. Round up, so that keys never expire early.
        Ok((ttl_ms > 0).then(|| Lease { id, ttl_ms, remaining_ms: millis(found.ttl.saturating_add(1)).min(ttl_ms) }))
    }

    /// Queries leases concurrently, and returns those that still exist.
    pub(super) async fn leases(&self, ids: &[i64]) -> Result<Vec<Lease>, Status> {
        Ok(try_join_all(ids.iter().map(|id| self.lease(*id))).await?.into_iter().flatten().collect())
    }

    /// Watches all keys from a revision on. The events include the previous versions, and may come in fragments.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<Streaming<pb::WatchResponse>, Status> {
        let create = pb::WatchCreateRequest {
            key: UNBOUNDED,
            range_end: UNBOUNDED,
            start_revision,
            prev_kv: true,
            fragment: true,
            ..Default::default()
        };
        let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(client.watch(self.request(stream::iter([create]).chain(stream::pending()))).await?.into_inner())
    }

    /// Returns the keys that a revision has changed. They are unknown if etcd does not report them in time.
    pub(super) async fn keys_changed_at(&self, revision: i64) -> RevisionKeys {
        let mut keys = RevisionKeys::default();
        if revision <= 1 {
            return keys;
        }
        let search = async {
            let mut responses = self.watch(revision).await.ok()?;
            loop {
                let response = responses.message().await.ok()?.filter(|response| !response.canceled)?;
                let is_last = !response.fragment && !response.events.is_empty();
                let pairs = response.events.into_iter().filter_map(|event| event.kv);
                pairs.filter(|pair| pair.mod_revision == revision).for_each(|pair| keys.add(&pair.key));
                if is_last {
                    // Every revision but the first has an event, unless a compaction has dropped it.
                    return (keys.bytes > 0).then_some(());
                }
            }
        };
        if timeout(LAST_KEYS_TIMEOUT, search).await.ok().flatten().is_none() {
            keys.bytes = usize::MAX;
        }
        keys
    }

    /// Returns the first key that a client has changed in the revisions `(after, until]`. Keys that were deleted with
    /// their lease are ignored, because leases continue to expire when all clients are stopped.
    pub(super) async fn first_write(&self, after: i64, until: i64) -> Result<Option<Bytes>, Status> {
        if until <= after {
            return Ok(None);
        }
        let live_leases: HashSet<i64> = self.lease_ids().await?.into_iter().collect();
        let search = async {
            let mut responses = self.watch(after + 1).await?;
            let mut seen = after;
            while let Some(response) = responses.message().await?.filter(|response| !response.canceled) {
                for event in response.events {
                    let (current, lease) = (event.kv.unwrap_or_default(), event.prev_kv.map_or(0, |it| it.lease));
                    // Only a deletion has version 0.
                    if current.version != 0
                        || lease == 0
                        || (current.mod_revision <= until && live_leases.contains(&lease))
                    {
                        return Ok(Some(current.key));
                    }
                    seen = current.mod_revision;
                }
                if seen >= until && !response.fragment {
                    return Ok(None);
                }
            }
            Err(Status::out_of_range("etcd was changed and compacted during the copy"))
        };
        let timed_out = |_| Err(Status::deadline_exceeded("etcd did not list its latest changes in time"));
        timeout(REQUEST_TIMEOUT, search).await.unwrap_or_else(timed_out)
    }
}

/// The keys that one revision has changed, in the order of their events.
#[derive(Clone, Default)]
pub(super) struct RevisionKeys {
    keys: Vec<Bytes>,
    /// Their total size. Above [`LAST_KEYS_BYTES_MAX`], `keys` is incomplete.
    bytes: usize,
}

impl RevisionKeys {
    pub(super) fn add(&mut self, key: &[u8]) {
        self.bytes = self.bytes.saturating_add(key.len());
        if self.bytes <= LAST_KEYS_BYTES_MAX {
            self.keys.push(Bytes::copy_from_slice(key));
        }
    }

    /// Returns the keys, unless they are too large or unknown.
    pub(super) fn into_keys(self) -> Option<Vec<Bytes>> {
        (self.bytes <= LAST_KEYS_BYTES_MAX).then_some(self.keys)
    }
}

/// Reads a range page by page.
pub(super) struct Scan<'a> {
    source: &'a Source,
    next: pb::RangeRequest,
    has_more: bool,
    /// The number of keys in the range.
    pub(super) total: i64,
}

impl Scan<'_> {
    pub(super) fn revision(&self) -> i64 {
        self.next.revision
    }

    /// Makes the remaining pages come from a later revision.
    pub(super) fn advance_to(&mut self, revision: i64) {
        self.next.revision = revision;
    }

    /// Returns whether the pages so far cover a key, whether or not it existed.
    pub(super) fn has_passed(&self, key: &[u8]) -> bool {
        !self.has_more || *key < *self.next.key
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.has_more
    }

    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<pb::KeyValue>>, Status> {
        while self.has_more {
            let page = match self.source.range(&self.next).await {
                Err(status) if is_too_large(&status) && self.next.limit > 1 => {
                    self.next.limit /= 2;
                    continue;
                }
                page => page?,
            };
            let Some(last) = page.kvs.last() else {
                self.has_more = false;
                break;
            };
            let growth = (RESPONSE_BYTES_MAX / 2 / page.encoded_len()).clamp(1, GROWTH_MAX);
            self.next.limit = PAGE_KEYS.min(self.next.limit * growth as i64);
            (self.next.key, self.has_more) = (next_key(&last.key), page.more);
            return Ok(Some(page.kvs));
        }
        Ok(None)
    }
}

fn is_too_large(status: &Status) -> bool {
    status.code() == Code::OutOfRange && status.message().contains("too large")
}
