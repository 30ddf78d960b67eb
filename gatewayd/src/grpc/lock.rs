//! The gRPC lock service.

use super::{Answer, Handlers};
use mareedb_api::v1;
use mareedb_api::v1::locks_server::Locks;
use tonic::Request;

#[tonic::async_trait]
impl Locks for Handlers {
    async fn lock(&self, request: Request<v1::LockRequest>) -> Answer<v1::LockResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("lock", self.services.locks.lock(&who, request)).await
    }

    async fn holders(&self, request: Request<v1::HoldersRequest>) -> Answer<v1::HoldersResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("range", self.services.locks.holders(&who, request)).await
    }
}
