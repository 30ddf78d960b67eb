//! Tests that leases, watches and pending requests are authorised again when permissions change (ACCESS-2).

use super::*;
use crate::support::{healthy, test_cluster};
use http::Method;
use mareedb_client::{Repeat, prefix, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

async fn revoke(client: &Client, lease: u64) -> Option<ErrorCode> {
    let revoked = client.connection().call(Repeat::Harmless, async |channel, timeout_ms| {
        Connection::leases(channel).revoke(v1::LeaseRequest { lease, timeout_ms, ..Default::default() }).await
    });
    error_code(revoked.await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_8_a_lease_is_used_only_with_the_current_permission_for_its_keys() {
    let testbed = healthy(test_cluster(1, "")).await;
    let node = &testbed.cluster.nodes[0];
    let anonymous = client(node, Security::default());
    let older = anonymous.lease(TIMEOUT * 10).await.unwrap();
    anonymous.put("pay/older", "v").lease(&older).await.unwrap();
    run_as_root(node, "partition split pay/");
    let [anna, ben, reader, boss] = [
        ("anna", "--write own/ --write pay/"),
        ("ben", "--write ben/"),
        ("reader", "--read pay/"),
        ("boss", "--write="),
    ]
    .map(|(name, permissions)| client(node, secured_user(node, name, permissions)));
    run_as_root(node, "auth close");
    let [with_key, with_put, unaffected] = futures::future::try_join_all([(); 3].map(|()| anna.lease(TIMEOUT * 10)))
        .await
        .unwrap()
        .try_into()
        .ok()
        .unwrap();
    // Place the key under test after a full page of other keys.
    for first in [0, 100, 200] {
        let put = |number| {
            v1::op::Op::Put(v1::op::Put {
                key: format!("own/{number}").into(),
                lease: with_put.id(),
                ..Default::default()
            })
        };
        (first..first + 100).map(put).fold(anna.txn(), mareedb_client::Txn::then).await.unwrap();
    }
    anna.put("own/last", "v").lease(&with_put).on_expiry("own/other", None).await.unwrap();
    anna.put("pay/lock", "v").lease(&with_key).await.unwrap();
    anna.put("own/k", "v").lease(&unaffected).await.unwrap();
    boss.put("delegated", "v").lease(&unaffected).await.unwrap();
    for lease in [&older, &with_key, &with_put] {
        anna.keep_alive(lease.id()).await.unwrap();
    }
    for denied in [
        error_code(reader.keep_alive(older.id()).await),
        error_code(ben.keep_alive(older.id()).await),
        error_code(ben.put("ben/k", "v").lease(&older).await),
        error_code(ben.put("ben/k", "v").lease(&with_key).await),
        error_code(boss.put("pay/k", "v").lease(&with_key).on_expiry("pay/as-anna", None).await),
    ] {
        assert_eq!(denied, DENIED);
    }

    // Anna retains access to each of her keys under `own/`, but loses access to the `on_expiry` target.
    run_as_root(
        node,
        "user grant anna --write own/0 --write own/1 --write own/2 --write own/3 --write own/4 --write own/5",
    );
    run_as_root(
        node,
        "user grant anna --write own/6 --write own/7 --write own/8 --write own/9 --write own/last --write own/k",
    );
    run_as_root(node, "user revoke anna --write own/ --write pay/");
    for lease in [&older, &with_key, &with_put] {
        assert_eq!((error_code(anna.keep_alive(lease.id()).await), revoke(&anna, lease.id()).await), (DENIED, DENIED));
    }
    assert_eq!(
        (error_code(anna.keep_alive(unaffected.id()).await), revoke(&anna, unaffected.id()).await),
        (None, None)
    );
    assert_eq!(revoke(&boss, with_key.id()).await, None);
}

/// Sends a request's headers and the first byte of its body.
async fn start_request(node: &Node, secret: &str, request: &str, body: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(node.rest()).await.unwrap();
    let head = format!(
        "{request} HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {secret}\r\nOrigin: https://app.example\r\n\
         Connection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), &body[..1]].concat()).await.unwrap();
    stream
}

async fn finish_request(mut stream: TcpStream, body: &[u8]) -> String {
    stream.write_all(&body[1..]).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_requests_fail_when_their_user_is_removed_even_on_a_single_node() {
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("server", "origins = ['https://app.example']").unwrap();
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    let secret = add_user(node, "anna", "--power admin --write pay/");
    let (anna, boss) =
        (client(node, Security::new(&token(&secret)).unwrap()), client(node, secured_user(node, "boss", "--write=")));
    run_as_root(node, "auth close");

    let slow: [(&str, &[u8]); 3] = [
        ("POST /v1/auth?timeout_ms=50000", br#"{"add_user": {"name": "again", "grant": {"powers": ["admin"]}}}"#),
        ("PUT /v1/cluster/licence?timeout_ms=50000", b"a licence"),
        ("PUT /v1/kv/pay/slow?timeout_ms=50000", b"a value"),
    ];
    let started =
        futures::future::join_all(slow.map(|(request, body)| start_request(node, &secret, request, body))).await;
    let idle = v1::WatchRequest { ranges: vec![prefix("pay/idle")], progress_ms: 60_000, ..Default::default() };
    let mut idle = anna.watch_by(idle).await.unwrap();
    // This revision is three seconds in the future.
    let revision = boss.put("pay/k", "old").await.unwrap() + (3_000 << 18);
    let read = anna.get_by(v1::GetRequest {
        key: "pay/k".into(),
        revision,
        consistency: v1::Consistency::Stale.into(),
        ..Default::default()
    });
    let (read, ()) = tokio::join!(read, async {
        anna.get("pay/k").await.unwrap();
        run_as_root(node, "user remove anna");
        let result = tokio::time::timeout(TIMEOUT / 2, idle.changes())
            .await
            .expect("the watch should close before its next progress event");
        assert_eq!(error_code(result), UNAUTHENTICATED);
        poll_until(async || {
            (boss.put("pay/k", "new").await.unwrap() > revision)
                .then_some(())
                .ok_or("the revision has not been reached".into())
        })
        .await;
    });
    assert_eq!(error_code(read), UNAUTHENTICATED);
    for (stream, (request, body)) in started.into_iter().zip(slow) {
        let response = finish_request(stream, body).await;
        assert!(response.starts_with("HTTP/1.1 401"), "{request}: {response}");
    }
    // The rejection reaches a client that is still sending, and has the CORS header that lets a web page read it.
    let large = vec![0; 1 << 20];
    let response = finish_request(start_request(node, &secret, "PUT /v1/kv/pay/large", &large).await, &large).await;
    assert!(
        response.starts_with("HTTP/1.1 401") && response.contains("allow-origin: https://app.example"),
        "{response}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_7_node_with_auth_hides_its_status_until_it_has_loaded_its_users() {
    let mut testbed = healthy(test_cluster(1, "")).await;
    let node = &mut testbed.cluster.nodes[0];
    run_as_root(node, "auth close");
    stop(node);
    node.start().unwrap();
    let status = async |node: &Node| {
        let response = node.client().request(Method::GET, "/v1/node", &[], "".into(), TIMEOUT).await;
        response.map(|response| response.status.as_u16()).map_err(|error| error.to_string())
    };
    assert_eq!(poll_until(async || status(node).await).await, 401);
    // The new gatewayd cannot load the users until the stopped consensusd is replaced.
    node.suspend_daemon("consensusd").unwrap();
    let pid = node.signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
    node.await_restart("gatewayd", pid, TIMEOUT).await.unwrap();
    assert_ne!(poll_until(async || status(node).await).await, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_2_a_bounded_staleness_read_accepts_permissions_within_its_bound() {
    let (mut testbed, superuser) = cluster_with_auth(3, "").await;
    superuser.put("k", "v").await.unwrap();
    let read = async |node: &Node, max_staleness_ms: u64| {
        let path = format!("/v1/kv/k?max_staleness_ms={max_staleness_ms}&timeout_ms=300");
        node.client().get(&path).await.unwrap()
    };
    assert_eq!(read(&testbed.cluster.nodes[0], 3_600_000).await.body, b"v".as_slice());
    // The node must have applied the read index that it has just obtained.
    let revision = superuser.put("later", "v").await.unwrap();
    let path = format!("/v1/kv/later?consistency=stale&revision={revision}");
    assert_eq!(testbed.cluster.nodes[0].client().get(&path).await.unwrap().status, 200);
    testbed.cluster.nodes[1..].iter_mut().for_each(|node| node.kill9().unwrap());
    let survivor = &testbed.cluster.nodes[0];
    // The passage of time is the event: permissions without a bound expire after three seconds.
    tokio::time::sleep(Duration::from_millis(3_200)).await;
    assert_eq!(read(survivor, 3_600_000).await.body, b"v".as_slice());
    let rejected = read(survivor, 1).await.json();
    assert_eq!(rejected["code"], "NOT_READY", "{rejected}");
    assert!(rejected["message"].as_str().unwrap().contains("max_staleness_ms"), "{rejected}");
}
