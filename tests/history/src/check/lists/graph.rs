//! The graph of dependencies between transactions.

use super::reads::{List, Observed, Txn};
use crate::{Operation, Outcome, Response};
use std::collections::{BTreeMap, HashMap};

/// The kind of dependency that orders two transactions. The discriminants are bits of a mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// The later transaction appended to a list after the earlier one did.
    Ww = 1,
    /// The later transaction read an element that the earlier one appended.
    Wr = 2,
    /// The later transaction appended an element that the earlier one did not see.
    Rw = 4,
    /// The same client sent both transactions, in this order.
    Process = 8,
    /// The later transaction started after the earlier one was acknowledged.
    Realtime = 16,
    /// The later transaction has a higher revision, or only reads at the earlier one's.
    Revision = 32,
}

/// A dependency of one transaction on another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Edge {
    pub(super) to: Txn,
    pub(super) kind: Kind,
    /// The list that implies the dependency. `element` is the element that the later transaction appended, or the last
    /// one that it read. Both are unused for [`Kind::Process`] and the kinds after it.
    pub(super) list: usize,
    pub(super) element: u64,
}

/// All dependencies, grouped by the earlier transaction.
pub(super) struct Graph {
    edges: Vec<Edge>,
    /// The index of each transaction's first edge, followed by the total number of edges.
    offsets: Vec<usize>,
}

impl Graph {
    pub(super) fn new(operations: &[&Operation], observed: &Observed<'_>) -> Graph {
        let mut pairs: Vec<(Txn, Edge)> = Vec::new();
        for (index, list) in observed.lists.iter().enumerate() {
            add_list(index, list, observed, &mut pairs);
        }
        add_process_order(operations, observed, &mut pairs);
        add_real_time_order(operations, observed, &mut pairs);
        add_revision_order(operations, &mut pairs);
        pairs.retain(|(from, edge)| *from != edge.to);
        pairs.sort_by_key(|(from, edge)| (*from, edge.kind, edge.to));
        let mut offsets = vec![0; operations.len() + 1];
        for (from, _) in &pairs {
            offsets[from + 1] += 1;
        }
        for index in 1..offsets.len() {
            offsets[index] += offsets[index - 1];
        }
        Graph { edges: pairs.into_iter().map(|(_, edge)| edge).collect(), offsets }
    }

    /// Returns the edges from `txn` to later transactions.
    pub(super) fn from(&self, txn: Txn) -> &[Edge] {
        &self.edges[self.offsets[txn]..self.offsets[txn + 1]]
    }

    /// Returns the number of transactions.
    pub(super) fn len(&self) -> usize {
        self.offsets.len() - 1
    }
}

/// Adds the dependencies that one list implies.
fn add_list(index: usize, list: &List<'_>, observed: &Observed<'_>, pairs: &mut Vec<(Txn, Edge)>) {
    let edge = |to, kind, element| Edge { to, kind, list: index, element };
    let writer =
        |element: &u64| list.appends.get(element).map(|append| append.txn).filter(|txn| observed.committed[*txn]);
    // Committed appends that no read observed are ordered after all observed appends.
    let mut unseen: Vec<(Txn, u64)> = list
        .appends
        .iter()
        .filter(|(_, append)| observed.committed[append.txn])
        .map(|(element, append)| (append.txn, *element))
        .collect();
    let seen: std::collections::HashSet<&u64> = list.order.iter().collect();
    unseen.retain(|(_, element)| !seen.contains(element));
    unseen.sort_unstable();
    for pair in list.order.windows(2) {
        if let (Some(from), Some(to)) = (writer(&pair[0]), writer(&pair[1])) {
            pairs.push((from, edge(to, Kind::Ww, pair[1])));
        }
    }
    if let Some(from) = list.order.last().and_then(writer) {
        for (to, element) in &unseen {
            pairs.push((from, edge(*to, Kind::Ww, *element)));
        }
    }
    for read in &list.reads {
        if let Some(last) = read.elements.last()
            && let Some(from) = writer(last)
        {
            pairs.push((from, edge(read.txn, Kind::Wr, *last)));
        }
        match list.order.get(read.elements.len()) {
            Some(next) => {
                if let Some(to) = writer(next) {
                    pairs.push((read.txn, edge(to, Kind::Rw, *next)));
                }
            }
            None => {
                for (to, element) in &unseen {
                    pairs.push((read.txn, edge(*to, Kind::Rw, *element)));
                }
            }
        }
    }
}

fn time_edge(to: Txn, kind: Kind) -> Edge {
    Edge { to, kind, list: 0, element: 0 }
}

/// Adds the order of each client's transactions. A transaction with an unknown outcome can take effect after its
/// successors.
fn add_process_order(operations: &[&Operation], observed: &Observed<'_>, pairs: &mut Vec<(Txn, Edge)>) {
    let mut last: HashMap<u64, Txn> = HashMap::new();
    for (txn, operation) in operations.iter().enumerate() {
        if !observed.committed[txn] {
            continue;
        }
        if let Some(from) = last.get(&operation.process) {
            pairs.push((*from, time_edge(txn, Kind::Process)));
        }
        if matches!(operation.outcome, Outcome::Ok(_)) {
            last.insert(operation.process, txn);
        }
    }
}

/// Adds the real-time order: a transaction follows those that were acknowledged before it started. Transitive edges are
/// omitted.
fn add_real_time_order(operations: &[&Operation], observed: &Observed<'_>, pairs: &mut Vec<(Txn, Edge)>) {
    let mut by_end: Vec<(u64, Txn)> = operations
        .iter()
        .enumerate()
        .filter(|(txn, _)| observed.committed[*txn])
        .filter_map(|(txn, operation)| Some((operation.done_ns()?, txn)))
        .collect();
    by_end.sort_unstable();
    let mut by_end = by_end.into_iter().peekable();
    // The most recently acknowledged transactions, sorted by end time. They all overlap each other.
    let mut frontier: BTreeMap<(u64, Txn), ()> = BTreeMap::new();
    for (txn, operation) in operations.iter().enumerate() {
        if !observed.committed[txn] {
            continue;
        }
        while let Some((end, ended)) = by_end.next_if(|(end, _)| *end < operation.start_ns) {
            let start = operations[ended].start_ns;
            frontier = frontier.split_off(&(start, 0));
            frontier.insert((end, ended), ());
        }
        for (_, from) in frontier.keys() {
            pairs.push((*from, time_edge(txn, Kind::Realtime)));
        }
    }
}

/// Adds the order that the revisions in the responses claim. Writes to different partitions may share one, and a get
/// has none. Transitive edges are omitted.
fn add_revision_order(operations: &[&Operation], pairs: &mut Vec<(Txn, Edge)>) {
    let mut places: BTreeMap<(u64, bool), Vec<Txn>> = BTreeMap::new();
    for (txn, operation) in operations.iter().enumerate() {
        if let Outcome::Ok(Response::Lists { revision: Some(revision), .. }) = operation.outcome {
            places.entry((revision, operation.call.is_read())).or_default().push(txn);
        }
    }
    for (earlier, later) in places.values().zip(places.values().skip(1)) {
        pairs.extend(earlier.iter().flat_map(|from| later.iter().map(|to| (*from, time_edge(*to, Kind::Revision)))));
    }
}
