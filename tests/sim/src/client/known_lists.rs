//! What all clients together know about the lists to which their transactions append.
//!
//! Each response is checked when it arrives: transactions must take effect entirely, at one revision, and in the order
//! of their revisions (TXN-1), and no read may miss what any client has already seen (LIN-1).

use crate::checks::Violation;
use std::collections::BTreeMap;

#[derive(Default)]
struct List {
    /// The longest state that is known.
    elements: Vec<u64>,
    /// For each length, the highest revision at which the list is known to have had it.
    seen_at: BTreeMap<usize, u64>,
}

/// A transaction that appends its own number to several lists.
struct Append {
    /// Each list, and its length before the append.
    lists: Vec<(String, usize)>,
    /// The revision, once the transaction is known to have committed.
    revision: Option<u64>,
}

/// One state of a list that a response has shown.
pub(super) struct Seen<'a> {
    pub key: &'a str,
    pub elements: &'a [u64],
    /// The revision of the last element.
    pub mod_revision: u64,
    /// The revision at which the list had this state, if the response has one.
    pub at: Option<u64>,
    /// The known length of the list when the request started.
    pub length_before: usize,
}

#[derive(Default)]
pub(super) struct KnownLists {
    lists: BTreeMap<String, List>,
    appends: BTreeMap<u64, Append>,
}

fn violation(id: &'static str, message: String) -> Result<(), Violation> {
    Err(Violation { id, message })
}

impl KnownLists {
    pub(super) fn keys(&self) -> Vec<String> {
        self.lists.keys().cloned().collect()
    }

    pub(super) fn elements(&self, key: &str) -> &[u64] {
        self.lists.get(key).map(|list| list.elements.as_slice()).unwrap_or_default()
    }

    /// Returns the number of appends that have been started.
    pub(super) fn appends(&self) -> u64 {
        self.appends.len() as u64
    }

    /// Registers a transaction that appends to the known state of these lists, and returns its element.
    pub(super) fn start_append(&mut self, keys: &[String]) -> u64 {
        let length = |key: &String| (key.clone(), self.lists.entry(key.clone()).or_default().elements.len());
        let lists = keys.iter().map(length).collect();
        let element = self.appends() + 1;
        self.appends.insert(element, Append { lists, revision: None });
        element
    }

    /// Records that an append has committed at a revision, and therefore is in all of its lists.
    pub(super) fn on_committed(&mut self, element: u64, revision: u64) -> Result<(), Violation> {
        let Some(append) = self.appends.get_mut(&element) else {
            return violation("TXN-1", format!("no transaction has appended {element}"));
        };
        let known = *append.revision.get_or_insert(revision);
        if known != revision {
            return violation("TXN-1", format!("{element} was appended both at revision {known} and at {revision}"));
        }
        for (key, position) in append.lists.clone() {
            let elements = &mut self.lists.entry(key.clone()).or_default().elements;
            if elements.len() == position {
                elements.push(element);
            }
            if elements[position] != element {
                let other = elements[position];
                return violation("TXN-1", format!("both {other} and {element} were appended to {key} at {position}"));
            }
            self.check_order(&key)?;
        }
        Ok(())
    }

    pub(super) fn on_seen(&mut self, seen: &Seen<'_>) -> Result<(), Violation> {
        let Seen { key, elements, mod_revision, at, length_before } = *seen;
        if let Some(last) = elements.last() {
            self.on_committed(*last, mod_revision)?;
        }
        let list = self.lists.entry(key.to_owned()).or_default();
        if !list.elements.starts_with(elements) {
            return violation("TXN-1", format!("{key} was read as {elements:?}, but is {:?}", list.elements));
        }
        if elements.len() < length_before {
            let missing = list.elements[elements.len()];
            return violation("LIN-1", format!("a read of {key} misses {missing}, which was known before it started"));
        }
        if let Some(at) = at {
            if mod_revision > at {
                return violation("TXN-1", format!("a read of {key} at {at} returned the revision {mod_revision}"));
            }
            let highest = list.seen_at.entry(elements.len()).or_default();
            *highest = at.max(*highest);
        }
        self.check_order(key)
    }

    /// Checks that each element was appended after all revisions at which the list was seen without it.
    fn check_order(&self, key: &str) -> Result<(), Violation> {
        let (list, mut previous) = (&self.lists[key], 0);
        for (position, element) in list.elements.iter().enumerate() {
            let revision = self.appends[element].revision.expect("a known element has committed");
            let without = list.seen_at.get(&position).copied().unwrap_or(0).max(previous);
            if revision <= without {
                let message = format!("{element} was appended at revision {revision}, but {key} lacks it at {without}");
                return violation("TXN-1", message);
            }
            previous = revision;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends to `a` and `b` with an unknown outcome, and reads the element in `a` at revision 10.
    fn partly_seen() -> (KnownLists, u64) {
        let mut known = KnownLists::default();
        let element = known.start_append(&["a".into(), "b".into()]);
        let seen = Seen { key: "a", elements: &[element], mod_revision: 10, at: Some(10), length_before: 0 };
        known.on_seen(&seen).unwrap();
        (known, element)
    }

    #[test]
    fn the_other_part_of_a_transaction_must_appear_at_the_same_revision() {
        let id = |has_element: bool, mod_revision, at, length_before| {
            let (mut known, element) = partly_seen();
            let elements = if has_element { vec![element] } else { Vec::new() };
            known
                .on_seen(&Seen { key: "b", elements: &elements, mod_revision, at, length_before })
                .err()
                .map(|it| it.id)
        };
        assert_eq!(id(true, 10, Some(10), 1), None);
        assert_eq!(id(false, 0, Some(9), 0), None, "a concurrent read may precede the transaction");
        assert_eq!(id(false, 0, Some(10), 0), Some("TXN-1"));
        assert_eq!(id(true, 11, None, 0), Some("TXN-1"));
        assert_eq!(id(false, 0, None, 1), Some("LIN-1"));
    }

    #[test]
    fn only_one_of_two_appends_to_the_same_state_may_commit() {
        let mut known = KnownLists::default();
        let (first, second) = (known.start_append(&["a".into()]), known.start_append(&["a".into()]));
        known.on_committed(first, 10).unwrap();
        assert!(known.on_committed(second, 11).is_err());
    }
}
