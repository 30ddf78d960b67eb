//! Cluster administration: membership changes, drains and leadership transfers.

mod leadership;
mod members;

pub(crate) use members::no_member;
