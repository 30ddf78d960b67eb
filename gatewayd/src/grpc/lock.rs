//! The gRPC lock service.

use super::{GrpcResult, Handlers};
use crate::pipeline::operation;
use mareedb_api::v1;
use mareedb_api::v1::locks_server::Locks;
use tonic::Request;

#[tonic::async_trait]
impl Locks for Handlers {
    async fn lock(&self, request: Request<v1::LockRequest>) -> GrpcResult<v1::LockResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::LOCK, self.services.locks.lock(&caller, request)).await
    }

    async fn holders(&self, request: Request<v1::HoldersRequest>) -> GrpcResult<v1::HoldersResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let read =
            |timeout_ms| self.services.locks.holders(&caller, v1::HoldersRequest { timeout_ms, ..request.clone() });
        self.read_in_turn(&operation::HOLDERS, request.timeout_ms, read).await
    }
}
