//! Forming a cluster, changing its members, and keeping its replicas equal.

mod bootstrap;
mod discovery;
mod healing;
pub mod members;
mod node_states;
mod replicas;
mod steps;
