//! The standard gRPC health service (grpc.health.v1).

use crate::router::Router;
use futures::stream::{BoxStream, StreamExt, unfold};
use mareedb_api::v1::kv_server::KvServer;
use std::sync::Arc;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

/// Reports the readiness of the node as a whole.
pub(super) struct Service {
    router: Arc<Router>,
}

/// Creates the health service.
pub(super) fn service(router: Arc<Router>) -> HealthServer<Service> {
    HealthServer::new(Service { router })
}

/// Returns whether the named service has a health status. The empty name refers to the whole server.
fn is_known(service: &str) -> bool {
    ["", <KvServer<()> as NamedService>::NAME].contains(&service)
}

fn status(router: &Router) -> ServingStatus {
    match router.check_ready() {
        Ok(()) => ServingStatus::Serving,
        Err(_) => ServingStatus::NotServing,
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for Service {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        if !is_known(&request.get_ref().service) {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(response(status(&self.router))))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    /// Streams the current status and every change until the client disconnects or the node stops. An unknown service
    /// is reported as `ServiceUnknown`.
    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let router = self.router.clone();
        let known = is_known(&request.get_ref().service);
        let (view, shutdown) = (router.calls().watch_view(), router.shutdown.watch());
        let state = (router, view, shutdown, None);
        let changes = unfold(state, move |(router, mut view, mut shutdown, before)| async move {
            loop {
                view.mark_unchanged();
                shutdown.mark_unchanged();
                let now = if known { status(&router) } else { ServingStatus::ServiceUnknown };
                if before != Some(now) {
                    return Some((Ok(response(now)), (router, view, shutdown, Some(now))));
                }
                if router.shutdown.is_stopping() {
                    return None;
                }
                tokio::select! {
                    Ok(()) = view.changed() => {}
                    Ok(()) = shutdown.changed() => {}
                    // The process is exiting.
                    else => return None,
                }
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use futures::FutureExt;
    use mareedb_config::Config;

    #[tokio::test]
    async fn watch_streams_the_initial_status_and_every_change() {
        let mut node = TestNode::new(Config::default());
        let service = Service { router: node.router.clone() };
        let watch = async |name: &str| {
            let request = HealthCheckRequest { service: name.to_owned() };
            let stream = service.watch(Request::new(request)).await;
            stream.unwrap().into_inner()
        };
        let (mut all, mut unknown) = (watch("").await, watch("no.such.Service").await);
        let next_status =
            async |stream: &mut <Service as Health>::WatchStream| stream.next().await.unwrap().unwrap().status();
        assert_eq!(next_status(&mut unknown).await, ServingStatus::ServiceUnknown);
        assert_eq!(next_status(&mut all).await, ServingStatus::NotServing);
        assert!(all.next().now_or_never().is_none(), "nothing has changed");
        node.set_leaders(1, 1);
        assert_eq!(next_status(&mut all).await, ServingStatus::Serving);
        node.router.shutdown.start_drain();
        assert_eq!(next_status(&mut all).await, ServingStatus::NotServing);
        assert!(unknown.next().now_or_never().is_none());
        node.router.shutdown.stop();
        assert!(all.next().await.is_none(), "the stream closes when the node stops");
        let request = HealthCheckRequest { service: "no.such.Service".to_owned() };
        let rejected = service.check(Request::new(request)).await.unwrap_err();
        assert_eq!(rejected.code(), tonic::Code::NotFound);
    }
}
