//! System tests: they start real nodes and use them as clients and operators do.
//!
//! All of them are one executable, because each further one would compile and link the same support code again. `./test` runs each test in a
//! process of its own. CONTRIBUTING.md says which module a new test belongs in.

mod api;
mod bft;
mod cluster;
mod data;
mod deploy;
mod faults;
mod partitions;
mod repo;
mod security;
mod support;
mod upgrade;
