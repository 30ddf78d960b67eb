//! The gRPC service of TamperLock.

use super::{Services, who_of, with_timeout};
use crate::tamperlock;
use mareedb_api::v1;
use mareedb_api::v1::trust_server::Trust;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Trust for Services {
    async fn status(&self, _request: Request<v1::TrustStatusRequest>) -> Result<Response<v1::TrustStatus>, Status> {
        Ok(Response::new(tamperlock::status(&self.core)?))
    }

    async fn checkpoint(&self, request: Request<v1::CheckpointRequest>) -> Result<Response<v1::Checkpoint>, Status> {
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::checkpoint(&self.core, request).await?))
    }

    async fn receipt(&self, request: Request<v1::ReceiptRequest>) -> Result<Response<v1::Receipt>, Status> {
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::receipt(&self.core, request).await?))
    }

    async fn proof(&self, request: Request<v1::ProofRequest>) -> Result<Response<v1::InclusionProof>, Status> {
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::proof(&self.core, request).await?))
    }

    async fn consistency(
        &self,
        request: Request<v1::ConsistencyRequest>,
    ) -> Result<Response<v1::ConsistencyProof>, Status> {
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::consistency(&self.core, request).await?))
    }

    async fn tile(&self, request: Request<v1::TileRequest>) -> Result<Response<v1::Tile>, Status> {
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::tile(&self.core, request).await?))
    }

    async fn attest(&self, request: Request<v1::AttestRequest>) -> Result<Response<v1::Attestation>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("get", crate::bft::attest(&self.core, &who, request)).await
    }

    async fn seal(&self, request: Request<v1::SealRequest>) -> Result<Response<v1::SealResponse>, Status> {
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(tamperlock::seal(&self.core, request).await?))
    }

    async fn rebuild(&self, request: Request<v1::RebuildRequest>) -> Result<Response<v1::OrderResponse>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        who.does(format_args!("rebuild '{}' from '{}'", request.node, request.from));
        Ok(Response::new(tamperlock::rebuild(&self.core, request).await?))
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> Result<Response<v1::OrderResponse>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        who.does(format_args!("release '{}'", request.node));
        Ok(Response::new(tamperlock::release(&self.core, request).await?))
    }
}
