//! The receiving side of an append stream, which applies flow control before requests reach Raft.
//!
//! Requests must arrive in sequence order, or the stream is closed. Requests in progress in Raft occupy at most a
//! quarter of the log ring, and none is forwarded while half of the ring is waiting for the disk. Raft therefore never
//! blocks on ring space when it needs to vote. The remaining requests are queued here. There are at most
//! `IN_FLIGHT_MAX` of them, because that is the sender's limit.

use crate::messages::raft::AppendRequest;
use crate::raft::{Append, Raft};
use crate::rpc::frame::{Response, UNANSWERED_MAX};
use crate::rt;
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
    /// The last response that was sent, if responses are numbered.
    last: Arc<Mutex<Option<Response>>>,
}

/// The sizes of the requests to which Raft has not yet responded.
#[derive(Default)]
struct Unanswered {
    sizes: Mutex<VecDeque<usize>>,
    answered: Notify,
}

impl Unanswered {
    fn bytes(&self) -> usize {
        self.sizes.lock().iter().sum()
    }
    /// Waits until fewer than `limit` bytes are in flight.
    async fn below(&self, limit: usize) {
        loop {
            let answered = self.answered.notified();
            tokio::pin!(answered);
            answered.as_mut().enable();
            if self.bytes() < limit {
                return;
            }
            answered.await;
        }
    }
}

impl IncomingStream {
    /// Opens a stream to the group. `respond` is called once per request, in order. `numbered` indicates that the
    /// sender supports numbered responses.
    pub fn open(
        stream: u64,
        raft: &Raft,
        link: &Arc<LogLink>,
        numbered: bool,
        respond: impl Fn(Response) + Send + 'static,
    ) -> IncomingStream {
        let (open, incoming) = IncomingStream::with_queue(stream);
        let unanswered = Arc::new(Unanswered::default());
        let limit = usize::try_from(link.capacity() / 4).unwrap_or(usize::MAX);
        let input = {
            let (link, unanswered) = (link.clone(), unanswered.clone());
            futures::stream::unfold(incoming, move |mut incoming| {
                let (link, unanswered) = (link.clone(), unanswered.clone());
                async move {
                    let request = incoming.recv().await?;
                    if !request.is_empty() {
                        unanswered.below(limit).await;
                        link.uncongested().await;
                    }
                    unanswered.sizes.lock().push_back(request.bytes());
                    Some((request, incoming))
                }
            })
        };
        let mut output = Box::pin(raft.append_stream(input));
        let last = open.last.clone();
        rt::spawn(async move {
            let mut sequence = 0;
            while let Some(result) = output.next().await {
                unanswered.sizes.lock().pop_front();
                unanswered.answered.notify_waiters();
                let response = match result {
                    Ok(result) if numbered => Response::Numbered { sequence, result },
                    Ok(result) => Response::Stream(result),
                    Err(why) => Response::Refused(why),
                };
                sequence += 1;
                if numbered {
                    *last.lock() = Some(response.clone());
                }
                respond(response);
            }
        });
        open
    }

    /// Creates a stream and the receiver of its request queue.
    fn with_queue(stream: u64) -> (IncomingStream, mpsc::Receiver<Append>) {
        let (requests, queue) = mpsc::channel(UNANSWERED_MAX);
        let open = IncomingStream { stream, next: 0, requests, last: Arc::default() };
        (open, queue)
    }

    /// Returns the stream's id.
    pub fn id(&self) -> u64 {
        self.stream
    }

    /// Queues a request. Returns `false` if it is out of sequence or invalid, the sender has too many requests in
    /// flight, or the stream is closed.
    pub fn take(&mut self, sequence: u64, request: AppendRequest) -> bool {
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
    fn a_sender_with_too_many_unanswered_requests_ends_its_stream() {
        let request = || AppendRequest {
            vote: Vote { term: 1, voted_for: Some(ReplicaId(1)), committed: true },
            previous: None,
            entries: Vec::new(),
            committed: None,
        };
        let (mut open, mut queue) = IncomingStream::with_queue(7);
        for sequence in 0..UNANSWERED_MAX as u64 {
            assert!(open.take(sequence, request()));
        }
        assert!(queue.try_recv().is_ok());
        let next = UNANSWERED_MAX as u64;
        assert!(!open.take(next + 1, request()), "a sequence gap is rejected");
        assert!(open.take(next, request()), "one request was dequeued");
        assert!(!open.take(next + 1, request()), "the queue is full again");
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
