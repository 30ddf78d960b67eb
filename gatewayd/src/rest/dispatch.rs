//! Finds the operation and the handler of a REST request in the [route table](super::routes).

use super::query::Params;
use super::reply::Failure;
use super::route::Route;
use super::{App, KEYS, failure, kv, routes, screen_origin};
use crate::auth::Caller;
use crate::pipeline::{Operation, operation};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use mareedb_api::{ApiError, ErrorCode};
use std::collections::BTreeMap;
use tower::ServiceExt;

/// The operations of each path. axum uses the same matcher, so an operation always belongs to the handler that runs.
pub(crate) struct Operations(matchit::Router<Vec<(Method, Operation)>>);

impl Operations {
    fn of(routes: &[Route]) -> Operations {
        let mut paths = BTreeMap::<_, Vec<_>>::new();
        for route in routes {
            paths.entry(route.path).or_default().push((route.method.clone(), route.operation));
        }
        let mut matcher = matchit::Router::new();
        for (path, methods) in paths {
            matcher.insert(path, methods).expect("the paths of the routes do not conflict");
        }
        Operations(matcher)
    }

    pub(crate) fn find(&self, method: &Method, path: &str) -> Operation {
        let methods = self.0.at(path).map_or(&[][..], |found| found.value);
        let declared = |method: &Method| methods.iter().find(|(declared, _)| declared == method);
        if let Some((_, operation)) = declared(method) {
            return *operation;
        }
        // The handler of GET also serves HEAD. Any other method only reveals which methods the path supports.
        let nearest = declared(&Method::GET).or(methods.first());
        let operation = nearest.map_or(operation::UNLISTED, |(_, operation)| operation.without_data());
        // Browsers send preflight requests without credentials.
        if method == Method::OPTIONS { operation.without_credentials() } else { operation }
    }
}

/// Serves the requests of the REST API.
pub(crate) struct RestApi {
    app: App,
    pub(crate) operations: Operations,
    handlers: axum::Router,
}

impl RestApi {
    pub(crate) fn new(app: App) -> RestApi {
        let routes = routes::all();
        let operations = Operations::of(&routes);
        let handlers = routes.into_iter().fold(axum::Router::new(), |all, route| all.route(route.path, route.handler));
        let handlers = handlers.fallback(not_found).method_not_allowed_fallback(method_not_allowed);
        RestApi { handlers: handlers.with_state(app.clone()), operations, app }
    }

    /// Serves a request that has been admitted and authorized.
    pub(crate) async fn serve(&self, caller: &Caller, mut request: Request) -> Response {
        let app = &self.app;
        match screen_origin(&app.router, &request, false) {
            Ok(None) => {}
            Ok(Some(preflight)) => return preflight,
            Err(error) => return failure(error),
        }
        // Gets and puts bypass axum's router, which clones and boxes a route for every request.
        let mut response = if is_get_or_put(&request) {
            let response = match Params::of(request.uri(), app) {
                Ok(params) if request.method() == Method::GET => {
                    let (parts, _) = request.into_parts();
                    Box::pin(kv::get_key(app, caller, &params, &parts)).await
                }
                Ok(params) => Box::pin(kv::put_key(app, caller, params, request)).await,
                Err(failure) => Err(failure),
            };
            response.into_response()
        } else {
            request.extensions_mut().insert(caller.clone());
            self.handlers.clone().oneshot(request).await.into_response()
        };
        // Caching is disabled by default, because responses quickly become stale.
        response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        response
    }
}

fn is_get_or_put(request: &Request) -> bool {
    let key = request.uri().path().strip_prefix(KEYS).and_then(|rest| rest.strip_prefix('/'));
    matches!(*request.method(), Method::GET | Method::PUT) && key.is_some_and(|key| !key.is_empty())
}

async fn not_found(method: Method, uri: Uri) -> Response {
    // `OPTIONS *` refers to the server as a whole.
    if method == Method::OPTIONS && uri.path() == "*" {
        return StatusCode::NO_CONTENT.into_response();
    }
    let message = format!("unknown path {}", uri.path());
    failure(ApiError::new(ErrorCode::NotFound, message).with_remedy("See /openapi.json for the available paths."))
}

/// Handles an unsupported method. axum adds the `Allow` header.
async fn method_not_allowed(method: Method, uri: Uri) -> Response {
    if method == Method::OPTIONS {
        return StatusCode::NO_CONTENT.into_response();
    }
    let message = format!("{} does not support {method}", uri.path());
    Failure::with_status(
        StatusCode::METHOD_NOT_ALLOWED,
        ApiError::bad_request(message).with_remedy("See /openapi.json for the supported methods."),
    )
    .into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::responses::ResponseKind;
    use crate::pipeline::operation::{Rule, Shedding};

    fn find(method: &Method, path: &str) -> Operation {
        if path.contains(".v1.") {
            operation::for_grpc(path)
        } else {
            Operations::of(&routes::all()).find(method, path)
        }
    }

    #[test]
    fn an_undeclared_method_needs_the_permission_of_its_path() {
        let cases = [
            (Method::HEAD, "/v1/auth", operation::READ_USERS.rule),
            (Method::HEAD, "/v1/kv//", operation::GET.rule),
            (Method::GET, "/v1/tamperlock/seal", operation::SEAL.rule),
            (Method::OPTIONS, "/v1/auth", Rule::Open),
            (Method::OPTIONS, "*", Rule::Open),
            (Method::OPTIONS, "/healthz", Rule::Health),
            (Method::GET, "/v1/auth/", Rule::Unlisted),
        ];
        for (method, path, expected) in cases {
            assert_eq!(find(&method, path).rule, expected, "{method} {path}");
        }
    }

    #[test]
    fn only_key_value_requests_are_shed() {
        let cases = [
            (Method::PUT, "/v1/kv/a", Some("put")),
            (Method::GET, "/v1/kv/a/b", Some("get")),
            (Method::DELETE, "/v1/kv/%2F", Some("delete")),
            (Method::GET, "/v1/kv", Some("range")),
            (Method::GET, "/v1/kv/", Some("range")),
            (Method::POST, "/v1/txn", Some("txn")),
            (Method::POST, "/mareedb.v1.Kv/Range", Some("range")),
            // Unknown routes, and those that an operator needs most under overload.
            (Method::POST, "/v1/kv/a", None),
            (Method::GET, "/v1/txn", None),
            (Method::GET, "/v1/kvx", None),
            (Method::GET, "/v1/cluster", None),
            (Method::GET, "/metrics", None),
            (Method::POST, "/mareedb.v1.Kv/Nothing", None),
            (Method::POST, "/mareedb.v1.Cluster/Status", None),
            (Method::POST, "/grpc.health.v1.Health/Check", None),
        ];
        for (method, path, expected) in cases {
            let operation = find(&method, path);
            assert_eq!((operation.shedding != Shedding::Never).then(|| operation.label()), expected, "{method} {path}");
        }
    }

    #[test]
    fn only_read_responses_may_be_rejected() {
        let cases = [
            (Method::GET, "/v1/kv/a", ResponseKind::Read),
            (Method::GET, "/v1/kv", ResponseKind::Read),
            (Method::POST, "/mareedb.v1.Kv/Range", ResponseKind::Read),
            (Method::PUT, "/v1/kv/a", ResponseKind::Written),
            (Method::DELETE, "/v1/kv/a", ResponseKind::Written),
            (Method::POST, "/mareedb.v1.Kv/Txn", ResponseKind::Written),
            (Method::POST, "/v1/cluster/transfer-leadership", ResponseKind::Written),
            (Method::POST, "/mareedb.v1.Cluster/TransferLeadership", ResponseKind::Written),
            (Method::GET, "/v1/locks/a", ResponseKind::Read),
            (Method::POST, "/v1/locks/a", ResponseKind::Written),
            (Method::POST, "/v1/auth", ResponseKind::Written),
            (Method::GET, "/v1/auth", ResponseKind::Status),
            (Method::GET, "/v1/cluster", ResponseKind::Status),
            (Method::GET, "/v1/cluster/elections", ResponseKind::Status),
            (Method::POST, "/mareedb.v1.Cluster/Status", ResponseKind::Status),
            (Method::GET, "/metrics", ResponseKind::Status),
        ];
        for (method, path, expected) in cases {
            let kind = find(&method, path).response;
            assert_eq!(kind, expected, "{method} {path}");
        }
    }
}
