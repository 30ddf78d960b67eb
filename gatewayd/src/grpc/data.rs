//! The gRPC services of leases, locks and backups.

use super::{Services, who_of, with_timeout};
use mareedb_api::v1;
use mareedb_api::v1::backups_server::Backups;
use mareedb_api::v1::leases_server::Leases;
use mareedb_api::v1::locks_server::Locks;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Leases for Services {
    async fn grant(&self, request: Request<v1::GrantRequest>) -> Result<Response<v1::Lease>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("grant", self.core.grant(&who, request)).await
    }

    async fn renew(&self, request: Request<v1::LeaseRequest>) -> Result<Response<v1::Lease>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("renew", self.core.renew(&who, request)).await
    }

    async fn revoke(&self, request: Request<v1::LeaseRequest>) -> Result<Response<v1::RevokeResponse>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("revoke", self.core.revoke(&who, request)).await
    }

    async fn look(&self, request: Request<v1::LeaseRequest>) -> Result<Response<v1::Lease>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("leases", self.core.look_at_lease(&who, request)).await
    }

    async fn list(&self, request: Request<v1::ListLeasesRequest>) -> Result<Response<v1::ListLeasesResponse>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("leases", self.core.list_leases(&who, request)).await
    }
}

#[tonic::async_trait]
impl Locks for Services {
    async fn lock(&self, request: Request<v1::LockRequest>) -> Result<Response<v1::LockResponse>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("lock", self.core.lock(&who, request)).await
    }

    async fn holders(&self, request: Request<v1::HoldersRequest>) -> Result<Response<v1::HoldersResponse>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("range", self.core.holders(&who, request)).await
    }
}

#[tonic::async_trait]
impl Backups for Services {
    async fn begin(&self, request: Request<v1::BeginBackupRequest>) -> Result<Response<v1::BackupMoment>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("backup", self.core.begin_backup(&who, request)).await
    }

    async fn read(&self, request: Request<v1::ReadBackupRequest>) -> Result<Response<v1::BackupPage>, Status> {
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("backup", self.core.read_backup(request)).await
    }

    async fn restore(&self, request: Request<v1::RestoreRequest>) -> Result<Response<v1::RestoreResponse>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("restore", self.core.restore(&who, request)).await
    }

    async fn abandon_restore(
        &self,
        request: Request<v1::AbandonRestoreRequest>,
    ) -> Result<Response<v1::AbandonRestoreResponse>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        self.measure("restore", self.core.abandon_restore(&who, request)).await
    }
}
