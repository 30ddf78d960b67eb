//! The table of calls. A handler only converts message types, so the code around it is compiled once for all calls.

use super::decoder::{DecodeError, TXN};
use super::format::{Format, Reply};
use super::nested_txn;
use crate::auth::Caller;
use crate::pipeline::{Operation, operation as op};
use crate::router::Router;
use crate::service::etcd::{Delivery, EtcdError, EtcdService, Listed, Part};
use Delivery::Streamed;
use Handler::{Action, Stream, Unary, Waiting};
use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use mareedb_api::ApiError;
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
    /// Responds once, by a deadline.
    Unary(UnaryHandler),
    /// Like [`Handler::Unary`], for an operator's action. It has an audit record, and never takes the fast path.
    Action(UnaryHandler),
    /// Responds once, after waiting for other clients as long as necessary.
    Waiting(UnaryHandler),
    /// Responds any number of times.
    Stream(StreamHandler),
}

/// A call of the etcd API.
pub(crate) struct Call {
    /// The gRPC path.
    pub(super) method: &'static str,
    /// The paths in the JSON gateway, without the version prefix.
    routes: &'static [&'static str],
    pub(super) operation: Operation,
    pub(super) handler: Handler,
}

impl Call {
    /// Returns all calls, in the order of their indexes.
    pub(super) fn all() -> &'static [Call] {
        CALLS
    }

    /// Returns the call's position in the table.
    pub(super) fn index(&self) -> usize {
        CALLS.iter().position(|call| std::ptr::eq(call, self)).expect("every call is in the table")
    }

    pub(super) fn find(format: Format, path: &str) -> Option<&'static Call> {
        match format {
            Format::Grpc => CALLS.iter().find(|call| call.method == path),
            Format::Json => json_route(path).and_then(|route| CALLS.iter().find(|call| call.routes.contains(&route))),
        }
    }
}

/// A gRPC call that has one request and one response, and a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnaryCall(usize);

impl UnaryCall {
    pub(crate) fn find(path: &[u8]) -> Option<UnaryCall> {
        let index = CALLS.iter().position(|call| call.method.as_bytes() == path)?;
        matches!(CALLS[index].handler, Unary(_)).then_some(UnaryCall(index))
    }

    pub(crate) fn operation(self) -> &'static Operation {
        &CALLS[self.0].operation
    }

    /// Counts a call that is rejected before it reaches its handler, and returns its status.
    pub(crate) fn rejected(self, router: &Router, error: ApiError) -> tonic::Status {
        let error = EtcdError::from(error);
        router.metrics.etcd_calls.count_rejection(self.0, error.code());
        error.into()
    }

    pub(super) fn parts(self) -> (&'static Call, UnaryHandler) {
        let call = &CALLS[self.0];
        let Unary(handler) = call.handler else { unreachable!("`find` accepts only unary calls") };
        (call, handler)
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

fn txn<'a>(
    service: &'a Arc<EtcdService>,
    caller: &'a Caller,
    message: Bytes,
    deadline: Instant,
) -> BoxFuture<'a, Result<Listed<Reply>, EtcdError>> {
    Box::pin(async move {
        let request = nested_txn::decode(message).map_err(DecodeError::Malformed)?;
        Ok(service.serve_txn(caller, request, Streamed, deadline).await?.map(reply))
    })
}

fn whole(message: impl Message + 'static) -> (Reply, Part) {
    (reply(message), Part::WHOLE)
}

fn watch(service: Arc<EtcdService>, caller: Caller, messages: Messages<Bytes>) -> Messages<(Reply, Part)> {
    let requests = messages.map(|message| decode_copy(message?)).boxed();
    service.watch_replies(caller, requests).map_ok(|(reply, part)| (Box::new(reply) as Reply, part)).boxed()
}

fn keep_alive(service: Arc<EtcdService>, caller: Caller, messages: Messages<Bytes>) -> Messages<(Reply, Part)> {
    service.lease_keep_alive(caller, messages.map(|message| decode_copy(message?)).boxed()).map_ok(whole).boxed()
}

fn observe(service: Arc<EtcdService>, caller: Caller, messages: Messages<Bytes>) -> Messages<(Reply, Part)> {
    let request = messages.take(1).map(|message| decode_copy(message?));
    request.map_ok(move |request| service.observe(caller.clone(), request)).try_flatten().map_ok(whole).boxed()
}

/// The request has no fields, so in JSON it may also be an empty body.
fn snapshot(service: Arc<EtcdService>, caller: Caller, mut messages: Messages<Bytes>) -> Messages<(Reply, Part)> {
    let responses = async move { messages.try_next().await.map(|_| service.snapshot(caller)) };
    futures::stream::once(responses).try_flatten().map_ok(whole).boxed()
}

const fn call(method: &'static str, routes: &'static [&str], operation: Operation, handler: Handler) -> Call {
    Call { method, routes, operation, handler }
}

/// All calls, the most frequent first.
static CALLS: &[Call] = &[
    call("/etcdserverpb.KV/Range", &["kv/range"], op::ETCD_RANGE, Unary(listed!(serve_range, Streamed))),
    call(TXN, &["kv/txn"], op::ETCD_TXN, Unary(txn)),
    call("/etcdserverpb.KV/Put", &["kv/put"], op::ETCD_PUT, Unary(listed!(serve_put, Streamed))),
    call(
        "/etcdserverpb.KV/DeleteRange",
        &["kv/deleterange"],
        op::ETCD_DELETE,
        Unary(listed!(serve_delete_range, Streamed)),
    ),
    call(RANGE_STREAM, &[], op::ETCD_RANGE, Unary(listed!(serve_range_stream, Streamed))),
    call("/etcdserverpb.KV/Compact", &["kv/compaction"], op::ETCD_COMPACT, Unary(unary!(compact))),
    call("/etcdserverpb.Watch/Watch", &["watch"], op::ETCD_WATCH, Stream(watch)),
    call("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], op::ETCD_RENEW, Stream(keep_alive)),
    call("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"], op::ETCD_GRANT, Unary(unary!(lease_grant))),
    call(
        "/etcdserverpb.Lease/LeaseRevoke",
        &["lease/revoke", "kv/lease/revoke"],
        op::ETCD_REVOKE,
        Unary(unary!(lease_revoke)),
    ),
    call(
        "/etcdserverpb.Lease/LeaseTimeToLive",
        &["lease/timetolive", "kv/lease/timetolive"],
        op::ETCD_LEASES,
        Unary(listed!(lease_time_to_live)),
    ),
    call(
        "/etcdserverpb.Lease/LeaseLeases",
        &["lease/leases", "kv/lease/leases"],
        op::ETCD_LEASES,
        Unary(listed!(lease_leases)),
    ),
    call("/v3lockpb.Lock/Lock", &["lock/lock"], op::ETCD_LOCK, Waiting(unary!(lock, decode_copy))),
    call("/v3lockpb.Lock/Unlock", &["lock/unlock"], op::ETCD_UNLOCK, Unary(unary!(unlock))),
    call(
        "/v3electionpb.Election/Campaign",
        &["election/campaign"],
        op::ETCD_CAMPAIGN,
        Waiting(unary!(campaign, decode_copy)),
    ),
    call("/v3electionpb.Election/Proclaim", &["election/proclaim"], op::ETCD_CHANGE_LEADER, Unary(unary!(proclaim))),
    call("/v3electionpb.Election/Leader", &["election/leader"], op::ETCD_LEADER, Unary(unary!(leader))),
    call("/v3electionpb.Election/Observe", &["election/observe"], op::ETCD_OBSERVE, Stream(observe)),
    call("/v3electionpb.Election/Resign", &["election/resign"], op::ETCD_CHANGE_LEADER, Unary(unary!(resign))),
    call("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"], op::ETCD_LOGIN, Unary(unary!(authenticate))),
    call("/etcdserverpb.Auth/AuthStatus", &["auth/status"], op::ETCD_AUTH_STATUS, Unary(unary!(auth_status))),
    call("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"], op::ETCD_MEMBERS, Unary(unary!(member_list))),
    call("/etcdserverpb.Maintenance/Status", &["maintenance/status"], op::ETCD_STATUS, Unary(unary!(status))),
    call("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], op::ETCD_STATUS, Unary(unary!(alarm))),
    call(
        "/etcdserverpb.Maintenance/Defragment",
        &["maintenance/defragment"],
        op::ETCD_STATUS,
        Unary(unary!(defragment)),
    ),
    call("/etcdserverpb.Maintenance/Snapshot", &["maintenance/snapshot"], op::ETCD_SNAPSHOT, Stream(snapshot)),
    call("/etcdserverpb.Maintenance/Hash", &["maintenance/hash"], op::ETCD_HASH, Unary(unary!(hash))),
    call("/etcdserverpb.Maintenance/HashKV", &["maintenance/hashkv"], op::ETCD_HASH, Unary(unary!(hash_kv))),
    call(
        "/etcdserverpb.Maintenance/MoveLeader",
        &["maintenance/transfer-leadership"],
        op::ETCD_CHANGE_CLUSTER,
        Action(unary!(move_leader)),
    ),
    call(
        "/etcdserverpb.Cluster/MemberAdd",
        &["cluster/member/add"],
        op::ETCD_CHANGE_CLUSTER,
        Action(unary!(member_add)),
    ),
    call(
        "/etcdserverpb.Cluster/MemberRemove",
        &["cluster/member/remove"],
        op::ETCD_CHANGE_CLUSTER,
        Action(unary!(member_remove)),
    ),
    call(
        "/etcdserverpb.Cluster/MemberUpdate",
        &["cluster/member/update"],
        op::ETCD_CHANGE_CLUSTER,
        Action(unary!(member_update)),
    ),
    call(
        "/etcdserverpb.Cluster/MemberPromote",
        &["cluster/member/promote"],
        op::ETCD_CHANGE_CLUSTER,
        Action(unary!(member_promote)),
    ),
    call("/etcdserverpb.Auth/AuthEnable", &["auth/enable"], op::ETCD_CHANGE_USERS, Action(unary!(auth_enable))),
    call("/etcdserverpb.Auth/AuthDisable", &["auth/disable"], op::ETCD_CHANGE_USERS, Action(unary!(auth_disable))),
    call("/etcdserverpb.Auth/UserGet", &["auth/user/get"], op::ETCD_READ_USER, Unary(unary!(user_get))),
    call("/etcdserverpb.Auth/UserList", &["auth/user/list"], op::ETCD_LIST_USERS, Action(unary!(user_list))),
    call("/etcdserverpb.Auth/UserAdd", &["auth/user/add"], op::ETCD_CHANGE_USERS, Action(unary!(user_add))),
    call("/etcdserverpb.Auth/UserDelete", &["auth/user/delete"], op::ETCD_CHANGE_USERS, Action(unary!(user_delete))),
    call(
        "/etcdserverpb.Auth/UserChangePassword",
        &["auth/user/changepw"],
        op::ETCD_CHANGE_USERS,
        Action(unary!(user_change_password)),
    ),
    call(
        "/etcdserverpb.Auth/UserGrantRole",
        &["auth/user/grant"],
        op::ETCD_CHANGE_USERS,
        Action(unary!(user_grant_role)),
    ),
    call(
        "/etcdserverpb.Auth/UserRevokeRole",
        &["auth/user/revoke"],
        op::ETCD_CHANGE_USERS,
        Action(unary!(user_revoke_role)),
    ),
    call("/etcdserverpb.Auth/RoleGet", &["auth/role/get"], op::ETCD_READ_USER, Unary(unary!(role_get))),
    call("/etcdserverpb.Auth/RoleList", &["auth/role/list"], op::ETCD_LIST_USERS, Action(unary!(role_list))),
    call("/etcdserverpb.Auth/RoleAdd", &["auth/role/add"], op::ETCD_CHANGE_USERS, Action(unary!(role_add))),
    call("/etcdserverpb.Auth/RoleDelete", &["auth/role/delete"], op::ETCD_CHANGE_USERS, Action(unary!(role_delete))),
    call(
        "/etcdserverpb.Auth/RoleGrantPermission",
        &["auth/role/grant"],
        op::ETCD_CHANGE_USERS,
        Action(unary!(role_grant_permission)),
    ),
    call(
        "/etcdserverpb.Auth/RoleRevokePermission",
        &["auth/role/revoke"],
        op::ETCD_CHANGE_USERS,
        Action(unary!(role_revoke_permission)),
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
        assert!(CALLS.len() <= crate::telemetry::etcd_calls::CALLS_MAX);
    }
}
