//! Obtains read indexes without a leader.
//!
//! BFT-15: a read waits until a quorum has responded with heights that this node has decided. Any block that a client
//! knows of was precommitted by a quorum. The two quorums share an honest validator, which reports that height or a
//! later one. Byzantine nodes that report too low a height cannot form a quorum, and those that report too high a
//! height are not waited for. One query serves all waiting reads, and a read that arrives later uses the next query
//! (LIN-1).

use crate::bft_types::config::ClusterConfig;
use crate::bft_types::tip::Tip;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::BTreeMap;

/// Interval at which a query is resent.
const RESEND_MS: u64 = 100;
/// Time after which the reads of a query are rejected.
const LIMIT_MS: u64 = 2_000;
/// Maximum number of concurrent queries. All but the last have a quorum of responses and are waiting for a block.
const QUESTIONS_MAX: usize = 16;

/// A callback that receives the read index.
pub(super) type Reader = Box<dyn FnOnce(Result<u64, ConsensusError>) + Send>;

struct Question {
    number: u64,
    readers: Vec<Reader>,
    heights: BTreeMap<NodeId, u64>,
    asked_at: u64,
    sent_at: u64,
}

pub(super) struct Reads {
    waiting: Vec<Reader>,
    questions: Vec<Question>,
    last_number: u64,
}

impl Reads {
    pub(super) fn new() -> Reads {
        // Start at a random number, because responses to the previous run's queries may still arrive.
        let last_number = u64::try_from(RandomId::draw().0 >> 65).expect("the value fits in 63 bits");
        Reads { waiting: Vec::new(), questions: Vec::new(), last_number }
    }

    pub(super) fn add(&mut self, reader: Reader) {
        self.waiting.push(reader);
    }

    /// Returns the number of a query that must be sent or resent now.
    pub(super) fn next_question(&mut self, config: &ClusterConfig, now: u64) -> Option<u64> {
        let is_answered = |last: &Question| last.heights.len() >= config.quorum();
        if !self.waiting.is_empty()
            && self.questions.len() < QUESTIONS_MAX
            && self.questions.last().is_none_or(is_answered)
        {
            self.last_number += 1;
            let (number, readers) = (self.last_number, std::mem::take(&mut self.waiting));
            self.questions.push(Question { number, readers, heights: BTreeMap::new(), asked_at: now, sent_at: now });
            return Some(number);
        }
        let unanswered = self.questions.iter_mut().find(|it| now >= it.sent_at + RESEND_MS)?;
        unanswered.sent_at = now;
        Some(unanswered.number)
    }

    /// Records a response. Only a node's first response counts: it already postdates the query, and has the lowest
    /// height.
    pub(super) fn answered(&mut self, from: NodeId, number: u64, height: u64) {
        if let Some(question) = self.questions.iter_mut().find(|it| it.number == number) {
            question.heights.entry(from).or_insert(height);
        }
    }

    /// Completes the reads for which `tip` is recent enough, and rejects those that have timed out.
    pub(super) fn serve(&mut self, config: &ClusterConfig, tip: &Tip, now: u64) {
        self.questions.retain_mut(|question| {
            // A block that changes the validator set is decided, and so reported, by the old set. Once this node has
            // that block, the new set counts.
            let reached =
                question.heights.iter().filter(|(node, height)| config.is_validator(**node) && **height <= tip.height);
            let needed = if failpoint(Failpoint::ReadsAskFew) { config.tolerance() + 1 } else { config.quorum() };
            let result = match tip.last().filter(|_| reached.count() >= needed) {
                Some(last) => Ok(last.index),
                None if now > question.asked_at + LIMIT_MS => Err(ConsensusError::NoQuorum),
                None => return true,
            };
            for reader in question.readers.drain(..) {
                reader(result.clone());
            }
            false
        });
    }
}
