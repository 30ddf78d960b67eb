//! Read indexes without a leader.
//!
//! BFT-15: a read waits until a quorum has answered with heights that this node has decided. A block that any client knows of was precommitted
//! by a quorum, so that one honest validator of the two names its height or a later one. A liar that names too little is one of too few; one
//! that names too much is not waited for. One question serves all reads that wait, and a read that comes later gets the next one (LIN-1).

use crate::bft_types::config::ClusterConfig;
use crate::bft_types::tip::Tip;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::BTreeMap;

/// A question is asked again so often.
const RESEND_MS: u64 = 100;
/// After so long its reads are refused.
const LIMIT_MS: u64 = 2_000;
/// Questions at once. All but the last one have their quorum of answers, and wait for a block.
const QUESTIONS_MAX: usize = 16;

/// Gets the index that has to be applied.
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
        // Far from the numbers of the previous run, whose answers may still come.
        let last_number = u64::try_from(RandomId::draw().0 >> 65).expect("63 bits");
        Reads { waiting: Vec::new(), questions: Vec::new(), last_number }
    }

    pub(super) fn add(&mut self, reader: Reader) {
        self.waiting.push(reader);
    }

    /// The number of a question that has to be sent now, for the first time or again.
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

    /// Takes an answer. The first one counts: it is from after the question, too, and asks for least.
    pub(super) fn answered(&mut self, from: NodeId, number: u64, height: u64) {
        if let Some(question) = self.questions.iter_mut().find(|it| it.number == number) {
            question.heights.entry(from).or_insert(height);
        }
    }

    /// Answers the reads that this tip is new enough for, and refuses those that have waited too long.
    pub(super) fn serve(&mut self, config: &ClusterConfig, tip: &Tip, now: u64) {
        self.questions.retain_mut(|question| {
            // A block that changes the validators is decided by those before it: they name it, and then the new ones count.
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
