//! The gRPC service of users and rights.

use super::{Services, who_of, with_timeout};
use mareedb_api::v1;
use mareedb_api::v1::auth_server::Auth;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Auth for Services {
    async fn get(&self, request: Request<v1::GetAuthRequest>) -> Result<Response<v1::AuthStatus>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(self.core.auth_status(&who, request).await?))
    }

    async fn change(&self, request: Request<v1::AuthChange>) -> Result<Response<v1::AuthChanged>, Status> {
        let who = who_of(&request);
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(self.core.change_policy(&who, request).await?))
    }

    async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> Result<Response<v1::Caller>, Status> {
        Ok(Response::new(self.core.who_am_i(&who_of(&request)).await?))
    }

    async fn acts(&self, request: Request<v1::ActsRequest>) -> Result<Response<v1::Acts>, Status> {
        let request = with_timeout(&self.core, request, |request| &mut request.timeout_ms);
        Ok(Response::new(self.core.acts(request).await?))
    }
}
