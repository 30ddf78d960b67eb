//! Serves the browser requests from unlisted origins that gain nothing from the visitor's browser (SEC-19).
//!
//! A page must not use the visitor's place in the network, client certificate or saved password. A token or a login is
//! different, because the page has to supply the secret itself, and then acts only as that user.

use super::exchange::Exchange;
use super::{EtcdApi, Format, Response, Target};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::responses::ResponseBody;
use crate::rest;
use crate::service::etcd::EtcdError;
use axum::extract::Request;
use http::{HeaderValue, Method, header};
use mareedb_api::values::AuthMode;
use mareedb_planted::planted;
use std::ops::ControlFlow::{self, Break, Continue};
use tokio::time::Instant;

const LOGIN: &str = "/etcdserverpb.Auth/Authenticate";
/// The headers that such a page may set. With `X-Forwarded-Host`, it could pose as the node's own origin.
const ALLOWED_HEADERS: &str = "accept, authorization, content-type, grpc-metadata-hasleader, token";

impl EtcdApi {
    /// Applies the rules on origins, and breaks with the response if the request ends here. Continues with the origin
    /// if no setting lists it, in which case the call must pass [`Exchange::check_cross_site`].
    pub(super) fn screen_origin(
        &self,
        target: Target,
        request: &Request,
        caller: &Caller,
    ) -> ControlFlow<Response, Option<HeaderValue>> {
        let (format, origin) = (target.format(), request.headers().get(header::ORIGIN));
        // A page can also send gRPC's content type after DNS rebinding, but the browser then adds `Origin`.
        if format == Format::Grpc && origin.is_none() {
            return Continue(None);
        }
        let rejection = match rest::screen_origin(&self.router, request, true) {
            Ok(Some(preflight)) => return Break(preflight.map(ResponseBody::small)),
            screened => screened.err(),
        };
        if let (Target::Call(_, call), Some(origin)) = (target, origin)
            && self
                .router
                .access
                .policy(ReadConsistency::Local)
                .is_some_and(|it| it.for_caller(caller).mode != AuthMode::Off)
        {
            if request.method() == Method::OPTIONS {
                let mut response = rest::preflight_response(Some(HeaderValue::from_static(ALLOWED_HEADERS)));
                rest::add_cors_headers(response.headers_mut(), origin.clone());
                return Break(response.map(ResponseBody::small));
            }
            if rejection.is_some() && (call.method == LOGIN || caller.has_token()) {
                return Continue(Some(origin.clone()));
            }
        }
        let Some(error) = rejection else { return Continue(None) };
        let remedy = "Add the site to etcd.origins, or enable authentication and send a token (docs/etcd.md).";
        Break(format.error_response(error.with_remedy(remedy).into()))
    }
}

impl Exchange<'_> {
    /// Verifies the token of a call from an unlisted origin. The call itself may need no credentials, or authentication
    /// may have been disabled while its body arrived.
    pub(super) async fn check_cross_site(&self) -> Result<(), EtcdError> {
        planted!(CrossSiteTokenIgnored => return Ok(()));
        if self.call.method != LOGIN {
            let (caller, name) = (&self.auth.caller, self.call.method);
            let deadline = self.deadlines.execution(Instant::now());
            self.api.router.allow(caller, name, Requirement::Nothing, ReadConsistency::Local, deadline).await?;
        }
        Ok(())
    }
}
