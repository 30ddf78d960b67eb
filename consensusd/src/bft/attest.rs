//! Attested reads: f + 1 validators sign the value of a key together with the client's nonce.
//!
//! BFT-21: each validator reads the key at its own read index, obtained after it received the nonce. A concurrent write
//! can make their results differ. They are then queried again at one common revision, which a validator accepts only if
//! it is at least as new as its own first read.

use super::io::{GROUP, Io};
use crate::bft_types::attest::{Answer, Floor, Question};
use crate::bft_types::keys::{Keys, Purpose};
use crate::rpc::frame::{Request, Response};
use crate::rt;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::bft::Attested;
use mareedb_ipc::wire::lasting::command::Item;
use mareedb_ipc::wire::lasting::forwarded::{ConsensusError, Query, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::peer::Way;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::tamperlock::{ChainError, Signer};
use mareedb_ipc::wire::{NodeId, Revision};
use mareedb_trust::attested::{AttestedText, Held, tolerance};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a read waits for entries that are decided but not yet applied on this node.
const APPLY_WAIT: Duration = Duration::from_millis(500);
/// Timeout of a request to another validator.
const ASK_LIMIT: Duration = Duration::from_millis(1_500);

/// Coordinates attested reads for this node's clients, and attests reads for other validators.
pub struct Attester {
    pub(super) me: NodeId,
    pub(super) keys: Keys,
    pub(super) validators: Vec<NodeId>,
    pub(super) io: Io,
}

fn held(item: &Item) -> Held<'_> {
    Held {
        value: &item.value,
        create_revision: item.create_revision.0,
        mod_revision: item.mod_revision.0,
        version: item.version,
    }
}

impl Attester {
    async fn read(&self, key: &Bytes, min_index: u64, revision: Option<Revision>) -> Result<ReadResponse, String> {
        let mut pause = Duration::from_millis(1);
        loop {
            let query = Query::Get { key: key.clone(), revision };
            let read = ReadRequest { group: GROUP, epoch: 0, min_index, query };
            match self.io.link.request(StorageRequest::Read(read)).await {
                StorageAnswer::Read(Err(ReadError::NotApplied | ReadError::FutureRevision { .. }))
                    if pause < APPLY_WAIT => {}
                StorageAnswer::Read(read) => return read.map_err(|error| error.to_string()),
                _ => return Err("storaged failed to serve the read".into()),
            }
            rt::sleep(pause).await;
            pause *= 2;
        }
    }

    fn text(&self, question: &Question, read: &ReadResponse) -> AttestedText {
        let cluster = self.io.cluster.to_string();
        AttestedText::new(&cluster, &question.nonce, &question.key, read.items.first().map(held))
    }

    fn sign(&self, text: &AttestedText) -> Bytes {
        Bytes::copy_from_slice(&text.sign(self.keys.secret()))
    }

    /// Attests a read for another validator. `index` must be a read index that was requested after the request arrived.
    ///
    /// # Errors
    /// Returns an error if the read fails, or if the request has an invalid floor or a revision below it.
    pub async fn answer(
        self,
        question: Question,
        index: impl Future<Output = Result<u64, ConsensusError>>,
    ) -> Result<Answer, String> {
        let read = match question.at {
            None => self.read(&question.key, index.await.map_err(|error| error.to_string())?, None).await?,
            Some((revision, Floor(floor, signature))) => {
                let is_own = self.keys.is_signed(self.me, Purpose::Floor, &(&question.nonce, floor), &signature);
                if !is_own || revision < floor {
                    return Err("the requested revision is older than this validator's first read for the nonce".into());
                }
                self.read(&question.key, 0, Some(revision)).await?
            }
        };
        let floor = Floor(read.revision, self.keys.sign(Purpose::Floor, &(&question.nonce, read.revision)));
        Ok(Answer { signature: self.sign(&self.text(&question, &read)), floor })
    }

    async fn ask(&self, node: NodeId, question: Question) -> Option<(NodeId, Answer)> {
        let addr = self.io.rpc.addresses().get(node)?;
        let call = self.io.rpc.call(Way::Peer, &addr, self.io.route(self.me, node), Request::Attest(question));
        match rt::timeout(ASK_LIMIT, call).await {
            Ok(Ok(Response::Attest(answer))) => Some((node, answer)),
            _ => None,
        }
    }

    /// Queries validators until f + 1 have signed the result of this node's read. On failure, returns the floors of
    /// those that responded.
    async fn collect(
        &self,
        question: &Question,
        read: &ReadResponse,
        asked: Vec<(NodeId, Option<(Revision, Floor)>)>,
    ) -> Result<Attested, BTreeMap<NodeId, Floor>> {
        let (text, liars) = (self.text(question, read), tolerance(self.validators.len()));
        let ask = |(node, at)| self.ask(node, Question { at, ..question.clone() });
        let is_first = asked.iter().all(|(_, at)| at.is_none());
        let mut answers: FuturesUnordered<_> = asked.into_iter().map(ask).collect();
        let (mut signatures, mut floors) = (BTreeMap::from([(self.me, self.sign(&text))]), BTreeMap::new());
        let key_of = |node| self.keys.public().get(&node).map_or(&[][..], |key| key.as_bytes());
        // The first attempt waits for all but f validators, because the client may not know the newest ones yet.
        let awaited = self.validators.len() - 1 - liars;
        while if is_first { floors.len() < awaited } else { signatures.len() <= liars } {
            match answers.next().await {
                Some(Some((node, answer))) => {
                    floors.insert(node, answer.floor);
                    if text.is_signed_by(key_of(node), &answer.signature) {
                        signatures.insert(node, answer.signature);
                    }
                }
                Some(None) => {}
                None => break,
            }
        }
        if signatures.len() <= liars {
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
        let question = Question { key, nonce, at: None };
        let read = self.read(&question.key, index, None).await.map_err(ChainError::NotReady)?;
        let others = self.validators.iter().filter(|node| **node != self.me);
        let mut floors = match self.collect(&question, &read, others.map(|node| (*node, None)).collect()).await {
            Ok(attested) => return Ok(attested),
            Err(floors) => floors,
        };
        // Use the highest floor that this node can read. A Byzantine node may report one that is never reached.
        let mut lowest: Vec<Revision> = floors.values().map(|floor| floor.0).collect();
        lowest.sort_unstable();
        let mut newest = read;
        for floor in lowest {
            if floor > newest.revision {
                let Ok(read) = self.read(&question.key, 0, Some(floor)).await else {
                    break;
                };
                newest = read;
            }
        }
        floors.retain(|_, floor| floor.0 <= newest.revision);
        let again = floors.into_iter().map(|(node, floor)| (node, Some((newest.revision, floor))));
        let attested = self.collect(&question, &newest, again.collect()).await;
        attested.map_err(|_| ChainError::NoQuorum("too few validators have attested the read".into()))
    }
}
