//! Tickets, from which the partitions of a split cluster take their revisions (ADR 55). Since level 5.

use crate::wire::Revision;

/// The format level from which the partitions of a split cluster use tickets and close their shared leases.
pub const TICKET_LEVEL: u32 = 5;

/// The distance between two consecutive tickets, which is the most revisions that a partition can take from one.
const STEP: u64 = 1 << 14;
/// The first byte of an encoded ticket. No command starts with it.
const TAG: u8 = 0x7f;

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
}

impl Ticket {
    /// The size of an encoded ticket: the tag, followed by the revision and the term, both little-endian.
    pub(super) const BYTES: usize = 17;

    pub(super) fn encode(self) -> impl Iterator<Item = u8> {
        [TAG].into_iter().chain(self.revision.0.to_le_bytes()).chain(self.term.to_le_bytes())
    }

    /// Splits the bytes that follow a stamp into the ticket, if there is one, and the command.
    pub(super) fn split(bytes: &[u8]) -> (Option<Ticket>, &[u8]) {
        let ticket = || {
            let (revision, rest) = bytes.strip_prefix(&[TAG])?.split_first_chunk()?;
            Some(Ticket {
                revision: Revision(u64::from_le_bytes(*revision)),
                term: u64::from_le_bytes(*rest.first_chunk()?),
            })
        };
        ticket().map_or((None, bytes), |ticket| (Some(ticket), &bytes[Ticket::BYTES..]))
    }
}
