//! Serves a [`Ledger`] over gRPC.

use super::ledger::Ledger;
use crate::fake::{RpcResult, listen, serve, unimplemented_rpc};
use mareedb_api::v1::kv_server::{Kv, KvServer};
use mareedb_api::v1::trust_server::{Trust, TrustServer};
use mareedb_api::v1::{self, op, op_result};
use mareedb_trust::receipt::OwnedWrite;
use std::sync::{Arc, Mutex, MutexGuard};
use tonic::codegen::BoxStream;
use tonic::transport::Server;
use tonic::{Request, Response};

/// The chain size reported for every requested seal.
pub const SEAL_SIZE: u64 = 50;

/// The fake node.
#[derive(Clone, Default)]
pub struct Node(Arc<Mutex<Ledger>>);

impl Node {
    /// Locks and returns the node's state.
    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap()
    }

    /// Starts the server on its own thread, and returns its endpoint.
    pub fn serve(&self) -> String {
        let (listener, endpoint) = listen();
        let services =
            Server::builder().add_service(KvServer::new(self.clone())).add_service(TrustServer::new(self.clone()));
        serve(listener, services);
        endpoint
    }
}

fn written(key: &[u8], value: Option<&[u8]>) -> OwnedWrite {
    OwnedWrite { key: key.into(), value: value.map(Vec::from) }
}

#[tonic::async_trait]
impl Kv for Node {
    type WatchStream = BoxStream<v1::WatchResponse>;

    async fn watch(&self, _request: Request<v1::WatchRequest>) -> RpcResult<Self::WatchStream> {
        unimplemented_rpc()
    }

    async fn count(&self, _request: Request<v1::RangeRequest>) -> RpcResult<v1::CountResponse> {
        unimplemented_rpc()
    }

    async fn delete_range(&self, _request: Request<v1::DeleteRangeRequest>) -> RpcResult<v1::DeleteRangeResponse> {
        unimplemented_rpc()
    }

    async fn versions(&self, _request: Request<v1::VersionsRequest>) -> RpcResult<v1::VersionsResponse> {
        unimplemented_rpc()
    }

    async fn retention(&self, _request: Request<v1::RetentionRequest>) -> RpcResult<v1::RetentionResponse> {
        unimplemented_rpc()
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> RpcResult<v1::PutResponse> {
        let (put, mut ledger) = (request.into_inner(), self.ledger());
        let value = if ledger.corrupts_values { b"?" } else { &put.value[..] };
        let revision = ledger.append(vec![written(&put.key, Some(value))]);
        Ok(Response::new(v1::PutResponse { revision }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> RpcResult<v1::GetResponse> {
        let get = request.into_inner();
        let item = self.ledger().get(&get.key, get.revision);
        Ok(Response::new(v1::GetResponse { item, ..v1::GetResponse::default() }))
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> RpcResult<v1::DeleteResponse> {
        let (key, mut ledger) = (request.into_inner().key, self.ledger());
        let deleted = ledger.get(&key, 0).is_some();
        let revision = deleted.then(|| ledger.append(vec![written(&key, None)]));
        Ok(Response::new(v1::DeleteResponse { deleted, revision }))
    }

    type RangeStream = BoxStream<v1::RangeResponse>;

    async fn range(&self, _: Request<v1::RangeRequest>) -> RpcResult<Self::RangeStream> {
        unimplemented_rpc()
    }

    /// Runs a transaction in which every comparison fails and every read finds nothing.
    async fn txn(&self, request: Request<v1::TxnRequest>) -> RpcResult<v1::TxnResponse> {
        let (txn, mut ledger) = (request.into_inner(), self.ledger());
        let succeeded = txn.compare.is_empty();
        let (mut writes, mut results) = (Vec::new(), Vec::new());
        for op in if succeeded { txn.success } else { txn.failure } {
            let result = Some(match op.op.unwrap() {
                op::Op::Put(put) => {
                    writes.push(written(&put.key, Some(&put.value)));
                    op_result::Result::Put(op_result::Put {})
                }
                op::Op::Delete(delete) => {
                    let deleted = ledger.get(&delete.key, 0).is_some();
                    writes.extend(deleted.then(|| written(&delete.key, None)));
                    op_result::Result::Delete(op_result::Delete { deleted })
                }
                _ => op_result::Result::Get(op_result::Get::default()),
            });
            results.push(v1::OpResult { result });
        }
        let revision = ledger.append(writes);
        Ok(Response::new(v1::TxnResponse { succeeded, revision, results }))
    }
}

#[tonic::async_trait]
impl Trust for Node {
    async fn status(&self, _: Request<v1::TrustStatusRequest>) -> RpcResult<v1::TrustStatus> {
        let statuses = &mut self.ledger().statuses;
        let status = statuses[0].clone();
        if statuses.len() > 1 {
            statuses.pop_front();
        }
        Ok(Response::new(status))
    }

    async fn checkpoint(&self, request: Request<v1::CheckpointRequest>) -> RpcResult<v1::Checkpoint> {
        Ok(Response::new(self.ledger().checkpoint(request.get_ref().group)?))
    }

    async fn receipt(&self, request: Request<v1::ReceiptRequest>) -> RpcResult<v1::Receipt> {
        Ok(Response::new(self.ledger().receipt(request.get_ref().revision)?))
    }

    async fn consistency(&self, request: Request<v1::ConsistencyRequest>) -> RpcResult<v1::ConsistencyProof> {
        let v1::ConsistencyRequest { from, to, .. } = request.into_inner();
        Ok(Response::new(self.ledger().consistency(from, to)?))
    }

    async fn proof(&self, request: Request<v1::ProofRequest>) -> RpcResult<v1::InclusionProof> {
        let v1::ProofRequest { index, size, .. } = request.into_inner();
        Ok(Response::new(self.ledger().proof(index, size)?))
    }

    async fn tile(&self, _: Request<v1::TileRequest>) -> RpcResult<v1::Tile> {
        unimplemented_rpc()
    }

    async fn attest(&self, _: Request<v1::AttestRequest>) -> RpcResult<v1::Attestation> {
        unimplemented_rpc()
    }

    async fn seal(&self, _: Request<v1::SealRequest>) -> RpcResult<v1::SealResponse> {
        let seals = vec![v1::SealBegun { group: 1, size: SEAL_SIZE }];
        Ok(Response::new(v1::SealResponse { seals }))
    }

    async fn rebuild(&self, request: Request<v1::RebuildRequest>) -> RpcResult<v1::OrderResponse> {
        let (node, groups) = (request.get_ref().node.clone(), vec![1]);
        self.ledger().rebuilds.push(request.into_inner());
        Ok(Response::new(v1::OrderResponse { node, groups }))
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> RpcResult<v1::OrderResponse> {
        let v1::ReleaseRequest { node, group, .. } = request.into_inner();
        let groups = vec![group.unwrap_or(1)];
        Ok(Response::new(v1::OrderResponse { node, groups }))
    }
}
