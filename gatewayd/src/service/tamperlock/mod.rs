//! TamperLock for clients (docs/tamperlock.md): checkpoints, proofs, tiles, orders, and the status. REST and gRPC both call this.
//!
//! Non-goals: comparing chains, signing and healing, which consensusd and storaged do; verifying, which clients do.

mod admin;
mod proofs;
mod signed_notes;
mod status;

pub(crate) use admin::{rebuild, release, seal};
pub(crate) use proofs::{checkpoint, consistency, proof, receipt, tile};
pub(crate) use signed_notes::verifier_key;
pub(crate) use status::{chains, status};

use crate::router::Router;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId};
use std::sync::Arc;

/// The view of a node that knows its cluster.
fn formed_view(router: &Router) -> Result<Arc<ClusterView>, ApiError> {
    let view = router.view();
    let view = view.filter(|view| view.me.cluster.is_some() && !view.groups.is_empty());
    view.ok_or_else(|| router.not_ready())
}

/// The group that a request names; the data group if it names none.
fn group_of(view: &ClusterView, number: Option<u64>) -> Result<GroupId, ApiError> {
    let Some(number) = number else {
        return Ok(FIRST_DATA_GROUP);
    };
    let group = u32::try_from(number).ok().map(GroupId);
    let group = group.filter(|group| view.group(*group).is_some());
    group.ok_or_else(|| {
        ApiError::new(ErrorCode::NotFound, format!("there is no group {number}"))
            .with_remedy("Group 0 has the members, and the others have the keys: maree-db-cli partition list.")
    })
}

#[cfg(test)]
pub(crate) mod tests;
