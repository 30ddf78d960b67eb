//! The receiving side of an append stream, which applies flow control before requests reach Raft.
//!
//! Requests must arrive in sequence order, or the stream is closed. Requests in progress in Raft occupy at most a
//! quarter of the log ring, and none is forwarded while half of the ring is waiting for the disk. Raft therefore never
//! blocks on ring space when it needs to vote. The remaining requests are queued here. There are at most
//! `IN_FLIGHT_MAX` of them, because that is the sender's limit.

use super::catch_up_pace::CatchUpPace;
use crate::messages::raft::AppendRequest;
use crate::raft::{Append, Raft};
use crate::rpc::frame::{IN_FLIGHT_MAX, Response};
use crate::storage::log_link::LogLink;
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc};

/// An open append stream. Dropping it closes the stream once the accepted requests are processed. The sender ignores
/// their responses.
pub struct IncomingStream {
    stream: u64,
    /// The sequence number of the next expected request.
    next: u64,
    requests: mpsc::Sender<Append>,
    /// The last response that was sent.
    last: Arc<Mutex<Option<Response>>>,
}

/// The sizes of the requests to which Raft has not yet responded.
#[derive(Default)]
struct InFlight {
    sizes: Mutex<VecDeque<usize>>,
    completed: Notify,
}

impl InFlight {
    fn bytes(&self) -> usize {
        self.sizes.lock().iter().sum()
    }
    /// Waits until fewer than `limit` bytes are in flight.
    async fn wait_below(&self, limit: usize) {
        loop {
            let completed = self.completed.notified();
            tokio::pin!(completed);
            completed.as_mut().enable();
            if self.bytes() < limit {
                return;
            }
            completed.await;
        }
    }
}

impl IncomingStream {
    /// Opens a stream to the group. `respond` is called once per request, in order.
    pub fn open(
        stream: u64,
        raft: &Raft,
        link: &Arc<LogLink>,
        pace: &Arc<CatchUpPace>,
        respond: impl Fn(Response) + Send + 'static,
    ) -> IncomingStream {
        let (open, incoming) = IncomingStream::with_queue(stream);
        let in_flight = Arc::new(InFlight::default());
        let limit = usize::try_from(link.capacity() / 4).unwrap_or(usize::MAX);
        let input = {
            let (link, pace, in_flight) = (link.clone(), pace.clone(), in_flight.clone());
            futures::stream::unfold(incoming, move |mut incoming| {
                let (link, pace, in_flight) = (link.clone(), pace.clone(), in_flight.clone());
                async move {
                    let request = incoming.recv().await?;
                    if request.is_committed() && !pace.admits(request.bytes(), || incoming.is_closed()).await {
                        return None;
                    }
                    if !request.is_empty() {
                        in_flight.wait_below(limit).await;
                        link.uncongested().await;
                    }
                    in_flight.sizes.lock().push_back(request.bytes());
                    Some((request, incoming))
                }
            })
        };
        let (last, raft) = (open.last.clone(), raft.clone());
        raft.thread().clone().spawn(async move {
            // This spawns a task, so it must be called on the replica's thread too.
            let mut output = raft.append_stream(input);
            drop(raft);
            let mut sequence = 0;
            while let Some(result) = output.next().await {
                in_flight.sizes.lock().pop_front();
                in_flight.completed.notify_waiters();
                let response = match result {
                    Ok(result) => Response::Numbered { sequence, result },
                    Err(reason) => Response::Rejected(reason),
                };
                sequence += 1;
                *last.lock() = Some(response.clone());
                respond(response);
            }
        });
        open
    }

    /// Creates a stream and the receiver of its request queue.
    fn with_queue(stream: u64) -> (IncomingStream, mpsc::Receiver<Append>) {
        let (requests, queue) = mpsc::channel(IN_FLIGHT_MAX);
        let open = IncomingStream { stream, next: 0, requests, last: Arc::default() };
        (open, queue)
    }

    /// Returns the stream's id.
    pub fn id(&self) -> u64 {
        self.stream
    }

    /// Queues a request. Returns `false` if it is out of sequence or invalid, the sender has too many requests in
    /// flight, or the stream is closed.
    pub fn enqueue(&mut self, sequence: u64, request: AppendRequest) -> bool {
        if sequence != self.next {
            return false;
        }
        self.next += 1;
        Append::new(request).is_ok_and(|request| self.requests.try_send(request).is_ok())
    }

    /// Returns the response to `Progress`: the last response again, or `Pending`. `sent` is the number of requests that
    /// the sender has sent. Returns `None` if a request was lost.
    pub fn progress(&self, sent: u64) -> Option<Response> {
        let last = || self.last.lock().clone();
        (sent == self.next).then(|| last().unwrap_or(Response::Pending))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::{ReplicaId, Vote};

    #[test]
    fn too_many_in_flight_requests_close_the_stream() {
        let request = || AppendRequest {
            vote: Vote { term: 1, voted_for: Some(ReplicaId(1)), committed: true },
            previous: None,
            entries: Vec::new(),
            committed: None,
        };
        let (mut open, mut queue) = IncomingStream::with_queue(7);
        for sequence in 0..IN_FLIGHT_MAX as u64 {
            assert!(open.enqueue(sequence, request()));
        }
        assert!(queue.try_recv().is_ok());
        let next = IN_FLIGHT_MAX as u64;
        assert!(!open.enqueue(next + 1, request()), "a sequence gap is rejected");
        assert!(open.enqueue(next, request()), "one request was dequeued");
        assert!(!open.enqueue(next + 1, request()), "the queue is full again");
    }

    /// LIVE-6
    #[test]
    fn the_last_response_is_sent_again_on_request() {
        let (mut open, _queue) = IncomingStream::with_queue(7);
        open.next = 3;
        assert!(matches!(open.progress(3), Some(Response::Pending)));
        let (sequence, result) = (1, Ok(None));
        *open.last.lock() = Some(Response::Numbered { sequence, result });
        let response = open.progress(3);
        assert!(matches!(response, Some(Response::Numbered { sequence: 1, .. })));
        assert!(open.progress(4).is_none(), "a request was lost");
    }
}
