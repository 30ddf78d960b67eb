//! Communication with the node's other daemons: the pump that moves messages over the rings, and calls that are resent
//! when the daemon serving them restarts.

mod pump;

pub use pump::Pump;

use crate::peer::{OnDrop, Peers};
use crate::workers;
use bytes::Bytes;
use futures::FutureExt;
use mareedb_ipc::wire::bft::Attested;
use mareedb_ipc::wire::gateway::{AdminRequest, Deadline, FromConsensus, ToConsensus, WriteSteps};
use mareedb_ipc::wire::read::{Read, ReadCall, ReadReply, SentReadCall};
use mareedb_ipc::wire::stable::command::Outcome;
use mareedb_ipc::wire::stable::forwarded::{ConsensusError, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryError, LocalQueryResponse};
use mareedb_ipc::wire::stable::members::{MembersError, MembersErrorKind, MembersReply, MembersRequest};
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainError, ChainReply, ChainView};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, NodeId, RandomId, Revision, decode};
use mareedb_ipc::{HistogramSnapshot, Outbox, PushError, StatusPageReader};
use mareedb_planted::planted;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// Client for calls to consensusd and to storaged's readers.
pub struct Calls {
    next_call: AtomicU64,
    /// The main thread's link. A response on it is handled after the views that consensusd sent before it.
    main: ConsensusLink,
    /// Each worker's link, for the calls that serve keys.
    workers: Vec<ConsensusLink>,
    /// The most recent [`ToConsensus::Discovered`].
    found: Mutex<Option<ToConsensus>>,
    readers: Vec<Reader>,
    view: watch::Sender<Option<Arc<ClusterView>>>,
    last_complete_view: Mutex<Option<Arc<ClusterView>>>,
    metadata_since: Mutex<Option<Instant>>,
    /// The most recent [`FromConsensus::Appends`].
    appends: Mutex<Vec<(NodeId, HistogramSnapshot)>>,
    /// The chains reported by [`FromConsensus::Chains`], sorted by group.
    chains: Mutex<Arc<Vec<ChainView>>>,
}

/// The result of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProposalResult {
    /// The encoded outcome.
    pub result: Result<Bytes, ConsensusError>,
    /// The duration of each step of the write, if known.
    pub steps: Option<WriteSteps>,
}

impl From<ConsensusError> for ProposalResult {
    fn from(error: ConsensusError) -> ProposalResult {
        ProposalResult { result: Err(error), steps: None }
    }
}

/// The outbox of a ring, and the calls that were sent on it.
struct Link<M, T> {
    outbox: Arc<Outbox>,
    pending: PendingCalls<M, T>,
}

type ConsensusLink = Link<ToConsensus, ConsensusReply>;
type Reader = Link<SentReadCall, ReadReply>;

type ReadResult = Result<ReadResponse, ReadError>;

/// Calls that await a response, by call number.
type PendingCalls<M, T> = Mutex<BTreeMap<u64, PendingCall<M, T>>>;

/// A call that has sent a message `M` and awaits a response `T`.
struct PendingCall<M, T> {
    message: M,
    waiter: Waiter<T>,
    sent: Sent,
}

/// The recipient of a call's response.
enum Waiter<T> {
    Task(oneshot::Sender<(T, Sent)>),
    /// A callback that is invoked inline with the response, and the deadline at which the call expires.
    Callback(Box<dyn FnOnce(T, Sent) + Send>, Instant),
}

impl<T> Waiter<T> {
    fn complete(self, response: T, sent: Sent) {
        match self {
            // The task may have been cancelled.
            Waiter::Task(task) => drop(task.send((response, sent))),
            Waiter::Callback(callback, _) => callback(response, sent),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    Once,
    /// The call was also sent to a daemon that has since exited and may have executed it.
    Again,
}

impl<M: Serialize, T> Link<M, T> {
    fn new(outbox: Arc<Outbox>) -> Self {
        Link { outbox, pending: Mutex::default() }
    }

    /// Sends a call and registers it as pending. Returns the waiter with an error if the outbox is full or the message
    /// is too large.
    fn send(&self, call: u64, message: M, waiter: Waiter<T>) -> Result<(), (ConsensusError, Waiter<T>)> {
        // The lock is held across the push so that the response cannot be handled before the call is in the table.
        let mut pending = self.pending.lock();
        if let Err(rejection) = self.outbox.try_push(&message) {
            let error = match rejection {
                PushError::Full => ConsensusError::Overloaded,
                PushError::TooLarge(_) => ConsensusError::TooLarge(rejection.to_string()),
            };
            return Err((error, waiter));
        }
        pending.insert(call, PendingCall { message, waiter, sent: Sent::Once });
        Ok(())
    }

    /// Sends a call. The future returns its response, and withdraws the call from the table if it is dropped.
    fn call(&self, call: u64, message: M) -> Result<impl Future<Output = Option<(T, Sent)>>, ConsensusError> {
        let (task, response) = oneshot::channel();
        self.send(call, message, Waiter::Task(task)).map_err(|(error, _)| error)?;
        let remove = OnDrop(move || drop(self.pending.lock().remove(&call)));
        Ok(async move {
            let _remove = remove;
            response.await.ok()
        })
    }

    fn complete(&self, call: u64, response: T) {
        let pending = self.pending.lock().remove(&call);
        if let Some(pending) = pending {
            pending.waiter.complete(response, pending.sent);
        }
    }

    /// Sends all pending calls to a restarted daemon.
    fn resend(&self) {
        for pending in self.pending.lock().values_mut() {
            pending.sent = Sent::Again;
            // The outbox has accepted this call before, as it has every pending call.
            let _ = self.outbox.push(&pending.message);
        }
    }
}

enum ConsensusReply {
    Proposed(ProposalResult),
    Index(Result<u64, ConsensusError>),
    Ticket(Result<Revision, ConsensusError>),
    Admin(Result<String, ConsensusError>),
    Members(MembersReply),
    Chain(Result<Box<ChainReply>, ChainError>),
    Attested(Result<Box<Attested>, ChainError>),
}

impl ConsensusReply {
    /// Converts the reply into the result of a proposal.
    fn into_proposed(self, sent: Sent) -> ProposalResult {
        match (self, sent) {
            (ConsensusReply::Proposed(written), Sent::Once) => written,
            // consensusd may have proposed the command before it restarted. Neither a rejection nor an unknown session
            // rules that out.
            (ConsensusReply::Proposed(written), Sent::Again) => match &written.result {
                Ok(outcome) => match decode(outcome) {
                    Ok(Outcome::SessionUnknown) => ConsensusError::Uncertain.into(),
                    _ => written,
                },
                Err(_) => ConsensusError::Uncertain.into(),
            },
            _ => ConsensusError::Uncertain.into(),
        }
    }
}

impl Calls {
    /// Creates a client that uses one outbox for consensusd and one for each reader.
    pub fn new(client: Arc<Outbox>, readers: Vec<Arc<Outbox>>) -> Arc<Calls> {
        Calls::with_workers(client, Vec::new(), readers)
    }

    /// Like [`Calls::new`], with a further outbox for consensusd for each worker.
    fn with_workers(client: Arc<Outbox>, workers: Vec<Arc<Outbox>>, readers: Vec<Arc<Outbox>>) -> Arc<Calls> {
        Arc::new(Calls {
            // Start at a random number so that late responses to the previous gatewayd match no call.
            next_call: AtomicU64::new(u64::try_from(RandomId::generate().0 >> 65).expect("63 bits fit in a u64")),
            main: Link::new(client),
            workers: workers.into_iter().map(Link::new).collect(),
            found: Mutex::default(),
            readers: readers.into_iter().map(Link::new).collect(),
            view: watch::Sender::new(None),
            last_complete_view: Mutex::default(),
            metadata_since: Mutex::default(),
            appends: Mutex::default(),
            chains: Mutex::default(),
        })
    }

    /// Returns the latest cluster view from consensusd, or `None` if it has not reported one yet.
    pub fn view(&self) -> Option<Arc<ClusterView>> {
        self.view.borrow().clone()
    }

    /// Returns the latest view that had the metadata, which may be from before a restart of consensusd (MEM-12).
    pub fn last_complete_view(&self) -> Option<Arc<ClusterView>> {
        self.last_complete_view.lock().clone()
    }

    /// Returns since when the views have had the metadata, or `None` if the latest one lacks it.
    pub fn metadata_since(&self) -> Option<Instant> {
        *self.metadata_since.lock()
    }

    /// Subscribes to changes of the cluster view.
    pub fn watch_view(&self) -> watch::Receiver<Option<Arc<ClusterView>>> {
        self.view.subscribe()
    }

    /// Sends the addresses of discovered nodes to consensusd, now and after each of its restarts.
    ///
    /// `elsewhere` lists the addresses of nodes that belong to other clusters.
    pub fn set_found(&self, addrs: Vec<String>, elsewhere: Vec<String>) {
        let mut found = self.found.lock();
        // The message holds only a few addresses, so it always fits.
        let _ = self.main.outbox.push(found.insert(ToConsensus::Discovered { addrs, other_clusters: elsewhere }));
    }

    /// Sends a coordinator's heartbeat. See [`ToConsensus::KeepHold`].
    pub fn keep_hold(&self, group: GroupId, id: TxnId, leader: Option<String>) {
        // If this one does not fit, the next one follows soon.
        let _ = self.main.outbox.push(&ToConsensus::KeepHold { group, id, leader });
    }

    /// Returns the calling worker's link to consensusd. Other threads share that of the first worker.
    fn own_link(&self) -> &ConsensusLink {
        self.workers.get(workers::current().unwrap_or(0)).unwrap_or(&self.main)
    }

    /// Returns one of the calling worker's readers. See [`mareedb_ipc::Topology::waiter_of`].
    fn own_reader(&self, call: u64) -> &Reader {
        let own = self.readers.iter().skip(workers::current().unwrap_or(0)).step_by(self.workers.len().max(1));
        let index = usize::try_from(call % own.len() as u64).expect("the reader index fits in a usize");
        { own }.nth(index).expect("each worker has a reader")
    }

    /// Calls consensusd. Any error other than `Uncertain` means that the call was not sent.
    async fn call_consensus(
        &self,
        make: impl FnOnce(u64) -> ToConsensus,
    ) -> Result<(ConsensusReply, Sent), ConsensusError> {
        use ToConsensus::{Close, Propose, ReadIndex, Ticket};
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let response = match make(call) {
            message @ (Propose { .. } | ReadIndex { .. } | Ticket { .. } | Close { .. }) => {
                self.own_link().call(call, message)?
            }
            message => self.main.call(call, message)?,
        };
        response.await.ok_or(ConsensusError::Uncertain)
    }

    /// Returns the time that each follower of this node took to persist appends, including the network round trip.
    pub fn appends(&self) -> Vec<(NodeId, HistogramSnapshot)> {
        self.appends.lock().clone()
    }

    /// Proposes a command on this node no later than `until`. The call is resent if consensusd restarts. Cancelling the
    /// future discards the response but does not withdraw the proposal.
    pub async fn propose(&self, group: GroupId, command: Bytes, until: Deadline) -> ProposalResult {
        let response = self.call_consensus(|call| ToConsensus::Propose { call, group, command, deadline: until });
        match response.await {
            Ok((reply, sent)) => reply.into_proposed(sent),
            Err(error) => error.into(),
        }
    }

    /// Proposes a command on behalf of another node. Unlike [`Calls::propose`], this needs no waiting task: `then` is
    /// called with the result, or dropped if there is none by `deadline`.
    pub fn propose_then(
        &self,
        group: GroupId,
        command: Bytes,
        until: Deadline,
        deadline: Instant,
        then: impl FnOnce(ProposalResult) + Send + 'static,
    ) {
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let message = ToConsensus::Propose { call, group, command, deadline: until };
        let callback = Box::new(|reply: ConsensusReply, sent| then(reply.into_proposed(sent)));
        let waiter = Waiter::Callback(callback, deadline);
        if let Err((error, waiter)) = self.own_link().send(call, message, waiter) {
            waiter.complete(ConsensusReply::Proposed(error.into()), Sent::Once);
        }
    }

    /// Drops the calling worker's [`Calls::propose_then`] calls whose deadline has passed.
    pub fn drop_expired(&self) {
        let now = Instant::now();
        let is_expired = |pending: &mut PendingCall<_, _>| matches!(&pending.waiter, Waiter::Callback(_, deadline) if *deadline <= now);
        let mut pending = self.own_link().pending.lock();
        let expired: Vec<_> = pending.extract_if(.., |_, pending| is_expired(pending)).collect();
        // Release the lock first, because dropping a callback may wake other tasks.
        drop((pending, expired));
    }

    /// Requests a read index for a group that this node leads.
    ///
    /// # Errors
    /// See [`ConsensusError`].
    pub async fn read_index(&self, group: GroupId) -> Result<u64, ConsensusError> {
        self.call_for_index(|call| ToConsensus::ReadIndex { call, group }).await
    }

    /// Closes a revision in a partition that this node leads, and returns a read index that covers it.
    ///
    /// # Errors
    /// See [`ConsensusError`].
    pub async fn close(&self, group: GroupId, revision: Revision) -> Result<u64, ConsensusError> {
        self.call_for_index(|call| ToConsensus::Close { call, group, revision }).await
    }

    async fn call_for_index(&self, make: impl FnOnce(u64) -> ToConsensus) -> Result<u64, ConsensusError> {
        match self.call_consensus(make).await? {
            (ConsensusReply::Index(result), _) => result,
            _ => Err(ConsensusError::NotReady),
        }
    }

    /// Requests a new ticket. See [`ToConsensus::Ticket`].
    ///
    /// # Errors
    /// See [`ConsensusError`].
    pub async fn ticket(&self, above: Revision) -> Result<Revision, ConsensusError> {
        match self.call_consensus(|call| ToConsensus::Ticket { call, above }).await? {
            (ConsensusReply::Ticket(result), _) => result,
            _ => Err(ConsensusError::NotReady),
        }
    }

    /// Sends an administrative request, such as a leadership transfer.
    ///
    /// # Errors
    /// See [`ConsensusError`].
    pub async fn admin(&self, request: AdminRequest) -> Result<String, ConsensusError> {
        let response = self.call_consensus(|call| ToConsensus::Admin { call, request });
        match response.await? {
            (ConsensusReply::Admin(result), _) => result,
            _ => Err(ConsensusError::NotReady),
        }
    }

    /// Requests a membership change from consensusd.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn members(&self, request: MembersRequest) -> MembersReply {
        let response = self.call_consensus(|call| ToConsensus::Members { call, request });
        match response.await {
            Ok((ConsensusReply::Members(reply), _)) => reply,
            Ok(_) | Err(_) => {
                let reason = "consensusd is not responding";
                Err(MembersError::new(MembersErrorKind::NotReady, reason, ""))
            }
        }
    }

    /// Returns the latest chain state that consensusd reported for each group that has a chain.
    pub fn chains(&self) -> Arc<Vec<ChainView>> {
        self.chains.lock().clone()
    }

    /// Sends consensusd a query or command for a group's chain. The call is resent if consensusd restarts.
    ///
    /// # Errors
    /// See [`ChainError`].
    pub async fn chain(&self, group: GroupId, request: ChainCall) -> Result<ChainReply, ChainError> {
        let response = self.call_consensus(|call| ToConsensus::Chain { call, group, request });
        match response.await {
            Ok((ConsensusReply::Chain(result), _)) => result.map(|reply| *reply),
            Err(ConsensusError::Overloaded) => Err(ChainError::Overloaded),
            Ok(_) | Err(_) => Err(ChainError::NotReady("consensusd is not responding".into())),
        }
    }

    /// Requests an attested read from consensusd.
    ///
    /// # Errors
    /// See [`ChainError`].
    pub async fn attest(&self, key: Bytes, nonce: String) -> Result<Attested, ChainError> {
        match self.call_consensus(|call| ToConsensus::Attest { call, key, nonce }).await {
            Ok((ConsensusReply::Attested(result), _)) => result.map(|attested| *attested),
            Err(ConsensusError::Overloaded) => Err(ChainError::Overloaded),
            Ok(_) | Err(_) => Err(ChainError::NotReady("consensusd is not responding".into())),
        }
    }

    /// Reads from one of this node's readers, which skips the call after `until`. The caller must enforce its own
    /// timeout.
    ///
    /// # Errors
    /// Returns `Overloaded` if too many calls are queued. The reader's errors are in the inner result.
    pub async fn read(&self, read: ReadRequest, until: Instant) -> Result<ReadResult, ConsensusError> {
        self.read_keys(read, until, false).await
    }

    /// Reads like [`Calls::read`], but first waits until this node has applied the requested revision.
    ///
    /// # Errors
    /// See [`Calls::read`].
    pub async fn read_when_applied(&self, read: ReadRequest, until: Instant) -> Result<ReadResult, ConsensusError> {
        self.read_keys(read, until, true).await
    }

    async fn read_keys(
        &self,
        read: ReadRequest,
        until: Instant,
        awaits_revision: bool,
    ) -> Result<ReadResult, ConsensusError> {
        match self.call_reader(Read::Keys(read), until, awaits_revision)?.await {
            Some(ReadReply::Keys { result, .. }) => Ok(result),
            _ => Ok(Err(ReadError::NotApplied)),
        }
    }

    /// Sends a local query to one of this node's readers. If `waits` is set and there is no change yet, the reader
    /// waits for one.
    ///
    /// # Errors
    /// See [`Calls::read`].
    pub async fn local_query(
        &self,
        query: LocalQuery,
        until: Instant,
        waits: bool,
    ) -> Result<Result<LocalQueryResponse, LocalQueryError>, ConsensusError> {
        match self.call_reader(Read::LocalQuery(Box::new(query)), until, waits)?.await {
            Some(ReadReply::LocalQuery { result, .. }) => Ok(result),
            _ => Ok(Err(ReadError::NotApplied.into())),
        }
    }

    /// Sends a read immediately. The future returns its response, or `None` if it has failed.
    pub(crate) fn start_read(
        &self,
        read: ReadRequest,
        until: Instant,
    ) -> Option<impl Future<Output = Option<ReadResponse>>> {
        Some(self.call_reader(Read::Keys(read), until, false).ok()?.map(|reply| match reply? {
            ReadReply::Keys { result, .. } => result.ok(),
            _ => None,
        }))
    }

    /// Returns the number of calls to consensusd that the calling worker has in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.own_link().pending.lock().len()
    }

    fn call_reader(
        &self,
        read: Read,
        until: Instant,
        awaits_revision: bool,
    ) -> Result<impl Future<Output = Option<ReadReply>>, ConsensusError> {
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let wait = until.saturating_duration_since(Instant::now());
        let message = SentReadCall::now(ReadCall {
            call,
            wait_ms: u32::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u32::MAX),
            awaits_revision,
            read,
        });
        let response = self.own_reader(call).call(call, message)?;
        Ok(response.map(|response| response.map(|(reply, _)| reply)))
    }

    /// Handles a message on a worker's link, or on that of the main thread.
    fn on_message(&self, worker: Option<usize>, message: FromConsensus, peers: &Arc<Peers>) {
        let link = worker.map_or(&self.main, |worker| &self.workers[worker]);
        match message {
            FromConsensus::Hello { attachment } => {
                if worker.is_none() {
                    tracing::info!(attachment, "consensusd is up");
                    peers.announce_streams();
                    if let Some(found) = &*self.found.lock() {
                        let _ = link.outbox.push(found);
                    }
                }
                // A restarted consensusd has lost all pending calls. Resending is safe because the state machine
                // deduplicates commands.
                link.resend();
            }
            FromConsensus::Proposed { call, result, steps } => {
                let written = ProposalResult { result, steps };
                link.complete(call, ConsensusReply::Proposed(written));
            }
            FromConsensus::ReadIndex { call, result } => {
                link.complete(call, ConsensusReply::Index(result));
            }
            FromConsensus::Ticket { call, result } => {
                link.complete(call, ConsensusReply::Ticket(result));
            }
            FromConsensus::Admin { call, result } => {
                link.complete(call, ConsensusReply::Admin(result));
            }
            FromConsensus::Members { call, reply } => {
                link.complete(call, ConsensusReply::Members(reply));
            }
            FromConsensus::Chain { call, result } => {
                link.complete(call, ConsensusReply::Chain(result));
            }
            FromConsensus::Attested { call, result } => {
                link.complete(call, ConsensusReply::Attested(result));
            }
            FromConsensus::Chains(changed) => {
                let mut chains = self.chains.lock();
                let chains = Arc::make_mut(&mut chains);
                for chain in changed {
                    match chains.binary_search_by_key(&chain.group, |known| known.group) {
                        Ok(index) => chains[index] = chain,
                        Err(index) => chains.insert(index, chain),
                    }
                }
            }
            FromConsensus::ChainsRetained(groups) => {
                Arc::make_mut(&mut self.chains.lock()).retain(|chain| groups.contains(&chain.group))
            }
            FromConsensus::Appends(appends) => *self.appends.lock() = appends,
            FromConsensus::View(view) => {
                let view = Arc::new(*view);
                planted!(MetadataForgotten => *self.last_complete_view.lock() = Some(view.clone()));
                if view.has_metadata {
                    *self.last_complete_view.lock() = Some(view.clone());
                }
                let since = view.has_metadata.then(|| self.metadata_since().unwrap_or_else(Instant::now));
                *self.metadata_since.lock() = since;
                // This comes last, so that a worker that sees the view also sees what was derived from it.
                self.view.send_replace(Some(view));
            }
            FromConsensus::Targets { me, targets, recovered_from, keyring } => {
                peers.tls.set_keyring(*keyring);
                peers.set_recovered_from(recovered_from);
                peers.set_targets(&me, &targets);
            }
        }
    }

    fn on_reader_message(&self, index: usize, reply: ReadReply) {
        let reader = &self.readers[index];
        match reply {
            ReadReply::Up { attachment } => {
                tracing::info!(attachment, reader = index, "a reader is up");
                reader.resend();
            }
            ReadReply::Keys { call, .. } | ReadReply::LocalQuery { call, .. } => reader.complete(call, reply),
        }
    }
}

/// The status pages of the node's other processes.
pub struct StatusPages {
    /// The supervisor's page, which covers the node, its daemons and the rings.
    pub supervisor: StatusPageReader,
    /// storaged's page, which covers the disk, the log and the digests.
    pub storage: StatusPageReader,
}

#[cfg(test)]
pub(crate) mod tests;
