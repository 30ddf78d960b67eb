//! Tests the TamperLock API over REST and gRPC: proofs verify, responses match the OpenAPI description, and invalid
//! input is rejected.

use super::*;
use crate::support::api_spec::ApiSpec;
use crate::support::healthy_three;
use mareedb_api::v1::trust_client::TrustClient;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_trust::Hash;
use mareedb_trust::checkpoint::Checkpoint;
use mareedb_trust::hash::leaf_hash;
use mareedb_trust::keys::Keys;
use mareedb_trust::leaf::{LEAF_BYTES, Leaf, Write};
use mareedb_trust::merkle::{root_of, verify_consistency, verify_inclusion};
use mareedb_trust::note::Note;
use serde::de::DeserializeOwned;
use tonic::transport::Channel;

/// A client for a node's `/v1/tamperlock` routes that validates responses against the OpenAPI description.
struct Api<'a> {
    node: &'a Node,
    description: ApiSpec,
}

impl<'a> Api<'a> {
    /// Creates a client, and waits until the node reports that all replicas of each group agree.
    async fn connect(node: &'a Node) -> Api<'a> {
        let description = ApiSpec::fetch(node).await;
        let api = Api { node, description };
        let agree = |chain: &v1::Chain| chain.agreeing as usize == chain.nodes.len();
        api.await_status(|status| status.groups.len() == 2 && status.groups.iter().all(agree)).await;
        api
    }

    async fn get_raw(&self, path: &str) -> Response {
        let path = format!("/v1/tamperlock{path}");
        call(self.node, Method::GET, &path, &[], b"").await
    }

    async fn send(&self, method: Method, path: &str) -> Response {
        let full_path = format!("/v1/tamperlock{path}");
        let response = call(self.node, method.clone(), &full_path, &[], b"").await;
        let parts: Vec<&str> = path.split(['/', '?']).skip(1).collect();
        let template = match parts[..] {
            [] => String::new(),
            [action, ..] if method == Method::POST => format!("/{action}"),
            [_, "tile", ..] => "/{group}/tile/{level}/{index}".to_owned(),
            [_, resource, ..] => format!("/{{group}}/{resource}"),
            [_] => panic!("{path}"),
        };
        let template = format!("/v1/tamperlock{template}");
        self.description.check(&method, &template, &response);
        response
    }

    async fn document<T: DeserializeOwned>(&self, method: Method, path: &str) -> T {
        let response = self.send(method, path).await;
        assert_eq!(response.status, 200, "{path}: {response:?}");
        serde_json::from_slice(&response.body).expect(path)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> T {
        self.document(Method::GET, path).await
    }

    async fn await_status(&self, accept: impl Fn(&v1::TrustStatus) -> bool) -> v1::TrustStatus {
        poll_until(async || match self.get("").await {
            status if accept(&status) => Ok(status),
            status => Err(format!("{status:?}\n{}", self.node.log_tail())),
        })
        .await
    }
}

async fn grpc(node: &Node) -> TrustClient<Channel> {
    let client = TrustClient::connect(format!("http://{}", node.grpc()));
    client.await.expect("failed to connect")
}

/// Verifies that a majority has signed the note, and returns its checkpoint.
fn verified(note: &str, keys: &Keys) -> Checkpoint {
    let note: Note = note.parse().expect("failed to parse the signed note");
    keys.verify(&note).expect("a majority should have signed the note");
    note.checkpoint
}

fn hashes(path: &[Bytes]) -> Vec<Hash> {
    let hash = |bytes: &Bytes| bytes[..].try_into().expect("a hash should be 32 bytes long");
    path.iter().map(hash).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_acknowledged_by_one_node_is_proved_by_the_others() {
    let testbed = healthy_three().await;
    let [first, second, third] = &testbed.cluster.nodes[..] else {
        panic!("expected three nodes");
    };
    let api = Api::connect(second).await;
    let before: v1::Checkpoint = api.get("/1/checkpoint?format=json").await;
    assert_eq!((before.keys.len(), before.voters), (3, 3));
    let keys = Keys::parse(&before.keys, 3).unwrap();
    let before = verified(&before.checkpoint, &keys);

    let revision = put_ok(first, "order", b"one bell").await;
    let plain = api.get_raw("/1/checkpoint").await;
    assert_eq!(plain.headers["content-type"], "text/plain; charset=utf-8");
    let after = verified(std::str::from_utf8(&plain.body).unwrap(), &keys);

    let receipt: v1::Receipt = api.get(&format!("/1/receipt?revision={revision}")).await;
    assert!((before.size..after.size).contains(&receipt.leaf));
    let leaf = Leaf::decode(&receipt.data).expect("failed to decode the leaf");
    let write = Write { key: b"order", value: Some(b"one bell") };
    assert_eq!((leaf.revision, leaf.writes), (revision, write.hash()));
    let assert_included = |head: &Checkpoint, path: &[Bytes]| {
        let (leaf, tree) = ((receipt.leaf, &leaf.hash()), (head.size, &head.root));
        verify_inclusion(leaf, tree, &hashes(path)).expect("the leaf should be in the tree");
    };
    assert_included(&verified(&receipt.checkpoint, &keys), &receipt.path);

    let (index, from, to) = (receipt.leaf, before.size, after.size);
    let proof: v1::InclusionProof = api.get(&format!("/1/proof?index={index}&size={to}")).await;
    assert_included(&after, &proof.path);
    let grown: v1::ConsistencyProof = api.get(&format!("/1/consistency?from={from}&to={to}")).await;
    assert_eq!((&grown.from_root[..], &grown.to_root[..]), (&before.root[..], &after.root[..]));
    verify_consistency((from, &before.root), (to, &after.root), &hashes(&grown.path)).unwrap();

    // Another node returns the same proofs over gRPC. Requests without a group use the data group.
    let mut client = grpc(third).await;
    let (group, timeout_ms) = (None, 0);
    let request = v1::ProofRequest { group, index, size: to, timeout_ms };
    assert_eq!(client.proof(request).await.unwrap().into_inner(), proof);
    let request = v1::ConsistencyRequest { group, from, to, timeout_ms };
    assert_eq!(client.consistency(request).await.unwrap().into_inner(), grown);
    let request = v1::ReceiptRequest { group, revision, timeout_ms, key: "order".into() };
    assert_eq!(client.receipt(request).await.unwrap().into_inner().data, receipt.data);
    let request = v1::CheckpointRequest { group: Some(0), timeout_ms };
    let meta = client.checkpoint(request).await.unwrap().into_inner();
    assert_eq!(verified(&meta.checkpoint, &keys).group(), Some(0));

    // The chain head in the status is signed only by its own node.
    let status = client.status(v1::TrustStatusRequest {}).await.unwrap().into_inner();
    let own = &status.groups[1].nodes.iter().find(|replica| replica.node == third.name).unwrap();
    let key = Keys::parse(std::slice::from_ref(&own.key), 1).unwrap();
    assert_eq!(verified(&own.signed_head, &key).size, own.size);
    assert_eq!(status.state, "on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_root_can_be_recomputed_from_tiles() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let api = Api::connect(node).await;
    for _ in 0..15 {
        futures::future::join_all((0..20).map(|_| put_ok(node, "k", b"v"))).await;
    }
    let accept = [("accept", "application/json")];
    let signed = call(node, Method::GET, "/v1/tamperlock/1/checkpoint", &accept, b"").await;
    let signed: v1::Checkpoint = serde_json::from_slice(&signed.body).unwrap();
    let head = verified(&signed.checkpoint, &Keys::parse(&signed.keys, 1).unwrap());
    let tile = async |path: &str| {
        let tile = api.get_raw(&format!("/1/tile/{path}")).await;
        assert_eq!(tile.status, 200, "{path}: {tile:?}");
        assert_eq!(tile.headers["content-type"], "application/octet-stream");
        tile.body
    };
    let last = format!("001.p/{}", head.size - 256);
    let stored = [tile("0/000").await, tile(&format!("0/{last}")).await].concat();
    let bundles = [tile("entries/000").await, tile(&format!("entries/{last}")).await].concat();
    let entries = bundles.chunks(2 + LEAF_BYTES);
    let leaves = entries.map(|entry| leaf_hash(entry.strip_prefix(&[0, 50]).unwrap()));
    let leaves: Vec<Hash> = leaves.collect();
    assert_eq!(leaves.concat(), stored);
    assert_eq!(root_of(leaves.iter().copied()), head.root);
    let above = tile("1/000.p/1").await;
    assert_eq!(above[..], root_of(leaves[..256].iter().copied()));
    let request = v1::TileRequest { level: Some(1), width: 1, ..v1::TileRequest::default() };
    let over_grpc = grpc(node).await.tile(request).await.unwrap();
    assert_eq!(over_grpc.into_inner().data, above);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seal_and_rebuild_can_be_requested_through_a_follower() {
    let testbed = healthy_three().await;
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    let [contacted, rebuilt] = [1, 2].map(|next| &testbed.cluster.nodes[(leader + next) % 3]);
    put_ok(contacted, "order", b"one bell").await;
    let api = Api::connect(contacted).await;
    let started: v1::SealResponse = api.document(Method::POST, "/seal").await;
    assert_eq!(started.seals.len(), 2);
    api.await_status(|status| {
        status.groups.iter().zip(&started.seals).all(|(chain, started)| {
            let seal = chain.seal.as_ref();
            seal.is_some_and(|seal| seal.size >= started.size && seal.agreeing == 3)
        })
    })
    .await;

    let action = format!("/rebuild?node={}", rebuilt.name);
    let accepted: v1::OrderResponse = api.document(Method::POST, &action).await;
    assert_eq!(accepted.groups, [1]);
    api.await_status(|status| {
        let replicas = status.groups[1].nodes.iter();
        let mut rebuilds = replicas.filter_map(|replica| Some((&replica.node, replica.last_rebuild.as_ref()?)));
        rebuilds.any(|(node, last)| {
            *node == rebuilt.name && last.cause == "ordered" && rebuilt.data.join(&last.old_files).exists()
        })
    })
    .await;
    let is_reported = |status: &Value| {
        let mut notices = status["notices"].as_array().into_iter().flatten();
        status["verdict"] == "healthy" && notices.any(|notice| notice["code"] == "COPY_REBUILT")
    };
    await_status(&testbed, is_reported).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_is_rejected_without_crashing_a_daemon() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let api = Api::connect(node).await;
    let pids = || ["consensusd", "storaged", "gatewayd"].map(|daemon| node.daemon_pid(daemon));
    let before = pids();
    let (name, max) = (&node.name, u64::MAX);
    let (get, post) = (&Method::GET, &Method::POST);
    for (method, path, code) in [
        (get, "/7/checkpoint", "NOT_FOUND"),
        (get, "/data/checkpoint", "NOT_FOUND"),
        (get, "/1/checkpoint?format=xml", "BAD_REQUEST"),
        (get, "/1/checkpoint?size=1", "BAD_REQUEST"),
        (get, "/1/receipt", "BAD_REQUEST"),
        (get, "/1/receipt?revision=0", "BAD_REQUEST"),
        (get, "/1/receipt?revision=1", "REVISION_COMPACTED"),
        (get, &format!("/1/receipt?revision={max}"), "NOT_FOUND"),
        (get, "/1/proof?index=1&size=1", "BAD_REQUEST"),
        (get, "/1/proof?index=-1&size=1", "BAD_REQUEST"),
        (get, &format!("/1/proof?index=0&size={max}"), "NOT_FOUND"),
        (get, "/1/consistency?from=2&to=1", "BAD_REQUEST"),
        (get, "/1/consistency?from=0&to=1", "BAD_REQUEST"),
        (get, &format!("/1/consistency?from=1&to={max}"), "NOT_FOUND"),
        (get, "/1/tile/0/0", "NOT_FOUND"),
        (get, "/1/tile/0/000", "NOT_FOUND"),
        (get, "/1/tile/7/000.p/255", "NOT_FOUND"),
        (get, "/1/tile/63/000", "NOT_FOUND"),
        (post, "/rebuild", "BAD_REQUEST"),
        (post, "/rebuild?node=nobody", "NOT_FOUND"),
        (post, &format!("/rebuild?node={name}&from={name}"), "BAD_REQUEST"),
        // There is no other replica to rebuild from.
        (post, &format!("/rebuild?node={name}"), "PRECONDITION_FAILED"),
        (post, &format!("/release?node={name}"), "PRECONDITION_FAILED"),
    ] {
        let rejected = api.send(method.clone(), path).await;
        assert_eq!(rejected.json()["code"], code, "{path}: {rejected:?}");
        assert_ne!(rejected.json()["remedy"], "", "{path}");
    }
    let seal = async |headers, body| call(node, Method::POST, "/v1/tamperlock/seal", headers, body).await;
    assert_error(&seal(&[], b"{}").await, 400, "BAD_REQUEST");
    let foreign = [("origin", "http://other.example")];
    assert_error(&seal(&foreign, b"").await, 401, "UNAUTHENTICATED");
    assert_error(&api.get_raw("/seal").await, 405, "BAD_REQUEST");

    let mut client = grpc(node).await;
    let wide = v1::TileRequest { width: 257, ..v1::TileRequest::default() };
    for status in [
        client.tile(wide).await.unwrap_err(),
        client.receipt(v1::ReceiptRequest::default()).await.unwrap_err(),
        client.proof(v1::ProofRequest::default()).await.unwrap_err(),
        client.consistency(v1::ConsistencyRequest::default()).await.unwrap_err(),
        client.rebuild(v1::RebuildRequest::default()).await.unwrap_err(),
        client.release(v1::ReleaseRequest::default()).await.unwrap_err(),
    ] {
        let code = ApiError::from_status(&status).map(|error| error.code);
        assert_eq!(code, Some(ErrorCode::BadRequest), "{status}");
    }
    put_ok(node, "after", b"v").await;
    assert_eq!(pids(), before, "{}", node.log_tail());
}
