//! The gRPC cluster service: status, membership and licence.

use super::{GrpcResult, Handlers};
use crate::auth::Caller;
use crate::pipeline::{Operation, operation};
use crate::router::redaction::Redact;
use crate::service::licence;
use crate::status::elections;
use mareedb_api::v1;
use mareedb_api::v1::cluster_server::Cluster;
use mareedb_ipc::wire::stable::members::MembersAction;
use tonic::{Request, Response};

#[tonic::async_trait]
impl Cluster for Handlers {
    async fn status(&self, request: Request<v1::ClusterStatusRequest>) -> GrpcResult<v1::ClusterStatusResponse> {
        self.redacted(&request, self.console.status().await).await
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> GrpcResult<v1::TransferLeadershipResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        caller.record_action(format_args!("transfer leadership to '{}'", request.to));
        let transfer = async {
            let deadline = self.router.deadline(request.timeout_ms)?;
            let leader = self.services.cluster.transfer_to(&request.to, deadline).await?;
            Ok(v1::TransferLeadershipResponse { leader })
        };
        self.measure(&operation::TRANSFER_LEADERSHIP, transfer).await
    }

    async fn add_node(&self, request: Request<v1::AddNodeRequest>) -> GrpcResult<v1::JobsResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let action =
            MembersAction::Add { addr: request.addr, replaces: request.replace, reads_only: request.reads_only };
        self.change_members(&caller, &operation::ADD_NODE, action, request.timeout_ms).await
    }

    async fn remove_node(&self, request: Request<v1::RemoveNodeRequest>) -> GrpcResult<v1::JobsResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let action = MembersAction::Remove { name: request.name, force: request.force };
        self.change_members(&caller, &operation::REMOVE_NODE, action, request.timeout_ms).await
    }

    async fn cancel_job(&self, request: Request<v1::CancelJobRequest>) -> GrpcResult<v1::JobsResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let action = MembersAction::Cancel { name: request.name };
        self.change_members(&caller, &operation::CANCEL_JOB, action, request.timeout_ms).await
    }

    async fn jobs(&self, request: Request<v1::JobsRequest>) -> GrpcResult<v1::JobsResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.change_members(&caller, &operation::JOBS, MembersAction::Jobs, request.timeout_ms).await
    }

    async fn finalize(&self, request: Request<v1::FinalizeRequest>) -> GrpcResult<v1::JobsResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let started = async {
            let deadline = self.router.deadline(request.timeout_ms)?;
            self.services.cluster.finalize(&caller, request.stay_open, deadline).await
        };
        self.measure(&operation::FINALIZE, started).await
    }

    async fn install_licence(&self, request: Request<v1::InstallLicenceRequest>) -> GrpcResult<v1::Licence> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let installed = async {
            let deadline = self.router.deadline(request.timeout_ms)?;
            licence::install(&self.services.cluster, &caller, &request.file, deadline).await
        };
        self.measure(&operation::INSTALL_LICENCE, installed).await
    }

    async fn drain_node(&self, request: Request<v1::DrainNodeRequest>) -> GrpcResult<v1::DrainNodeResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let drained = async {
            let (drains, dry_run) = (!request.undrain, request.dry_run);
            caller.record_action(format_args!("drain {}: {drains}, dry run: {dry_run}", request.name));
            self.services.cluster.drain(&request, self.router.deadline(request.timeout_ms)?).await?;
            Ok(v1::DrainNodeResponse {})
        };
        self.measure(&operation::DRAIN_NODE, drained).await
    }

    async fn bft(&self, request: Request<v1::BftRequest>) -> GrpcResult<v1::BftStatus> {
        self.redacted(&request, crate::service::bft::status(&self.router)?).await
    }

    async fn set_guard(&self, request: Request<v1::GuardRequest>) -> GrpcResult<v1::BftStatus> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::SET_GUARD, crate::service::bft::set_guard(&self.services.cluster, &caller, request))
            .await
    }

    async fn overview(&self, request: Request<v1::OverviewRequest>) -> GrpcResult<v1::Overview> {
        self.redacted(&request, self.console.overview()).await
    }

    async fn history(&self, request: Request<v1::HistoryRequest>) -> GrpcResult<v1::History> {
        self.redacted(&request, self.console.history(&request.get_ref().window).await?).await
    }

    async fn elections(&self, _request: Request<v1::ElectionsRequest>) -> GrpcResult<v1::ElectionsResponse> {
        let response = async {
            let deadline = self.router.deadline(0)?;
            elections::elections(&self.router, deadline).await
        };
        self.measure(&operation::ELECTIONS, response).await
    }
}

impl Handlers {
    pub(super) async fn redacted<T: Redact>(&self, request: &Request<impl Sync>, document: T) -> GrpcResult<T> {
        Ok(Response::new(self.router.redacted(&super::caller_of(request), document).await))
    }

    async fn change_members(
        &self,
        caller: &Caller,
        operation: &'static Operation,
        action: MembersAction,
        timeout_ms: u64,
    ) -> GrpcResult<v1::JobsResponse> {
        let changed = async {
            let deadline = self.router.deadline(timeout_ms)?;
            self.services.cluster.change_members(caller, action, deadline).await
        };
        self.measure(operation, changed).await
    }
}
