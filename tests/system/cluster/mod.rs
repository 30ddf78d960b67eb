//! Forming a cluster, changing its members, and keeping its replicas equal.

mod bootstrap;
mod discovery;
mod healing;
mod members;
mod replicas;
mod steps;
