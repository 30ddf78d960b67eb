//! Partitions: what their rows want, and the steps that lead there (ADR 46, 47).
//!
//! A row names a partition's first key, its replicas and its preferred leader. Leaders report what is so. The coordinator changes rows by [`plan`] and
//! [`requests`], and tells leaders each change of members ([`steps`]). Everything here is a function of what is known; [`crate::host`] carries it out.

pub mod leaders;
pub mod plan;
pub mod requests;
pub mod splits;
pub mod steps;

use crate::messages::partition_report::Report;
use mareedb_ipc::wire::{GroupId, NodeId};
use std::collections::BTreeMap;

/// The newest report of each partition that has a leader, with that leader's node.
pub type Reports<'a> = BTreeMap<GroupId, (NodeId, &'a Report)>;
