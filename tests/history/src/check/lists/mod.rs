//! Append lists: transactions that append to lists and read them are strictly serializable (TXN-1).
//!
//! The method is Elle's (Kingsbury and Alvaro, "Elle: inferring isolation anomalies from experimental observations", 2020). Since every element is
//! appended once, a list that was read shows which transactions have appended to it and in which order, so that the dependencies between transactions
//! follow from the clients' answers alone. A transaction comes after the one that appended the element before its own (`ww`), after those whose elements
//! it read (`wr`), and before those whose elements it did not see yet (`rw`); and after those that were acknowledged before it began. A cycle of
//! dependencies is a violation, named after its kinds of dependencies:
//!
//! | name | what it is |
//! |---|---|
//! | G0 | writes interleave: only `ww` |
//! | G1a, dirty read | a read has what a failed transaction appended |
//! | G1b | a read shows the state between two appends of one transaction |
//! | G1c | circular information flow: `ww` and `wr` |
//! | G-single | one `rw`: a transaction missed one that its other reads or appends depend on (read skew, lost append) |
//! | G2 | two or more `rw` (write skew) |
//! | lost update | two transactions read the same version of a list and both appended to it |
//! | incompatible order | two reads of a list, neither of which is a prefix of the other |
//! | duplicate | an element is in a list twice, though it was appended once |
//! | element from nowhere | no transaction appended it |
//! | internal | the reads of one transaction contradict each other or its own appends |
//!
//! `-process` after a name: the cycle needs the order of one client's transactions; `-realtime`: it needs the order of
//! transactions of different clients that did not overlap. A transaction of unknown outcome counts once a read shows an element of it.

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
