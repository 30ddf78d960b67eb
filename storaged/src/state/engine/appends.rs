//! Tracks appends: writes of a key above all earlier current keys, as in a restore or a sorted import.
//!
//! Every flushed table spans several keyspaces, so its key range does not rule out a lookup of such a key.

use parking_lot::Mutex;

/// The appends to one tree.
pub(super) struct Appends {
    /// The highest current key ever written, or `None` if the tree had data when it was opened.
    highest: Option<Mutex<Vec<u8>>>,
}

impl Appends {
    pub(super) fn new(is_tree_empty: bool) -> Appends {
        Appends { highest: is_tree_empty.then(Mutex::default) }
    }

    fn highest_for(&self, key: &[u8]) -> Option<&Mutex<Vec<u8>>> {
        self.highest.as_ref().filter(|_| key.first() == Some(&b'd'))
    }

    /// Records a key that is about to be inserted, and returns whether it is an append.
    pub(super) fn record(&self, key: &[u8]) -> bool {
        let Some(highest) = self.highest_for(key) else {
            return false;
        };
        let mut highest = highest.lock();
        let is_append = key > highest.as_slice();
        if is_append {
            highest.clear();
            highest.extend_from_slice(key);
        }
        is_append
    }

    /// Returns `true` only if the key has never been inserted.
    pub(super) fn is_known_absent(&self, key: &[u8]) -> bool {
        self.highest_for(key).is_some_and(|highest| key > highest.lock().as_slice())
    }
}
