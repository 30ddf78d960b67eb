//! List-append checker: transactions that append to and read lists are strictly serializable (TXN-1).
//!
//! The checker uses Elle's method (Kingsbury and Alvaro, "Elle: inferring isolation anomalies from experimental
//! observations", 2020). Every element is appended once, so a read of a list reveals which transactions appended to it
//! and in which order. The dependencies between transactions can therefore be derived from the responses alone.
//!
//! A transaction follows the one that appended the element before its own (`ww`) and those whose elements it read
//! (`wr`). It precedes those whose elements it did not see (`rw`). It also follows those that were acknowledged before
//! it started, and those with lower revisions. A dependency cycle is a violation, and is named after the kinds of its
//! edges. A get or a range of lists counts as a transaction that only reads, so the cycles span all three (LIN-5).
//!
//! | Anomaly | Meaning |
//! |---|---|
//! | G0 | writes interleave: only `ww` |
//! | G1a, dirty read | a read returns an element that a failed transaction appended |
//! | G1b | a read returns the state between two appends of one transaction |
//! | G1c | circular information flow: `ww` and `wr` |
//! | G-single | one `rw`: a transaction missed another that it depends on (read skew, lost append) |
//! | G2 | two or more `rw` (write skew) |
//! | lost update | two transactions read the same version of a list and both appended to it |
//! | incompatible order | neither of two reads of a list is a prefix of the other |
//! | duplicate | an element appears twice in a list, although it was appended once |
//! | element from nowhere | a list contains an element that no transaction appended |
//! | internal | the reads of one transaction contradict each other or its own appends |
//!
//! The suffix `-process` means that the cycle relies on the order of one client's transactions. The suffix `-realtime`
//! means that it relies on the order of non-overlapping transactions of different clients. The suffix `-revision`
//! means that it relies on the order of their revisions. A transaction with an unknown outcome counts as committed once
//! a read returns one of its elements.

mod cycles;
mod graph;
mod reads;

use crate::{History, Object, Report};

/// The name of this checker.
pub const NAME: &str = "lists";

/// Checks all list transactions of a history.
pub fn check(history: &History) -> Report {
    let mut report = Report::new(NAME);
    let operations = history.by_object().remove(&Object::Lists).unwrap_or_default();
    report.operations = operations.len() as u64;
    let Some(observed) = reads::Observed::new(&operations, &mut report) else {
        return report;
    };
    report.objects = observed.lists.len() as u64;
    let graph = graph::Graph::new(&operations, &observed);
    cycles::find(&graph, &operations, &observed, &mut report);
    report
}
