//! Histories of client operations, and checkers that find violations in them.
//!
//! A client records the request, times and outcome of each operation with a [`Recorder`]. The resulting [`History`] is
//! then checked against the database's guarantees. This crate does not depend on the database's implementation, on a
//! network, or on any clock except the recorder's, so the chaos runner and the simulator share the same checkers.
//!
//! # Why this crate has its own linearizability checker
//!
//! The existing Rust checker, in [stateright](https://docs.rs/stateright), is designed for the short histories of a
//! model checker. It does not memoize visited states, copies the remaining history at each step, allows one pending
//! operation per thread, and returns only yes or no. A chaos run has hundreds of operations per key, many of which
//! never complete, and needs an explanation of each violation. Porcupine and its Rust port take time exponential in
//! the number of operations that never complete. [`linear`] builds on the ideas of these checkers and the papers behind
//! them. Tests compare it with stateright and with an exhaustive search on small histories, and `tests/porcupine/`
//! confirms recorded histories with the Rust port.
//!
//! `docs/internals/reliability-checkers.md` lists what each checker finds, and how to run external checkers on the same
//! histories.

pub mod check;
pub mod chunks;
pub mod edn;
pub mod generate;
pub mod json;
pub mod linear;

mod history;
mod operation;
mod random;
mod recorder;
mod report;

pub use history::{History, HistoryError};
pub use operation::{Call, Consistency, MicroOp, Object, Operation, Outcome, Response};
pub use random::Random;
pub use recorder::{Pending, Recorder};
pub use report::{KEPT_MAX, Report, SHOWN_MAX, Undecided, Verdict, Violation};
