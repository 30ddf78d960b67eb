//! Runs the command line client against fake nodes. tests/system runs it against real ones.

mod diagnosis;
mod endpoints;
mod fake;
mod page;
mod pipe;
mod tamperlock;
mod terminal;
