//! The gRPC service for users and permissions.

use super::{GrpcResult, Handlers, caller_of, with_timeout};
use mareedb_api::v1;
use mareedb_api::v1::auth_server::Auth;
use tonic::{Request, Response};

#[tonic::async_trait]
impl Auth for Handlers {
    async fn get(&self, request: Request<v1::GetAuthRequest>) -> GrpcResult<v1::AuthStatus> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        Ok(Response::new(self.services.auth.auth_status(&caller, request).await?))
    }

    async fn change(&self, request: Request<v1::AuthChange>) -> GrpcResult<v1::AuthChanged> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        Ok(Response::new(self.services.auth.change_policy(&caller, request).await?))
    }

    async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> GrpcResult<v1::Caller> {
        Ok(Response::new(self.services.auth.who_am_i(&caller_of(&request)).await?))
    }

    async fn acts(&self, request: Request<v1::ActsRequest>) -> GrpcResult<v1::Acts> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(self.services.auth.audit_events(request).await?))
    }
}
