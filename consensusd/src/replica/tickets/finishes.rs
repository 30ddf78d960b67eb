//! Turns the decisions that a partition's leader receives into `Finish` commands, and proposes each only once while all
//! goes well (ADR 70).

use crate::messages::ticket::Delivery;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Command;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Finishes {
    /// The highest ticket so far. Its delivery has every decision of a lower one that is not applied yet.
    ticket: Revision,
    delivery: Delivery,
    /// The last decision that is in the log, or on its way there.
    proposed: Revision,
}

impl Finishes {
    pub(super) fn receive(&mut self, ticket: Revision, delivery: Delivery) {
        if ticket >= self.ticket {
            (self.ticket, self.delivery) = (ticket, delivery);
        }
    }

    /// Returns the revision that the clock must reach before any ticket is used, or 0 if the meta leader knows that the
    /// partition has applied all of its decisions.
    pub(super) fn last(&self) -> Revision {
        self.delivery.last
    }

    /// Returns the transactions whose decisions came with the highest ticket.
    pub(super) fn decided(&self) -> BTreeSet<TxnId> {
        self.delivery.decisions.iter().map(|decision| decision.id).collect()
    }

    /// Returns the commands that have to precede the next batch, and the last revision that has then been proposed. Each
    /// names its predecessor, so that none is applied after another has failed to reach the log.
    pub(super) fn propose(&mut self, clock: Revision) -> (Vec<Command>, Revision) {
        let (mut commands, mut after) = (Vec::new(), Revision(0));
        for decision in &self.delivery.decisions {
            if decision.revision > clock.max(self.proposed) {
                commands.push(Command::Finish { decision: Box::new(decision.clone()), after });
                self.proposed = decision.revision;
            }
            after = decision.revision;
        }
        (commands, self.proposed)
    }

    /// Records that the commands up to `last` have their outcomes or were abandoned. If the clock has not reached them,
    /// they are proposed again.
    pub(super) fn completed(&mut self, last: Revision, clock: Revision) {
        if clock < last {
            self.proposed = Revision(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{delivery, links};
    use super::*;

    #[test]
    fn a_decision_is_proposed_again_only_after_a_failure() {
        let mut finishes = Finishes::default();
        finishes.receive(Revision(10), delivery(&[3, 4, 5]));
        assert_eq!(links(&finishes.propose(Revision(3)).0), [(3, 4), (4, 5)]);
        finishes.receive(Revision(20), delivery(&[4, 5, 15]));
        assert_eq!(links(&finishes.propose(Revision(3)).0), [(5, 15)]);
        finishes.completed(Revision(5), Revision(5));
        assert_eq!(links(&finishes.propose(Revision(5)).0), []);
        finishes.completed(Revision(15), Revision(5));
        assert_eq!(links(&finishes.propose(Revision(5)).0), [(5, 15)]);
    }

    #[test]
    fn a_late_ticket_does_not_hide_the_decisions_of_a_higher_one() {
        let mut finishes = Finishes::default();
        finishes.receive(Revision(20), delivery(&[15]));
        finishes.receive(Revision(10), delivery(&[]));
        assert_eq!(finishes.last(), Revision(15));
        finishes.receive(Revision(30), delivery(&[]));
        assert_eq!(finishes.last(), Revision(0));
    }
}
