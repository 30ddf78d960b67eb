//! The client API of TamperLock (docs/tamperlock.md), shared by REST and gRPC: checkpoints, proofs, tiles, operator
//! commands and status.
//!
//! consensusd and storaged compare chains, sign them and repair replicas, and clients verify proofs. This module does
//! none of that.

mod admin;
mod proofs;
mod signed_notes;
mod status;

pub(crate) use admin::{rebuild, release, seal};
pub(crate) use proofs::{checkpoint, consistency, proof, receipt, tile};
pub(crate) use signed_notes::verifier_key;
pub(crate) use status::{chains, status};

use crate::router::{Router, if_metadata_is_known};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId};
use std::sync::Arc;

/// Returns the cluster view, or NOT_READY if this node does not know its cluster yet.
fn formed_view(router: &Router) -> Result<Arc<ClusterView>, ApiError> {
    let view = router.view();
    let view = view.filter(|view| view.me.cluster.is_some() && !view.groups.is_empty());
    view.ok_or_else(|| router.not_ready())
}

/// Returns the group that a request specifies, which defaults to the first data group.
fn group_of(view: &ClusterView, number: Option<u64>) -> Result<GroupId, ApiError> {
    let Some(number) = number else {
        return Ok(FIRST_DATA_GROUP);
    };
    let group = u32::try_from(number).ok().map(GroupId);
    let group = group.filter(|group| view.group(*group).is_some());
    group.ok_or_else(|| {
        let error = ApiError::new(ErrorCode::NotFound, format!("group {number} does not exist")).with_remedy(
            "Group 0 holds the cluster metadata. To list the groups that hold keys, run: maree-db-cli partition list",
        );
        if_metadata_is_known(view, error)
    })
}

#[cfg(test)]
pub(crate) mod tests;
