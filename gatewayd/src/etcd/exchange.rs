//! The state of one call, and the checks that precede its handler. A call fails if this node has no leader, so that its
//! client can use another node.

use super::calls::{Call, UnaryHandler};
use super::decoder::Decoder;
use super::format::Reply;
use super::{EtcdApi, Format};
use crate::auth::audit::Entry;
use crate::grpc::decompression::Encoding;
use crate::pipeline::RequestAuth;
use crate::pipeline::deadline::{Deadlines, client_timeout_ms};
use crate::pipeline::operation::Rule;
use crate::service::etcd::{EtcdError, Listed};
use axum::extract::Request;
use bytes::Bytes;
use http::HeaderMap;
use tokio::time::Instant;

/// The headers with which a client asks that its call fail when the node has no leader, over gRPC and JSON.
const REQUIRE_LEADER: [&str; 2] = ["hasleader", "grpc-metadata-hasleader"];

/// What the headers of a call ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallOptions {
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) needs_leader: bool,
}

impl CallOptions {
    pub(super) fn of(headers: &HeaderMap) -> CallOptions {
        let needs_leader = REQUIRE_LEADER.iter().any(|name| headers.get(*name).is_some_and(|value| value == "true"));
        CallOptions { timeout_ms: client_timeout_ms(headers), needs_leader }
    }
}

/// One admitted request for a known call.
pub(super) struct Exchange<'a> {
    pub(super) api: &'a EtcdApi,
    pub(super) call: &'static Call,
    pub(super) format: Format,
    pub(super) auth: RequestAuth,
    pub(super) deadlines: Deadlines,
    pub(super) needs_leader: bool,
    /// Whether the call comes from a page whose origin no setting lists.
    pub(super) is_cross_site: bool,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(
        api: &'a EtcdApi,
        call: &'static Call,
        format: Format,
        auth: RequestAuth,
        options: CallOptions,
    ) -> Exchange<'a> {
        let deadlines = Deadlines::new(Instant::now(), options.timeout_ms, api.router.config.limits.timeout_ms_max);
        Exchange { api, call, format, auth, deadlines, needs_leader: options.needs_leader, is_cross_site: false }
    }

    pub(super) fn decoder(&self, request: &mut Request) -> Decoder {
        let encoding = Encoding::take(request.headers_mut());
        let router = &self.api.router;
        Decoder::new(self.format, self.call.method, encoding, router.body_bytes_max())
            .with_elements_max(router.txn_elements_max())
    }

    /// Checks that the node has a leader if the client requires one, and that the caller may use the operation. A call
    /// with one request is checked after its body, because curl would lose an error that precedes its end.
    pub(super) async fn check(&self) -> Result<(), EtcdError> {
        self.check_audited().await.map(drop)
    }

    /// Like [`Exchange::check`], but returns the pending audit record of an operator's action.
    pub(super) async fn check_audited(&self) -> Result<Option<Box<Entry<'a>>>, EtcdError> {
        if self.needs_leader && !self.api.service.finds_leader().await {
            return Err(EtcdError::NoLeader);
        }
        if self.is_cross_site {
            Box::pin(self.check_cross_site()).await?;
        }
        if self.call.operation.rule == Rule::Open {
            return Ok(None);
        }
        let authorized = self.auth.authorize(&self.api.router, self.deadlines.execution(Instant::now()));
        // Boxed, because it is rare and would make the future of every call larger.
        Box::pin(self.unless_leaderless(async { Ok(authorized.await?) })).await
    }

    /// Waits until a queued call should fail because this node has no leader.
    pub(super) async fn leader_absent(&self) {
        let service = &self.api.service;
        if self.needs_leader { service.leader_lost().await } else { service.leader_overdue().await }
    }

    /// Executes a unary call.
    pub(super) async fn execute(&self, handler: UnaryHandler, message: Bytes) -> Result<Listed<Reply>, EtcdError> {
        let (bytes, deadline) = (message.len(), self.deadlines.execution(Instant::now()));
        self.await_execution(bytes, handler(&self.api.service, &self.auth.caller, message, deadline)).await
    }

    /// Awaits the handler of a request that has `bytes`.
    pub(super) async fn await_execution(
        &self,
        bytes: usize,
        handler: impl Future<Output = Result<Listed<Reply>, EtcdError>>,
    ) -> Result<Listed<Reply>, EtcdError> {
        let bytes = bytes as u64;
        let is_oversized = bytes > self.api.router.config.limits.request_bytes_max;
        match self.unless_leaderless(handler).await {
            Err(EtcdError::TooLarge) if is_oversized => Err(EtcdError::MessageTooLarge),
            Err(EtcdError::NoSpace) => {
                Box::pin(self.api.service.on_put_rejected(bytes)).await;
                Err(EtcdError::NoSpace)
            }
            result => result,
        }
    }

    /// Awaits `work`, unless the node is without a leader for too long. A write may have been proposed by then, so the
    /// error is a timeout.
    async fn unless_leaderless<T>(&self, work: impl Future<Output = Result<T, EtcdError>>) -> Result<T, EtcdError> {
        tokio::select! {
            biased;
            result = work => result,
            () = self.api.service.leader_overdue() => Err(EtcdError::TimedOut),
        }
    }
}
