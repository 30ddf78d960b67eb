//! The gRPC backup service.

use super::{GrpcResult, Handlers, charged, with_timeout};
use crate::pipeline::operation;
use mareedb_api::v1;
use mareedb_api::v1::backups_server::Backups;
use tonic::Request;

#[tonic::async_trait]
impl Backups for Handlers {
    async fn begin(&self, request: Request<v1::BeginBackupRequest>) -> GrpcResult<v1::BackupMoment> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::BEGIN_BACKUP, self.services.backups.begin_backup(&caller, request)).await
    }

    async fn read(&self, request: Request<v1::ReadBackupRequest>) -> GrpcResult<v1::BackupPage> {
        let mut request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        // Only a restore needs this list, which no budget would count while the request waits.
        if let Some(moment) = &mut request.moment {
            moment.partitions = Vec::new();
        }
        let read =
            |timeout_ms| self.services.backups.read_backup(v1::ReadBackupRequest { timeout_ms, ..request.clone() });
        let page = Box::pin(async {
            let mut pending = self.router.pending_response(request.timeout_ms)?;
            // The pages of a backup are full, so their memory is reserved before the first attempt.
            pending.wait(self.router.memory.sizes.largest_page).await?;
            pending.read(read).await
        });
        self.measure(&operation::READ_BACKUP, page).await.map(charged)
    }

    async fn restore(&self, request: Request<v1::RestoreRequest>) -> GrpcResult<v1::RestoreResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::RESTORE, self.services.backups.restore(&caller, request)).await
    }

    async fn abandon_restore(
        &self,
        request: Request<v1::AbandonRestoreRequest>,
    ) -> GrpcResult<v1::AbandonRestoreResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::RESTORE, self.services.backups.abandon_restore(&caller, request)).await
    }

    async fn check_import(&self, request: Request<v1::CheckImportRequest>) -> GrpcResult<v1::CheckImportResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::CHECK_IMPORT, self.services.backups.check_import(&caller, request)).await
    }
}
