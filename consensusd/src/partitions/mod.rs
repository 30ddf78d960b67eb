//! Partitions: their desired state in the metadata, and the steps that reach it (ADR 46, 47).
//!
//! A partition record holds the first key, the replicas and the preferred leader. Leaders report the actual state. The
//! coordinator updates the records through [`plan`] and [`requests`], and sends each membership change to the leader
//! ([`steps`]). This module performs no I/O; [`crate::host`] executes its decisions.

pub mod capacity;
pub mod etcd;
mod leader_balance;
pub mod leaders;
pub mod meta_recovery;
pub mod plan;
pub mod recovery;
pub mod requests;
pub mod splits;
pub mod steps;
pub mod transfer;

use crate::messages::partition_report::PartitionReport;
use mareedb_ipc::wire::{GroupId, NodeId};
use std::collections::BTreeMap;

/// The newest report of each partition that has a leader, with that leader's node.
pub type Reports<'a> = BTreeMap<GroupId, (NodeId, &'a PartitionReport)>;
