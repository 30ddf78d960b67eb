//! The gRPC TamperLock service.

use super::{Answer, Handlers, with_timeout};
use crate::service::tamperlock;
use mareedb_api::v1;
use mareedb_api::v1::trust_server::Trust;
use tonic::{Request, Response};

#[tonic::async_trait]
impl Trust for Handlers {
    async fn status(&self, _request: Request<v1::TrustStatusRequest>) -> Answer<v1::TrustStatus> {
        Ok(Response::new(tamperlock::status(&self.router).await?))
    }

    async fn checkpoint(&self, request: Request<v1::CheckpointRequest>) -> Answer<v1::Checkpoint> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::checkpoint(&self.router, request).await?))
    }

    async fn receipt(&self, request: Request<v1::ReceiptRequest>) -> Answer<v1::Receipt> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::receipt(&self.router, request).await?))
    }

    async fn proof(&self, request: Request<v1::ProofRequest>) -> Answer<v1::InclusionProof> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::proof(&self.router, request).await?))
    }

    async fn consistency(&self, request: Request<v1::ConsistencyRequest>) -> Answer<v1::ConsistencyProof> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::consistency(&self.router, request).await?))
    }

    async fn tile(&self, request: Request<v1::TileRequest>) -> Answer<v1::Tile> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::tile(&self.router, request).await?))
    }

    async fn attest(&self, request: Request<v1::AttestRequest>) -> Answer<v1::Attestation> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("get", crate::service::bft::attest(&self.router, &who, request)).await
    }

    async fn seal(&self, request: Request<v1::SealRequest>) -> Answer<v1::SealResponse> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::seal(&self.router, request).await?))
    }

    async fn rebuild(&self, request: Request<v1::RebuildRequest>) -> Answer<v1::OrderResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        who.does(format_args!("rebuild '{}' from '{}'", request.node, request.from));
        Ok(Response::new(tamperlock::rebuild(&self.router, request).await?))
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> Answer<v1::OrderResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        who.does(format_args!("release '{}'", request.node));
        Ok(Response::new(tamperlock::release(&self.router, request).await?))
    }
}
