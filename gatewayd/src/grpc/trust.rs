//! The gRPC TamperLock service.

use super::{GrpcResult, Handlers, charged, with_timeout};
use crate::pipeline::operation;
use crate::service::tamperlock;
use mareedb_api::v1;
use mareedb_api::v1::trust_server::Trust;
use tonic::{Request, Response};

#[tonic::async_trait]
impl Trust for Handlers {
    async fn status(&self, request: Request<v1::TrustStatusRequest>) -> GrpcResult<v1::TrustStatus> {
        self.redacted(&request, tamperlock::status(&self.router).await?).await
    }

    async fn checkpoint(&self, request: Request<v1::CheckpointRequest>) -> GrpcResult<v1::Checkpoint> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        Ok(Response::new(tamperlock::checkpoint(&self.router, &caller, request).await?))
    }

    async fn receipt(&self, request: Request<v1::ReceiptRequest>) -> GrpcResult<v1::Receipt> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        Ok(Response::new(tamperlock::receipt(&self.router, &caller, request).await?))
    }

    async fn proof(&self, request: Request<v1::ProofRequest>) -> GrpcResult<v1::InclusionProof> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        Ok(Response::new(tamperlock::proof(&self.router, &caller, request).await?))
    }

    async fn consistency(&self, request: Request<v1::ConsistencyRequest>) -> GrpcResult<v1::ConsistencyProof> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        Ok(Response::new(tamperlock::consistency(&self.router, &caller, request).await?))
    }

    async fn tile(&self, request: Request<v1::TileRequest>) -> GrpcResult<v1::Tile> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        Ok(Response::new(tamperlock::tile(&self.router, &caller, request).await?))
    }

    async fn attest(&self, request: Request<v1::AttestRequest>) -> GrpcResult<v1::Attestation> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let response = Box::pin(crate::service::bft::attest(&self.router, &caller, request));
        self.measure(&operation::ATTEST, response).await.map(charged)
    }

    async fn seal(&self, request: Request<v1::SealRequest>) -> GrpcResult<v1::SealResponse> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::seal(&self.router, request).await?))
    }

    async fn rebuild(&self, request: Request<v1::RebuildRequest>) -> GrpcResult<v1::OrderResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        caller.record_action(format_args!("rebuild '{}' from '{}'", request.node, request.from));
        Ok(Response::new(tamperlock::rebuild(&self.router, request).await?))
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> GrpcResult<v1::OrderResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        caller.record_action(format_args!("release '{}'", request.node));
        Ok(Response::new(tamperlock::release(&self.router, request).await?))
    }
}
