//! Decides linearizability: whether some total order of the operations respects real time and explains every response.
//!
//! The search advances from one return event to the next, as in Lowe's just-in-time linearization ("Testing for
//! linearizability", 2017). An operation is linearized only when a return requires it. A search position consists of
//! the number of operations that have returned, the pending operations that are already linearized, and the state.
//! Positions are memoized, so each is explored once. These optimizations make the search fast:
//!
//! - A position omits operations that are linearized and have returned. Its size depends on the concurrency at that
//!   point, whereas a bit set of all operations would grow with the history.
//! - A read-only operation is linearized as soon as its response matches the state, which never rules out a valid
//!   order.
//! - An operation with an unknown outcome stays pending forever and may be omitted. It is linearized only where it
//!   affects the next operation, because any other order stays valid without it.
//! - Among such operations with the same effect, the earliest is used first, because they are interchangeable.
//! - A position is skipped if an equal one was reached with a subset of those operations, which leaves at least the
//!   same choices.
//!
//! Without the last three, finding a violation in a history with `u` unknown outcomes would cost 2^u.
//!
//! The search is depth-first. A linearizable history takes about one position per operation, and only a
//! non-linearizable one is searched exhaustively. A search that reaches the limit on positions is inconclusive.

mod search;

use std::hash::Hash;

/// A sequential specification: the effect of each operation on a state.
pub trait Model {
    /// State of the object.
    type State: Clone + Eq + Hash;
    /// An operation with its response, if known.
    type Step: Eq + Hash;

    /// Returns the initial state.
    fn initial(&self) -> Self::State;

    /// Returns the state after `step`, or `None` if the step's response is impossible in `state`.
    fn apply(&self, state: &Self::State, step: &Self::Step) -> Option<Self::State>;

    /// Returns whether `step` is read-only.
    fn is_read(&self, step: &Self::Step) -> bool;

    /// Returns the only state in which `step` is possible, if no order reaches that state twice. The search does not
    /// leave such a state before the step is linearized.
    fn needed_state(&self, _step: &Self::Step) -> Option<Self::State> {
        None
    }
}

/// An operation with its start and end times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timed<S> {
    /// The start time.
    pub start: u64,
    /// The return time, or `None` if the operation may take effect at any time after its start, or never.
    pub end: Option<u64>,
    /// The operation's effect and response, for the [`Model`].
    pub step: S,
}

/// Result of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Linearization<State> {
    /// A valid order exists.
    Exists,
    /// No valid order exists.
    Impossible(Conflict<State>),
    /// The search reached its limit after this many positions.
    LimitReached(usize),
}

/// The point in a history beyond which no order can be extended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict<State> {
    /// The input index of the first operation, by return time, that no order explains.
    pub stuck: usize,
    /// The tail of an order that explains all operations that returned before `stuck`, as input indexes from first to
    /// last.
    pub order: Vec<usize>,
    /// The state at the end of `order`.
    pub state: State,
}

/// Searches for a linearization of `operations`, visiting at most `positions_max` positions.
pub fn linearize<M: Model>(model: &M, operations: &[Timed<M::Step>], positions_max: usize) -> Linearization<M::State> {
    search::Search::new(model, operations, positions_max).run()
}
