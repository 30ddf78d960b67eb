//! Collects appends and reads, checks each read individually, and derives the version order of each list.

use crate::{Call, MicroOp, Object, Operation, Outcome, Report, Response};
use std::collections::{HashMap, HashSet};

/// Index of a transaction among the operations.
pub(super) type Txn = usize;

/// An append to a list.
#[derive(Clone, Copy)]
pub(super) struct Append {
    pub(super) txn: Txn,
    /// Whether the same transaction appends to the list again afterwards.
    pub(super) more_follow: bool,
}

/// A read of a list, without the elements that the same transaction has appended.
pub(super) struct Read<'a> {
    pub(super) txn: Txn,
    pub(super) elements: &'a [u64],
    /// Whether the transaction also appends to the list.
    pub(super) updates: bool,
}

/// A list with all its appends and reads.
#[derive(Default)]
pub(super) struct List<'a> {
    pub(super) name: &'a str,
    pub(super) appends: HashMap<u64, Append>,
    pub(super) reads: Vec<Read<'a>>,
    /// The longest value read from the list, which defines its version order.
    pub(super) order: &'a [u64],
}

/// All lists, and the transactions that are known to have committed.
pub(super) struct Observed<'a> {
    pub(super) lists: Vec<List<'a>>,
    /// Whether each transaction definitely committed.
    pub(super) committed: Vec<bool>,
}

impl<'a> Observed<'a> {
    /// Collects appends and reads, and reports violations in individual reads. Returns `None` if an element was
    /// appended twice, because no order can be inferred then.
    pub(super) fn new(operations: &[&'a Operation], report: &mut Report) -> Option<Observed<'a>> {
        let mut names: HashMap<&'a str, usize> = HashMap::new();
        let mut lists: Vec<List<'a>> = Vec::new();
        for (txn, operation) in operations.iter().enumerate() {
            let Call::Lists(steps) = &operation.call else {
                continue;
            };
            for (at, step) in steps.iter().enumerate() {
                let (MicroOp::Append { key, .. } | MicroOp::Read { key }) = step;
                let list = *names.entry(key).or_insert_with(|| {
                    lists.push(List { name: key, ..List::default() });
                    lists.len() - 1
                });
                if let MicroOp::Append { element, .. } = step {
                    let more_follow = steps[at + 1..]
                        .iter()
                        .any(|later| matches!(later, MicroOp::Append { key: other, .. } if other == key));
                    let append = Append { txn, more_follow };
                    if lists[list].appends.insert(*element, append).is_some() {
                        let explanation = format!("clients appended {element} to '{key}' twice");
                        report.undecided(Object::Lists, explanation);
                        return None;
                    }
                }
            }
        }
        for (txn, operation) in operations.iter().enumerate() {
            collect(txn, operation, &names, &mut lists, report);
        }
        let mut committed: Vec<bool> =
            operations.iter().map(|operation| matches!(operation.outcome, Outcome::Ok(_))).collect();
        for list in &mut lists {
            derive_order(list, operations, report);
            for element in list.order {
                if let Some(append) = list.appends.get(element) {
                    committed[append.txn] |= matches!(operations[append.txn].outcome, Outcome::Unknown(_));
                }
            }
        }
        Some(Observed { lists, committed })
    }
}

/// Collects the reads of one transaction, reduced to the state of each list before the transaction.
fn collect<'a>(
    txn: Txn,
    operation: &'a Operation,
    names: &HashMap<&'a str, usize>,
    lists: &mut [List<'a>],
    report: &mut Report,
) {
    let (Call::Lists(steps), Outcome::Ok(Response::Lists { results, .. })) = (&operation.call, &operation.outcome)
    else {
        return;
    };
    let mut own: HashMap<&str, Vec<u64>> = HashMap::new();
    let mut before: HashMap<&str, &[u64]> = HashMap::new();
    for (step, result) in steps.iter().zip(results) {
        let key = match step {
            MicroOp::Append { key, element } => {
                own.entry(key).or_default().push(*element);
                continue;
            }
            MicroOp::Read { key } => key.as_str(),
        };
        let Some(elements) = result else { continue };
        let appended = own.get(key).map_or(&[][..], Vec::as_slice);
        let Some(earlier) = elements.strip_suffix(appended) else {
            let explanation = format!("the transaction appended {appended:?} to '{key}', then read {elements:?}");
            report.add_violation("internal", Object::Lists, explanation, &[operation]);
            continue;
        };
        match before.insert(key, earlier) {
            Some(first) if first != earlier => {
                let explanation = format!("within one transaction '{key}' was {first:?}, then {earlier:?}");
                report.add_violation("internal", Object::Lists, explanation, &[operation]);
            }
            Some(_) => {}
            None => {
                let updates =
                    steps.iter().any(|step| matches!(step, MicroOp::Append { key: other, .. } if other == key));
                lists[names[key]].reads.push(Read { txn, elements: earlier, updates });
            }
        }
    }
}

/// Checks the reads of one list against the longest read, which becomes the list's version order.
fn derive_order<'a>(list: &mut List<'a>, operations: &[&'a Operation], report: &mut Report) {
    let Some(longest) = list.reads.iter().max_by_key(|read| read.elements.len()) else {
        return;
    };
    let (reader, order) = (longest.txn, longest.elements);
    list.order = order;
    check_sources(list, order, reader, operations, report);
    let mut incompatible: HashSet<usize> = HashSet::new();
    let mut updates: HashMap<usize, Txn> = HashMap::new();
    for (at, read) in list.reads.iter().enumerate() {
        if !order.starts_with(read.elements) {
            incompatible.insert(at);
            let same = order.iter().zip(read.elements).take_while(|(a, b)| a == b).count();
            let explanation = format!(
                "after the first {same} elements of '{}' one read has {:?} and the other {:?}",
                list.name,
                read.elements.get(same),
                order.get(same)
            );
            let involved = [operations[read.txn], operations[reader]];
            report.add_violation("incompatible order", Object::Lists, explanation, &involved);
            check_sources(list, read.elements, read.txn, operations, report);
            continue;
        }
        check_intermediate(list, read, operations, report);
        if read.updates
            && let Some(other) = updates.insert(read.elements.len(), read.txn)
        {
            let explanation = format!(
                "both transactions read '{}' when it had {} elements, and both appended to it",
                list.name,
                read.elements.len()
            );
            let involved = [operations[other], operations[read.txn]];
            report.add_violation("lost update", Object::Lists, explanation, &involved);
        }
    }
    let mut at = 0;
    list.reads.retain(|_| {
        at += 1;
        !incompatible.contains(&(at - 1))
    });
}

/// Checks that each element of a read appears once and was appended by a transaction that did not fail.
fn check_sources(list: &List<'_>, elements: &[u64], reader: Txn, operations: &[&Operation], report: &mut Report) {
    let mut seen = HashSet::new();
    for element in elements {
        if !seen.insert(element) {
            let explanation = format!("{element} is in '{}' twice", list.name);
            report.add_violation("duplicate", Object::Lists, explanation, &[operations[reader]]);
        }
        match list.appends.get(element) {
            None => {
                let explanation = format!("{element} is in '{}' but was never appended", list.name);
                let involved = [operations[reader]];
                report.add_violation("element from nowhere", Object::Lists, explanation, &involved);
            }
            Some(append) if matches!(operations[append.txn].outcome, Outcome::Failed(_)) => {
                let explanation = format!("{element} is in '{}' although its append failed", list.name);
                let involved = [operations[reader], operations[append.txn]];
                report.add_violation("dirty read (G1a)", Object::Lists, explanation, &involved);
            }
            Some(_) => {}
        }
    }
}

/// Checks that a read does not end between two appends of one transaction.
fn check_intermediate(list: &List<'_>, read: &Read<'_>, operations: &[&Operation], report: &mut Report) {
    if let Some(last) = read.elements.last()
        && let Some(append) = list.appends.get(last)
        && append.more_follow
        && append.txn != read.txn
    {
        let explanation = format!(
            "a read of '{}' ends with {last}, but the transaction that appended it also appended further elements",
            list.name
        );
        let involved = [operations[read.txn], operations[append.txn]];
        report.add_violation("intermediate read (G1b)", Object::Lists, explanation, &involved);
    }
}
