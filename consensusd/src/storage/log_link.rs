//! The log channel to a storage shard. Operations are acknowledged by the ring's head. Requests are matched to their
//! responses by number, and resent after storaged restarts.
//!
//! Any thread may send. Only the shard's consensus thread calls [`LogLink::receive`] and [`LogLink::progress`]. Locks
//! are never held across an await.

use mareedb_ipc::wire::storage::{FromStorage, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{Encoded, RandomId};
use mareedb_ipc::{RingError, Sender};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Notify, oneshot};

/// The sending side of the log channel, shared by all groups of the shard.
pub struct LogLink {
    inner: Mutex<Inner>,
    /// Notified when the ring's head advances and frees space.
    space_freed: Notify,
    wake: Arc<Notify>,
    generation: RandomId,
    attachment: u64,
    capacity: u64,
    message_max: usize,
}

struct Inner {
    sender: Sender,
    /// Awaited operations that are not yet durable, ordered by their end position in the ring.
    waiting: VecDeque<(u64, OnDurable)>,
    requests: BTreeMap<u64, Request>,
    /// Requests not yet sent to the current run of storaged. They are sent in order as ring space becomes available.
    unsent: BTreeSet<u64>,
    next_request: u64,
    error: Option<RingError>,
    /// The last observed position of the ring's head.
    head: u64,
}

struct Request {
    message: Encoded,
    reply: Option<oneshot::Sender<StorageResponse>>,
    /// Set when the requesting [`super::session`] is closed.
    closed: Option<Arc<AtomicBool>>,
}

/// The action to take once an operation is durable.
pub enum OnDurable {
    /// Invoke the callback.
    Call(Box<dyn FnOnce() + Send>),
    /// Wake the receiver.
    Wake(oneshot::Sender<()>),
    /// Do nothing, because no task is waiting.
    Nothing,
}

impl LogLink {
    /// Creates a link over the given ring. `wake` wakes the main loop, which must then call [`LogLink::progress`].
    pub fn new(sender: Sender, wake: Arc<Notify>) -> Arc<LogLink> {
        Arc::new(LogLink {
            generation: sender.generation(),
            attachment: sender.attachment(),
            capacity: sender.capacity(),
            message_max: sender.max_message(),
            inner: Mutex::new(Inner {
                sender,
                waiting: VecDeque::new(),
                requests: BTreeMap::new(),
                unsent: BTreeSet::new(),
                // Start far from the previous run's request numbers, because storaged's threads may still respond to
                // those.
                next_request: u64::try_from(RandomId::generate().0 >> 65).expect("a 63-bit value fits in u64"),
                error: None,
                head: 0,
            }),
            space_freed: Notify::new(),
            wake,
        })
    }

    /// Returns the ring's generation, which changes when the ring is replaced.
    pub fn generation(&self) -> RandomId {
        self.generation
    }

    /// Returns the attachment counter of this end of the ring.
    pub fn attachment(&self) -> u64 {
        self.attachment
    }

    /// Returns the ring's capacity in bytes.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Returns the maximum size of an operation in bytes.
    pub fn message_max(&self) -> usize {
        self.message_max
    }

    /// Returns whether more than half of the ring is waiting for the disk, in which case no new work is accepted.
    pub fn is_congested(&self) -> bool {
        let mut inner = self.inner.lock();
        let half = inner.sender.capacity() / 2;
        inner.sender.used().map_or(true, |used| used > half)
    }

    /// Waits until at most half of the ring is waiting for the disk. Appends from peers wait here before they reach
    /// Raft, so that Raft never blocks on ring space when it needs to vote.
    pub async fn uncongested(&self) {
        loop {
            let space_freed = self.space_freed.notified();
            tokio::pin!(space_freed);
            space_freed.as_mut().enable();
            if !self.is_congested() {
                return;
            }
            space_freed.await;
        }
    }

    /// Sends an operation, waiting for ring space if necessary. The operation is visible to storaged when this returns.
    ///
    /// If this future is cancelled, the operation is not sent.
    pub async fn send(&self, operation: &ToStorage, on_durable: OnDurable) {
        let message = Encoded::of(operation);
        let mut on_durable = Some(on_durable);
        loop {
            let space_freed = self.space_freed.notified();
            tokio::pin!(space_freed);
            // Register before trying to send, so that a head movement in between is not missed.
            space_freed.as_mut().enable();
            if self.try_send(&message, &mut on_durable) {
                return;
            }
            space_freed.await;
        }
    }

    fn try_send(&self, message: &Encoded, on_durable: &mut Option<OnDurable>) -> bool {
        let mut inner = self.inner.lock();
        match inner.sender.try_send_message(message) {
            Ok(Some(end)) => {
                inner.sender.publish();
                let action = on_durable.take().filter(|action| !matches!(action, OnDurable::Nothing));
                inner.waiting.extend(action.map(|action| (end, action)));
                self.watch_head(&inner);
                true
            }
            Ok(None) => {
                self.wake.notify_one();
                false
            }
            Err(error) => {
                inner.error.get_or_insert(error);
                self.wake.notify_one();
                false
            }
        }
    }

    /// Has the main loop request a wake-up for when the head advances, if anything depends on that.
    fn watch_head(&self, inner: &Inner) {
        if inner.awaits_head() || inner.error.is_some() {
            self.wake.notify_one();
        }
    }

    /// Sends an operation that nothing waits for. It becomes visible with the next message, which saves storaged a
    /// wake-up, or with the next call of [`LogLink::progress`].
    pub async fn send_with_next(&self, operation: &ToStorage) {
        let written = self.inner.lock().sender.try_send(operation);
        if !matches!(written, Ok(Some(_))) {
            self.send(operation, OnDurable::Nothing).await;
        }
    }

    /// Sends an operation and waits until it is durable.
    pub async fn send_durably(&self, operation: &ToStorage) {
        let (sender, durable) = oneshot::channel();
        self.send(operation, OnDurable::Wake(sender)).await;
        // The sender is in `waiting`, which lives as long as this link.
        let _ = durable.await;
    }

    /// Sends a request and waits for the response. The request is resent after each restart of storaged.
    ///
    /// If this future is cancelled, the request is not resent and its response is discarded.
    pub async fn request(&self, body: StorageRequest) -> StorageResponse {
        self.request_until(None, body).await
    }

    /// Like [`LogLink::request`], but fails once `closed` is set and [`LogLink::drop_closed_requests`] is called.
    pub async fn request_until(&self, closed: Option<Arc<AtomicBool>>, body: StorageRequest) -> StorageResponse {
        let (reply, response) = oneshot::channel();
        let number = {
            let mut inner = self.inner.lock();
            // RAFT-2: check under the lock, so that a session that closes concurrently finds the request and drops it.
            if closed.as_ref().is_some_and(|closed| closed.load(Ordering::Relaxed)) {
                return StorageResponse::Failed { message: "the group has stopped".into() };
            }
            let number = inner.add(body, Some(reply), closed);
            inner.send_requests();
            self.watch_head(&inner);
            number
        };
        let guard = RequestGuard { link: self, number };
        let response =
            response.await.unwrap_or_else(|_| StorageResponse::Failed { message: "the request was dropped".into() });
        drop(guard);
        response
    }

    /// Queues a request whose response is not needed. The main loop sends it, so this is safe to call while tasks are
    /// being dropped.
    pub fn request_later(&self, body: StorageRequest) {
        self.inner.lock().add(body, None, None);
        self.wake.notify_one();
    }

    /// Drops the requests of closed sessions. They receive no response and are not resent.
    pub fn drop_closed_requests(&self) {
        let is_closed = |request: &Request| {
            let closed = request.closed.as_ref();
            closed.is_some_and(|closed| closed.load(Ordering::Relaxed))
        };
        let mut inner = self.inner.lock();
        let dropped: Vec<(u64, Request)> = inner.requests.extract_if(.., |_, request| is_closed(request)).collect();
        for (number, _) in &dropped {
            inner.unsent.remove(number);
        }
    }

    /// Handles a message from storaged. Responses are consumed, and all other messages are returned.
    pub fn receive(&self, message: FromStorage) -> Option<FromStorage> {
        match message {
            FromStorage::Response { request, body } => {
                let mut inner = self.inner.lock();
                let waiting = inner.requests.remove(&request);
                inner.unsent.remove(&request);
                drop(inner);
                if let Some(reply) = waiting.and_then(|waiting| waiting.reply) {
                    // The requesting task may have been cancelled.
                    let _ = reply.send(body);
                }
                None
            }
            FromStorage::Up { attachment } => {
                tracing::info!(attachment, "storaged is up");
                // Resend all pending requests, because the responses from storaged's previous run are lost.
                let mut inner = self.inner.lock();
                inner.unsent = inner.requests.keys().copied().collect();
                inner.send_requests();
                Some(FromStorage::Up { attachment })
            }
            other => Some(other),
        }
    }

    /// Completes exactly the operations that the ring's head has passed. Raft counts them as durable on this replica
    /// (DUR-1). Returns `true` if there is nothing more to do until the doorbell rings.
    ///
    /// # Errors
    /// Returns an error if the ring is corrupt.
    pub fn progress(&self) -> Result<bool, RingError> {
        let mut completed = Vec::new();
        let (idle, has_moved) = {
            let mut inner = self.inner.lock();
            if let Some(error) = inner.error.take() {
                return Err(error);
            }
            let head = inner.sender.head()?;
            while inner.waiting.front().is_some_and(|(end, _)| *end <= head) {
                completed.extend(inner.waiting.pop_front().map(|(_, action)| action));
            }
            // This also publishes what `send_with_next` has written.
            inner.send_requests();
            inner.sender.reclaim_if_idle()?;
            // Compare the head itself, because messages from the previous run free space without completing any
            // operation here.
            let has_moved = std::mem::replace(&mut inner.head, head) != head;
            let idle = head >= inner.sender.tail() || !inner.awaits_head() || inner.sender.arm_progress(head)?;
            (idle, has_moved)
        };
        if has_moved {
            self.space_freed.notify_waiters();
        }
        for action in completed {
            match action {
                OnDurable::Call(call) => call(),
                OnDurable::Wake(sender) => drop(sender.send(())),
                OnDurable::Nothing => {}
            }
        }
        Ok(idle)
    }
}

impl Inner {
    /// Returns whether a task may be waiting for durability or for space. Otherwise storaged need not wake this process.
    fn awaits_head(&self) -> bool {
        let is_nearly_empty = self.sender.written() - self.head < self.sender.capacity() / 64;
        !self.waiting.is_empty() || !self.unsent.is_empty() || !is_nearly_empty
    }

    fn add(
        &mut self,
        body: StorageRequest,
        reply: Option<oneshot::Sender<StorageResponse>>,
        closed: Option<Arc<AtomicBool>>,
    ) -> u64 {
        let number = self.next_request;
        self.next_request += 1;
        let message = Encoded::of(&ToStorage::Request { request: number, body });
        let request = Request { message, reply, closed };
        self.requests.insert(number, request);
        self.unsent.insert(number);
        number
    }

    fn send_requests(&mut self) {
        while let Some(number) = self.unsent.first().copied() {
            let Some(request) = self.requests.get(&number) else {
                self.unsent.remove(&number);
                continue;
            };
            match self.sender.try_send_message(&request.message) {
                Ok(Some(_)) => {
                    self.unsent.remove(&number);
                }
                Ok(None) => break,
                Err(error) => {
                    self.error.get_or_insert(error);
                    break;
                }
            }
        }
        self.sender.publish();
    }
}

/// A guard that removes a request if its caller is cancelled, so that it is not resent.
struct RequestGuard<'a> {
    link: &'a LogLink,
    number: u64,
}
impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let mut inner = self.link.inner.lock();
        inner.requests.remove(&self.number);
        inner.unsent.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::{Channel, Role};

    /// Otherwise a restarted consensusd would never send its `Hello` to storaged.
    #[tokio::test]
    async fn space_freed_by_messages_of_the_previous_run_wakes_senders() {
        let node = NodeInProcess::small("{}");
        let link = || {
            let sender = node.attach(Role::Consensus).sender(Role::Storage, Channel::Log(0));
            LogLink::new(sender, Arc::default())
        };
        let operation = ToStorage::Hello { attachment: 1, number: 1 };
        let previous = link();
        let message = Encoded::of(&operation);
        while previous.try_send(&message, &mut Some(OnDurable::Nothing)) {}
        drop(previous);
        let link = link();
        let mut sending = std::pin::pin!(link.send(&operation, OnDurable::Nothing));
        tokio::select! {
            biased;
            () = &mut sending => panic!("the send should block while the ring is full"),
            () = std::future::ready(()) => {}
        }
        link.progress().unwrap();
        let mut storage = node.attach(Role::Storage);
        let mut receiver = storage.receiver(Role::Consensus, Channel::Log(0));
        while let Some((_, end)) = receiver.try_recv_encoded().unwrap() {
            receiver.release(end);
        }
        link.progress().unwrap();
        tokio::select! {
            biased;
            () = sending => {}
            () = std::future::ready(()) => panic!("the send should complete once space is free"),
        }
    }
}
