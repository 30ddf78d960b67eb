//! The distributed part of TamperLock: replicas compare their chains and seals, sign checkpoints, and rebuild a
//! divergent replica (ADR 38).
//!
//! storaged stores the chain. Decisions are pure functions of signed roots ([`vote`]) and of the replicas' reports
//! ([`seals`], [`healing`]). The other modules send and serve requests. [`crate::host`] drives them once a second.
//!
//! - TL-2: a replica is outvoted only if a majority of the voters has signed the same, different root.
//! - TL-3: a replica whose state was copied from another is not a witness until a seal has confirmed it.
//! - TL-5: a snapshot replaces a replica's state only if a majority of witnesses has its root, or an operator chose its
//!   source.

pub mod compare;
pub mod cosign;
pub mod discard;
pub mod healing;
pub mod seals;
pub mod serve;
pub mod snapshot_fetch;
#[cfg(test)]
mod testing;
pub mod vote;

use crate::members::InitialCluster;
use crate::messages::tamperlock::{ChainReport, ChainRequest, ChainResponse};
use crate::rpc::PeerRpc;
use crate::rpc::frame::{Request, Response, Route};
use crate::rt;
use crate::storage::log_link::LogLink;
use bytes::Bytes;
use ed25519_dalek::SigningKey;
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::wire::stable::tamperlock::{Head, SignedHead};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::tamperlock::{ChainError, ChainQuery, ChainQueryResponse, ChainStatus};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use mareedb_trust::checkpoint::{Checkpoint, chain_origin, seal_origin};
use std::sync::Arc;
use std::time::Duration;

/// How long a query waits for entries that are not applied locally yet.
const APPLY_WAIT: Duration = Duration::from_millis(500);
/// Timeout of a root request.
const ROOT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A replica of the group.
#[derive(Clone, Debug)]
pub struct Member {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// The node's address, or empty if unknown.
    pub addr: String,
    /// Whether the replica is a voter.
    pub is_voter: bool,
    /// The node's public key, or empty if unknown.
    pub public_key: Bytes,
    /// The replica's report, if one has arrived recently.
    pub report: Option<Arc<ChainReport>>,
}

impl Member {
    /// Returns the report if the replica is a witness: a voter that is neither quarantined nor unconfirmed (TL-3).
    pub fn witness_report(&self) -> Option<&ChainReport> {
        let report = self.healthy_report().filter(|_| self.is_voter);
        report.filter(|report| !report.integrity.is_unconfirmed)
    }

    /// Returns the report unless the replica is in quarantine.
    pub fn healthy_report(&self) -> Option<&ChainReport> {
        self.report.as_deref().filter(|report| report.is_serving())
    }
}

/// Returns the number of voters that form a majority.
pub fn majority(members: &[Member]) -> usize {
    members.iter().filter(|member| member.is_voter).count() / 2 + 1
}

/// The kind of tree that a root belongs to. It is part of the signed data, so a signature cannot be reused for the
/// other kind.
#[derive(Clone, Copy, Debug)]
pub enum Tree {
    /// The chain.
    Chain,
    /// The state at a seal.
    Seal,
}

/// A point-in-time view of a group, with handles to storaged and to the peers.
#[derive(Clone)]
pub struct Group {
    /// Id of the group.
    pub id: GroupId,
    /// Id of the cluster.
    pub cluster: RandomId,
    /// This node.
    pub me: NodeId,
    /// This node's key.
    pub key: Arc<SigningKey>,
    /// All replicas, including the local one.
    pub members: Vec<Member>,
    /// Whether `members` is taken from the peers' reports, which omit the non-voters.
    pub lacks_non_voters: bool,
    /// The replica ids that cannot be derived from the node ids.
    pub replicas: std::collections::BTreeMap<NodeId, mareedb_ipc::wire::ReplicaId>,
    /// The number of Byzantine members tolerated, which is 0 in Raft mode.
    pub byzantine_max: usize,
    /// The log channel to storaged.
    pub link: Arc<LogLink>,
    /// RPC to peers.
    pub rpc: Arc<PeerRpc>,
}

/// The reason why a replica did not return a root.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RootError {
    /// The replica has pruned the leaves.
    #[error("the replica has pruned the leaves")]
    Pruned,
    /// Any other reason.
    #[error("{0}")]
    Failed(String),
}

/// A replica's signed root.
#[derive(Clone, Debug)]
pub struct Root {
    /// The root.
    pub signed: SignedHead,
    /// Whether the replica's state was copied from another replica and no seal has confirmed it yet.
    pub is_unconfirmed: bool,
}

fn signed_size(signed: &SignedHead) -> u64 {
    signed.head.size
}

/// Describes an unexpected response by its type only, because the value may contain snapshot data.
fn unexpected<T>(_response: &T) -> String {
    format!("unexpected {}", std::any::type_name::<T>())
}

impl Group {
    fn replica_on(&self, node: NodeId) -> mareedb_ipc::wire::ReplicaId {
        self.replicas.get(&node).copied().unwrap_or_else(|| InitialCluster::replica(self.id, node))
    }

    /// The replica on a node.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }

    /// Returns all replicas except the local one.
    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.node != self.me)
    }

    /// Replaces the report of this node's replica.
    pub fn set_own_report(&mut self, report: &ChainReport) {
        for member in self.members.iter_mut().filter(|it| it.node == self.me) {
            member.report = Some(Arc::new(report.clone()));
        }
    }

    /// The route from this node's replica to another node's.
    pub fn route_to(&self, node: NodeId) -> Route {
        Route { cluster: self.cluster, group: self.id, from: self.replica_on(self.me), to: self.replica_on(node) }
    }

    fn checkpoint(&self, tree: Tree, Head { size, root }: Head) -> Checkpoint {
        let cluster = self.cluster.to_string();
        let origin = match tree {
            Tree::Chain => chain_origin(&cluster, self.id.0),
            Tree::Seal => seal_origin(&cluster, self.id.0),
        };
        Checkpoint { origin, size, root }
    }

    /// Signs a head with this node's key.
    pub fn sign(&self, tree: Tree, head: Head) -> SignedHead {
        let signature = Bytes::copy_from_slice(&self.checkpoint(tree, head).sign(&self.key));
        SignedHead { head, signature }
    }

    /// Whether `signed` has a valid signature by `public_key`.
    pub fn is_signed(&self, tree: Tree, signed: &SignedHead, public_key: &[u8]) -> bool {
        let checkpoint = self.checkpoint(tree, signed.head);
        checkpoint.is_signed_by(public_key, &signed.signature)
    }

    /// Sends a request to storaged.
    ///
    /// # Errors
    /// Returns storaged's error message if the request fails.
    pub async fn storage(&self, request: StorageRequest) -> Result<StorageResponse, String> {
        match self.link.request(request).await {
            StorageResponse::Failed { message } => Err(message),
            response => Ok(response),
        }
    }

    /// Returns the chain and integrity status of the local replica.
    ///
    /// # Errors
    /// Returns an error if storaged has no such replica.
    pub async fn status(&self) -> Result<ChainStatus, String> {
        let request = StorageRequest::ChainStatus {
            group: self.id,
            has_peers: (!self.members.is_empty()).then(|| self.others().next().is_some()),
        };
        match self.storage(request).await? {
            StorageResponse::ChainStatus(status) => Ok(*status),
            other => Err(unexpected(&other)),
        }
    }

    /// Queries the local chain. Retries briefly if leaves are missing, because leaves committed elsewhere arrive within
    /// a round trip.
    ///
    /// # Errors
    /// See [`ChainError`].
    pub async fn query(&self, query: ChainQuery) -> Result<ChainQueryResponse, ChainError> {
        let group = self.id;
        let mut pause = Duration::from_millis(1);
        loop {
            let response = self.storage(StorageRequest::Chain { group, query }).await;
            match response.map_err(ChainError::NotReady)? {
                StorageResponse::Chain(Err(ChainError::NotReached { .. })) if pause < APPLY_WAIT => {}
                StorageResponse::Chain(response) => return response,
                other => return Err(ChainError::NotReady(unexpected(&other))),
            }
            rt::sleep(pause).await;
            pause *= 2;
        }
    }

    /// Runs a [`Group::query`] that returns a head.
    ///
    /// # Errors
    /// See [`ChainError`].
    pub async fn head(&self, query: ChainQuery) -> Result<Head, ChainError> {
        match self.query(query).await? {
            ChainQueryResponse::Head(head) => Ok(head),
            other => Err(ChainError::NotReady(unexpected(&other))),
        }
    }

    /// Sends a request to another node. Snapshot chunks use the bulk channel.
    ///
    /// # Errors
    /// Returns an error if the node rejects the request or does not respond within `limit`.
    pub async fn call_peer(
        &self,
        node: NodeId,
        request: ChainRequest,
        limit: Duration,
    ) -> Result<ChainResponse, String> {
        let addr = self.member(node).map(|member| &member.addr);
        let addr = addr.filter(|addr| !addr.is_empty());
        let addr = addr.ok_or("the node's address is unknown")?;
        let route = self.route_to(node);
        let channel = channel_for(&self.rpc, addr, &request);
        let call = self.rpc.call(channel, addr, route, Request::Chain(request));
        match rt::timeout(limit, call).await {
            Ok(Ok(Response::Chain(response))) => Ok(response),
            Ok(Ok(other)) => Err(unexpected(&other)),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("the node did not respond in time".into()),
        }
    }

    /// This replica's root of the first `size` leaves.
    async fn own_root(&self, size: u64) -> Result<Root, RootError> {
        let head = match self.head(ChainQuery::Head { size }).await {
            Err(ChainError::Pruned { .. }) => return Err(RootError::Pruned),
            head => head.map_err(|error| RootError::Failed(error.to_string()))?,
        };
        // TL-3: read the status after the head, so that it reflects a snapshot installed in between.
        let status = self.status().await.map_err(RootError::Failed)?;
        Ok(Root { signed: self.sign(Tree::Chain, head), is_unconfirmed: status.integrity.is_unconfirmed })
    }

    /// Returns a replica's root of the first `size` leaves, after verifying its signature. A quarantined replica
    /// returns no root.
    ///
    /// # Errors
    /// See [`RootError`].
    pub async fn root_of(&self, member: &Member, size: u64) -> Result<Root, RootError> {
        if member.node == self.me {
            return self.own_root(size).await;
        }
        let pending = self.call_peer(member.node, ChainRequest::Root { size }, ROOT_TIMEOUT);
        match pending.await.map_err(RootError::Failed)? {
            ChainResponse::Root { signed, is_unconfirmed }
                if signed.head.size == size && self.is_signed(Tree::Chain, &signed, &member.public_key) =>
            {
                Ok(Root { signed, is_unconfirmed })
            }
            ChainResponse::Pruned => Err(RootError::Pruned),
            _ => Err(RootError::Failed("invalid signature".into())),
        }
    }
}

/// Returns the channel for a request and its response.
pub fn channel_for(rpc: &PeerRpc, addr: &str, request: &ChainRequest) -> PeerChannel {
    match request {
        ChainRequest::ReadSnapshot { .. } => rpc.bulk_channel(addr),
        _ => PeerChannel::Peer,
    }
}
