//! The gRPC services of leases, locks and backups.

use super::{Answer, Services, with_timeout};
use mareedb_api::v1;
use mareedb_api::v1::backups_server::Backups;
use mareedb_api::v1::leases_server::Leases;
use mareedb_api::v1::locks_server::Locks;
use tonic::Request;

#[tonic::async_trait]
impl Leases for Services {
    async fn grant(&self, request: Request<v1::GrantRequest>) -> Answer<v1::Lease> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("grant", self.router.grant(&who, request)).await
    }

    async fn renew(&self, request: Request<v1::LeaseRequest>) -> Answer<v1::Lease> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("renew", self.router.renew(&who, request)).await
    }

    async fn revoke(&self, request: Request<v1::LeaseRequest>) -> Answer<v1::RevokeResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("revoke", self.router.revoke(&who, request)).await
    }

    async fn look(&self, request: Request<v1::LeaseRequest>) -> Answer<v1::Lease> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("leases", self.router.look_at_lease(&who, request)).await
    }

    async fn list(&self, request: Request<v1::ListLeasesRequest>) -> Answer<v1::ListLeasesResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("leases", self.router.list_leases(&who, request)).await
    }
}

#[tonic::async_trait]
impl Locks for Services {
    async fn lock(&self, request: Request<v1::LockRequest>) -> Answer<v1::LockResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("lock", self.router.lock(&who, request)).await
    }

    async fn holders(&self, request: Request<v1::HoldersRequest>) -> Answer<v1::HoldersResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("range", self.router.holders(&who, request)).await
    }
}

#[tonic::async_trait]
impl Backups for Services {
    async fn begin(&self, request: Request<v1::BeginBackupRequest>) -> Answer<v1::BackupMoment> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("backup", self.router.begin_backup(&who, request)).await
    }

    async fn read(&self, request: Request<v1::ReadBackupRequest>) -> Answer<v1::BackupPage> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        self.measure("backup", self.router.read_backup(request)).await
    }

    async fn restore(&self, request: Request<v1::RestoreRequest>) -> Answer<v1::RestoreResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("restore", self.router.restore(&who, request)).await
    }

    async fn abandon_restore(&self, request: Request<v1::AbandonRestoreRequest>) -> Answer<v1::AbandonRestoreResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("restore", self.router.abandon_restore(&who, request)).await
    }
}
