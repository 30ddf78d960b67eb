//! Tests cluster formation, membership changes and replica consistency.

mod bootstrap;
mod copies;
mod discovery;
pub mod healing;
pub mod members;
mod node_states;
mod replicas;
mod slow_writes;
