//! Tests of consensusd against models of its surroundings. They run many seeds or whole clusters, so they link to the
//! optimized library. The unit tests are built without optimization.

#![expect(clippy::disallowed_methods, reason = "these tests run on the machine's clock")]

mod bootstrap;
mod cluster;
mod copies;
mod members;
mod network;
mod partitions;
mod safety_rules;
mod scenarios;
mod storage;
