//! The gRPC lease service.

use super::{GrpcResult, Handlers};
use crate::pipeline::operation;
use mareedb_api::v1;
use mareedb_api::v1::leases_server::Leases;
use tonic::Request;

#[tonic::async_trait]
impl Leases for Handlers {
    async fn grant(&self, request: Request<v1::GrantRequest>) -> GrpcResult<v1::Lease> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::GRANT, self.services.leases.grant(&caller, request)).await
    }

    async fn renew(&self, request: Request<v1::LeaseRequest>) -> GrpcResult<v1::Lease> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::RENEW, self.services.leases.renew(&caller, request)).await
    }

    async fn revoke(&self, request: Request<v1::LeaseRequest>) -> GrpcResult<v1::RevokeResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::REVOKE, self.services.leases.revoke(&caller, request)).await
    }

    async fn look(&self, request: Request<v1::LeaseRequest>) -> GrpcResult<v1::Lease> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let read =
            |timeout_ms| self.services.leases.get_lease(&caller, v1::LeaseRequest { timeout_ms, ..request.clone() });
        self.read_in_turn(&operation::READ_LEASES, request.timeout_ms, read).await
    }

    async fn list(&self, request: Request<v1::ListLeasesRequest>) -> GrpcResult<v1::ListLeasesResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let read =
            |timeout_ms| self.services.leases.list_leases(&caller, v1::ListLeasesRequest { timeout_ms, ..request });
        self.read_in_turn(&operation::READ_LEASES, request.timeout_ms, read).await
    }
}
