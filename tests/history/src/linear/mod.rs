//! Decides linearizability: whether there is an order of all operations that keeps real time and explains every answer.
//!
//! The search goes from return to return, as in Lowe's just-in-time linearization ("Testing for linearizability", 2017): an operation is linearized only
//! when a return needs it. A position of the search is the number of operations that have returned, those of the others that are already linearized, and
//! the state. Visited positions are remembered, so that each is explored once. It is fast because
//!
//! - a position does not contain operations that are linearized and have returned, so its size is the concurrency at that moment, however long the
//!   history is (a bit set of the whole history would grow with it);
//! - an operation that does not change the state is linearized as soon as its answer fits, which can only help;
//! - an operation of unknown outcome, which stays open for ever and may be left out, is linearized only where it makes a difference to the next
//!   operation: from any other order it can be removed, and the order stays valid;
//! - of several such operations with the same effect the earliest is taken first: in any other order they can be exchanged;
//! - a position is not explored after an equal one that has used fewer of them, since that allows at least as much.
//!   Without the last three, a violation in a history with `u` such operations would cost 2^u.
//!
//! The search is depth first: a linearizable history takes about one position for each operation, and only another one is searched completely. The number
//! of positions is limited; a search that reaches the limit has no result.

mod search;

use std::hash::Hash;

/// A sequential specification: the effect of each operation on a state.
pub trait Model {
    /// State of the object.
    type State: Clone + Eq + Hash;
    /// An operation with its answer, if that is known.
    type Step: Eq + Hash;

    /// The state before all operations.
    fn initial(&self) -> Self::State;

    /// The state after `step`; `None`: its answer is impossible in `state`.
    fn apply(&self, state: &Self::State, step: &Self::Step) -> Option<Self::State>;

    /// Whether `step` never changes the state.
    fn is_read(&self, step: &Self::Step) -> bool;
}

/// An operation with its times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timed<S> {
    /// When it began.
    pub start: u64,
    /// When it returned; `None`: it may take effect at any time after the start, or never.
    pub end: Option<u64>,
    /// Its effect and answer, for the [`Model`].
    pub step: S,
}

/// Result of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Linearization<State> {
    /// There is such an order.
    Exists,
    /// There is none.
    Impossible(Conflict<State>),
    /// The search was given up after this many positions.
    GivenUp(usize),
}

/// The point that no order gets past.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict<State> {
    /// The first operation, by the time of its return, that no order explains; an index into what was searched.
    pub stuck: usize,
    /// The end of one order that explains all operations that returned before it: indexes, first to last.
    pub order: Vec<usize>,
    /// The state that this order leads to.
    pub state: State,
}

/// Looks for an order of `operations`, visiting at most `positions_max` positions.
pub fn linearize<M: Model>(model: &M, operations: &[Timed<M::Step>], positions_max: usize) -> Linearization<M::State> {
    search::Search::new(model, operations, positions_max).run()
}
