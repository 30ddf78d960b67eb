//! The gRPC lease service.

use super::{Answer, Handlers};
use mareedb_api::v1;
use mareedb_api::v1::leases_server::Leases;
use tonic::Request;

#[tonic::async_trait]
impl Leases for Handlers {
    async fn grant(&self, request: Request<v1::GrantRequest>) -> Answer<v1::Lease> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("grant", self.services.leases.grant(&who, request)).await
    }

    async fn renew(&self, request: Request<v1::LeaseRequest>) -> Answer<v1::Lease> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("renew", self.services.leases.renew(&who, request)).await
    }

    async fn revoke(&self, request: Request<v1::LeaseRequest>) -> Answer<v1::RevokeResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("revoke", self.services.leases.revoke(&who, request)).await
    }

    async fn look(&self, request: Request<v1::LeaseRequest>) -> Answer<v1::Lease> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("leases", self.services.leases.look_at_lease(&who, request)).await
    }

    async fn list(&self, request: Request<v1::ListLeasesRequest>) -> Answer<v1::ListLeasesResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("leases", self.services.leases.list_leases(&who, request)).await
    }
}
