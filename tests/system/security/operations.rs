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

    // ACCESS-3: the new node must require TLS, although its own setting allows plaintext.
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
    assert!(plain.to_string().contains("requires TLS"), "{plain}");
    await_cli_output(first, "cluster status", "node4 does not require TLS").await;
    stop(third);
    assert!(run_as_root(fourth, "cluster remove-node node4").contains("node4 removed. Cluster: 2 nodes."));
    await_members(&testbed, 0, &["node1", "node2"]).await;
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
