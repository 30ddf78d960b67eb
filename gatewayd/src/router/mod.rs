//! Routing and retries: a request goes to its group's leader, and again with the same id whenever the answer is lost, until its deadline.
//! The state machine applies each id once.

mod authorize;
mod chain;
mod disk_space;
pub(crate) mod errors;
mod leader;
pub(crate) mod leases;
mod local_query;
mod partitions;
mod policy;
mod read;
mod read_index;
mod scan;
pub mod session;
mod staleness;
pub(crate) mod trace;
mod write;

pub(crate) use authorize::{Authorized, KeyRequest, ReadKey};
pub(crate) use disk_space::{WriteKind, is_low_disk};
pub(crate) use errors::{as_read_error, inquiry_error, lease_unknown, restoring};
pub(crate) use local_query::unexpected_answer;
pub(crate) use partitions::{Part, is_outdated, outdated};
pub use staleness::Freshness;

use crate::daemons::Calls;
use crate::limits::admission::{Admission, Kind, Slot};
use crate::limits::byte_budget::ByteBudget;
use crate::limits::pauses::Pauses;
use crate::limits::shutdown::Shutdown;
use crate::limits::sizes::{check_length, items_within};
use crate::peer::{CallError, Peers};
use crate::telemetry::metrics::Hop;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::Config;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, NodeId, Revision};
use read_index::ReadIndexes;
use session::Sessions;
use std::fmt::Arguments;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use trace::Trace;

/// Delay before the next attempt, unless a new view comes first.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Delay after a refusal for overload.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time limit of a sent call, so that another leader can be tried.
pub(crate) const FORWARD_LIMIT: Duration = Duration::from_secs(5);

/// Byte budget of request bodies, in bodies of the largest size.
const LARGEST_BODIES: usize = 16;
/// Byte budget of answers, likewise. They are longer, and leave as slowly as clients read.
const LARGEST_ANSWERS: usize = 32;
/// The same for the messages of watches.
const LARGEST_WATCH_MESSAGES: usize = 24;

/// Remedy of a drained node.
const UNDRAIN: &str = "Ask another node. maree-db-cli cluster undrain NAME, or a restart of the node, ends it.";

pub(crate) fn about_to_stop() -> ApiError {
    let why = "this node is about to stop";
    ApiError::new(ErrorCode::NotReady, why).with_remedy("Ask another node.")
}

fn body_bytes_max(config: &Config) -> usize {
    let max = usize::try_from(config.limits.request_bytes_max).unwrap_or(usize::MAX);
    max.saturating_mul(2).saturating_add(64 << 10)
}

/// What all requests need: calls to other daemons and nodes, limits, counters.
pub struct Router {
    calls: Arc<Calls>,
    peers: Arc<Peers>,
    sessions: Arc<Sessions>,
    read_indexes: Arc<ReadIndexes>,
    /// Limit of requests in flight.
    pub admission: Admission,
    /// Slots for reads that wait for a future revision.
    revision_waits: Semaphore,
    /// Slots for requests about chains.
    chain_requests: Semaphore,
    /// Byte budget of request bodies.
    pub request_bytes: Arc<ByteBudget>,
    /// Byte budget of answers that clients have not read.
    pub answer_bytes: Arc<ByteBudget>,
    /// Memory for the messages of watches.
    pub watch_bytes: crate::limits::responses::WatchBudget,
    /// The configuration that this process was started with.
    pub config: Config,
    /// Pauses of this node.
    pub pauses: Arc<Pauses>,
    /// Phase of this node's shutdown.
    pub shutdown: Shutdown,
    /// Counters and histograms of requests.
    pub metrics: crate::telemetry::metrics::Metrics,
    /// Who may do what.
    pub access: crate::auth::Access,
    pub(crate) audit: crate::auth::audit::Audit,
    pub(crate) disk_space: disk_space::DiskSpace,
    /// The highest revision that a partition has told this node.
    highest_seen: std::sync::atomic::AtomicU64,
    pub(crate) checked_leases: crate::auth::CheckedLeases,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Leader {
    Here,
    /// Another node, and its address.
    At(NodeId, String),
}

pub(crate) enum AttemptError {
    /// Nothing was proposed.
    NotProposed(ErrorCode, String),
    /// The command may have been proposed.
    Uncertain,
    /// The revision to be read is not applied here.
    NotApplied {
        /// The newest one that is.
        newest: Revision,
    },
    /// Another attempt would fail, too.
    Final(ApiError),
}

impl AttemptError {
    /// The client's error if there is no further attempt.
    pub(crate) fn into_api_error(self) -> ApiError {
        match self {
            AttemptError::NotProposed(code, why) => ApiError::new(code, why),
            AttemptError::Uncertain => ApiError::new(ErrorCode::OutcomeUnknown, "the leader did not answer"),
            AttemptError::NotApplied { newest } => ApiError::new(
                ErrorCode::NotReady,
                format!("nothing newer than revision {newest} has been applied on this node"),
            )
            .with_remedy("Ask again, or ask another node, which may have it."),
            AttemptError::Final(error) => error,
        }
    }
}

impl From<CallError> for AttemptError {
    fn from(why: CallError) -> AttemptError {
        match why {
            CallError::NotSent => {
                AttemptError::NotProposed(ErrorCode::NoQuorum, "this node has no connection to the leader".into())
            }
            CallError::Lost => AttemptError::Uncertain,
        }
    }
}

impl Router {
    /// Takes all limits from the configuration.
    pub fn new(calls: Arc<Calls>, peers: Arc<Peers>, sessions: Arc<Sessions>, config: Config) -> Arc<Router> {
        peers.tls.configure(&config);
        if config.cluster.bft_mode {
            peers.forward_nothing();
        }
        let slots_max = usize::try_from(config.limits.requests_in_flight_max).unwrap_or(usize::MAX);
        let target = Duration::from_millis(config.limits.queueing_target_ms);
        let largest_bytes = body_bytes_max(&config);
        Arc::new(Router {
            read_indexes: ReadIndexes::over(peers.clone(), calls.clone()),
            calls,
            pauses: peers.pauses.clone(),
            peers,
            sessions,
            admission: Admission::new(slots_max, target),
            revision_waits: Semaphore::new(slots_max.min(Semaphore::MAX_PERMITS)),
            chain_requests: Semaphore::new(chain::CHAIN_REQUESTS_MAX),
            shutdown: Shutdown::default(),
            request_bytes: ByteBudget::new(largest_bytes.saturating_mul(LARGEST_BODIES)),
            answer_bytes: ByteBudget::new(largest_bytes.saturating_mul(LARGEST_ANSWERS)),
            watch_bytes: crate::limits::responses::WatchBudget::new(
                largest_bytes.max(1 << 20).saturating_mul(LARGEST_WATCH_MESSAGES),
            ),
            access: crate::auth::Access::default(),
            audit: crate::auth::audit::Audit::new(&config),
            disk_space: disk_space::DiskSpace::default(),
            highest_seen: 0.into(),
            checked_leases: crate::auth::CheckedLeases::default(),
            config,
            metrics: crate::telemetry::metrics::Metrics::default(),
        })
    }

    /// Calls to this node's consensusd and readers.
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

    /// Takes a slot among the requests in flight.
    ///
    /// # Errors
    /// OVERLOADED: all slots are taken.
    pub fn admit(&self, kind: Kind) -> Result<Slot<'_>, ApiError> {
        self.admission.take(kind).ok_or_else(|| self.overloaded())
    }

    /// The error when all slots are taken.
    pub fn overloaded(&self) -> ApiError {
        ApiError::new(
            ErrorCode::Overloaded,
            "this node has as many requests in flight as it serves in good time (limits.requests_in_flight_max, limits.queueing_target_ms)",
        )
    }

    /// Largest body or message, in bytes. JSON with base64 is a third longer than what it carries; exact limits are checked later.
    pub fn body_bytes_max(&self) -> usize {
        body_bytes_max(&self.config)
    }

    /// The error for a larger one, which `what` names.
    pub fn too_large(&self, what: &str) -> ApiError {
        let max = self.config.limits.request_bytes_max;
        ApiError::new(
            ErrorCode::ValueTooLarge,
            format!("the {what} is larger than limits.request_bytes_max ({max} bytes) allows"),
        )
    }

    /// Whether there is no capacity for the largest answer at this moment.
    pub(crate) fn answer_bytes_are_full(&self) -> bool {
        self.answer_bytes.is_full(self.body_bytes_max())
    }

    /// The cluster as consensusd has reported it last; `None` until it has.
    pub fn view(&self) -> Option<Arc<ClusterView>> {
        self.calls.view()
    }

    /// Whether this node runs in BFT mode.
    pub fn is_bft(&self) -> bool {
        self.config.cluster.bft_mode
    }

    /// Refuses what only BFT mode has.
    pub(crate) fn require_bft(&self, what: &str) -> Result<(), ApiError> {
        if self.is_bft() {
            return Ok(());
        }
        let error =
            ApiError::new(ErrorCode::Unsupported, format!("{what} need BFT mode, and this cluster is in Raft mode"));
        Err(error.with_remedy("See docs/bft.md. In Raft mode a receipt proves a write: docs/receipts.md."))
    }

    /// The partition of a key, and whether this node has a replica of it that can be read.
    fn group_of(&self, key: &[u8]) -> Result<(Part, bool), AttemptError> {
        let view = self.view();
        let group = view.as_ref().and_then(|view| view.partition_of(key));
        group.map(|group| (Part::of(group), group.is_here())).ok_or_else(|| self.no_group())
    }

    /// Whether this node's replica of a group can be read, as far as the view knows.
    pub(crate) fn is_here(&self, group: GroupId) -> bool {
        self.view().is_none_or(|view| view.group(group).is_none_or(|group| group.is_here()))
    }

    /// The error while this node does not serve: no report of consensusd yet, a cluster that is forming, a quarantine, or groups that are not up.
    pub fn not_ready(&self) -> ApiError {
        let view = self.view();
        if let Some(cause) = view.as_ref().and_then(|view| view.quarantine.as_ref()) {
            return errors::quarantined(cause, self.is_bft());
        }
        let why = match view {
            None => "consensusd has not reported the cluster's state yet".to_owned(),
            Some(view) => match (&view.refused, &view.forming) {
                (Some(refused), _) => refused.message.clone(),
                (None, Some(forming)) => format!("the cluster is forming: {}", forming.message),
                (None, None) if view.lacks_data => "this node still gets its copy of the data".to_owned(),
                (None, None) if let Some(bft) = view.bft.as_ref().filter(|bft| !bft.has_quorum) => {
                    crate::diagnostics::bft::halted(&view, bft)
                }
                (None, None) if !self.is_bft() && view.groups.iter().any(|group| group.leader.is_none()) => {
                    "no leader is known".to_owned()
                }
                (None, None) => "the replicas of this node are starting".to_owned(),
            },
        };
        let error = ApiError::new(ErrorCode::NotReady, why);
        if self.is_refused() {
            return error.with_remedy("Ask another node; maree-db-cli cluster status shows what this one needs.");
        }
        error
    }

    /// Whether this node has no copy to read from: it was added and does not have all of the data yet, or its copy is in quarantine.
    fn lacks_data(&self) -> bool {
        let view = self.view();
        view.is_some_and(|view| view.lacks_data || view.quarantine.is_some())
    }

    /// Whether this node takes no part in a cluster until somebody acts.
    fn is_refused(&self) -> bool {
        self.view().is_some_and(|view| view.refused.is_some())
    }

    /// Whether this node takes no part in its cluster until an operator acts, as after its removal.
    pub(crate) fn is_shut_out(&self) -> bool {
        self.view().is_some_and(|view| view.refused.is_some() && !view.ready)
    }

    /// [`Router::not_ready`] for an attempt that found no group. Final for a node that was turned away: somebody has to act first.
    pub(crate) fn no_group(&self) -> AttemptError {
        let why = self.not_ready();
        if self.is_refused() {
            return AttemptError::Final(why);
        }
        AttemptError::NotProposed(why.code, why.message)
    }

    /// Whether an operator has drained this node.
    fn is_drained(&self) -> bool {
        let view = self.view();
        let me = view.as_ref().and_then(|view| view.member(view.me.id?));
        me.is_some_and(|me| me.draining)
    }

    /// Why load balancers should not send requests here; empty if they should.
    pub fn not_ready_reason(&self) -> String {
        match self.view() {
            _ if self.is_drained() => "this node is drained".to_owned(),
            Some(view) if view.ready => String::new(),
            _ => self.not_ready().message,
        }
    }

    /// Answers a health check.
    ///
    /// # Errors
    /// NOT_READY, with the reason.
    pub fn check_ready(&self) -> Result<(), ApiError> {
        if self.shutdown.has_begun() {
            return Err(about_to_stop());
        }
        if self.is_drained() {
            let why = "this node is drained";
            return Err(ApiError::new(ErrorCode::NotReady, why).with_remedy(UNDRAIN));
        }
        if self.view().is_some_and(|view| view.ready) {
            self.shutdown.on_health_check();
            return Ok(());
        }
        Err(self.not_ready())
    }

    /// A hop of a request begins now, and of a client's one if there is a trace.
    fn enter(&self, trace: Option<&Trace<'_>>, hop: Hop, node: Option<NodeId>) -> std::time::Instant {
        let began = std::time::Instant::now();
        if let Some(trace) = trace {
            trace.enter(hop, node, began);
        }
        began
    }

    /// The hop that began then is over. Returns how long it took.
    fn leave(&self, trace: Option<&Trace<'_>>, hop: Hop, began: std::time::Instant) -> Duration {
        let ended = std::time::Instant::now();
        let took = ended.saturating_duration_since(began);
        self.metrics.record_hop(hop, took);
        if let Some(trace) = trace {
            trace.leave(hop, ended);
        }
        took
    }

    /// The deadline for this `timeout_ms`; 0: the default.
    ///
    /// # Errors
    /// BAD_REQUEST: it is more than the limit.
    pub fn deadline(&self, timeout_ms: u64) -> Result<Instant, ApiError> {
        let max = self.config.limits.timeout_ms_max;
        if timeout_ms > max {
            // The client library reads the limit from these words.
            return Err(ApiError::bad_request(format!("timeout_ms is {timeout_ms}, at most {max}")));
        }
        let ms = if timeout_ms == 0 { mareedb_api::DEFAULT_TIMEOUT_MS.min(max) } else { timeout_ms };
        Ok(Instant::now() + Duration::from_millis(ms))
    }

    /// `at` names the key in the error.
    pub(crate) fn check_key(&self, at: Arguments<'_>, key: &[u8]) -> Result<(), ApiError> {
        if key.is_empty() {
            return Err(ApiError::bad_request(format!("{at} is empty")));
        }
        check_length(at, key, self.config.limits.key_bytes_max)
    }

    /// `at` names the value in the error.
    pub(crate) fn check_value(&self, at: Arguments<'_>, bytes: u64) -> Result<(), ApiError> {
        let max = self.config.limits.value_bytes_max;
        if bytes > max {
            return Err(ApiError::new(ErrorCode::ValueTooLarge, format!("{at} has {bytes} bytes, at most {max}")));
        }
        Ok(())
    }

    /// Most items of a page for this `limit`; 0: as many as allowed.
    pub fn page_items(&self, limit: u64) -> u32 {
        items_within(limit, self.config.limits.page_items_max)
    }

    /// Empty while there is none.
    pub(crate) fn cluster_id(&self) -> String {
        let id = self.view().and_then(|view| view.me.cluster);
        id.map(|id| id.to_string()).unwrap_or_default()
    }
}

#[cfg(test)]
pub(crate) mod tests;
