//! Replies to calls from gatewayd. A reply is either delivered to the run of gatewayd that made the call, or dropped.
//!
//! A restarted gatewayd reuses call numbers and could mistake a late reply for the reply to one of its own calls.
//! Therefore, once its `Hello` arrives, no replies are sent to earlier calls.
//!
//! **Invariant.** CALL-2: large replies take at most the size of a ring, plus one reply, while they wait for gatewayd.
//! Beyond that, a call gets an error after which gatewayd or its client retries. Waiting instead would stop a group from
//! applying entries.

use bytes::Bytes;
use mareedb_ipc::wire::bft::Attested;
use mareedb_ipc::wire::gateway::{FromConsensus, WriteSteps};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::members::MembersReply;
use mareedb_ipc::wire::tamperlock::{ChainError, ChainReply};
use mareedb_ipc::wire::{Encoded, Revision};
use mareedb_ipc::{Outbox, PushError};
use mareedb_planted::planted;
use parking_lot::RwLock;
use std::sync::Arc;

/// A reply of up to this size is always queued. gatewayd limits the number of its calls.
const SMALL_REPLY_BYTES: usize = 4 << 10;

/// Sends replies and announcements to gatewayd. A reply returns on the link of its call. Link 0 is the client channel,
/// and the others belong to gatewayd's workers.
pub struct GatewayReplies {
    links: Vec<Link>,
}

struct Link {
    outbox: Arc<Outbox>,
    /// The current run of gatewayd, incremented on each `Hello` on this link. CALL-1: it stays locked while a reply is
    /// queued, because another thread could otherwise start the next run between the check and the reply.
    run: RwLock<u64>,
}

/// Identifies a call by its link, its number and the run of gatewayd that made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    link: usize,
    number: u64,
    run: u64,
}

impl GatewayReplies {
    /// Creates a sender that queues replies in one outbox per link.
    pub fn new(outboxes: impl IntoIterator<Item = Arc<Outbox>>) -> Arc<GatewayReplies> {
        let links = outboxes.into_iter().map(|outbox| Link { outbox, run: RwLock::new(0) });
        Arc::new(GatewayReplies { links: links.collect() })
    }

    /// Records that gatewayd has attached to a link, and drops the messages queued there for its previous run.
    pub fn gateway_started(&self, link: usize) {
        let mut run = self.links[link].run.write();
        *run += 1;
        self.links[link].outbox.clear();
    }

    /// Tags a call number with its link and the current run of gatewayd.
    pub fn call(&self, link: usize, number: u64) -> Call {
        Call { link, number, run: *self.links[link].run.read() }
    }

    /// Sends a message that is not a reply to a call.
    pub fn send(&self, message: &FromConsensus) {
        self.send_on(0, message);
    }

    /// Like [`GatewayReplies::send`], but on any link.
    pub fn send_on(&self, link: usize, message: &FromConsensus) {
        if let Err(error) = self.links[link].outbox.push(message) {
            tracing::error!(%error, "dropped a message to gatewayd");
        }
    }

    fn send_reply(&self, call: Call, message: &FromConsensus) -> Result<(), PushError> {
        self.for_call(call, |outbox| outbox.push(message))
    }

    /// Like [`GatewayReplies::send_reply`], but rejects a large reply if the outbox is full.
    fn send_repeatable_reply(&self, call: Call, message: &FromConsensus) -> Result<(), PushError> {
        let message = Encoded::of(message);
        let is_small = message.len() <= SMALL_REPLY_BYTES;
        planted!(RepliesUnbounded => let is_small = true);
        self.for_call(
            call,
            |outbox| if is_small { outbox.push_encoded(message) } else { outbox.try_push_encoded(message) },
        )
    }

    /// Passes the outbox of a call to `push`, unless the call is from an earlier run.
    fn for_call(&self, call: Call, push: impl FnOnce(&Outbox) -> Result<(), PushError>) -> Result<(), PushError> {
        let link = &self.links[call.link];
        let run = link.run.read();
        if call.run == *run {
            planted!(ReplyOutlivesRun => {
                drop(run);
                std::thread::yield_now();
            });
            return push(&link.outbox);
        }
        Ok(())
    }

    /// Replies to `Propose`.
    pub fn proposed(&self, call: Call, result: Result<Bytes, ConsensusError>) {
        self.proposed_with_steps(call, result, None);
    }

    /// Replies to `Propose`, including the duration of each step of the write.
    pub fn proposed_with_steps(&self, call: Call, result: Result<Bytes, ConsensusError>, steps: Option<WriteSteps>) {
        let number = call.number;
        let reply = |result, steps| FromConsensus::Proposed { call: number, result, steps };
        if let Err(error) = self.send_repeatable_reply(call, &reply(result, steps)) {
            if error != PushError::Full {
                tracing::error!(%error, "dropped the outcome of a command");
            }
            // The command was applied. gatewayd proposes it again, and gets the stored outcome (ONCE-1).
            let _ = self.send_reply(call, &reply(Err(ConsensusError::Uncertain), None));
        }
    }

    /// Replies to `Ticket`.
    pub fn ticket(&self, call: Call, result: Result<Revision, ConsensusError>) {
        let _ = self.send_reply(call, &FromConsensus::Ticket { call: call.number, result });
    }

    /// Replies to `ReadIndex` and `Close`.
    pub fn read_index(&self, call: Call, result: Result<u64, ConsensusError>) {
        let number = call.number;
        // Replies of a few bytes always fit.
        let _ = self.send_reply(call, &FromConsensus::ReadIndex { call: number, result });
    }

    /// Replies to `Members`.
    pub fn members(&self, call: Call, reply: MembersReply) {
        let number = call.number;
        let _ = self.send_reply(call, &FromConsensus::Members { call: number, reply });
    }

    /// Replies to `Chain`.
    pub fn chain(&self, call: Call, result: Result<ChainReply, ChainError>) {
        let reply = |result| FromConsensus::Chain { call: call.number, result };
        if self.send_repeatable_reply(call, &reply(result.map(Box::new))) == Err(PushError::Full) {
            let _ = self.send_reply(call, &reply(Err(ChainError::Overloaded)));
        }
    }

    /// Replies to `Attest`.
    pub fn attested(&self, call: Call, result: Result<Attested, ChainError>) {
        let reply = |result| FromConsensus::Attested { call: call.number, result };
        let error = match self.send_repeatable_reply(call, &reply(result.map(Box::new))) {
            Ok(()) => return,
            Err(PushError::Full) => ChainError::Overloaded,
            Err(error) => ChainError::Invalid(error.to_string()),
        };
        let _ = self.send_reply(call, &reply(Err(error)));
    }

    /// Replies to `Admin`.
    pub fn admin(&self, call: Call, result: Result<String, ConsensusError>) {
        let number = call.number;
        let _ = self.send_reply(call, &FromConsensus::Admin { call: number, result });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::{Channel, Role};

    #[test]
    fn replies_to_a_previous_gatewayd_run_are_dropped() {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let mut sender = consensus.sender(Role::Gateway, Channel::Client);
        let outbox = Outbox::for_sender(&sender, || {});
        let replies = GatewayReplies::new([outbox.clone()]);
        let (before, waiting) = (replies.call(0, 7), replies.call(0, 8));
        replies.read_index(waiting, Ok(1));
        replies.gateway_started(0);
        replies.read_index(before, Ok(1));
        replies.read_index(replies.call(0, 7), Ok(2));
        outbox.flush(&mut sender).unwrap();
        let mut gateway = node.attach(Role::Gateway);
        let mut receiver = gateway.receiver(Role::Consensus, Channel::Client);
        let (first, _) = receiver.try_recv::<FromConsensus>().unwrap().unwrap();
        assert_eq!(first, FromConsensus::ReadIndex { call: 7, result: Ok(2) });
        assert!(receiver.try_recv::<FromConsensus>().unwrap().is_none());
    }

    #[test]
    fn call_2_large_outcomes_beyond_the_outbox_become_uncertain_and_small_ones_are_kept() {
        let node = NodeInProcess::small("{}");
        let mut sender = node.attach(Role::Consensus).sender(Role::Gateway, Channel::Client);
        let mut receiver = node.attach(Role::Gateway).receiver(Role::Consensus, Channel::Client);
        let outbox = Outbox::for_sender(&sender, || {});
        let replies = GatewayReplies::new([outbox.clone()]);
        let (large, small) = (Bytes::from(vec![1; sender.max_message() / 2]), Bytes::from("small"));
        (0..100).for_each(|number| replies.proposed(replies.call(0, number), Ok(large.clone())));
        replies.proposed(replies.call(0, 100), Ok(small.clone()));
        let mut results = Vec::new();
        while results.len() <= 100 {
            outbox.flush(&mut sender).unwrap();
            let (message, end) = receiver.try_recv::<FromConsensus>().unwrap().expect("each call should get a reply");
            receiver.release(end);
            let FromConsensus::Proposed { result, .. } = message else { panic!("{message:?}") };
            results.push(result);
        }
        assert_eq!(results.pop(), Some(Ok(small)));
        let delivered = results.iter().take_while(|result| result.is_ok()).count();
        assert!(delivered > 0 && ((delivered - 1) * large.len()) as u64 <= sender.capacity(), "CALL-2: {delivered}");
        assert!(results[delivered..].iter().all(|result| *result == Err(ConsensusError::Uncertain)));
    }

    #[test]
    fn call_1_no_thread_queues_a_reply_after_the_next_run_has_started() {
        let node = NodeInProcess::small("{}");
        let mut sender = node.attach(Role::Consensus).sender(Role::Gateway, Channel::Client);
        let (queued, first_reply) = std::sync::mpsc::channel();
        let outbox = Outbox::for_sender(&sender, move || queued.send(()).unwrap());
        let replies = GatewayReplies::new([outbox.clone()]);
        for _ in 0..100 {
            let call = replies.call(0, 7);
            std::thread::scope(|scope| {
                scope.spawn(|| (0..200).for_each(|_| replies.read_index(call, Ok(1))));
                first_reply.recv().unwrap();
                replies.gateway_started(0);
            });
            first_reply.try_iter().for_each(drop);
            outbox.flush(&mut sender).unwrap();
            assert_eq!(sender.written(), 0, "CALL-1: the new run got a reply to a call of the previous one");
        }
    }
}
