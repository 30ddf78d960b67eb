//! Buffers messages that cannot be processed yet: those for a later height or round, and proposals whose block time is
//! ahead of this node's clock.
//!
//! BFT-14: each sender has a bounded queue, and can evict only its own oldest messages.

use crate::bft_types::messages::Message;
use mareedb_ipc::wire::NodeId;
use mareedb_planted::planted;
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of buffered messages per sender.
pub(super) const MESSAGES_MAX: usize = 32;
/// Maximum number of buffered proposals per sender.
const PROPOSALS_MAX: usize = 3;

#[derive(Default)]
pub(super) struct FutureMessages(BTreeMap<NodeId, VecDeque<Message>>);

impl FutureMessages {
    pub(super) fn push(&mut self, from: NodeId, message: Message) {
        let queue = self.0.entry(from).or_default();
        if queue.contains(&message) {
            return;
        }
        queue.push_back(message);
        planted!(FloodKept => return);
        let is_proposal = |message: &Message| matches!(message, Message::Proposal(..));
        if queue.iter().filter(|it| is_proposal(it)).count() > PROPOSALS_MAX
            && let Some(oldest) = queue.iter().position(is_proposal)
        {
            queue.remove(oldest);
        }
        if queue.len() > MESSAGES_MAX {
            queue.pop_front();
        }
    }

    /// Removes and returns the messages up to and including `height`, proposals first.
    pub(super) fn take(&mut self, height: u64) -> Vec<(NodeId, Message)> {
        let mut due = Vec::new();
        for (from, queue) in &mut self.0 {
            let (now, later): (VecDeque<_>, _) =
                std::mem::take(queue).into_iter().partition(|it| it.height() <= Some(height));
            due.extend(now.into_iter().map(|message| (*from, message)));
            *queue = later;
        }
        due.sort_by_key(|(_, message)| !matches!(message, Message::Proposal(..)));
        due
    }

    /// Returns whether a message for `height` is buffered.
    pub(super) fn has(&self, height: u64) -> bool {
        self.0.values().flatten().any(|message| message.height() == Some(height))
    }

    /// Returns the length of the longest sender queue.
    pub(super) fn longest(&self) -> usize {
        self.0.values().map(VecDeque::len).max().unwrap_or(0)
    }
}
