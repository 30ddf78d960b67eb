//! Attested reads: f + 1 validators sign the value of a key together with the client's nonce.
//!
//! BFT-21: each validator reads the key at its own read index, obtained after it received the nonce. A concurrent write
//! can make their results differ. They are then queried again at one common revision, which a validator accepts only if
//! it is at least as new as its own first read.

use super::io::{GROUP, Io};
use crate::bft_types::attest::{AttestRequest, AttestResponse, Floor};
use crate::bft_types::keys::{Keys, Purpose};
use crate::rpc::frame::{Request, Response};
use crate::rt;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::bft::Attested;
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::forwarded::{ConsensusError, Query, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::tamperlock::{ChainError, Signer};
use mareedb_ipc::wire::{NodeId, Revision};
use mareedb_trust::attested::{AttestedText, KeyState, tolerance};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a read waits for entries that are decided but not yet applied on this node.
const APPLY_WAIT: Duration = Duration::from_millis(500);
/// Timeout of a request to another validator.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Coordinates attested reads for this node's clients, and attests reads for other validators.
pub struct Attester {
    pub(super) me: NodeId,
    pub(super) keys: Keys,
    pub(super) validators: Vec<NodeId>,
    pub(super) io: Io,
}

fn held(item: &Item) -> KeyState<'_> {
    KeyState {
        value: &item.value,
        create_revision: item.create_revision.0,
        mod_revision: item.mod_revision.0,
        version: item.version,
    }
}

impl Attester {
    async fn read(&self, key: &Bytes, min_index: u64, revision: Option<Revision>) -> Result<ReadResponse, String> {
        let mut backoff = Duration::from_millis(1);
        loop {
            let query = Query::Get { key: key.clone(), revision };
            let read = ReadRequest { group: GROUP, epoch: 0, min_index, query };
            match self.io.link.request(StorageRequest::Read(read)).await {
                StorageResponse::Read(Err(ReadError::NotApplied | ReadError::FutureRevision { .. }))
                    if backoff < APPLY_WAIT => {}
                StorageResponse::Read(read) => return read.map_err(|error| error.to_string()),
                _ => return Err("storaged failed to serve the read".into()),
            }
            rt::sleep(backoff).await;
            backoff *= 2;
        }
    }

    fn text(&self, request: &AttestRequest, read: &ReadResponse) -> AttestedText {
        let cluster = self.io.cluster.to_string();
        AttestedText::new(&cluster, &request.nonce, &request.key, read.items.first().map(held))
    }

    fn sign(&self, text: &AttestedText) -> Bytes {
        Bytes::copy_from_slice(&text.sign(self.keys.secret()))
    }

    /// Attests a read for another validator. `index` must be a read index that was requested after the request arrived.
    ///
    /// # Errors
    /// Returns an error if the read fails, or if the request has an invalid floor or a revision below it.
    pub async fn respond(
        self,
        request: AttestRequest,
        index: impl Future<Output = Result<u64, ConsensusError>>,
    ) -> Result<AttestResponse, String> {
        let read = match request.at {
            None => self.read(&request.key, index.await.map_err(|error| error.to_string())?, None).await?,
            Some((revision, Floor(floor, signature))) => {
                let is_own = self.keys.is_signed(self.me, Purpose::Floor, &(&request.nonce, floor), &signature);
                if !is_own || revision < floor {
                    return Err("the requested revision is older than this validator's first read for the nonce".into());
                }
                self.read(&request.key, 0, Some(revision)).await?
            }
        };
        let floor = Floor(read.revision, self.keys.sign(Purpose::Floor, &(&request.nonce, read.revision)));
        Ok(AttestResponse { signature: self.sign(&self.text(&request, &read)), floor })
    }

    async fn query_peer(&self, node: NodeId, request: AttestRequest) -> Option<(NodeId, AttestResponse)> {
        let addr = self.io.rpc.addresses().get(node)?;
        let call = self.io.rpc.call(PeerChannel::Peer, &addr, self.io.route(self.me, node), Request::Attest(request));
        match rt::timeout(REQUEST_TIMEOUT, call).await {
            Ok(Ok(Response::Attest(response))) => Some((node, response)),
            _ => None,
        }
    }

    /// Queries validators until f + 1 have signed the result of this node's read. On failure, returns the floors of
    /// those that responded.
    async fn collect(
        &self,
        request: &AttestRequest,
        read: &ReadResponse,
        targets: Vec<(NodeId, Option<(Revision, Floor)>)>,
    ) -> Result<Attested, BTreeMap<NodeId, Floor>> {
        let (text, max_faulty) = (self.text(request, read), tolerance(self.validators.len()));
        let query_peer = |(node, at)| self.query_peer(node, AttestRequest { at, ..request.clone() });
        let is_first = targets.iter().all(|(_, at)| at.is_none());
        let mut responses: FuturesUnordered<_> = targets.into_iter().map(query_peer).collect();
        let (mut signatures, mut floors) = (BTreeMap::from([(self.me, self.sign(&text))]), BTreeMap::new());
        let key_of = |node| self.keys.public().get(&node).map_or(&[][..], |key| key.as_bytes());
        // The first attempt waits for all but f validators, because the client may not know the newest ones yet.
        let awaited = self.validators.len() - 1 - max_faulty;
        while if is_first { floors.len() < awaited } else { signatures.len() <= max_faulty } {
            match responses.next().await {
                Some(Some((node, response))) => {
                    floors.insert(node, response.floor);
                    if text.is_signed_by(key_of(node), &response.signature) {
                        signatures.insert(node, response.signature);
                    }
                }
                Some(None) => {}
                None => break,
            }
        }
        if signatures.len() <= max_faulty {
            return Err(floors);
        }
        let signer = |node: &NodeId| Signer {
            node: *node,
            public_key: Bytes::copy_from_slice(key_of(*node)),
            signature: signatures.remove(node),
        };
        Ok(Attested { item: read.items.first().cloned(), signers: self.validators.iter().map(signer).collect() })
    }

    /// Reads a key for a client and collects the signatures. `index` must be a read index that was requested after the
    /// client's request arrived.
    ///
    /// # Errors
    /// Returns an error if the local read fails or too few validators attest it.
    pub async fn attest(
        self,
        key: Bytes,
        nonce: String,
        index: impl Future<Output = Result<u64, ConsensusError>>,
    ) -> Result<Attested, ChainError> {
        let index = index.await.map_err(|error| ChainError::NoQuorum(error.to_string()))?;
        let request = AttestRequest { key, nonce, at: None };
        let read = self.read(&request.key, index, None).await.map_err(ChainError::NotReady)?;
        let others = self.validators.iter().filter(|node| **node != self.me);
        let mut floors = match self.collect(&request, &read, others.map(|node| (*node, None)).collect()).await {
            Ok(attested) => return Ok(attested),
            Err(floors) => floors,
        };
        // Use the highest floor that this node can read. A Byzantine node may report one that is never reached.
        let mut lowest: Vec<Revision> = floors.values().map(|floor| floor.0).collect();
        lowest.sort_unstable();
        let mut newest = read;
        for floor in lowest {
            if floor > newest.revision {
                let Ok(read) = self.read(&request.key, 0, Some(floor)).await else {
                    break;
                };
                newest = read;
            }
        }
        floors.retain(|_, floor| floor.0 <= newest.revision);
        let retries = floors.into_iter().map(|(node, floor)| (node, Some((newest.revision, floor))));
        let attested = self.collect(&request, &newest, retries.collect()).await;
        attested.map_err(|_| ChainError::NoQuorum("too few validators have attested the read".into()))
    }
}
