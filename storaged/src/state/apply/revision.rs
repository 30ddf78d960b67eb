//! Chooses the revision of a command.
//!
//! Revisions normally follow the leader's clock. The partitions of a split cluster take them from tickets instead
//! (ADR 55).

use super::restore;
use crate::state::records::StateRecord;
use mareedb_config::bounds::TTL_MS_MAX;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Command, Op, Stamp};
use mareedb_ipc::wire::stable::ticket::{Ticket, ticket_after};
use mareedb_planted::planted;

/// The effect of a command on its group's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clocking {
    /// The command is applied at this revision.
    At(Revision),
    /// The command changes no key and has no ticket. It is applied without a revision of its own.
    Unchanged,
    /// The command must be proposed again with a ticket above this revision.
    NeedsTicket(Revision),
}

/// Returns the minimum revision that a command requires. A value that no cluster could have issued is capped, so that
/// revisions cannot be exhausted.
fn min_revision(state: &StateRecord, command: &Command, stamp: Stamp) -> Revision {
    let wanted = match command {
        _ if state.legacy().rejects_partition_commands() => 0,
        Command::Advance { to: Revision(0) } => {
            // REC-8: only a recovery of the meta group has a stamp.
            return Revision(state.clock.max(stamp.revision).0.saturating_add(Revision::from_unix_ms(1_000).0));
        }
        Command::Advance { to } => to.0,
        Command::WriteAfter { after, .. } => after.0.saturating_add(1),
        _ => 0,
    };
    Revision(wanted.min(stamp.revision.0.saturating_add(Revision::from_unix_ms(2 * TTL_MS_MAX).0)))
}

/// Returns the revision above which a partition continues, if the command completes its restore (WATCH-5).
fn after_restore(state: &StateRecord, command: &Command, stamp: Stamp) -> Option<Revision> {
    let (Command::Write { txn, .. } | Command::WriteBy { txn, .. } | Command::WriteAfter { txn, .. }) = command else {
        return None;
    };
    let [Op::Restore(step)] = &txn.success[..] else { return None };
    let is_last = step.is_last && state.extension.restore.is_some_and(|it| it.backup == step.backup && !it.is_complete);
    restore::old_revisions_end(step, stamp.revision.unix_ms()).filter(|_| is_last)
}

/// Returns whether a command carries a transaction.
pub(super) fn is_write(command: &Command) -> bool {
    matches!(
        command,
        Command::Write { .. } | Command::WriteBy { .. } | Command::WriteAfter { .. } | Command::Signed { .. }
    )
}

/// TXN-4: a part is applied once, and only after all earlier decisions for its partition.
fn finishing(clock: Revision, revision: Revision, after: Revision) -> Clocking {
    planted!(FinishSkipsDecision => let after = clock);
    planted!(FinishRepeated => return Clocking::At(revision));
    if revision <= clock {
        Clocking::Unchanged
    } else if clock < after {
        Clocking::NeedsTicket(after)
    } else {
        Clocking::At(revision)
    }
}

/// Decides how a command from the entry of `term` moves a group's `clock`, which is below the highest revision.
pub(super) fn clocking(
    state: &StateRecord,
    clock: Revision,
    (stamp, ticket, term): (Stamp, Option<Ticket>, u64),
    command: &Command,
) -> Clocking {
    match command {
        // The clock of the meta group is the ceiling of the tickets.
        Command::Round(_) if state.decides_transactions() => return Clocking::Unchanged,
        Command::Finish { decision, after } if state.uses_tickets() => {
            return finishing(clock, decision.revision, *after);
        }
        _ => {}
    }
    let minimum = min_revision(state, command, stamp);
    match ticket {
        // PART-6: the revision stays below the next ticket. A ticket from an earlier term may be lower than a revision
        // that another leader has closed since (PART-10).
        Some(ticket) => {
            let minimum = minimum.max(after_restore(state, command, stamp).unwrap_or_default());
            let revision = Revision(clock.max(ticket.revision).0.saturating_add(1)).max(minimum);
            // TXN-4: the clock must not pass a decision whose entry was not appended.
            let skips_decision = clock < ticket.after && state.uses_tickets();
            planted!(FinishSkipsDecision => let skips_decision = false);
            if ticket.term == term && !skips_decision && revision < ticket_after(ticket.revision) {
                Clocking::At(revision)
            } else {
                Clocking::NeedsTicket(revision)
            }
        }
        None if state.uses_tickets() => match command {
            // A recovery need not skip revisions, because the lost replicas took theirs from tickets.
            Command::Advance { to: Revision(0) } => Clocking::Unchanged,
            _ if is_write(command)
                || matches!(command, Command::Advance { .. } | Command::Hold(_) | Command::HoldSeries(_)) =>
            {
                Clocking::NeedsTicket(clock)
            }
            _ => Clocking::Unchanged,
        },
        // Advance no further than requested, or clocks that follow each other would never converge.
        None if matches!(command, Command::Advance { .. }) && !state.legacy().rejects_partition_commands() => {
            Clocking::At(minimum.max(clock))
        }
        // LIN-3: the revision exceeds all earlier ones, regardless of the leader's clock.
        None => Clocking::At(minimum.max(stamp.revision).max(clock.next())),
    }
}
