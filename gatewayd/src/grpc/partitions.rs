//! The gRPC partitioning service.

use super::{Answer, Handlers};
use crate::service::partitions;
use mareedb_api::v1;
use mareedb_api::v1::partitioning_server::Partitioning;
use tonic::{Request, Response};

#[tonic::async_trait]
impl Partitioning for Handlers {
    async fn list(&self, _: Request<v1::ListPartitionsRequest>) -> Answer<v1::PartitionList> {
        Ok(Response::new(partitions::list(&self.router)?))
    }

    async fn split(&self, request: Request<v1::SplitRequest>) -> Answer<v1::PartitionList> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        Ok(Response::new(partitions::split(&self.services.cluster, &who, request).await?))
    }

    async fn r#move(&self, request: Request<v1::MoveRequest>) -> Answer<v1::PartitionList> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        Ok(Response::new(partitions::move_one(&self.services.cluster, &who, request).await?))
    }
}
