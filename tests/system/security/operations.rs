//! Tests operator commands in a cluster that requires TLS and authentication.

use super::*;
use crate::cluster::members::{await_members, form_cluster, with_spares};
use crate::support::{cli_at, recover, run_ok, run_recover};
use mareedb_client::key;

fn client_of(node: &Node) -> Client {
    client(node, mareedb_testbed::tls::security(node.rest()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_changes_and_data_transfers_work_with_tls_and_auth() {
    let mut testbed = with_spares(4).protected_by(Protection::Users);
    form_cluster(&mut testbed).await;
    let ca = authority(&testbed, "../ca");
    let [first, second, third, fourth] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    run_ok(first, &["put", "k", "v"]);
    assert_eq!(cli_at(second, &["lock", "job", "--", "sh", "-c", "exit 7"]).0, 7);
    let [export, backup] = ["keys.jsonl", "backup"].map(|name| ca.dir.join(name).display().to_string());
    for line in [
        &["export", &export][..],
        &["del", "k"],
        &["import", &export],
        &["backup", &backup],
        &["backup", "verify", &backup],
    ] {
        run_ok(second, line);
    }
    assert_eq!(run_ok(third, &["get", "k"]).trim(), "v");

    // The new node accepts plaintext, but applies the cluster's policy to it.
    ca.install(fourth, "permissive", &[]).unwrap();
    fourth.start().unwrap();
    let both = Connection::secured(
        vec![third.grpc(), first.grpc()],
        TIMEOUT / 2,
        mareedb_testbed::tls::security(first.rest()),
    );
    let mut watch = Client::from(both.clone()).watch(key("k")).await.unwrap();
    let at_third = both.to(&third.grpc(), TIMEOUT);
    let only_third = at_third.call(mareedb_client::Repeat::Read, async |channel, _| {
        Connection::kv(channel)
            .watch(mareedb_client::v1::WatchRequest { ranges: vec![key("k")], ..Default::default() })
            .await
    });
    let mut only_third = only_third.await.unwrap().into_inner();
    let replaced = run_as_root(third, &format!("cluster add-node {} --replace node3", fourth.peer_addr()));
    assert!(replaced.contains("has replaced node3"), "{replaced}");
    let error = loop {
        if let Err(status) = only_third.message().await {
            break Error::from_status("node3", &status);
        }
    };
    assert!(error.is_temporary() && error.to_string().contains("was removed"), "{error}");
    let revision = client_of(fourth).put("k", "later").await.unwrap();
    assert_eq!(watch.changes().await.unwrap()[0].revision, revision);
    let plain = client(fourth, Security::default()).get("k").await.unwrap_err();
    assert!(plain.code() == UNAUTHENTICATED, "{plain}");
    stop(third);
    assert!(run_as_root(fourth, "cluster remove-node node4").contains("node4 removed. Cluster: 2 nodes."));
    await_members(&testbed, 0, &["node1", "node2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mem_2_damaged_metadata_is_rebuilt_with_the_members_in_the_log() {
    rebuild_metadata_after_a_replacement(async |_| {}).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn mem_2_damaged_metadata_is_rebuilt_after_the_log_was_purged() {
    rebuild_metadata_after_a_replacement(async |node| {
        // Each change logs the whole policy. The meta log shrinks to 2 MiB once all logs exceed their limit.
        for number in 0..80 {
            run_as_root(node, &format!("user add u{number} --no-password --read {}", "p".repeat(1000)));
        }
        for _ in 0..100 {
            assert_eq!(node.client().put("large", &vec![b'v'; 512 << 10]).await.unwrap().status, 200);
        }
    })
    .await;
}

/// The rebuild needs both other members, and only the damaged metadata has a record of the newer one.
async fn rebuild_metadata_after_a_replacement(prepare: impl AsyncFnOnce(&Node)) {
    let mut testbed = with_spares(4).protected_by(Protection::Users);
    form_cluster(&mut testbed).await;
    let [first, second, third, fourth] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    fourth.start().unwrap();
    run_as_root(first, &format!("cluster add-node {} --replace node3", fourth.peer_addr()));
    stop(third);
    prepare(second).await;
    stop(second);
    // Under a leader that it does not know, a node would accept all senders after a while.
    poll_until(async || {
        let (code, text) = run(&mut command(first, "cluster transfer-leadership --to node1"), "");
        (code == 0).then_some(()).ok_or(text)
    })
    .await;
    for table in std::fs::read_dir(second.data.join("state/tree-0/tables")).unwrap() {
        std::fs::write(table.unwrap().path(), "damaged").unwrap();
    }
    second.start().unwrap();
    poll_until(async || {
        let status = first.get_json("/v1/tamperlock").await.unwrap_or_default();
        let replica = &status["groups"][0]["nodes"][1];
        let is_rebuilt = replica["last_rebuild"].is_object() && replica["agreement"] == "equal";
        is_rebuilt.then_some(()).ok_or_else(|| replica.to_string())
    })
    .await;
    await_members(&testbed, 1, &["node1", "node2", "node4"]).await;
}

/// REC-4
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_auth_is_recovered_only_when_the_other_members_are_down() {
    let (mut testbed, superuser) = cluster_with_auth(3, "").await;
    superuser.put("k", "v").await.unwrap();
    let [first, second, third] = &mut testbed.cluster.nodes[..] else { unreachable!() };
    assert!(client_of(third).get("k").await.unwrap().is_some());
    let id = first.get_json("/v1/cluster").await.unwrap()["cluster_id"].as_str().unwrap().to_owned();
    stop(third);
    let apply = run_recover(third, &["apply", "--cluster", &id, "--assume-lost"]);
    assert!(String::from_utf8_lossy(&apply.stderr).contains("are still serving this cluster"), "{apply:?}");
    [first, second].into_iter().for_each(|node| node.kill9().unwrap());
    recover(third);
    assert_eq!(client_of(third).get("k").await.unwrap().unwrap().value, "v");
    assert_eq!(error_code(client(third, anonymous(third)).get("k").await), UNAUTHENTICATED);
}

/// Returns client settings that use TLS without credentials.
fn anonymous(node: &Node) -> Security {
    Security::new(&Credentials { token: None, ..mareedb_testbed::tls::credentials(node) }).unwrap()
}
