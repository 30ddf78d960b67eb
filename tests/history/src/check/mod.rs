//! The checkers. Each is a function from a [`History`] to a [`Report`]; its module describes what it checks. [`events`] and [`locks`] have
//! inputs of their own.

pub mod bank;
pub mod committed;
pub mod counter;
pub mod events;
pub mod late;
pub mod lists;
pub mod locks;
pub mod register;
pub mod revisions;
pub mod set;

mod source;
mod sweep;

use crate::{History, Report, Verdict};

/// Settings of the checkers.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Limit of positions that the search for a linearization of one register may visit; beyond it, the register is undecided.
    pub positions_max: usize,
    /// The operations among which revisions must grow in real time.
    pub revisions_grow: Within,
}

/// A scope of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Within {
    /// All operations: every key is in one replication group.
    Group,
    /// Those on one key: keys may be in several groups.
    Key,
    /// None: the order is checked elsewhere.
    Nothing,
}

impl Default for Options {
    fn default() -> Self {
        Options { positions_max: 2_000_000, revisions_grow: Within::Group }
    }
}

/// Runs all checkers.
pub fn all(history: &History, options: &Options) -> Vec<Report> {
    vec![
        register::check(history, options),
        set::check(history),
        lists::check(history),
        counter::check(history),
        bank::check(history),
        committed::check(history),
        revisions::check(history, options),
        late::check(history),
    ]
}

/// The worst verdict of several reports.
pub fn verdict(reports: &[Report]) -> Verdict {
    reports.iter().map(Report::verdict).max().unwrap_or(Verdict::Holds)
}
