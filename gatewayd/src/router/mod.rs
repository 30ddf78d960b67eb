//! Request routing and retries. A request is sent to its group's leader, and resent with the same id whenever the
//! response is lost, until its deadline. The state machine applies each id only once.

mod authorize;
mod await_data;
mod chain;
mod cluster_time;
mod contention;
mod disk_space;
mod elections;
pub(crate) mod errors;
mod etcd;
mod etcd_limits;
mod expiry_across;
mod leader;
mod lease_ends;
pub(crate) mod leases;
mod local_query;
mod metadata;
mod outage;
mod partitions;
mod policy;
mod put_back;
mod read;
mod read_closed;
mod read_index;
pub(crate) mod redaction;
mod scan;
mod shared_leases;
mod stale_snapshot;
mod staleness;
mod survivors;
mod tickets;
pub(crate) mod trace;
mod two_phase;
mod write;

pub(crate) use authorize::{Authorized, CREDENTIALS_COMMAND, KeyRequest, ReadKey};
pub(crate) use await_data::{awaiting_data, awaiting_native_data};
pub(crate) use disk_space::{WriteKind, is_low_disk};
pub(crate) use errors::{as_latest_read_error, as_read_error, lease_unknown, local_query_error, restoring};
pub(crate) use etcd::ReadFrom;
pub(crate) use local_query::unexpected_response;
pub(crate) use metadata::if_metadata_is_known;
pub(crate) use partitions::{PartitionRef, is_outdated, outdated};
pub(crate) use scan::RangePage;
pub use staleness::Freshness;
pub(crate) use tickets::Closed;

use crate::daemons::Calls;
use crate::limits::admission::{Admission, Kind, Slot};
use crate::limits::memory::{Budget, Sizes, body_bytes_max};
use crate::limits::pauses::Pauses;
use crate::limits::responses::PendingResponse;
use crate::limits::shutdown::Shutdown;
use crate::limits::sizes::{check_length, page_size};
use crate::peer::{CallError, Peers};
use crate::telemetry::metrics::Hop;
use crate::view::{is_affected_by_quarantine, unapplied_group};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::Config;
use mareedb_ipc::once::Sessions;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId, Revision};
use read_index::ReadIndexes;
use std::fmt::Arguments;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use trace::Trace;

/// Delay before the next attempt, unless a new view arrives first.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Delay before retrying a request that was rejected because of overload.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for a forwarded call once it is sent, so that another leader can be tried.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// The remedy in errors from a drained node.
const UNDRAIN: &str =
    "Use another node. To cancel the drain, run maree-db-cli cluster undrain NAME or restart the node.";

pub(crate) fn about_to_stop() -> ApiError {
    let reason = "this node is about to stop";
    ApiError::new(ErrorCode::NotReady, reason).with_remedy("Send the request to another node.")
}

/// Routes requests and holds the state that they share: connections to other daemons and nodes, limits and metrics.
pub struct Router {
    /// This router, for the tasks that clean up after a cancelled request.
    me: Weak<Router>,
    calls: Arc<Calls>,
    peers: Arc<Peers>,
    sessions: Arc<Sessions>,
    session_openings: write::SessionOpenings,
    read_indexes: Arc<ReadIndexes>,
    /// Limits the number of requests in flight.
    pub admission: Admission,
    /// Slots for reads that wait for a future revision.
    revision_waits: Semaphore,
    leader_waits: outage::LeaderWaits,
    transaction_waits: outage::TransactionWaits,
    remote_elections: elections::RemoteElections,
    /// Slots for chain requests.
    chain_requests: Semaphore,
    /// The memory of connections, requests, responses and watches.
    pub(crate) memory: Arc<Budget>,
    /// The configuration that this process was started with.
    pub config: Config,
    /// Detects pauses of this node.
    pub pauses: Arc<Pauses>,
    /// Phase of this node's shutdown.
    pub shutdown: Shutdown,
    /// Counters and histograms of requests.
    pub metrics: crate::telemetry::metrics::Metrics,
    /// Authentication and authorization state.
    pub access: crate::auth::Access,
    pub(crate) audit: Arc<crate::auth::audit::Audit>,
    pub(crate) disk_space: disk_space::DiskSpace,
    /// The highest revision that any partition has reported to this node.
    highest_seen: std::sync::atomic::AtomicU64,
    /// Whether the etcd key space is known to have been filled. It is maintained only with `etcd.await_data`.
    is_etcd_filled: std::sync::atomic::AtomicBool,
    /// The same for the native key space and `storage.await_data`.
    is_native_filled: std::sync::atomic::AtomicBool,
    /// The lowest limit on the elements of an etcd transaction that another member has reported.
    peers_txn_elements: std::sync::atomic::AtomicUsize,
    tickets: tickets::Tickets,
    contention: contention::Queues,
    lease_turns: lease_ends::Turns,
    pub(crate) checked_leases: crate::auth::CheckedLeases,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Leader {
    Local,
    /// Another node, and its address.
    Remote(NodeId, String),
}

#[derive(Clone)]
pub(crate) enum AttemptError {
    /// Nothing was proposed.
    NotProposed(ErrorCode, String),
    /// The command may have been proposed.
    Uncertain,
    /// This node has not applied the requested revision yet.
    NotApplied {
        /// The newest applied revision.
        newest: Revision,
    },
    /// The failure is permanent, so retrying would not help.
    Final(ApiError),
}

impl AttemptError {
    /// Converts this into the error for the client when no further attempt is made.
    pub(crate) fn into_api_error(self) -> ApiError {
        match self {
            AttemptError::NotProposed(code, reason) => ApiError::new(code, reason),
            AttemptError::Uncertain => ApiError::new(ErrorCode::OutcomeUnknown, "the leader did not respond"),
            AttemptError::NotApplied { newest } => ApiError::new(
                ErrorCode::NotReady,
                format!("nothing newer than revision {newest} has been applied on this node"),
            )
            .with_remedy("Retry, or send the request to another node, which may already have the revision."),
            AttemptError::Final(error) => error,
        }
    }
}

impl From<CallError> for AttemptError {
    fn from(error: CallError) -> AttemptError {
        match error {
            CallError::NotSent => {
                AttemptError::NotProposed(ErrorCode::NoQuorum, "this node has no connection to the leader".into())
            }
            CallError::Lost => AttemptError::Uncertain,
        }
    }
}

impl Router {
    /// Creates a router with the limits in `config`.
    pub fn new(calls: Arc<Calls>, peers: Arc<Peers>, sessions: Arc<Sessions>, config: Config) -> Arc<Router> {
        peers.tls.configure(&config);
        if config.cluster.bft_mode {
            peers.disable_forwarding();
        }
        let slots_max = usize::try_from(config.limits.requests_in_flight_max).unwrap_or(usize::MAX);
        let target = Duration::from_millis(config.limits.queueing_target_ms);
        Arc::new_cyclic(|me| Router {
            me: me.clone(),
            read_indexes: ReadIndexes::over(peers.clone(), calls.clone()),
            calls,
            pauses: peers.pauses.clone(),
            peers,
            sessions,
            session_openings: Default::default(),
            admission: Admission::new(slots_max, target),
            revision_waits: Semaphore::new(slots_max.min(Semaphore::MAX_PERMITS)),
            leader_waits: outage::LeaderWaits::default(),
            transaction_waits: outage::TransactionWaits::default(),
            remote_elections: elections::RemoteElections::default(),
            chain_requests: Semaphore::new(chain::CHAIN_REQUESTS_MAX),
            shutdown: Shutdown::default(),
            memory: Budget::new(Sizes::of(&config)),
            access: crate::auth::Access::default(),
            audit: Arc::new(crate::auth::audit::Audit::new(&config)),
            disk_space: disk_space::DiskSpace::default(),
            highest_seen: 0.into(),
            is_etcd_filled: false.into(),
            is_native_filled: false.into(),
            peers_txn_elements: usize::MAX.into(),
            tickets: tickets::Tickets::default(),
            contention: contention::Queues::default(),
            lease_turns: lease_ends::Turns::default(),
            checked_leases: crate::auth::CheckedLeases::default(),
            config,
            metrics: crate::telemetry::metrics::Metrics::default(),
        })
    }

    /// Returns the client for this node's consensusd and readers.
    pub fn calls(&self) -> &Calls {
        &self.calls
    }
    /// Streams to other nodes.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(crate) fn shared_peers(&self) -> Arc<Peers> {
        self.peers.clone()
    }

    /// Acquires an admission slot for a request.
    ///
    /// # Errors
    /// Returns OVERLOADED if all slots are in use.
    pub fn admit(&self, kind: Kind) -> Result<Slot<'_>, ApiError> {
        self.admission.try_acquire(kind).ok_or_else(|| self.overloaded())
    }

    /// Returns the error for a request that finds all slots in use.
    pub fn overloaded(&self) -> ApiError {
        ApiError::new(
            ErrorCode::Overloaded,
            "this node is overloaded: too many requests are in flight (limits.requests_in_flight_max, \
             limits.queueing_target_ms)",
        )
    }

    /// Returns the maximum size of a body or message in bytes. It is generous because base64 in JSON adds a third; the
    /// exact limits are checked later.
    pub fn body_bytes_max(&self) -> usize {
        body_bytes_max(&self.config)
    }

    /// Returns the error for an oversized body or message, which `subject` names.
    pub fn too_large(&self, subject: &str) -> ApiError {
        let max = self.config.limits.request_bytes_max;
        ApiError::new(
            ErrorCode::ValueTooLarge,
            format!("the {subject} is larger than limits.request_bytes_max ({max} bytes) allows"),
        )
    }

    /// Starts a response that may have to wait for memory, for up to `timeout_ms`.
    pub(crate) fn pending_response(&self, timeout_ms: u64) -> Result<PendingResponse<'_>, ApiError> {
        Ok(PendingResponse::new(&self.memory, self.deadline(timeout_ms)?))
    }

    /// Returns the latest cluster view from consensusd, or `None` if it has not reported one yet.
    pub fn view(&self) -> Option<Arc<ClusterView>> {
        self.calls.view()
    }

    /// Whether this node runs in BFT mode.
    pub fn is_bft(&self) -> bool {
        self.config.cluster.bft_mode
    }

    /// Rejects a BFT-only feature unless the node runs in BFT mode.
    pub(crate) fn require_bft(&self, feature: &str) -> Result<(), ApiError> {
        if self.is_bft() {
            return Ok(());
        }
        let error =
            ApiError::new(ErrorCode::Unsupported, format!("{feature} need BFT mode, but this cluster is in Raft mode"));
        Err(error.with_remedy("See docs/bft.md. In Raft mode, use a receipt to prove a write: see docs/receipts.md."))
    }

    /// Returns the partition of a key, and whether this node has a readable replica of it.
    fn group_of(&self, key: &[u8]) -> Result<(PartitionRef, bool), AttemptError> {
        let view = self.view();
        let group = view.as_ref().and_then(|view| view.partition_of(key));
        group.map(|group| (PartitionRef::of(group), group.is_local())).ok_or_else(|| self.no_group())
    }

    /// Returns whether this node has a readable replica of a group, assuming so if the view does not list the group.
    pub(crate) fn has_local_replica(&self, group: GroupId) -> bool {
        self.view().is_none_or(|view| view.group(group).is_none_or(|group| group.is_local()))
    }

    /// Returns an error that explains why this node is not serving: for example, consensusd has not reported yet, the
    /// cluster is forming, the replica is quarantined, or groups are starting.
    pub fn not_ready(&self) -> ApiError {
        let view = self.view();
        let affected = view.as_ref().filter(|view| is_affected_by_quarantine(view, META_GROUP));
        if let Some(cause) = affected.and_then(|view| view.quarantine.as_ref()) {
            return errors::quarantined(cause, self.is_bft());
        }
        let reason = match view {
            None => "consensusd has not reported the cluster's state yet".to_owned(),
            Some(view) => match (&view.blocked, &view.forming) {
                (Some(rejection), _) => rejection.message.clone(),
                (None, Some(forming)) => format!("the cluster is forming: {}", forming.message),
                (None, None) if view.is_missing_data => "this node is still receiving its copy of the data".to_owned(),
                (None, None) if let Some(bft) = view.bft.as_ref().filter(|bft| !bft.has_quorum) => {
                    crate::diagnostics::bft::halt_reason(&view, bft)
                }
                (None, None) if !self.is_bft() && view.groups.iter().any(|group| group.leader.is_none()) => {
                    "no leader is known".to_owned()
                }
                (None, None) => "this node's replicas are starting".to_owned(),
            },
        };
        let error = ApiError::new(ErrorCode::NotReady, reason);
        if self.is_rejected() {
            return error.with_remedy("Use another node. Run maree-db-cli cluster status to see how to fix this one.");
        }
        error
    }

    /// Returns whether this node has no readable replica, because it was recently added and is still receiving data, or
    /// is quarantined.
    fn lacks_data(&self) -> bool {
        let view = self.view();
        view.is_some_and(|view| view.is_missing_data || view.quarantine.is_some())
    }

    /// Returns whether this node was rejected and needs an operator's action to participate in a cluster.
    fn is_rejected(&self) -> bool {
        self.view().is_some_and(|view| view.blocked.is_some())
    }

    /// Returns whether this node is excluded from its cluster and not ready until an operator intervenes, for example
    /// after its removal.
    pub(crate) fn is_excluded(&self) -> bool {
        self.view().is_some_and(|view| view.is_excluded())
    }

    /// Returns [`Router::not_ready`] for an attempt that found no group. The error is final on a rejected node, because
    /// an operator must intervene first.
    pub(crate) fn no_group(&self) -> AttemptError {
        let error = self.not_ready();
        if self.is_rejected() {
            return AttemptError::Final(error);
        }
        AttemptError::NotProposed(error.code, error.message)
    }

    /// Whether an operator has drained this node.
    fn is_drained(&self) -> bool {
        let view = self.view();
        let me = view.as_ref().and_then(|view| view.member(view.me.id?));
        me.is_some_and(|me| me.draining)
    }

    /// Returns the reason why load balancers should avoid this node, or an empty string if it is ready.
    pub fn not_ready_reason(&self) -> String {
        match self.view() {
            _ if self.is_drained() => "this node is drained".to_owned(),
            _ => self.check_serving().err().map(|error| error.message).unwrap_or_default(),
        }
    }

    /// Checks that this node's replicas are running and apply what is committed.
    fn check_serving(&self) -> Result<(), ApiError> {
        let view = self.view().filter(|view| view.ready).ok_or_else(|| self.not_ready())?;
        unapplied_group(&view).map_or(Ok(()), |group| {
            let error =
                ApiError::new(ErrorCode::NotReady, format!("the committed writes of {group} are not being applied"));
            Err(error.with_remedy("Use another node. Run maree-db-cli cluster status to see which ones are affected."))
        })
    }

    /// Handles a readiness check.
    ///
    /// # Errors
    /// Returns NOT_READY with the reason if the node should not receive requests.
    pub fn check_ready(&self) -> Result<(), ApiError> {
        if self.shutdown.has_started() {
            return Err(about_to_stop());
        }
        if self.is_drained() {
            let reason = "this node is drained";
            return Err(ApiError::new(ErrorCode::NotReady, reason).with_remedy(UNDRAIN));
        }
        self.check_serving()?;
        self.shutdown.on_health_check();
        Ok(())
    }

    /// Starts timing a hop, and records it in the request's trace if there is one.
    fn enter(&self, trace: Option<&Trace<'_>>, hop: Hop, node: Option<NodeId>) -> std::time::Instant {
        let started = std::time::Instant::now();
        if let Some(trace) = trace {
            trace.enter(hop, node, started);
        }
        started
    }

    /// Finishes timing a hop and returns its duration.
    fn leave(&self, trace: Option<&Trace<'_>>, hop: Hop, started: std::time::Instant) -> Duration {
        let ended = std::time::Instant::now();
        let took = ended.saturating_duration_since(started);
        self.metrics.record_hop(hop, took);
        if let Some(trace) = trace {
            trace.leave(hop, ended);
        }
        took
    }

    /// Converts `timeout_ms` into a deadline. Zero selects the default.
    ///
    /// # Errors
    /// Returns BAD_REQUEST if `timeout_ms` exceeds the limit.
    pub fn deadline(&self, timeout_ms: u64) -> Result<Instant, ApiError> {
        let max = self.config.limits.timeout_ms_max;
        if timeout_ms > max {
            // The client library parses the limit from this message.
            return Err(ApiError::bad_request(format!("timeout_ms is {timeout_ms}, at most {max}"))
                .with_remedy("Use a shorter timeout, or raise limits.timeout_ms_max."));
        }
        let ms = if timeout_ms == 0 { mareedb_api::DEFAULT_TIMEOUT_MS.min(max) } else { timeout_ms };
        Ok(Instant::now() + Duration::from_millis(ms))
    }

    /// Checks that a key is neither empty nor too long. `field` names it in the error.
    pub(crate) fn check_key(&self, field: Arguments<'_>, key: &[u8]) -> Result<(), ApiError> {
        if key.is_empty() {
            return Err(ApiError::bad_request(format!("{field} is empty")));
        }
        check_length(field, key, self.config.limits.key_bytes_max)
    }

    /// Checks the size of a value. `field` names it in the error.
    pub(crate) fn check_value(&self, field: Arguments<'_>, bytes: u64) -> Result<(), ApiError> {
        let max = self.config.limits.value_bytes_max;
        if bytes > max {
            return Err(ApiError::new(
                ErrorCode::ValueTooLarge,
                format!("{field} is {bytes} bytes long; the limit is {max}"),
            ));
        }
        Ok(())
    }

    /// Returns the page size for a requested `limit`. Zero selects the maximum.
    pub fn page_items(&self, limit: u64) -> u32 {
        page_size(limit, self.config.limits.page_items_max)
    }

    /// Returns the cluster id, or an empty string if there is none yet.
    pub(crate) fn cluster_id(&self) -> String {
        let id = self.view().and_then(|view| view.me.cluster);
        id.map(|id| id.to_string()).unwrap_or_default()
    }
}

#[cfg(test)]
pub(crate) mod tests;
