//! System tests, which start real nodes and use them as clients and operators do.
//!
//! All system tests share one executable, so that the support code is compiled and linked only once. `./test` runs each
//! test in its own process. CONTRIBUTING.md explains which module a new test belongs in.

mod api;
mod bft;
mod cluster;
mod data;
mod deploy;
mod etcd;
mod faults;
mod partitions;
mod repo;
mod security;
mod support;
mod upgrade;
