//! Obtains read indexes without a leader.
//!
//! BFT-15: a read waits until a quorum has responded with heights that this node has decided. Any block that a client
//! knows of was precommitted by a quorum. The two quorums share an honest validator, which reports that height or a
//! later one. Byzantine nodes that report too low a height cannot form a quorum, and those that report too high a
//! height are not waited for. One query serves all waiting reads, and a read that arrives later uses the next query
//! (LIN-1).

use crate::bft_types::config::ClusterConfig;
use crate::bft_types::tip::Tip;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_planted::planted;
use std::collections::BTreeMap;

/// Interval at which a query is resent.
const RESEND_MS: u64 = 100;
/// Time after which the reads of a query are rejected.
const TIMEOUT_MS: u64 = 2_000;
/// Maximum number of concurrent queries. All but the last have a quorum of responses and are waiting for a block.
const QUERIES_MAX: usize = 16;

/// A callback that receives the read index.
pub(super) type Reader = Box<dyn FnOnce(Result<u64, ConsensusError>) + Send>;

struct Query {
    number: u64,
    readers: Vec<Reader>,
    heights: BTreeMap<NodeId, u64>,
    requested_at: u64,
    sent_at: u64,
}

pub(super) struct Reads {
    waiting: Vec<Reader>,
    queries: Vec<Query>,
    last_number: u64,
}

impl Reads {
    pub(super) fn new() -> Reads {
        // Start at a random number, because responses to the previous run's queries may still arrive.
        let last_number = u64::try_from(RandomId::generate().0 >> 65).expect("the value fits in 63 bits");
        Reads { waiting: Vec::new(), queries: Vec::new(), last_number }
    }

    pub(super) fn add(&mut self, reader: Reader) {
        self.waiting.push(reader);
    }

    /// Returns the number of a query that must be sent or resent now.
    pub(super) fn next_query(&mut self, config: &ClusterConfig, now: u64) -> Option<u64> {
        let has_quorum = |last: &Query| last.heights.len() >= config.quorum();
        if !self.waiting.is_empty() && self.queries.len() < QUERIES_MAX && self.queries.last().is_none_or(has_quorum) {
            self.last_number += 1;
            let (number, readers) = (self.last_number, std::mem::take(&mut self.waiting));
            self.queries.push(Query { number, readers, heights: BTreeMap::new(), requested_at: now, sent_at: now });
            return Some(number);
        }
        let overdue = self.queries.iter_mut().find(|it| now >= it.sent_at + RESEND_MS)?;
        overdue.sent_at = now;
        Some(overdue.number)
    }

    /// Records a response. Only a node's first response counts: it already postdates the query, and has the lowest
    /// height.
    pub(super) fn on_response(&mut self, from: NodeId, number: u64, height: u64) {
        if let Some(query) = self.queries.iter_mut().find(|it| it.number == number) {
            query.heights.entry(from).or_insert(height);
        }
    }

    /// Completes the reads for which `tip` is recent enough, and rejects those that have timed out.
    pub(super) fn serve(&mut self, config: &ClusterConfig, tip: &Tip, now: u64) {
        self.queries.retain_mut(|query| {
            // A block that changes the validator set is decided, and so reported, by the old set. Once this node has
            // that block, the new set counts.
            let reached =
                query.heights.iter().filter(|(node, height)| config.is_validator(**node) && **height <= tip.height);
            let needed = config.quorum();
            planted!(ReadsAskFew => let needed = config.tolerance() + 1);
            let result = match tip.last().filter(|_| reached.count() >= needed) {
                Some(last) => Ok(last.index),
                None if now > query.requested_at + TIMEOUT_MS => Err(ConsensusError::NoQuorum),
                None => return true,
            };
            for reader in query.readers.drain(..) {
                reader(result.clone());
            }
            false
        });
    }
}
