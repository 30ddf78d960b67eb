//! Requests for tickets, and the decisions that come with them (ADR 55, ADR 70). Added in format level 5.

use mareedb_ipc::wire::stable::two_phase::Decision;
use mareedb_ipc::wire::{GroupId, Revision};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A node's request for a ticket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketRequest {
    /// A revision that the ticket must exceed.
    pub above: Revision,
    /// The sender's time. The ticket exceeds it too, unless a round is in flight.
    pub time: Revision,
    /// The partitions that will use the ticket, each with a clock that it has applied.
    pub clocks: BTreeMap<GroupId, Revision>,
}

/// A ticket, with the decisions for the partitions that requested it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The ticket.
    pub ticket: Revision,
    /// The partitions that have decisions above their clocks.
    pub deliveries: BTreeMap<GroupId, Delivery>,
}

/// The decisions between a partition's clock and a ticket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// As many of the first decisions as fit into the response, in the order of their revisions.
    pub decisions: Vec<Decision>,
    /// The revision of the last decision, even if that did not fit, or 0 if there is none.
    pub last: Revision,
}
