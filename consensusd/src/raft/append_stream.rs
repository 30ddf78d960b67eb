//! The sending side of an append stream. The receiving side is [`crate::replica::append_stream`].
//!
//! Requests are pipelined up to [`IN_FLIGHT_MAX`] requests and [`IN_FLIGHT_BYTES_MAX`] bytes. Each request is sent only
//! once, because a stream lives as long as its connection (ADR 22).

use super::C;
use super::catch_up::CatchingUp;
use super::convert::{OpenAppendResult, from_append, to_append_result};
use super::last_contact::Contact;
use super::log_store::request_bytes;
use super::network::{from_rpc_error, invalid, unexpected};
use super::timeline::Timeline;
use crate::rpc::frame::{IN_FLIGHT_MAX, Request, Response};
use crate::rpc::{RpcError, StreamCall};
use crate::rt;
use futures::{Stream, StreamExt};
use mareedb_planted::planted;
use openraft::alias::LogIdOf;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::AppendEntriesRequest;
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::Receiver;

/// How long a new commit index may wait for a request with entries. No write waits for a follower to apply, and
/// separate requests would double the frames sent by a leader with a single client.
const COMMIT_HOLD: Duration = Duration::from_millis(5);

/// The number of in-flight bytes at which sending pauses. This is far below the capacity of a peer's queue, and above
/// the bandwidth-delay product of any link.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// How long the receiver's consensusd may send no frames before the stream is closed, as a multiple of the contact
/// timeout. The log then no longer has to retain the entries that the receiver is missing.
pub(super) const SILENCE_TIMEOUT_FACTOR: u32 = 4;

type Item = Result<OpenAppendResult, RPCError<C>>;

pub(super) struct AppendStream<S> {
    /// The term of the leader that has opened the stream.
    term: u64,
    input: Option<S>,
    call: StreamCall,
    responses: Receiver<Result<Response, RpcError>>,
    sent: u64,
    /// The commit index in the last request.
    sent_commit: Option<LogIdOf<C>>,
    /// The size in bytes and the send time of each in-flight request.
    in_flight: VecDeque<(usize, Instant)>,
    /// A delayed request and its deadline. If it has no entries, the next request supersedes it.
    held: Option<(AppendEntriesRequest<C>, Instant)>,
    /// When the receiver last responded or was sent a request while idle. The response timeout starts here.
    quiet_since: Instant,
    /// The receiver's match index. Initially the index of the entry that precedes the stream.
    matched: Option<u64>,
    contact: Contact,
    catching_up: CatchingUp,
    timeline: Timeline,
    closed: bool,
}

fn stream_error(reason: &str) -> RPCError<C> {
    RPCError::Network(NetworkError::from_string(reason))
}

impl<S: Stream<Item = AppendEntriesRequest<C>> + Unpin> AppendStream<S> {
    pub(super) fn new(
        term: u64,
        input: S,
        call: StreamCall,
        responses: Receiver<Result<Response, RpcError>>,
        contact: Contact,
        catching_up: CatchingUp,
        timeline: Timeline,
    ) -> AppendStream<S> {
        AppendStream {
            term,
            input: Some(input),
            call,
            responses,
            sent: 0,
            sent_commit: None,
            in_flight: VecDeque::new(),
            held: None,
            quiet_since: rt::now(),
            matched: None,
            contact,
            catching_up,
            timeline,
            closed: false,
        }
    }

    /// Returns the next result in request order, sending further requests while it waits.
    pub(super) async fn next(&mut self) -> Option<Item> {
        let item = self.run().await;
        self.closed = !matches!(item, Some(Ok(Ok(_))));
        item
    }

    async fn run(&mut self) -> Option<Item> {
        loop {
            let is_done = self.input.is_none() && self.held.is_none() && self.in_flight.is_empty();
            if self.closed || is_done {
                return None;
            }
            if self.matched.is_some_and(|at| self.catching_up.is_given_up(at)) {
                // openraft does not purge entries that a stream has yet to send. Closing the stream makes it send a
                // snapshot instead.
                return Some(Err(stream_error("the log no longer retains entries for the follower")));
            }
            // openraft keeps polling a stream that it has closed. In a later term, it would displace the current one.
            if self.contact.is_deposed(self.term) {
                return Some(Err(stream_error("this replica is no longer the leader")));
            }
            if self.call.is_silent(self.contact.timeout() * SILENCE_TIMEOUT_FACTOR) {
                return Some(Err(stream_error("the follower's consensusd is not responding")));
            }
            // LIVE-5
            let has_quorum = self.contact.has_quorum();
            let may_send = has_quorum && self.has_capacity();
            let holds_entries = self.held.as_ref().is_some_and(|(held, _)| !held.entries.is_empty());
            if may_send && holds_entries {
                if let Err(error) = self.send_held() {
                    return Some(Err(from_rpc_error(error)));
                }
                continue;
            }
            let deadline = self.quiet_since + self.contact.timeout();
            let held_until = self.held.as_ref().map_or(deadline, |(_, until)| *until);
            tokio::select! {
                biased;
                response = self.responses.recv() => {
                    if let Some(item) = self.handle_response(response) {
                        return Some(item);
                    }
                }
                _ = self.contact.wait_for_quorum(self.term), if !has_quorum => {}
                // A request that is left half read would keep openraft from purging the log, and from all that follows.
                request = async { self.input.as_mut().expect("checked by the guard").next().await },
                    if self.input.is_some() && !holds_entries => {
                    if let Err(error) = self.send_or_hold(request) {
                        return Some(Err(from_rpc_error(error)));
                    }
                }
                () = rt::sleep_until(held_until), if self.held.is_some() && may_send => {
                    if let Err(error) = self.send_held() {
                        return Some(Err(from_rpc_error(error)));
                    }
                }
                () = rt::sleep_until(deadline), if !self.in_flight.is_empty() => {
                    planted!(ImpatientAppends => return Some(Err(stream_error("timed out waiting for a response"))));
                    if let Err(error) = self.request_progress() {
                        return Some(Err(from_rpc_error(error)));
                    }
                }
            }
        }
    }

    fn has_capacity(&self) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX
            && self.in_flight.iter().map(|(bytes, _)| bytes).sum::<usize>() < IN_FLIGHT_BYTES_MAX
    }

    /// Handles a response. Returns `None` if it contains no new result for openraft.
    fn handle_response(&mut self, response: Option<Result<Response, RpcError>>) -> Option<Item> {
        let now = rt::now();
        self.quiet_since = now;
        let (result, request) = match response {
            None => return Some(Err(stream_error("the stream is closed"))),
            Some(Err(error)) => {
                if !self.in_flight.is_empty() {
                    self.contact.stream_failed(self.call.receiver());
                }
                return Some(Err(from_rpc_error(error)));
            }
            Some(Ok(Response::Pending)) => {
                self.contact.stream_responded(self.call.receiver());
                return None;
            }
            Some(Ok(Response::Numbered { sequence, result })) => {
                self.contact.stream_responded(self.call.receiver());
                let first_in_flight = self.sent - self.in_flight.len() as u64;
                if sequence < first_in_flight {
                    // This is a duplicate response, caused by a `Progress` request.
                    return None;
                }
                if sequence >= self.sent {
                    return Some(Err(stream_error("received a response to a request that was never sent")));
                }
                // Responses are cumulative, so this one also covers earlier requests whose responses were lost.
                let acknowledged = usize::try_from(sequence - first_in_flight).unwrap_or(usize::MAX);
                (result, self.in_flight.drain(..=acknowledged).next_back())
            }
            Some(Ok(other)) => return Some(unexpected(&other)),
        };
        if let Ok(Some(at)) = &result {
            self.matched = Some(at.index);
            let sent = request.filter(|(bytes, _)| *bytes > 0);
            let elapsed = sent.map(|(_, sent)| now.saturating_duration_since(sent));
            self.timeline.acknowledged(self.call.receiver(), at.index, now, elapsed);
        }
        Some(to_append_result(&result).map_err(invalid))
    }

    /// Sends or delays the next request. `None` means that openraft has no more requests.
    fn send_or_hold(&mut self, request: Option<AppendEntriesRequest<C>>) -> Result<(), RpcError> {
        let may_send = || self.contact.has_quorum() && self.has_capacity();
        let Some(mut request) = request else {
            let may_send = may_send();
            self.input = None;
            return if may_send { self.send_held() } else { Ok(()) };
        };
        // The first request is not delayed, because it may be a probe for the end of the follower's log.
        if request.entries.is_empty() && self.sent > 0 {
            let until = match self.held.take() {
                Some((_, until)) => until,
                None => rt::now() + COMMIT_HOLD,
            };
            self.held = Some((request, until));
            return Ok(());
        }
        if !may_send() {
            self.held = Some((request, rt::now()));
            return Ok(());
        }
        self.held = self.held.take().and_then(|(_, until)| self.hold_commit(&mut request, until));
        self.send(request)
    }

    /// Continues to delay a commit index when a single write follows it closely, so that the follower applies several
    /// writes at once. Removes the new index from `request`, and returns a request that delivers it by `until`.
    fn hold_commit(
        &self,
        request: &mut AppendEntriesRequest<C>,
        until: Instant,
    ) -> Option<(AppendEntriesRequest<C>, Instant)> {
        let [entry] = &request.entries[..] else { return None };

        // Close to the deadline, the index would probably need a request of its own.
        if rt::now() + COMMIT_HOLD / 3 >= until {
            return None;
        }
        let held = AppendEntriesRequest {
            vote: request.vote,
            prev_log_id: Some(entry.log_id),
            entries: Vec::new(),
            leader_commit: std::mem::replace(&mut request.leader_commit, self.sent_commit),
        };
        Some((held, until))
    }

    fn send_held(&mut self) -> Result<(), RpcError> {
        match self.held.take() {
            Some((request, _)) => self.send(request),
            None => Ok(()),
        }
    }

    fn send(&mut self, request: AppendEntriesRequest<C>) -> Result<(), RpcError> {
        let bytes = request_bytes(&request.entries);
        self.sent_commit = request.leader_commit;
        if self.sent == 0 {
            self.matched = Some(request.prev_log_id.map_or(0, |at| at.index));
        }
        let request = Request::Stream { stream: self.call.id(), sequence: self.sent, request: from_append(request) };
        let now = rt::now();
        if self.in_flight.is_empty() {
            self.quiet_since = now;
        }
        self.call.send(request)?;
        self.sent += 1;
        self.in_flight.push_back((bytes, now));
        Ok(())
    }

    /// LIVE-6: requests the last response again instead of resending entries. `Progress` uses the same channel as the
    /// appends, so none of them is still in transit when its response arrives.
    fn request_progress(&mut self) -> Result<(), RpcError> {
        self.quiet_since = rt::now();
        self.call.send(Request::Progress { stream: self.call.id(), sent: self.sent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::raft::AppendResult;
    use crate::raft::convert::log_id;
    use crate::rpc::PeerRpc;
    use crate::rpc::frame::Route;
    use crate::testing;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::{LogPosition, ReplicaId};
    use openraft::alias::VoteOf;
    use std::sync::Arc;

    const TIMEOUT: Duration = Duration::from_secs(60);

    type Requests = futures::stream::BoxStream<'static, AppendEntriesRequest<C>>;

    fn open(
        rpc: &Arc<PeerRpc>,
        route: Route,
        input: Requests,
        catching_up: &CatchingUp,
    ) -> (AppendStream<Requests>, u64) {
        let (call, responses) = rpc.open_stream("a", route, TIMEOUT).unwrap();
        let id = call.id();
        let contact = Contact::new(ReplicaId(1), TIMEOUT);
        let timeline = Timeline::default();
        let catching_up = catching_up.clone();
        let stream = AppendStream::new(1, input, call, responses, contact, catching_up, timeline);
        (stream, id)
    }

    fn matched(index: u64) -> AppendResult {
        Ok(Some(LogPosition { term: 1, index }))
    }

    #[tokio::test]
    async fn stream_closes_once_the_log_is_no_longer_retained_for_its_receiver() {
        let node = NodeInProcess::small("{}");
        let (rpc, route) = testing::rpc(&node);
        let catching_up = CatchingUp::default();
        let no_requests = futures::stream::pending().boxed();
        let (mut stream, id) = open(&rpc, route, no_requests, &catching_up);
        stream.sent = 2;
        stream.in_flight.extend([(0, rt::now()); 2]);
        catching_up.give_up_below(5);
        for (sequence, index) in [(0, 5), (1, 6)] {
            rpc.response_received(route.reversed(), id, Response::Numbered { sequence, result: matched(index) });
            let item = stream.next().await;
            assert!(matches!(item, Some(Ok(Ok(Some(at)))) if at.index == index));
        }
        catching_up.give_up_below(7);
        let end = stream.next().await;
        assert!(matches!(end, Some(Err(RPCError::Network(_)))), "{end:?}");
        assert!(stream.next().await.is_none());
    }

    #[tokio::test]
    async fn a_commit_index_that_a_write_leaves_out_is_still_delivered_by_its_deadline() {
        let node = NodeInProcess::small("{}");
        let (rpc, route) = testing::rpc(&node);
        let (mut stream, _) = open(&rpc, route, futures::stream::pending().boxed(), &CatchingUp::default());
        let at = |index| log_id(LogPosition { term: 1, index });
        let after = |committed, entries| AppendEntriesRequest::<C> {
            vote: VoteOf::<C>::new_committed(1, 1),
            prev_log_id: Some(at(committed)),
            entries: (1..=entries)
                .map(|n| openraft::Entry { log_id: at(committed + n), payload: openraft::EntryPayload::Blank })
                .collect(),
            leader_commit: Some(at(committed)),
        };
        stream.send_or_hold(Some(after(1, 1))).unwrap();
        let deadline = rt::now() + TIMEOUT;
        stream.held = Some((after(2, 0), deadline));
        stream.send_or_hold(Some(after(2, 1))).unwrap();
        assert_eq!((stream.sent, stream.sent_commit), (2, Some(at(1))));
        let (held, until) = stream.held.as_ref().unwrap();
        assert_eq!((held.prev_log_id, held.leader_commit, *until), (Some(at(3)), Some(at(2)), deadline));
        // Under load, followers serve reads and must not lag.
        stream.send_or_hold(Some(after(3, 2))).unwrap();
        assert_eq!(stream.sent_commit, Some(at(3)));
        assert!(stream.held.is_none());
    }

    #[tokio::test]
    async fn a_full_stream_finishes_reading_its_next_request_and_sends_it_later() {
        let node = NodeInProcess::small("{}");
        let (rpc, route) = testing::rpc(&node);
        let request = |index| AppendEntriesRequest::<C> {
            vote: VoteOf::<C>::new_committed(1, 1),
            prev_log_id: None,
            entries: vec![openraft::Entry {
                log_id: log_id(LogPosition { term: 1, index }),
                payload: openraft::EntryPayload::Blank,
            }],
            leader_commit: None,
        };
        let input = futures::stream::iter((0..u64::MAX).map(request)).boxed();
        let (mut stream, id) = open(&rpc, route, input, &CatchingUp::default());
        for responses in 0..2 {
            assert!(rt::timeout(Duration::from_millis(1), stream.next()).await.is_err());
            let sent = IN_FLIGHT_MAX as u64 + responses;
            let held = stream.held.as_ref().map(|(held, _)| held.entries[0].log_id.index);
            assert_eq!((stream.sent, held), (sent, Some(sent)));
            let response = Response::Numbered { sequence: responses, result: matched(responses) };
            rpc.response_received(route.reversed(), id, response);
            assert!(matches!(stream.next().await, Some(Ok(Ok(_)))));
        }
    }

    /// LIVE-6: a response also covers earlier lost responses, and duplicates are ignored.
    #[tokio::test]
    async fn responses_are_matched_by_sequence_number() {
        let node = NodeInProcess::small("{}");
        let (rpc, route) = testing::rpc(&node);
        let request = || AppendEntriesRequest::<C> {
            vote: VoteOf::<C>::new_committed(1, 1),
            prev_log_id: None,
            entries: vec![openraft::Entry {
                log_id: log_id(LogPosition { term: 1, index: 1 }),
                payload: openraft::EntryPayload::Blank,
            }],
            leader_commit: None,
        };
        let input = futures::stream::iter((0..3).map(move |_| request()));
        let input = input.chain(futures::stream::pending()).boxed();
        let (mut stream, id) = open(&rpc, route, input, &CatchingUp::default());
        let respond = |sequence| {
            let result = matched(10 + sequence);
            let response = Response::Numbered { sequence, result };
            rpc.response_received(route.reversed(), id, response);
        };
        let sent = rt::timeout(Duration::from_millis(1), stream.next()).await;
        assert!(sent.is_err(), "no response has been sent yet");
        assert_eq!((stream.sent, stream.in_flight.len()), (3, 3));
        // The response to request 0 was lost.
        respond(1);
        let item = stream.next().await;
        assert!(matches!(item, Some(Ok(Ok(Some(at)))) if at.index == 11));
        assert_eq!(stream.in_flight.len(), 1);
        respond(1);
        rpc.response_received(route.reversed(), id, Response::Pending);
        respond(2);
        let item = stream.next().await;
        assert!(matches!(item, Some(Ok(Ok(Some(at)))) if at.index == 12));
        assert!(stream.in_flight.is_empty());
        respond(3);
        let end = stream.next().await;
        assert!(matches!(end, Some(Err(_))), "request 3 was never sent: {end:?}");
    }
}
