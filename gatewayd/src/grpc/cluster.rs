//! The gRPC cluster service: status, membership and licence.

use super::{Answer, Handlers};
use crate::auth::Who;
use crate::service::licence;
use crate::status::elections;
use mareedb_api::v1;
use mareedb_api::v1::cluster_server::Cluster;
use mareedb_ipc::wire::lasting::members::MembersAction;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Cluster for Handlers {
    async fn status(&self, request: Request<v1::ClusterStatusRequest>) -> Answer<v1::ClusterStatusResponse> {
        let mut status = self.console.status();
        self.router.hide_borders(&super::who_of(&request), &mut status).await;
        Ok(Response::new(status))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> Answer<v1::TransferLeadershipResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        who.does(format_args!("transfer leadership to '{}'", request.to));
        let transfer = async {
            let deadline = self.router.deadline(request.timeout_ms)?;
            let leader = self.services.cluster.transfer_to(&request.to, deadline).await?;
            Ok(v1::TransferLeadershipResponse { leader })
        };
        self.measure("transfer_leadership", transfer).await
    }

    async fn add_node(&self, request: Request<v1::AddNodeRequest>) -> Answer<v1::JobsResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        let action =
            MembersAction::Add { addr: request.addr, replaces: request.replace, reads_only: request.reads_only };
        self.change_members(&who, "add_node", action, request.timeout_ms).await
    }

    async fn remove_node(&self, request: Request<v1::RemoveNodeRequest>) -> Answer<v1::JobsResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        let action = MembersAction::Remove { name: request.name, force: request.force };
        self.change_members(&who, "remove_node", action, request.timeout_ms).await
    }

    async fn cancel_job(&self, request: Request<v1::CancelJobRequest>) -> Answer<v1::JobsResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        let action = MembersAction::Cancel { name: request.name };
        self.change_members(&who, "cancel_job", action, request.timeout_ms).await
    }

    async fn jobs(&self, request: Request<v1::JobsRequest>) -> Answer<v1::JobsResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.change_members(&who, "jobs", MembersAction::Jobs, request.timeout_ms).await
    }

    async fn finalize(&self, request: Request<v1::FinalizeRequest>) -> Answer<v1::JobsResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.change_members(&who, "finalize", MembersAction::Finalize, request.timeout_ms).await
    }

    async fn install_licence(&self, request: Request<v1::InstallLicenceRequest>) -> Answer<v1::Licence> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        let installed = async {
            let deadline = self.router.deadline(request.timeout_ms)?;
            licence::install(&self.services.cluster, &who, &request.file, deadline).await
        };
        self.measure("install_licence", installed).await
    }

    async fn drain_node(&self, request: Request<v1::DrainNodeRequest>) -> Answer<v1::DrainNodeResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        let drained = async {
            let deadline = self.router.deadline(request.timeout_ms)?;
            let (drains, dry_run) = (!request.undrain, request.dry_run);
            who.does(format_args!("drain {}: {drains}, dry run: {dry_run}", request.name));
            self.services.cluster.drain(&request.name, drains, dry_run, deadline).await?;
            Ok(v1::DrainNodeResponse {})
        };
        self.measure("drain_node", drained).await
    }

    async fn bft(&self, _request: Request<v1::BftRequest>) -> Answer<v1::BftStatus> {
        Ok(Response::new(crate::service::bft::status(&self.router)?))
    }

    async fn set_guard(&self, request: Request<v1::GuardRequest>) -> Answer<v1::BftStatus> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("set_guard", crate::service::bft::set_guard(&self.services.cluster, &who, request)).await
    }

    async fn overview(&self, _request: Request<v1::OverviewRequest>) -> Answer<v1::Overview> {
        Ok(Response::new(self.console.overview()))
    }

    async fn history(&self, request: Request<v1::HistoryRequest>) -> Answer<v1::History> {
        let history = self.console.history(&request.get_ref().window).await;
        history.map(Response::new).map_err(Status::from)
    }

    async fn elections(&self, _request: Request<v1::ElectionsRequest>) -> Answer<v1::ElectionsResponse> {
        let answer = async {
            let deadline = self.router.deadline(0)?;
            elections::elections(&self.router, deadline).await
        };
        self.measure("elections", answer).await
    }
}

impl Handlers {
    async fn change_members(
        &self,
        who: &Who,
        what: &'static str,
        action: MembersAction,
        timeout_ms: u64,
    ) -> Answer<v1::JobsResponse> {
        let changed = async {
            let deadline = self.router.deadline(timeout_ms)?;
            self.services.cluster.change_members(who, action, deadline).await
        };
        self.measure(what, changed).await
    }
}
