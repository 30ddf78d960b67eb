//! The gRPC service for users and permissions.

use super::{Answer, Handlers, who_of, with_timeout};
use mareedb_api::v1;
use mareedb_api::v1::auth_server::Auth;
use tonic::{Request, Response};

#[tonic::async_trait]
impl Auth for Handlers {
    async fn get(&self, request: Request<v1::GetAuthRequest>) -> Answer<v1::AuthStatus> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        Ok(Response::new(self.services.auth.auth_status(&who, request).await?))
    }

    async fn change(&self, request: Request<v1::AuthChange>) -> Answer<v1::AuthChanged> {
        let (who, request) = self.open(request, |it| &mut it.timeout_ms);
        Ok(Response::new(self.services.auth.change_policy(&who, request).await?))
    }

    async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> Answer<v1::Caller> {
        Ok(Response::new(self.services.auth.who_am_i(&who_of(&request)).await?))
    }

    async fn acts(&self, request: Request<v1::ActsRequest>) -> Answer<v1::Acts> {
        let request = with_timeout(&self.router, request, |request| &mut request.timeout_ms);
        Ok(Response::new(self.services.auth.acts(request).await?))
    }
}
