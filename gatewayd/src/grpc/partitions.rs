//! The gRPC partitioning service.

use super::{GrpcResult, Handlers};
use crate::pipeline::operation;
use crate::service::partitions;
use mareedb_api::v1;
use mareedb_api::v1::partitioning_server::Partitioning;
use tonic::{Request, Response};

#[tonic::async_trait]
impl Partitioning for Handlers {
    async fn list(&self, _: Request<v1::ListPartitionsRequest>) -> GrpcResult<v1::PartitionList> {
        Ok(Response::new(partitions::list(&self.router)?))
    }

    async fn split(&self, request: Request<v1::SplitRequest>) -> GrpcResult<v1::PartitionList> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::SPLIT_PARTITION, partitions::split(&self.services.cluster, &caller, request)).await
    }

    async fn r#move(&self, request: Request<v1::MoveRequest>) -> GrpcResult<v1::PartitionList> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::MOVE_PARTITION, partitions::move_partition(&self.services.cluster, &caller, request))
            .await
    }
}
