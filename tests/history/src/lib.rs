//! Histories of clients' operations, and checkers that find violations in them.
//!
//! A client records each operation with a [`Recorder`]: the request, its time, and the outcome. Afterwards the [`History`] is checked against what the
//! database promises. Nothing here depends on how the database works, on a network, or on a clock but the recorder's, so that the chaos runner and the
//! simulation use the same checkers.
//!
//! # Why there is an own linearizability checker
//!
//! The existing one in Rust, [stateright's](https://docs.rs/stateright), is made for the few operations of a model checker: it does not remember which
//! states it has tried, copies the rest of the history at each step, allows one open operation for each thread, and answers only yes or no. A chaos run
//! has hundreds of operations for each key, many of them open for ever, and has to show what is wrong. Porcupine is written in Go, and its ports to Rust
//! are not maintained. [`linear`] uses the ideas of these and of the papers behind them. Tests compare it with stateright's and with a search of all
//! orders, on small histories.
//!
//! `docs/reliability-checkers.md` lists what each checker finds, and how to use outside checkers on the same histories.

pub mod check;
pub mod edn;
pub mod generate;
pub mod json;
pub mod linear;
pub mod pieces;

mod history;
mod operation;
mod random;
mod recorder;
mod report;

pub use history::{History, HistoryError};
pub use operation::{Answer, Call, Consistency, Micro, Object, Operation, Outcome};
pub use random::Random;
pub use recorder::{Pending, Recorder};
pub use report::{KEPT_MAX, Report, SHOWN_MAX, Undecided, Verdict, Violation};
