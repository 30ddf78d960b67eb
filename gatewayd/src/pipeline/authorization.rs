//! Authorizes a request by the [`Rule`] of its operation before the body is read. All operator actions are written to
//! the audit log here.

use super::operation::Rule;
use super::slow_body::CheckedAtEnd;
use super::{GRPC_PATHS, Protocol};
use crate::auth::audit::{Entry, Event, Subject};
use crate::auth::{Caller, Client, Credential, ReadConsistency, Requirement};
use crate::router::Router;
use axum::body::Body;
use http::{Request, Response};
use mareedb_api::error::ERROR_CODE;
use mareedb_api::values::{AuthMode, Power};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_planted::planted;
use std::sync::Arc;
use tokio::time::Instant;

/// The authorization state of one request.
pub(crate) struct RequestAuth {
    pub(crate) caller: Caller,
    rule: Rule,
    protocol: Protocol,
    /// The REST method and path, or the gRPC method. Empty unless the request is an audited action.
    call: String,
}

impl RequestAuth {
    /// Identifies the caller.
    pub(crate) fn new<B>(request: &Request<B>, rule: Rule, protocol: Protocol, client: Arc<Client>) -> RequestAuth {
        let credential = match protocol {
            Protocol::Rest | Protocol::Grpc => Credential::from_headers(request.headers()),
            Protocol::Etcd => Credential::from_etcd_headers(request.headers()),
        };
        let mut caller = Caller { is_on_etcd_port: protocol == Protocol::Etcd, ..Caller::new(client, credential) };
        let mut call = String::new();
        if matches!(rule, Rule::Needs(_, Requirement::Privilege(power), _) if !matches!(power, Power::Status | Power::Proofs))
        {
            caller.audit_context = Some(Arc::default());
            call = match protocol {
                Protocol::Rest => {
                    format!("{} {}", request.method(), request.uri().path_and_query().map_or("", |it| it.as_str()))
                }
                Protocol::Grpc | Protocol::Etcd => request.uri().path().trim_start_matches(GRPC_PATHS).into(),
            };
        }
        RequestAuth { caller, rule, protocol, call }
    }

    /// Returns the state of an etcd request whose headers the fast path has parsed. It is never an operator action.
    pub(crate) fn for_etcd(caller: Caller, rule: Rule) -> RequestAuth {
        RequestAuth { caller: caller.on_etcd_port(), rule, protocol: Protocol::Etcd, call: String::new() }
    }

    /// Authorizes the request. Returns its pending audit log entry, if it needs one.
    pub(crate) async fn authorize<'a>(
        &self,
        router: &'a Router,
        deadline: Instant,
    ) -> Result<Option<Box<Entry<'a>>>, ApiError> {
        planted!(UnlistedRouteServed if matches!(self.rule, Rule::Unlisted) => return Ok(None));
        let caller = &self.caller;
        let (name, need, fresh) = match self.rule {
            // SEC-3: unlisted routes are not served while authentication is enabled.
            Rule::Unlisted
                if router.access.policy(ReadConsistency::Local).is_some_and(|policy| policy.mode != AuthMode::Off) =>
            {
                return Err(match self.protocol {
                    Protocol::Rest => ApiError::new(ErrorCode::NotFound, "unknown path")
                        .with_remedy("See /openapi.json for the available paths."),
                    Protocol::Grpc | Protocol::Etcd => ApiError::new(ErrorCode::Unsupported, "unknown gRPC method"),
                });
            }
            // The request is checked again after decoding, where it can wait for the policy until its own timeout.
            Rule::Needs(_, need, fresh) if need.is_preliminary() && router.access.policy(fresh).is_none() => {
                return Ok(None);
            }
            Rule::Needs(name, need, fresh) => (name, need, fresh),
            Rule::Health | Rule::Open | Rule::Unlisted => return Ok(None),
        };
        let grant = router.allow(caller, name, need, fresh, deadline).await?;
        if !need.is_preliminary() {
            router.count_anonymous(caller, &grant, name);
        }
        let Some(audit_event) = &caller.audit_context else { return Ok(None) };
        audit_event.user.get_or_init(|| grant.user.clone());
        router.audit.begin(
            caller,
            &grant.user,
            &self.call,
            vec![Subject { event: Event::Act, description: String::new(), operation: None }],
        )
    }

    /// Wraps `body` so that the permission is checked again at its end. Key-value requests are instead checked when
    /// they are decoded.
    pub(crate) fn check_at_end(&self, router: &Arc<Router>, body: Body) -> Body {
        planted!(BodyCheckedOnce => return body);
        let (name, need, fresh) = match self.rule {
            Rule::Needs(name, need, fresh) if !need.is_preliminary() && !hyper::body::Body::is_end_stream(&body) => {
                (name, need, fresh)
            }
            _ => return body,
        };
        let (router, caller) = (router.clone(), self.caller.clone());
        let check = async move { router.allow(&caller, name, need, fresh, router.deadline(0)?).await.map(drop) };
        Body::new(CheckedAtEnd::new(body, Box::pin(check)))
    }

    /// Completes the audit log entry with the outcome of the request.
    pub(crate) fn log_outcome<B>(entry: Option<Box<Entry<'_>>>, response: &Response<B>) {
        let Some(mut entry) = entry else { return };
        let headers = response.headers();
        let code = response.extensions().get::<ErrorCode>().map(|code| code.as_str());
        let code = code.or_else(|| headers.get(ERROR_CODE)?.to_str().ok());
        let has_failed =
            !response.status().is_success() || headers.get("grpc-status").is_some_and(|status| status != "0");
        entry.set_action_outcome(code.unwrap_or(if has_failed { ErrorCode::BadRequest.as_str() } else { "OK" }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{Policy, Transport};
    use crate::router::tests::TestNode;
    use prost::Message;

    #[tokio::test]
    async fn sec_3_an_unlisted_route_is_served_only_without_authentication() {
        let node = TestNode::new(mareedb_config::Config::default());
        for mode in [AuthMode::Off, AuthMode::On, AuthMode::Closed] {
            let policy = mareedb_api::v1::Policy { number: 1, mode: mode.into(), ..Default::default() };
            node.router.access.set_policy(Policy::decode(policy.encode_to_vec().into()));
            for protocol in [Protocol::Rest, Protocol::Grpc] {
                let client = Arc::new(Client::local(Transport::Plain));
                let request = RequestAuth::new(&Request::new(()), Rule::Unlisted, protocol, client);
                assert_eq!(
                    request.authorize(&node.router, Instant::now()).await.is_ok(),
                    mode == AuthMode::Off,
                    "mode {mode:?}"
                );
            }
        }
    }
}
