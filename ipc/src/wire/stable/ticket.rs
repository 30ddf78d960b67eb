//! Tickets, from which the partitions of a split cluster take their revisions (ADR 55). Since level 5.

use crate::wire::Revision;

/// The format level from which the partitions of a split cluster use tickets and close their shared leases.
pub const TICKET_LEVEL: u32 = 5;

/// The distance between two consecutive tickets, which is the most revisions that a partition can take from one.
const STEP: u64 = 1 << 14;
/// The first byte of an encoded ticket. No command starts with it.
const TAG: u8 = 0x7f;
/// Replaces [`TAG`] in a ticket that names a decision.
const TAG_WITH_DECISION: u8 = 0x7e;

/// Returns the lowest ticket that is greater than `revision`.
pub fn ticket_after(revision: Revision) -> Revision {
    Revision((revision.0 | (STEP - 1)).saturating_add(1))
}

/// A leader's permission to create revisions. In a log entry, it stands between the stamp and the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The entry's revision must lie between this one and the next ticket.
    pub revision: Revision,
    /// The term in which the leader requested the ticket. It is valid only for entries of that term.
    pub term: u64,
    /// The revision of the last decision that the leader has received for its partition (ADR 70), or 0. The ticket is
    /// valid only once the clock has reached it.
    pub after: Revision,
}

impl Ticket {
    /// Returns the size of the encoded ticket: the tag, followed by the revision, the term and any decision, all
    /// little-endian.
    pub(super) fn bytes(self) -> usize {
        if self.after == Revision(0) { 17 } else { 25 }
    }

    pub(super) fn encode(self) -> impl Iterator<Item = u8> {
        let tag = if self.after == Revision(0) { TAG } else { TAG_WITH_DECISION };
        let fields = [self.revision.0, self.term, self.after.0].into_iter().flat_map(u64::to_le_bytes);
        [tag].into_iter().chain(fields).take(self.bytes())
    }

    /// Splits the bytes that follow a stamp into the ticket, if there is one, and the command.
    pub(super) fn split(bytes: &[u8]) -> (Option<Ticket>, &[u8]) {
        fn number(bytes: &[u8]) -> Option<(u64, &[u8])> {
            bytes.split_first_chunk().map(|(number, rest)| (u64::from_le_bytes(*number), rest))
        }
        let ticket = || {
            let (tag, rest) = bytes.split_first().filter(|(tag, _)| matches!(**tag, TAG | TAG_WITH_DECISION))?;
            let (revision, rest) = number(rest)?;
            let (term, rest) = number(rest)?;
            let (after, rest) = if *tag == TAG { (0, rest) } else { number(rest)? };
            Some((Some(Ticket { revision: Revision(revision), term, after: Revision(after) }), rest))
        };
        ticket().unwrap_or((None, bytes))
    }
}
