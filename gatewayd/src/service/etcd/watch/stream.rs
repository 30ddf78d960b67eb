//! Executes the requests of a watch stream in order, and interleaves the messages of its watches.

use super::create::{Activity, CALL, Failure, Watch};
use super::events::{Message, Part, Rest};
use super::progress::ProgressRequest;
use super::ready::ReadyQueue;
use super::reply::WatchReply;
use super::requests::{History, Requests};
use super::{EtcdError, EtcdService, NO_WATCH, interrupted};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::pacing::pace;
use crate::service::watch::UNBOUNDED;
use mareedb_api::{ApiError, etcd as pb};
use mareedb_ipc::wire::Revision;
use pb::watch_request::RequestUnion;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Maximum number of catch-up pages that a stream requests or holds at a time. A large page counts as several.
const CATCH_UP_PAGES_MAX: usize = 32;
/// Maximum number of compacted watches whose ids a stream remembers.
const COMPACTED_IDS_MAX: usize = 1024;

/// The caller's credentials are checked again after this time, because they may have expired. Reads do the same.
const CREDENTIALS_INTERVAL: Duration = Duration::from_millis(100);

/// The next thing that a stream has to do.
enum Work {
    Request(Result<(RequestUnion, History), EtcdError>),
    /// An interval of `etcd.progress_ms` has ended.
    Tick,
    /// Serve the watch with this id. It continues a revision if it has sent only some of that.
    Watch(i64, Option<Rest>),
}

pub(super) struct WatchStream {
    service: Arc<EtcdService>,
    caller: Caller,
    /// The time until which the credentials of the caller need no further check.
    checked_until: Instant,
    requests: Requests,
    /// The open watches. They are boxed because most streams have only one, and the table has spare slots.
    watches: HashMap<i64, Box<Watch>>,
    /// The watches that a compaction has ended. As in etcd, their ids stay in use until the client cancels them.
    compacted: BTreeSet<i64>,
    next_id: i64,
    ready: Arc<ReadyQueue>,
    catch_up_slots: Arc<Semaphore>,
    /// Responses without events, which are sent before any other work is done.
    outbox: VecDeque<pb::WatchResponse>,
    /// The watch that has sent only some of a revision. Nothing may come between its fragments or parts.
    fragmented: Option<(i64, Rest)>,
    progress_request: Option<ProgressRequest>,
    /// The highest existing revision that a watch has reported.
    sent: Revision,
    /// Runs once a watch has asked for periodic progress notifications.
    ticks: Option<Interval>,
}

impl WatchStream {
    pub(super) fn new(service: Arc<EtcdService>, caller: Caller, requests: Requests) -> WatchStream {
        WatchStream {
            service,
            caller,
            checked_until: Instant::now(),
            requests,
            watches: HashMap::new(),
            compacted: BTreeSet::new(),
            next_id: 0,
            ready: Arc::default(),
            catch_up_slots: Arc::new(Semaphore::new(CATCH_UP_PAGES_MAX)),
            outbox: VecDeque::new(),
            fragmented: None,
            progress_request: None,
            sent: Revision(0),
            ticks: None,
        }
    }

    /// Waits for the next response. The futures of the steps are boxed to keep idle streams small.
    pub(super) async fn next(&mut self) -> Result<(WatchReply, Part), EtcdError> {
        loop {
            self.answer_progress_request();
            if let Some(head) = self.outbox.pop_front() {
                return Ok((WatchReply { head, ..WatchReply::default() }, Part::WHOLE));
            }
            self.outbox.shrink_to_fit();
            tokio::task::coop::consume_budget().await;
            match poll_fn(|context| self.poll_work(context)).await {
                Work::Request(request) => Box::pin(self.execute(request?)).await?,
                Work::Tick => self.end_interval(),
                Work::Watch(id, rest) => {
                    let is_within_message = rest.as_ref().is_some_and(|rest| rest.bytes > 0);
                    match Box::pin(self.serve(id, rest)).await {
                        Ok(Some(response)) => return Ok(response),
                        Ok(None) => {}
                        Err(error) if is_within_message => return Err(interrupted(error)),
                        Err(error) => Box::pin(self.close(id, error.into())).await?,
                    }
                }
            }
        }
    }

    fn poll_work(&mut self, context: &mut Context<'_>) -> Poll<Work> {
        if let Err(error) = self.requests.read_ahead(&self.service.router, context) {
            return Poll::Ready(Work::Request(Err(error)));
        }
        if let Some((id, rest)) = self.fragmented.take() {
            return Poll::Ready(Work::Watch(id, Some(rest)));
        }
        if self.progress_request.is_none()
            && let Poll::Ready(request) = self.requests.poll_next(&self.service.router, context)
        {
            return Poll::Ready(Work::Request(request));
        }
        if self.ticks.as_mut().is_some_and(|ticks| ticks.poll_tick(context).is_ready()) {
            return Poll::Ready(Work::Tick);
        }
        self.ready.poll_next(context).map(|id| Work::Watch(id, None))
    }

    fn response(&self, watch_id: i64, revision: Revision) -> pb::WatchResponse {
        pb::WatchResponse { header: self.service.header(revision), watch_id, ..Default::default() }
    }

    async fn execute(&mut self, (request, history): (RequestUnion, History)) -> Result<(), EtcdError> {
        match request {
            RequestUnion::CreateRequest(request) => self.create(&request, history).await?,
            RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }) => {
                if self.watches.remove(&id).is_some() || self.compacted.remove(&id) {
                    self.outbox.push_back(pb::WatchResponse { canceled: true, ..self.response(id, history.newest) });
                }
            }
            RequestUnion::ProgressRequest(_) => {
                if self.watches.is_empty() {
                    // No watch vouches for the caller, and the response reveals the revision.
                    let (router, need) = (&self.service.router, Requirement::EtcdAnyKey);
                    router.allow(&self.caller, CALL, need, ReadConsistency::Local, router.deadline(0)?).await?;
                }
                self.progress_request = Some(ProgressRequest::new(history.newest, &self.watches));
            }
        }
        Ok(())
    }

    fn is_taken(&self, id: i64) -> bool {
        self.watches.contains_key(&id) || self.compacted.contains(&id)
    }

    async fn create(&mut self, request: &pb::WatchCreateRequest, history: History) -> Result<(), EtcdError> {
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..i64::MAX).find(|id| !self.is_taken(*id)).unwrap_or(i64::MAX);
        }
        let opened = Watch::open(&self.service, &self.caller, request, history, self.ready.waker(id));
        let watch = match self.service.router.metrics.measure(CALL, opened, Failure::label).await {
            Ok(_) | Err(Failure::Compacted) if self.is_taken(id) => {
                let reason = "mvcc: duplicate watch ID provided on the WatchStream";
                return self.reject(Failure::Rejected(reason.into()), history);
            }
            Ok(watch) => Some(watch),
            Err(Failure::Compacted) => None,
            Err(failure) => return self.reject(failure, history),
        };
        if request.watch_id == 0 {
            self.next_id = id + 1;
        }
        if request.progress_notify && self.ticks.is_none() {
            let period = Duration::from_millis(self.service.router.config.etcd.progress_ms);
            let ticks = self.ticks.insert(interval_at(Instant::now() + period, period));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }
        self.outbox.push_back(pb::WatchResponse { created: true, ..self.response(id, history.newest) });
        match watch {
            Some(watch) => drop(self.watches.insert(id, Box::new(watch))),
            None => self.report_compaction(id, history.oldest),
        }
        Ok(())
    }

    fn reject(&mut self, failure: Failure, history: History) -> Result<(), EtcdError> {
        self.outbox
            .push_back(pb::WatchResponse { created: true, ..self.cancellation(NO_WATCH, failure, history.newest)? });
        Ok(())
    }

    /// Returns the response that reports a failure, or the error with which it ends the whole stream. A caller without
    /// permission does not learn the revision.
    fn cancellation(&self, id: i64, failure: Failure, revision: Revision) -> Result<pb::WatchResponse, EtcdError> {
        let (cancel_reason, revision) = match failure {
            Failure::Interrupted(error) => return Err(interrupted(error)),
            Failure::Compacted => (EtcdError::Compacted.to_string(), revision),
            Failure::Rejected(reason) => (reason, revision),
            Failure::Denied(error) => {
                // Clients compare the reason with Go's rendering of the gRPC status.
                let error = error.for_caller(&self.caller);
                (format!("rpc error: code = {:?} desc = {error}", error.code()), Revision(0))
            }
        };
        Ok(pb::WatchResponse { canceled: true, cancel_reason, ..self.response(id, revision) })
    }

    /// Tells the client that a watch can start only after `oldest`. As in etcd, the header has no revision.
    fn report_compaction(&mut self, id: i64, oldest: Revision) {
        if self.compacted.len() >= COMPACTED_IDS_MAX {
            self.compacted.pop_first();
        }
        self.compacted.insert(id);
        let compact_revision = oldest.next().0.cast_signed();
        self.outbox.push_back(pb::WatchResponse { canceled: true, compact_revision, ..self.response(id, Revision(0)) });
    }

    /// Ends a watch that has failed.
    async fn close(&mut self, id: i64, failure: Failure) -> Result<(), EtcdError> {
        self.watches.remove(&id);
        if let Failure::Compacted = failure {
            // WATCH-6: a quarantined replica reports no history. Any revision makes the client list the keys again.
            let history = History::local(&self.service.router).await;
            self.report_compaction(id, history.map_or(self.sent, |history| history.oldest));
        } else {
            self.outbox.push_back(self.cancellation(id, failure, self.sent)?);
        }
        Ok(())
    }

    /// Returns the next response of a watch, if it has one.
    async fn serve(&mut self, id: i64, rest: Option<Rest>) -> Result<Option<(WatchReply, Part)>, ApiError> {
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(None) };
        let until = self.progress_request.as_ref().map_or(UNBOUNDED, |request| request.until);
        let message = match rest {
            Some(rest) => Some(Box::pin(watch.continue_revision(&self.service, rest)).await?),
            None => watch.next_message(&self.service, until, &self.catch_up_slots).await?,
        };
        if let Some(capacity) = message.as_ref().and_then(|message| message.capacity.as_ref()) {
            pace(capacity.bytes()).await;
        }
        // ACCESS-1: a permission changes only with the policy.
        let now = Instant::now();
        if watch.policy_version != self.service.router.access.version()
            || (message.is_some() && now >= self.checked_until)
        {
            Box::pin(watch.reauthorize(&self.service.router, &self.caller)).await?;
            self.checked_until = now + CREDENTIALS_INTERVAL;
        }
        let Some(Message { events, shared, capacity, upto, part }) = message else { return Ok(None) };
        if upto.revision > watch.from {
            self.sent = self.sent.max(upto.revision);
        }
        let head = if part.is_first { self.response(id, upto.revision) } else { pb::WatchResponse::default() };
        let fragment = upto.key.is_some() && part == Part::WHOLE;
        self.fragmented = upto.key.is_some().then_some((id, Rest { after: upto, bytes: part.bytes_left }));
        Ok(Some((WatchReply { head: pb::WatchResponse { events, fragment, ..head }, shared, capacity }, part)))
    }

    /// Schedules a progress notification for each watch that wants one and has been quiet for the whole interval.
    fn end_interval(&mut self) {
        for watch in self.watches.values_mut() {
            match watch.activity {
                Some(Activity::Busy) => watch.activity = Some(Activity::Quiet),
                Some(Activity::Quiet) => {
                    watch.activity = Some(Activity::Due);
                    watch.subscription.wake();
                }
                Some(Activity::Due) | None => {}
            }
        }
    }

    fn answer_progress_request(&mut self) {
        let request = self.progress_request.as_mut().filter(|_| self.fragmented.is_none());
        let Some(reached) = request.and_then(|request| request.check(&self.watches, self.sent)) else { return };
        (self.progress_request, self.sent) = (None, self.sent.max(reached));
        self.watches.values().for_each(|watch| watch.subscription.resume());
        // A client would resume a watch that starts in the future too early, so etcd ignores the request too.
        if self.watches.values().all(|watch| watch.from <= reached) {
            self.outbox.push_back(self.response(NO_WATCH, reached));
        }
    }
}
