//! Tickets and decisions for the unit tests.

use super::{Shared, Tickets};
use crate::messages::ticket::{Delivery, Grant};
use crate::replica::rounds::{OVERLAP, Rounds};
use futures::FutureExt;
use mareedb_ipc::wire::stable::command::Command;
use mareedb_ipc::wire::stable::ticket::ticket_after;
use mareedb_ipc::wire::stable::two_phase::{Decision, TxnId};
use mareedb_ipc::wire::{RandomId, Revision};
use std::sync::Arc;

/// Returns a source that issues the lowest ticket that each request allows.
pub(super) fn lowest_tickets() -> Tickets {
    let shared = Arc::new(Shared::default());
    let requester = shared.clone();
    let round = move || {
        let ticket = ticket_after(requester.next_request().above);
        std::future::ready(Ok(Arc::new(Grant { ticket, ..Grant::default() }))).boxed()
    };
    Tickets { shared, rounds: Rounds::with_overlap(round, || OVERLAP) }
}

pub(super) fn decision(revision: u64) -> Decision {
    let id = TxnId(RandomId(revision.into()));
    Decision { revision: Revision(revision), id, succeeded: true, writers: Vec::new(), result: None }
}

pub(super) fn delivery(revisions: &[u64]) -> Delivery {
    let last = Revision(revisions.last().copied().unwrap_or_default());
    Delivery { decisions: revisions.iter().copied().map(decision).collect(), last }
}

/// Returns the predecessor and the revision of each `Finish`.
pub(super) fn links(commands: &[Command]) -> Vec<(u64, u64)> {
    let link = |command: &Command| match command {
        Command::Finish { decision, after } => (after.0, decision.revision.0),
        other => panic!("{other:?}"),
    };
    commands.iter().map(link).collect()
}
