//! The client API of BFT mode (docs/bft.md), shared by REST and gRPC: status, guards and attested reads.

use crate::auth::{Caller, ReadConsistency};
use crate::diagnostics;
use crate::limits::responses::Charged;
use crate::router::{ReadKey, Router};
use crate::service::cluster::ClusterAdmin;
use crate::service::tamperlock::{self, verifier_key};
use crate::text::hex;
use crate::view::node_name;
use bytes::Bytes;
use mareedb_api::{ApiError, SCHEMA_VERSION, v1};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::bft::ValidatorView;
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::view::ClusterView;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Maximum length of a nonce.
const NONCE_BYTES_MAX: usize = 128;
/// The time to wait after an approval for the block that applies the change, in case the approval completed a quorum.
const BLOCK_WAIT: Duration = Duration::from_millis(700);

/// Returns the response to `GET /v1/bft`, or NOT_READY until consensusd has reported its state.
pub(crate) fn status(router: &Router) -> Result<v1::BftStatus, ApiError> {
    let view = router.view().filter(|view| view.bft.is_some() || !router.is_bft());
    let view = view.ok_or_else(|| router.not_ready())?;
    Ok(document(&view, &tamperlock::chains(router, &view)))
}

fn key_text(view: &ClusterView, node: NodeId, key: &[u8]) -> String {
    verifier_key(view, node, key).map_or_else(String::new, |key| key.to_string())
}

/// Builds the BFT status from a cluster view and its chains.
pub(crate) fn document(view: &ClusterView, chains: &[v1::Chain]) -> v1::BftStatus {
    let v1::Feature { state, text } = diagnostics::bft::feature(view);
    let off = v1::BftStatus {
        schema_version: SCHEMA_VERSION,
        state,
        text,
        observed_by: view.me.name.clone(),
        cluster_id: view.me.cluster.map(|id| id.to_string()),
        ..v1::BftStatus::default()
    };
    let Some(bft) = &view.bft else {
        return off;
    };
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let guards = bft.guards.iter().map(|(prefix, keys)| v1::Guard {
        prefix: prefix.clone(),
        keys: keys.iter().map(|key| Bytes::copy_from_slice(key)).collect(),
    });
    let pending = bft.pending.iter().map(|change| v1::PendingChange {
        text: crate::text::sanitize(&change.text),
        approved_by: change.approved_by.iter().map(|node| node_name(view, *node)).collect(),
    });
    let votes = &bft.votes;
    v1::BftStatus {
        genesis: hex(&bft.genesis),
        quorum: count(bft.quorum),
        tolerance: count(bft.tolerance),
        has_quorum: bft.has_quorum,
        is_safe: diagnostics::bft::is_safe(view, bft, chains),
        height: votes.height,
        block: hex(&votes.block),
        block_unix_ms: votes.time_ms,
        block_round: votes.last_round,
        round: votes.round,
        proposer: votes.proposer.map(|node| node_name(view, node)),
        rounds_failed: votes.rounds_failed,
        blocks: votes.blocks,
        commands: votes.commands,
        validators: bft.validators.iter().map(|one| validator(view, one)).collect(),
        guards: guards.collect(),
        pending: pending.collect(),
        ..off
    }
}

fn validator(view: &ClusterView, validator: &ValidatorView) -> v1::Validator {
    let ((state, state_text), votes) = (diagnostics::bft::state(validator), &validator.votes);
    v1::Validator {
        name: node_name(view, validator.node),
        key: key_text(view, validator.node, &validator.public_key),
        state: state.into(),
        state_text,
        height: votes.height,
        has_prevoted: votes.has_prevoted,
        has_precommitted: votes.has_precommitted,
        last_heights: votes.last_heights.clone(),
        votes_missed: votes.missed,
        faults: votes.faults,
        is_passed_over: votes.is_skipped_as_proposer,
        evidence: votes.evidence.as_ref().map(|evidence| v1::Evidence {
            height: evidence.height,
            round: evidence.round,
            step: evidence.step.clone(),
            count: evidence.count,
            votes: evidence.votes.clone(),
        }),
    }
}

/// Approves a guard on behalf of this node. Returns the status, which shows either the guard or its approvals so far.
pub(crate) async fn set_guard(
    cluster: &ClusterAdmin,
    caller: &Caller,
    request: v1::GuardRequest,
) -> Result<v1::BftStatus, ApiError> {
    cluster.router.require_bft("guards")?;
    let deadline = cluster.router.deadline(request.timeout_ms)?;
    let keys = request.keys.iter().map(|key| <[u8; 32]>::try_from(&key[..]));
    let keys = keys
        .collect::<Result<_, _>>()
        .map_err(|_| ApiError::bad_request("an Ed25519 public key must be 32 bytes long"))?;
    let guards = |view: &Option<Arc<ClusterView>>| Some(view.as_ref()?.bft.as_ref()?.guards.clone());
    let before = guards(&cluster.router.view());
    cluster.change_members(caller, MembersAction::Guard { prefix: request.prefix.into(), keys }, deadline).await?;
    let mut views = cluster.router.calls().watch_view();
    let _ = timeout_at(deadline.min(Instant::now() + BLOCK_WAIT), views.wait_for(|view| guards(view) != before)).await;
    status(&cluster.router)
}

/// Reads a key and returns it with the signatures of more validators than can be Byzantine, once the response fits
/// (BODY-2).
pub(crate) async fn attest(
    router: &Router,
    caller: &Caller,
    request: v1::AttestRequest,
) -> Result<Charged<v1::Attestation>, ApiError> {
    let read = |timeout_ms| read_attested(router, caller, v1::AttestRequest { timeout_ms, ..request.clone() });
    let pending = router.pending_response(request.timeout_ms)?;
    pending.read(read).await
}

async fn read_attested(
    router: &Router,
    caller: &Caller,
    request: v1::AttestRequest,
) -> Result<v1::Attestation, ApiError> {
    router.require_bft("attested reads")?;
    router.check_key(format_args!("the key"), &request.key)?;
    if !(1..=NONCE_BYTES_MAX).contains(&request.nonce.len()) {
        return Err(ApiError::bad_request(format!(
            "the nonce has {} bytes, but must consist of 1 to {NONCE_BYTES_MAX} random bytes",
            request.nonce.len()
        )));
    }
    let deadline = router.deadline(request.timeout_ms)?;
    let (read, permit) =
        router.authorize(caller, "get", ReadKey(request.key), ReadConsistency::Linearizable, deadline).await?;
    let ReadKey(key) = &*read;
    let attested = router.request_attestation(key, &request.nonce, deadline).await;
    let attested = permit.finish_read(&read, attested, |_| 0, deadline).await?;
    let view = router.view().ok_or_else(|| router.not_ready())?;
    let validators = attested.signers.into_iter().map(|signer| v1::Attestor {
        key: key_text(&view, signer.node, &signer.public_key),
        signature: signer.signature.unwrap_or_default(),
    });
    let absent = v1::Attestation {
        cluster_id: view.me.cluster.map(|id| id.to_string()).unwrap_or_default(),
        validators: validators.collect(),
        ..v1::Attestation::default()
    };
    let Some(item) = attested.item else {
        return Ok(absent);
    };
    Ok(v1::Attestation {
        exists: true,
        value: item.value,
        create_revision: item.create_revision.0,
        mod_revision: item.mod_revision.0,
        version: item.version,
        ..absent
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use mareedb_config::Config;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::bft::Attested;
    use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};
    use mareedb_ipc::wire::stable::command::Item;

    const VALUE_BYTES: usize = 20_000;

    fn response_to(request: &ToConsensus) -> FromConsensus {
        let ToConsensus::Attest { call, key, .. } = request else { panic!("{request:?}") };
        let item = Item {
            key: key.clone(),
            value: vec![b'v'; VALUE_BYTES].into(),
            create_revision: Revision(1),
            mod_revision: Revision(1),
            version: 1,
            expiry: None,
            by: String::new(),
        };
        FromConsensus::Attested {
            call: *call,
            result: Ok(Box::new(Attested { item: Some(item), signers: Vec::new() })),
        }
    }

    #[tokio::test]
    async fn body_2_an_attested_read_waits_for_the_memory_of_its_response() {
        let mut config = Config::default();
        config.cluster.bft_mode = true;
        let mut node = TestNode::new(config);
        node.set_leaders(1, 1);
        let (router, budget) = (node.router.clone(), node.router.memory.clone());
        let request = v1::AttestRequest { key: "k".into(), nonce: "nonce".into(), timeout_ms: 60_000 };
        let mut read =
            Box::pin(async { attest(&router, Caller::internal(), request).await.map(|it| it.0.value.len()) });
        let others = budget.fill(crate::limits::memory::Class::Responses, 200);
        let first = node.next_call(read.as_mut()).await;
        node.consensus_sends(&response_to(&first));
        assert!(futures::poll!(read.as_mut()).is_pending() && node.has_no_call());
        drop(others);
        let second = node.next_call(read.as_mut()).await;
        node.consensus_sends(&response_to(&second));
        assert_eq!(read.await.unwrap(), VALUE_BYTES);
    }
}
