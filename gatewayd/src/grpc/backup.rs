//! The gRPC backup service.

use super::{Answer, Handlers, with_timeout};
use mareedb_api::v1;
use mareedb_api::v1::backups_server::Backups;
use tonic::Request;

#[tonic::async_trait]
impl Backups for Handlers {
    async fn begin(&self, request: Request<v1::BeginBackupRequest>) -> Answer<v1::BackupMoment> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("backup", self.services.backups.begin_backup(&who, request)).await
    }

    async fn read(&self, request: Request<v1::ReadBackupRequest>) -> Answer<v1::BackupPage> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        self.measure("backup", self.services.backups.read_backup(request)).await
    }

    async fn restore(&self, request: Request<v1::RestoreRequest>) -> Answer<v1::RestoreResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("restore", self.services.backups.restore(&who, request)).await
    }

    async fn abandon_restore(&self, request: Request<v1::AbandonRestoreRequest>) -> Answer<v1::AbandonRestoreResponse> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        self.measure("restore", self.services.backups.abandon_restore(&who, request)).await
    }
}
