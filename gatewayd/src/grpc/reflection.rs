//! gRPC reflection. The services are built on first use, because decoding the descriptors would delay every restart.

use axum::extract::Request;
use std::sync::LazyLock;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower::ServiceExt;

static SERVICES: LazyLock<axum::Router> = LazyLock::new(|| {
    // Older clients support only v1alpha.
    let routes = builder().build_v1().and_then(|new| Ok(Routes::new(new).add_service(builder().build_v1alpha()?)));
    let routes = routes.inspect_err(|error| tracing::error!(%error, "failed to enable gRPC reflection"));
    routes.unwrap_or_default().into_axum_router()
});

fn builder() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(mareedb_api::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

pub(super) fn routes() -> axum::Router {
    let serve = axum::routing::any(|request: Request| SERVICES.clone().oneshot(request));
    axum::Router::new()
        .route("/grpc.reflection.v1.ServerReflection/{*method}", serve.clone())
        .route("/grpc.reflection.v1alpha.ServerReflection/{*method}", serve)
}
