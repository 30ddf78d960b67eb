//! The table of calls. A handler only converts message types, so the code around it is compiled once for all calls.

use super::decoder::{DecodeError, TXN};
use super::format::{Format, Reply};
use crate::auth::Caller;
use crate::limits::responses::ResponseKind::{self, Read, Status, Written};
use crate::service::etcd::{Delivery, EtcdError, EtcdService, Listed, Part};
use Delivery::Streamed;
use Handler::{Stream, Unary, Waiting};
use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use prost::Message;
use std::sync::Arc;
use tokio::time::Instant;

/// This call is served like Range, and differs only in how its list is framed.
pub(super) const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";

pub(super) type Messages<T> = BoxStream<'static, Result<T, EtcdError>>;
pub(super) type UnaryHandler =
    for<'a> fn(&'a Arc<EtcdService>, &'a Caller, Bytes, Instant) -> BoxFuture<'a, Result<Listed<Reply>, EtcdError>>;
pub(super) type StreamHandler = fn(Arc<EtcdService>, Caller, Messages<Bytes>) -> Messages<(Reply, Part)>;

/// Executes a call, given its requests in protobuf encoding.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    /// Responds once, by a deadline. The call is shed under overload unless its response is a status.
    Unary(ResponseKind, UnaryHandler),
    /// Responds once, after waiting for other clients as long as necessary.
    Waiting(UnaryHandler),
    /// Responds any number of times.
    Stream(StreamHandler),
}

/// A call of the etcd API.
pub(super) struct Call {
    /// The gRPC path.
    pub(super) method: &'static str,
    /// The paths in the JSON gateway, without the version prefix.
    routes: &'static [&'static str],
    /// The `operation` label in the request metrics.
    pub(super) operation: &'static str,
    pub(super) handler: Handler,
}

impl Call {
    pub(super) fn find(format: Format, path: &str) -> Option<&'static Call> {
        match format {
            Format::Grpc => CALLS.iter().find(|call| call.method == path),
            Format::Json => json_route(path).and_then(|route| CALLS.iter().find(|call| call.routes.contains(&route))),
        }
    }
}

/// Removes the version prefix from a path of the JSON gateway.
pub(super) fn json_route(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

fn decode<M: Message + Default>(message: impl Buf) -> Result<M, EtcdError> {
    M::decode(message).map_err(|error| DecodeError::Malformed(error.to_string()).into())
}

/// Decodes the request of a long-lived call. Its fields are copied, so that a key does not retain the whole message.
fn decode_copy<M: Message + Default>(message: Bytes) -> Result<M, EtcdError> {
    decode(&message[..])
}

fn reply(message: impl Message + 'static) -> Reply {
    Box::new(message)
}

macro_rules! unary {
    ($name:ident) => {
        unary!($name, decode)
    };
    ($name:ident, $decode:ident) => {
        |service, caller, message, deadline| {
            Box::pin(
                async move { service.$name(caller, $decode(message)?, deadline).await.map(reply).map(Listed::whole) },
            )
        }
    };
}

/// Like `unary`, for a call whose response may have streamed lists.
macro_rules! listed {
    ($name:ident $(, $delivery:expr)?) => {
        |service, caller, message, deadline| {
            Box::pin(async move {
                Ok(service.$name(caller, decode(message)?, $($delivery,)? deadline).await?.map(reply))
            })
        }
    };
}

fn whole(message: impl Message + 'static) -> (Reply, Part) {
    (reply(message), Part::WHOLE)
}

fn watch(service: Arc<EtcdService>, caller: Caller, messages: Messages<Bytes>) -> Messages<(Reply, Part)> {
    let requests = messages.map(|message| decode_copy(message?)).boxed();
    service.watch(caller, requests).map_ok(|(response, part)| (reply(response), part)).boxed()
}

fn keep_alive(service: Arc<EtcdService>, caller: Caller, messages: Messages<Bytes>) -> Messages<(Reply, Part)> {
    service.lease_keep_alive(caller, messages.map(|message| decode_copy(message?)).boxed()).map_ok(whole).boxed()
}

fn observe(service: Arc<EtcdService>, caller: Caller, messages: Messages<Bytes>) -> Messages<(Reply, Part)> {
    let request = messages.take(1).map(|message| decode_copy(message?));
    request.map_ok(move |request| service.observe(caller.clone(), request)).try_flatten().map_ok(whole).boxed()
}

const fn call(method: &'static str, routes: &'static [&str], operation: &'static str, handler: Handler) -> Call {
    Call { method, routes, operation, handler }
}

/// All calls, the most frequent first.
static CALLS: &[Call] = &[
    call("/etcdserverpb.KV/Range", &["kv/range"], "etcd_range", Unary(Read, listed!(serve_range, Streamed))),
    call(TXN, &["kv/txn"], "etcd_txn", Unary(Written, listed!(serve_txn, Streamed))),
    call("/etcdserverpb.KV/Put", &["kv/put"], "etcd_put", Unary(Written, listed!(serve_put, Streamed))),
    call(
        "/etcdserverpb.KV/DeleteRange",
        &["kv/deleterange"],
        "etcd_delete",
        Unary(Written, listed!(serve_delete_range, Streamed)),
    ),
    call(RANGE_STREAM, &[], "etcd_range", Unary(Read, listed!(serve_range_stream, Streamed))),
    call("/etcdserverpb.KV/Compact", &["kv/compaction"], "etcd_compact", Unary(Written, unary!(compact))),
    call("/etcdserverpb.Watch/Watch", &["watch"], "etcd_watch", Stream(watch)),
    call("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], "etcd_renew", Stream(keep_alive)),
    call("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"], "etcd_grant", Unary(Written, unary!(lease_grant))),
    call(
        "/etcdserverpb.Lease/LeaseRevoke",
        &["lease/revoke", "kv/lease/revoke"],
        "etcd_revoke",
        Unary(Written, unary!(lease_revoke)),
    ),
    call(
        "/etcdserverpb.Lease/LeaseTimeToLive",
        &["lease/timetolive", "kv/lease/timetolive"],
        "etcd_leases",
        Unary(Read, listed!(lease_time_to_live)),
    ),
    call(
        "/etcdserverpb.Lease/LeaseLeases",
        &["lease/leases", "kv/lease/leases"],
        "etcd_leases",
        Unary(Read, listed!(lease_leases)),
    ),
    call("/v3lockpb.Lock/Lock", &["lock/lock"], "etcd_lock", Waiting(unary!(lock, decode_copy))),
    call("/v3lockpb.Lock/Unlock", &["lock/unlock"], "etcd_lock", Unary(Written, unary!(unlock))),
    call(
        "/v3electionpb.Election/Campaign",
        &["election/campaign"],
        "etcd_election",
        Waiting(unary!(campaign, decode_copy)),
    ),
    call("/v3electionpb.Election/Proclaim", &["election/proclaim"], "etcd_election", Unary(Written, unary!(proclaim))),
    call("/v3electionpb.Election/Leader", &["election/leader"], "etcd_election", Unary(Read, unary!(leader))),
    call("/v3electionpb.Election/Observe", &["election/observe"], "etcd_election", Stream(observe)),
    call("/v3electionpb.Election/Resign", &["election/resign"], "etcd_election", Unary(Written, unary!(resign))),
    call("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"], "etcd_auth", Unary(Status, unary!(authenticate))),
    call("/etcdserverpb.Auth/AuthStatus", &["auth/status"], "etcd_auth", Unary(Status, unary!(auth_status))),
    call(
        "/etcdserverpb.Cluster/MemberList",
        &["cluster/member/list"],
        "etcd_status",
        Unary(Status, unary!(member_list)),
    ),
    call("/etcdserverpb.Maintenance/Status", &["maintenance/status"], "etcd_status", Unary(Status, unary!(status))),
    call("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], "etcd_status", Unary(Status, unary!(alarm))),
    call(
        "/etcdserverpb.Maintenance/Defragment",
        &["maintenance/defragment"],
        "etcd_status",
        Unary(Status, unary!(defragment)),
    ),
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_table_has_exactly_the_methods_of_the_protos() {
        let served: BTreeSet<_> = CALLS.iter().map(|call| call.method).collect();
        assert_eq!(served, crate::etcd::json::methods().collect());
    }
}
