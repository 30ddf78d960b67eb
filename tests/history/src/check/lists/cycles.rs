//! Finds dependency cycles. Tarjan's algorithm yields the strongly connected components, and each component is searched
//! for a short cycle of the simplest kind.

use super::graph::{Edge, Graph, Kind};
use super::reads::{Observed, Txn};
use crate::report::KEPT_MAX;
use crate::{Object, Operation, Report};
use std::collections::{HashMap, VecDeque};

/// Maximum number of edges to follow when searching a component for a cycle with a single `rw` edge. Beyond this limit,
/// the reported cycle may not be the simplest.
const STEPS_MAX: usize = 20_000_000;

const WW: u8 = Kind::Ww as u8;
const WR: u8 = Kind::Wr as u8;
const RW: u8 = Kind::Rw as u8;
const PROCESS: u8 = Kind::Process as u8;
const REALTIME: u8 = Kind::Realtime as u8;

/// Masks of the time-based edges that a cycle may use, from none to all. A cycle without them is simpler.
const TIME_MASKS: [u8; 4] = [0, PROCESS, PROCESS | REALTIME, PROCESS | REALTIME | Kind::Revision as u8];

/// The transactions of a cycle, each with its edge to the next. The last edge leads back to the first transaction.
type Cycle = Vec<(Txn, Edge)>;

/// Reports one cycle for each strongly connected component.
pub(super) fn find(graph: &Graph, operations: &[&Operation], observed: &Observed<'_>, report: &mut Report) {
    let everything: Vec<Txn> = (0..graph.len()).collect();
    let all = WW | WR | RW | TIME_MASKS[3];
    let components = components(graph, &everything, all, |_| true);
    for (count, component) in components.into_iter().enumerate() {
        if count >= KEPT_MAX {
            // The report is full, so further cycles are only counted.
            report.add_violation("cycle", Object::Lists, String::new(), &[]);
            continue;
        }
        if let Some(cycle) = simplest_cycle(graph, &component) {
            report_cycle(&cycle, operations, observed, report);
        }
    }
}

/// Returns a cycle of the simplest kind in the component.
fn simplest_cycle(graph: &Graph, component: &[Txn]) -> Option<Cycle> {
    let member: HashMap<Txn, ()> = component.iter().map(|txn| (*txn, ())).collect();
    let inside = |txn: Txn| member.contains_key(&txn);
    let mut steps = 0;
    for time in TIME_MASKS {
        for mask in [WW | time, WW | WR | time] {
            if let Some(cycle) = any_cycle(graph, component, mask, inside) {
                return Some(cycle);
            }
        }
        if let Some(cycle) = cycle_with_one_rw(graph, component, WW | WR | time, inside, &mut steps) {
            return Some(cycle);
        }
        if let Some(cycle) = any_cycle(graph, component, WW | WR | RW | time, inside) {
            return Some(cycle);
        }
    }
    None
}

/// Returns a short cycle that uses only the dependencies in `mask`, if one exists.
fn any_cycle(graph: &Graph, within: &[Txn], mask: u8, inside: impl Fn(Txn) -> bool) -> Option<Cycle> {
    let component = components(graph, within, mask, &inside).into_iter().next()?;
    let member: HashMap<Txn, ()> = component.iter().map(|txn| (*txn, ())).collect();
    // Search from 16 evenly spaced transactions. Finding the shortest cycle would require a search from every
    // transaction.
    let stride = component.len().div_ceil(16);
    component
        .iter()
        .step_by(stride)
        .filter_map(|start| {
            let inside = |txn: Txn| member.contains_key(&txn);
            shortest_path(graph, *start, *start, mask, inside, &mut 0)
        })
        .min_by_key(Vec::len)
}

/// Returns a cycle with exactly one `rw` edge whose other edges are in `mask`.
fn cycle_with_one_rw(
    graph: &Graph,
    component: &[Txn],
    mask: u8,
    inside: impl Fn(Txn) -> bool,
    steps: &mut usize,
) -> Option<Cycle> {
    for from in component {
        for edge in graph.from(*from) {
            if edge.kind != Kind::Rw || !inside(edge.to) {
                continue;
            }
            if *steps >= STEPS_MAX {
                return None;
            }
            if let Some(mut back) = shortest_path(graph, edge.to, *from, mask, &inside, steps) {
                back.insert(0, (*from, *edge));
                return Some(back);
            }
        }
    }
    None
}

/// Returns a shortest path of at least one edge between two transactions.
fn shortest_path(
    graph: &Graph,
    from: Txn,
    to: Txn,
    mask: u8,
    inside: impl Fn(Txn) -> bool,
    steps: &mut usize,
) -> Option<Cycle> {
    let mut predecessors: HashMap<Txn, (Txn, Edge)> = HashMap::new();
    let mut queue = VecDeque::from([from]);
    while let Some(txn) = queue.pop_front() {
        for edge in graph.from(txn) {
            *steps += 1;
            if edge.kind as u8 & mask == 0 || !inside(edge.to) || predecessors.contains_key(&edge.to) {
                continue;
            }
            predecessors.insert(edge.to, (txn, *edge));
            if edge.to == to {
                let mut path = Vec::new();
                let mut at = to;
                loop {
                    let (before, edge) = predecessors[&at];
                    path.push((before, edge));
                    at = before;
                    if at == from {
                        break;
                    }
                }
                path.reverse();
                return Some(path);
            }
            queue.push_back(edge.to);
        }
    }
    None
}

/// Returns the strongly connected components with more than one member, using an iterative version of Tarjan's
/// algorithm.
fn components(graph: &Graph, within: &[Txn], mask: u8, inside: impl Fn(Txn) -> bool) -> Vec<Vec<Txn>> {
    const UNSEEN: usize = usize::MAX;
    #[derive(Clone, Copy)]
    struct Mark {
        index: usize,
        low: usize,
        on_stack: bool,
    }
    let mut marks: HashMap<Txn, Mark> = HashMap::with_capacity(within.len());
    let mark = |marks: &HashMap<Txn, Mark>, txn: Txn| marks.get(&txn).map_or(UNSEEN, |m| m.index);
    let mut count = 0;
    let mut stack: Vec<Txn> = Vec::new();
    let mut found = Vec::new();
    for root in within {
        if mark(&marks, *root) != UNSEEN {
            continue;
        }
        let mut work: Vec<(Txn, usize)> = vec![(*root, 0)];
        while let Some((txn, next)) = work.last_mut() {
            let txn = *txn;
            if *next == 0 && mark(&marks, txn) == UNSEEN {
                let new = Mark { index: count, low: count, on_stack: true };
                marks.insert(txn, new);
                count += 1;
                stack.push(txn);
            }
            let edges = graph.from(txn);
            if let Some(edge) = edges.get(*next) {
                *next += 1;
                if edge.kind as u8 & mask == 0 || !inside(edge.to) {
                    continue;
                }
                match marks.get(&edge.to).copied() {
                    None => work.push((edge.to, 0)),
                    Some(other) if other.on_stack => {
                        if let Some(own) = marks.get_mut(&txn) {
                            own.low = own.low.min(other.index);
                        }
                    }
                    Some(_) => {}
                }
                continue;
            }
            work.pop();
            let own = marks[&txn];
            if let Some((parent, _)) = work.last()
                && let Some(parent) = marks.get_mut(parent)
            {
                parent.low = parent.low.min(own.low);
            }
            if own.low == own.index {
                let mut component = Vec::new();
                while let Some(member) = stack.pop() {
                    if let Some(mark) = marks.get_mut(&member) {
                        mark.on_stack = false;
                    }
                    component.push(member);
                    if member == txn {
                        break;
                    }
                }
                if component.len() > 1 {
                    component.sort_unstable();
                    found.push(component);
                }
            }
        }
    }
    found
}

fn anomaly_name(cycle: &[(Txn, Edge)]) -> String {
    let count = |kind| cycle.iter().filter(|(_, edge)| edge.kind == kind).count();
    let base = match (count(Kind::Rw), count(Kind::Wr)) {
        (0, 0) => "G0",
        (0, _) => "G1c",
        (1, _) => "G-single",
        _ => "G2",
    };
    let suffix = match (count(Kind::Revision), count(Kind::Realtime), count(Kind::Process)) {
        (0, 0, 0) => "",
        (0, 0, _) => "-process",
        (0, _, _) => "-realtime",
        _ => "-revision",
    };
    format!("{base}{suffix}")
}

fn report_cycle(cycle: &[(Txn, Edge)], operations: &[&Operation], observed: &Observed<'_>, report: &mut Report) {
    let mut clauses = Vec::new();
    for (at, (_, edge)) in cycle.iter().enumerate() {
        let (from, to) = (at + 1, (at + 1) % cycle.len() + 1);
        let list = observed.lists.get(edge.list).map_or("", |list| list.name);
        let element = edge.element;
        clauses.push(match edge.kind {
            Kind::Ww => format!("T{to} appended {element} to '{list}' after T{from} had appended to it (ww)"),
            Kind::Wr => format!("T{to} read {element} in '{list}', which T{from} appended (wr)"),
            Kind::Rw => {
                format!("T{from} read '{list}' without {element}, which T{to} appended (rw)")
            }
            Kind::Process => {
                format!("the same client sent T{to} after T{from} (process)")
            }
            Kind::Realtime => format!("T{to} started after T{from} was acknowledged (realtime)"),
            Kind::Revision => format!("the revision of T{to} orders it after T{from} (revision)"),
        });
    }
    let explanation = format!("T1 would precede itself: {}", clauses.join("; "));
    let involved: Vec<&Operation> = cycle.iter().map(|(txn, _)| operations[*txn]).collect();
    report.add_violation(anomaly_name(cycle), Object::Lists, explanation, &involved);
}
