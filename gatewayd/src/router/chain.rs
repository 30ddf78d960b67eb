//! Routes chain calls and seal proposals, retrying each until it has a final result or its deadline passes.

use super::errors::{chain_error, consensus_error, outcome_error, quarantined};
use super::{AttemptError, BUSY_RETRY_DELAY, Router};
use crate::peer::CallError;
use crate::peer::frame::{Call, Reply};
use crate::view::is_quarantined;
use bytes::Bytes;
use futures::future::join_all;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::bft::Attested;
use mareedb_ipc::wire::stable::command::{Command, Outcome, encode_command};
use mareedb_ipc::wire::tamperlock::{
    ChainCall, ChainError, ChainQuery, ChainQueryResponse, ChainReply, ChainView, ReplicaChain,
};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Maximum number of concurrent chain requests. They do not use the admission slots of reads and writes.
pub(super) const CHAIN_REQUESTS_MAX: usize = 256;

/// Timeout for other nodes to report their chains.
const VIEWS_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a request changes state. A read-only request never has an uncertain outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Reads,
    Changes,
}

fn not_applied() -> AttemptError {
    AttemptError::NotProposed(ErrorCode::NotReady, "this node has not applied all acknowledged writes yet".into())
}

impl Router {
    /// Queries this node's chain for a proof, a tile or a receipt. An item is reported as missing only after this node
    /// has applied all acknowledged writes, so that a lagging node does not appear to have lost history.
    pub(crate) async fn query_chain(
        &self,
        group: GroupId,
        call: ChainCall,
        deadline: Instant,
    ) -> Result<ChainReply, ApiError> {
        let attempt = || async move {
            let mut reply = self.call_chain(group, call).await;
            if let Err(ChainError::NotReached { .. } | ChainError::NoSuchWrite) = reply {
                let newest = |min_index| ChainCall::Query(ChainQuery::Newest { min_index });
                let newest = self.call_by_read_index(group, newest).await?;
                reply = self.call_chain(group, call).await;
                // The chain is shorter again if storaged has restarted between the two calls.
                if let ChainReply::Query(ChainQueryResponse::Head(head)) = newest
                    && matches!(reply, Err(ChainError::NotReached { size }) if size < head.size)
                {
                    return Err(not_applied());
                }
            }
            reply.map_err(|error| self.chain_error(error))
        };
        self.retry_chain_call(attempt, Effect::Reads, deadline).await
    }

    /// Requests the voters' signatures on a chain head that covers all writes acknowledged before this call.
    pub(crate) async fn request_checkpoint(&self, group: GroupId, deadline: Instant) -> Result<ChainReply, ApiError> {
        let checkpoint = |min_index| ChainCall::Checkpoint { min_index };
        let attempt = || self.call_by_read_index(group, checkpoint);
        self.retry_chain_call(attempt, Effect::Reads, deadline).await
    }

    /// Requests the validators' attestation of a key's value.
    pub(crate) async fn request_attestation(
        &self,
        key: &Bytes,
        nonce: &str,
        deadline: Instant,
    ) -> Result<Attested, ApiError> {
        let attempt = || async move {
            self.leader_of(FIRST_DATA_GROUP)?;
            let attested = self.calls.attest(key.clone(), nonce.to_owned()).await;
            attested.map_err(|error| self.chain_error(error))
        };
        self.retry_chain_call(attempt, Effect::Reads, deadline).await
    }

    /// Sends a [`ChainCall::Order`]. At worst, a duplicate causes the replica to be copied twice.
    pub(crate) async fn send_chain_command(
        &self,
        group: GroupId,
        order: ChainCall,
        deadline: Instant,
    ) -> Result<ChainReply, ApiError> {
        let connected_at = self.pauses.connection();
        let attempt = || async move {
            self.permit(connected_at, deadline)?;
            match self.call_chain(group, order).await {
                Err(ChainError::Invalid(reason)) => Err(AttemptError::Final(
                    ApiError::new(ErrorCode::PreconditionFailed, reason)
                        .with_remedy("Run maree-db-cli tamperlock status to see the state of each replica."),
                )),
                reply => reply.map_err(|error| self.chain_error(error)),
            }
        };
        self.retry_chain_call(attempt, Effect::Changes, deadline).await
    }

    /// Proposes a seal and returns the size of the chain including its leaf. A duplicate proposal creates a second
    /// seal, which is harmless.
    ///
    /// Call this only for a group that has a chain. In any other group, the command would crash nodes that run an older
    /// release.
    pub(crate) async fn propose_seal(&self, group: GroupId, deadline: Instant) -> Result<u64, ApiError> {
        let connected_at = self.pauses.connection();
        let attempt = || async move {
            let command = encode_command(&Command::Seal);
            let outcome = self.propose(None, group, command, connected_at, deadline);
            match outcome.await? {
                Outcome::Sealed { size } => Ok(size),
                other => Err(AttemptError::Final(outcome_error(other))),
            }
        };
        self.retry_chain_call(attempt, Effect::Changes, deadline).await
    }

    /// Calls this node's consensusd, or the leader's if this node has no replica.
    async fn call_chain(&self, group: GroupId, call: ChainCall) -> Result<ChainReply, ChainError> {
        let (false, Ok(super::Leader::Remote(_, addr))) = (self.has_local_replica(group), self.leader_of(group)) else {
            return self.calls.chain(group, call).await;
        };
        match self.forward(&addr, Instant::now() + super::FORWARD_TIMEOUT, Call::Chain { group, call }).await {
            Ok(Reply::Chain(reply)) => reply.map(|reply| *reply),
            _ => Err(ChainError::NotReady("the partition's leader is not responding".into())),
        }
    }

    /// Gets a read index from the group's leader, and makes a call with it.
    async fn call_by_read_index(
        &self,
        group: GroupId,
        call: impl FnOnce(u64) -> ChainCall,
    ) -> Result<ChainReply, AttemptError> {
        let leader = self.leader_of(group)?;
        if !self.is_connected(&leader) {
            return Err(CallError::NotSent.into());
        }
        let index = pin!(async { Ok(self.read_indexes.fetch(group, &leader).await?) });
        let index = self.unless_leader_changes(group, &leader, index).await?;
        // LIN-1
        let min_index = index.map_err(consensus_error)?;
        match self.call_chain(group, call(min_index)).await {
            Err(ChainError::NotReached { .. }) => Err(not_applied()),
            reply => reply.map_err(|error| self.chain_error(error)),
        }
    }

    /// Returns the chains of all groups, sorted by group. The view of a partition without a local replica comes from a
    /// node that hosts it, preferably its leader.
    pub(crate) async fn all_chains(&self) -> Vec<ChainView> {
        let own = self.calls.chains();
        let mut all = BTreeMap::from_iter(own.iter().map(|chain| (chain.group, chain.clone())));
        let Some(view) = self.view() else {
            return all.into_values().collect();
        };
        let mut requests: BTreeMap<&str, Vec<GroupId>> = BTreeMap::new();
        for group in view.data_groups().iter().filter(|group| !group.is_local()) {
            let nodes = group.replicas.iter().map(|(_, node, _)| *node);
            let mut members = group.leader.into_iter().chain(nodes).filter_map(|node| view.member(node));
            if let Some(member) = members.find(|member| member.online && Some(member.id) != view.me.id) {
                requests.entry(&member.addr).or_default().push(group.id);
            }
            let replicas = group.replicas.iter().map(|(_, node, votes)| ReplicaChain::unknown(*node, *votes));
            all.entry(group.id).or_insert_with(|| ChainView {
                group: group.id,
                chain: None,
                replicas: replicas.collect(),
                mismatch: None,
            });
        }
        let deadline = Instant::now() + VIEWS_TIMEOUT;
        let requests = requests
            .into_iter()
            .map(|(addr, groups)| timeout_at(deadline, self.forward(addr, deadline, Call::Chains(groups))));
        for reply in join_all(requests).await {
            if let Ok(Ok(Reply::Chains(chains))) = reply {
                let chains = chains.into_iter().filter(|chain| !self.has_local_replica(chain.group));
                all.extend(chains.map(|chain| (chain.group, chain)));
            }
        }
        all.into_values().collect()
    }

    /// Returns whether a node has a quarantined replica that affects a group. PART-9: after a split, those of other
    /// partitions do not.
    pub(crate) fn is_quarantined(&self, node: NodeId, group: GroupId) -> bool {
        let (chains, is_split) = (self.calls.chains(), self.is_partitioned());
        chains
            .iter()
            .any(|chain| (chain.group == group || chain.group.is_meta() || !is_split) && is_quarantined(chain, node))
    }

    /// Returns the error for a request that needs a chain when there is none.
    pub(crate) fn no_chain(&self) -> ApiError {
        self.chain_error(ChainError::Off).into_api_error()
    }

    fn chain_error(&self, error: ChainError) -> AttemptError {
        if let (ChainError::Quarantined(cause), true) = (&error, self.is_bft()) {
            return AttemptError::Final(quarantined(cause, true));
        }
        // A new cluster starts its chain shortly, and a restarted node reports it shortly, so retry.
        if error == ChainError::Off {
            return self.no_group();
        }
        chain_error(error)
    }

    /// Retries until an attempt succeeds, fails permanently or reaches the deadline.
    async fn retry_chain_call<T, A: Future<Output = Result<T, AttemptError>>>(
        &self,
        attempt: impl Fn() -> A,
        effect: Effect,
        deadline: Instant,
    ) -> Result<T, ApiError> {
        let Ok(_slot) = self.chain_requests.try_acquire() else {
            return Err(chain_error(ChainError::Overloaded).into_api_error());
        };
        let mut last_error = ApiError::new(ErrorCode::NotReady, "no response within timeout_ms")
            .with_remedy("Retry with a larger timeout_ms, or use another node.");
        let mut uncertain = false;
        while Instant::now() < deadline {
            match timeout_at(deadline, attempt()).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(AttemptError::Final(error))) => return Err(error),
                Ok(Err(AttemptError::Uncertain)) | Err(_) => uncertain = true,
                Ok(Err(failure)) => last_error = failure.into_api_error(),
            }
            // Use the longer delay, because an attempt may cost each voter a signature.
            self.wait_to_retry(BUSY_RETRY_DELAY, deadline).await;
        }
        if uncertain && effect == Effect::Changes {
            let message = "no response within timeout_ms; the operation may have started";
            return Err(ApiError::new(ErrorCode::OutcomeUnknown, message).with_remedy(
                "Run maree-db-cli tamperlock status to see what is in progress. It is safe to retry the command.",
            ));
        }
        Err(last_error)
    }
}
