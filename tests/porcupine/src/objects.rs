//! Splits a history into objects. It is linearizable if and only if the operations on each object are.

use crate::operation::{Call, Consistency, MicroOp, Object, Operation, Outcome};
use std::collections::{BTreeMap, HashMap};

/// Returns the operations on each object, by its kind and name.
pub fn split(history: &[Operation]) -> BTreeMap<(&'static str, &str), Vec<&Operation>> {
    let included: Vec<&Operation> = history.iter().filter(|operation| is_included(operation)).collect();
    let mut groups = Groups::default();
    for operation in &included {
        groups.join(lists(&operation.call));
    }
    let mut objects: BTreeMap<_, Vec<&Operation>> = BTreeMap::new();
    for operation in included {
        let object = match operation.call.object() {
            Object::Register(name) => ("register", name),
            Object::Set(name) => ("set", name),
            Object::Counter(name) => ("counter", name),
            Object::Bank(name) => ("bank", name),
            Object::Lists => ("lists", groups.first(lists(&operation.call).next().unwrap_or_default())),
        };
        objects.entry(object).or_default().push(operation);
    }
    objects
}

/// Returns false for failed operations, reads without a response, and reads that may be stale. If a failed write took
/// effect, no remaining operation explains that effect.
fn is_included(operation: &Operation) -> bool {
    match (&operation.call, &operation.outcome) {
        (_, Outcome::Failed(_)) => false,
        (call, Outcome::Unknown(_)) => !call.is_read(),
        (
            Call::Get { consistency, .. }
            | Call::SetRead { consistency, .. }
            | Call::CounterRead { consistency, .. }
            | Call::BankRead { consistency, .. },
            Outcome::Ok(_),
        ) => *consistency == Consistency::Linearizable,
        (_, Outcome::Ok(_)) => true,
    }
}

/// Returns the names of the lists that a call uses.
fn lists(call: &Call) -> impl Iterator<Item = &str> {
    let steps = if let Call::Lists(steps) = call { &steps[..] } else { &[] };
    steps.iter().map(|(MicroOp::Append { key, .. } | MicroOp::Read { key })| key.as_str())
}

/// Lists that transactions connect form one object. Each list points to one with a smaller name in its group.
#[derive(Default)]
struct Groups<'a>(HashMap<&'a str, &'a str>);

impl<'a> Groups<'a> {
    /// Returns the smallest name in the group of a list.
    fn first(&self, mut list: &'a str) -> &'a str {
        while let Some(smaller) = self.0.get(list) {
            list = smaller;
        }
        list
    }

    fn join(&mut self, lists: impl Iterator<Item = &'a str>) {
        let mut firsts: Vec<&str> = lists.map(|list| self.first(list)).collect();
        firsts.sort_unstable();
        firsts.dedup();
        self.0.extend(firsts.iter().skip(1).map(|other| (*other, firsts[0])));
    }
}
