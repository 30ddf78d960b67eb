//! Fuzzes gRPC requests. Arbitrary bytes must yield a message that round-trips or an error, and the gateway must
//! validate the request without panicking.

use mareedb_api::{ApiError, v1};
use mareedb_config::Config;
use mareedb_gatewayd::auth::Caller;
use mareedb_gatewayd::daemons::Calls;
use mareedb_gatewayd::peer::Peers;
use mareedb_gatewayd::router::Router;
use mareedb_gatewayd::service::kv::KvService;
use mareedb_ipc::once::Sessions;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::{Channel, Outbox, Role};
use prost::Message;
use std::sync::{Arc, OnceLock};

/// Returns a gateway that has no cluster view, and limits that are low enough for inputs to exceed.
fn kv() -> &'static (Arc<KvService>, tokio::runtime::Runtime) {
    static KV: OnceLock<(Arc<KvService>, tokio::runtime::Runtime)> = OnceLock::new();
    KV.get_or_init(|| {
        let node = NodeInProcess::small("{}");
        let mut own = node.attach(Role::Gateway);
        let outbox = |sender: &mareedb_ipc::Sender| Outbox::for_sender(sender, || {});
        let client = outbox(&own.sender(Role::Consensus, Channel::Client));
        let peer = outbox(&own.sender(Role::Consensus, Channel::Peer));
        let bulk = outbox(&own.sender(Role::Consensus, Channel::Bulk));
        let reader = outbox(&own.sender(Role::Storage, Channel::Read(0)));
        let mut config = Config::default();
        config.limits.key_bytes_max = 64;
        config.limits.value_bytes_max = 128;
        config.limits.request_bytes_max = 256;
        config.limits.txn_operations_max = 8;
        let router =
            Router::new(Calls::new(client, vec![reader]), Peers::new(RandomId(1), peer, bulk), Sessions::new(), config);
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().build().expect("failed to build the runtime");
        (KvService::new(router), runtime)
    })
}

/// Sends a request to the gateway's key-value service, which has no group to route it to.
pub(crate) fn run_request(send: impl AsyncFnOnce(&KvService) -> Result<(), ApiError>) {
    let (kv, runtime) = kv();
    runtime.block_on(async {
        let response = send(kv.as_ref());
        tokio::pin!(response);
        if let std::task::Poll::Ready(response) = futures::poll!(response.as_mut()) {
            let error = response.expect_err("a request cannot succeed without a group");
            assert!(!error.to_string().is_empty());
        }
    });
}

/// Decodes a message and checks that it round-trips.
fn decoded<M: Message + Default + PartialEq>(bytes: &[u8]) -> Option<M> {
    let message = M::decode(bytes).ok()?;
    let again = M::decode(&message.encode_to_vec()[..]);
    assert!(again.is_ok_and(|again| again == message));
    Some(message)
}

/// Runs the target. The first byte selects the message type.
pub fn run(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    match selector % 6 {
        0 => {
            if let Some(request) = decoded::<v1::PutRequest>(bytes) {
                run_request(async |kv| kv.put(Caller::internal(), request).await.map(drop));
            }
        }
        1 => {
            if let Some(request) = decoded::<v1::GetRequest>(bytes) {
                run_request(async |kv| kv.get(Caller::internal(), request).await.map(drop));
            }
        }
        2 => {
            if let Some(request) = decoded::<v1::DeleteRequest>(bytes) {
                run_request(async |kv| kv.delete(Caller::internal(), request).await.map(drop));
            }
        }
        3 => {
            if let Some(request) = decoded::<v1::RangeRequest>(bytes) {
                run_request(async |kv| {
                    let limit = kv.router.page_items(request.limit);
                    kv.page(Caller::internal(), &request, limit).await.map(drop)
                });
            }
        }
        4 => {
            if let Some(request) = decoded::<v1::TxnRequest>(bytes) {
                run_request(async |kv| kv.txn(Caller::internal(), request).await.map(drop));
            }
        }
        _ => drop(decoded::<v1::TransferLeadershipRequest>(bytes)),
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    use mareedb_api::rest::{Encoding, TxnBody};
    let key = || bytes::Bytes::from_static(b"key");
    let put = v1::PutRequest {
        key: key(),
        value: key(),
        if_mod_revision: Some(3),
        idempotency_key: "k".into(),
        timeout_ms: 9,
        ..Default::default()
    };
    let absent = v1::PutRequest { key: key(), if_absent: true, ..Default::default() };
    let get = v1::GetRequest { key: key(), revision: 4, consistency: 1, timeout_ms: 5, ..Default::default() };
    let delete = v1::DeleteRequest { key: key(), if_mod_revision: Some(1), ..Default::default() };
    let range = v1::RangeRequest { prefix: Some(key()), limit: 7, keys_only: true, revision: 2, ..Default::default() };
    let bounds = v1::RangeRequest { start: key(), end: key(), ..Default::default() };
    let transfer = v1::TransferLeadershipRequest { to: "node2".into(), timeout_ms: 1 };
    let mut seeds = vec![
        (0, put.encode_to_vec()),
        (0, absent.encode_to_vec()),
        (1, get.encode_to_vec()),
        (2, delete.encode_to_vec()),
        (3, range.encode_to_vec()),
        (3, bounds.encode_to_vec()),
        (5, transfer.encode_to_vec()),
    ];
    for seed in super::rest::seeds() {
        let body = seed.split(|byte| *byte == b'\n').nth(1).unwrap_or_default();
        if let Ok(txn) = serde_json::from_slice::<TxnBody>(body)
            && let Ok(request) = txn.to_proto(Encoding::Base64)
        {
            seeds.push((4, request.encode_to_vec()));
        }
    }
    let of = |(selector, message)| [vec![selector], message].concat();
    seeds.into_iter().map(of).collect()
}
