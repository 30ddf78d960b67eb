//! Routing and retries: a request goes to its group's leader, and again with the same id whenever the answer is lost, until its deadline.
//! The state machine applies each id once.

mod authorize;
mod chain;
mod disk_space;
pub(crate) mod errors;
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
pub(crate) use errors::{inquiry_error, lease_unknown, restoring};
pub(crate) use local_query::{Fresh, unexpected_answer};
pub(crate) use partitions::{Part, is_outdated, outdated};
pub use staleness::Freshness;

use crate::daemons::Calls;
use crate::discovery::Discovery;
use crate::limits::admission::{Admission, Kind, Slot};
use crate::limits::byte_budget::ByteBudget;
use crate::limits::pauses::{ConnectedAt, Pauses};
use crate::limits::shutdown::Shutdown;
use crate::peer::frame::{Call, Reply};
use crate::peer::{CallError, Peers};
use crate::telemetry::metrics::Hop;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::Config;
use mareedb_ipc::wire::gateway::Until;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, NodeId, Revision};
use read_index::ReadIndexes;
use session::Sessions;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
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
    /// The nodes that were discovered.
    pub discovery: Discovery,
    /// Who may do what.
    pub access: crate::auth::Access,
    pub(crate) audit: crate::auth::audit::Audit,
    /// Whether a restore was under way when this node has last looked.
    pub(crate) is_restoring: std::sync::atomic::AtomicBool,
    pub(crate) disk_space: disk_space::DiskSpace,
    pub(crate) recent_backups: crate::service::backup::partitions::RecentBackups,
    /// The watches of this node.
    pub(crate) feeds: crate::service::watch::Feeds,
    /// The highest revision that a partition has told this node.
    highest_seen: std::sync::atomic::AtomicU64,
    /// Renewals of leases that wait for their entry.
    pub(crate) renewals: crate::service::lease::Renewals,
    pub(crate) checked_leases: crate::service::lease::CheckedLeases,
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
            discovery: Discovery::new(&config),
            access: crate::auth::Access::default(),
            audit: crate::auth::audit::Audit::new(&config),
            is_restoring: false.into(),
            disk_space: disk_space::DiskSpace::default(),
            recent_backups: crate::service::backup::partitions::RecentBackups::default(),
            feeds: crate::service::watch::Feeds::default(),
            highest_seen: 0.into(),
            renewals: crate::service::lease::Renewals::default(),
            checked_leases: crate::service::lease::CheckedLeases::default(),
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

    /// A hash of the groups' leaders, to notice changes.
    pub fn leaders_hash(&self) -> u64 {
        let view = self.view();
        let groups = view.iter().flat_map(|view| &view.groups);
        groups.filter_map(|group| group.leader).fold(0, |sum, leader| sum.rotate_left(7) ^ leader.0)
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

    pub(crate) fn leader_of(&self, group: GroupId) -> Result<Leader, AttemptError> {
        let view = self.view();
        let Some(view) = view.as_deref() else {
            return Err(self.no_group());
        };
        let Some(state) = view.group(group) else {
            return Err(self.no_group());
        };
        if let Some(bft) = &view.bft {
            // BFT-10: each node serves its own clients.
            return match bft.has_quorum {
                _ if view.quarantine.is_some() || view.lacks_data => Err(AttemptError::Final(self.not_ready())),
                true => Ok(Leader::Here),
                false => {
                    Err(AttemptError::NotProposed(ErrorCode::NoQuorum, crate::diagnostics::bft::halted(view, bft)))
                }
            };
        }
        match state.leader {
            None => Err(AttemptError::NotProposed(ErrorCode::NoQuorum, errors::no_leader(view, state))),
            Some(leader) if view.me.id == Some(leader) => Ok(Leader::Here),
            Some(leader) => match view.member(leader) {
                Some(member) => Ok(Leader::At(leader, member.addr.clone())),
                None => Err(self.no_group()),
            },
        }
    }

    /// Until when a command of this connection may be proposed whose client waits until `deadline`.
    pub(crate) fn permit(&self, connected_at: ConnectedAt, deadline: Instant) -> Result<Until, AttemptError> {
        // ONCE-2
        let until = self.pauses.permit(connected_at).ok_or_else(|| {
            let why = "this node has stood still, and this came over a connection from before, where it may have waited for long; nothing was done";
            let error = ApiError::new(ErrorCode::NotReady, why);
            AttemptError::Final(error.with_remedy("Send it again over a new connection."))
        })?;
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let why = "its time was over before it could be proposed";
            return Err(AttemptError::NotProposed(ErrorCode::NotReady, why.into()));
        }
        Ok(until.min(Until::after(self.pauses.check(), left)))
    }

    /// Waits for a new view, but no longer than `delay`.
    pub(crate) async fn wait_to_retry(&self, delay: Duration, deadline: Instant) {
        let mut view = self.calls.watch_view();
        let delay = sleep(delay.min(deadline.saturating_duration_since(Instant::now())));
        tokio::select! {
            _ = view.changed() => {}
            () = delay => {}
        }
    }

    /// Awaits a leader's answer, unless another one takes its place: the old one may wait for its disk, or for nodes that do not listen to
    /// it any more, and the new one can be asked the same at once (ONCE-1).
    async fn unless_leader_changes<T>(
        &self,
        group: GroupId,
        leader: &Leader,
        answer: Pin<&mut impl Future<Output = Result<T, AttemptError>>>,
    ) -> Result<T, AttemptError> {
        tokio::select! {
            biased;
            answer = answer => answer,
            () = self.other_leader(group, Some(leader)) => Err(AttemptError::Uncertain),
        }
    }

    /// Waits until a group has another leader than this one, if any.
    async fn other_leader(&self, group: GroupId, than: Option<&Leader>) {
        let mut view = self.calls.watch_view();
        loop {
            if self.leader_of(group).is_ok_and(|now| Some(&now) != than) {
                return;
            }
            if view.changed().await.is_err() {
                break;
            }
        }
        // No more views: the process ends.
        std::future::pending().await
    }

    /// Has another node carry out a call.
    pub(crate) fn forward(
        &self,
        addr: &str,
        deadline: Instant,
        call: Call,
    ) -> impl Future<Output = Result<Reply, AttemptError>> {
        self.forward_for(None, None, addr, deadline, call)
    }

    /// [`Router::forward`] for a client's request, to this node.
    async fn forward_for(
        &self,
        trace: Option<&Trace<'_>>,
        node: Option<NodeId>,
        addr: &str,
        deadline: Instant,
        call: Call,
    ) -> Result<Reply, AttemptError> {
        let began = self.enter(trace, Hop::Forward, node);
        let is_write = matches!(call, Call::Propose { .. });
        let within = deadline.saturating_duration_since(Instant::now()).min(FORWARD_LIMIT);
        let reply = self.peers.call(addr, deadline, within, call).await;
        let took = self.leave(trace, Hop::Forward, began);
        if is_write {
            self.metrics.record_forwarded_write(took);
        }
        reply.map_err(AttemptError::from)
    }
}

#[cfg(test)]
pub(crate) mod tests;
