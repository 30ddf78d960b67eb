//! Sets up authentication on a new cluster with etcdctl alone.

use super::Etcdctl;
use crate::etcd::serving_etcd;
use crate::security::{add_user, run_as_root};
use crate::support::{call, put_ok, run, test_cluster};
use http::Method;
use mareedb_testbed::tls::Protection;

const ANONYMOUS: &str = "etcdserver: user name is empty";
/// The password `pw` of `root`, as a header.
const BASIC: (&str, &str) = ("authorization", "Basic cm9vdDpwdw==");

/// Runs etcd's usual first steps, and returns a client that is logged in as root.
fn enable(anonymous: &Etcdctl) -> Etcdctl {
    for line in ["user add root:pw", "role add root", "user grant-role root root", "auth enable"] {
        anonymous.ok(line);
    }
    anonymous.logged_in("root:pw")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_alone_protects_the_etcd_keys_of_a_new_cluster() {
    let (testbed, dir) = (serving_etcd(test_cluster(3, crate::security::OPEN)).await, tempfile::tempdir().unwrap());
    let (node, nodes) = (&testbed.cluster.nodes[0], &testbed.cluster.nodes);
    let Some(anonymous) = Etcdctl::new(node) else { return };
    for (number, client) in nodes.iter().filter_map(Etcdctl::new).enumerate() {
        client.ok(&format!("role add role{number}"));
    }
    let root = enable(&anonymous);
    for client in nodes.iter().filter_map(Etcdctl::new) {
        for line in ["get k", "user add other:pw", "auth disable", "member remove 3"] {
            client.fails(line, ANONYMOUS);
        }
        client.logged_in("root:pw").ok("put k v");
        client.logged_in("root:pw").ok("role grant-permission role0 read k");
        client.logged_in("root:pw").ok("role revoke-permission role0 k");
    }
    anonymous.logged_in("root:wrong").fails("get k", "authentication failed");

    // ACCESS-11: native clients keep their keys, but cannot reach the etcd keys. The accounts mean nothing to them.
    put_ok(node, "native", b"v").await;
    assert_eq!(call(node, Method::GET, "/v1/auth", &[BASIC], b"").await.status, 401);
    let relayed = [("via", "1.1 proxy")];
    assert_eq!(call(node, Method::POST, "/v1/cluster/nodes?addr=127.0.0.1:1", &relayed, b"").await.status, 401);
    let file = dir.path().join("backup").display().to_string();
    assert!(run(node, &["backup", &file], 1).contains("backup privilege"));
    run_as_root(node, &format!("backup {file}"));
    assert!(run_as_root(node, &format!("backup users {file}")).contains(r#""enabled": true"#));
    assert!(!run_as_root(node, "-o json auth show").contains("argon2"));

    root.ok("auth disable");
    anonymous.ok("get k");
    anonymous.ok("auth enable");
    // This is the way back if the password is lost.
    let policy = run_as_root(node, "auth export").replace(r#""enabled": true"#, r#""enabled": false"#);
    assert_eq!(crate::security::run(&mut crate::security::command(node, "auth import -"), &policy).0, 0);
    anonymous.ok("user delete root");
    assert!(run_as_root(node, "auth log").contains("in the etcd accounts, enable authentication"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cli_mentions_the_etcd_accounts_where_it_reports_users() {
    let testbed = serving_etcd(test_cluster(1, "").protected_by(Protection::Open)).await;
    let (node, dir) = (&testbed.cluster.nodes[0], tempfile::tempdir().unwrap());
    let Some(anonymous) = Etcdctl::new(node) else { return };
    let root = enable(&anonymous);
    let file = dir.path().join("backup").display().to_string();
    let expect = |line: &str, part: &str| {
        let output = run_as_root(node, line);
        assert!(output.contains(part), "{line}: {output}");
    };
    expect("user list", "1 etcd account");
    expect(&format!("backup {file}"), "the backup has 1 etcd account");
    expect(&format!("-o json backup verify {file}"), r#""etcd_accounts": 1"#);
    root.ok("auth disable");
    expect(&format!("restore {file} --replace --yes --without-users"), "because --without-users was specified");
}

/// ACCESS-11
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_root_of_the_etcd_accounts_has_no_control_over_a_closed_cluster() {
    let testbed = serving_etcd(test_cluster(1, "").protected_by(Protection::Tls)).await;
    let node = &testbed.cluster.nodes[0];
    let Some(anonymous) = Etcdctl::new(node) else { return };
    let root = enable(&anonymous);
    root.fails("member remove ff", "etcdserver: member not found");
    add_user(node, "anna", "--power admin");
    run_as_root(node, "auth close");
    root.ok("put k v");
    root.fails("member remove ff", "etcdserver: permission denied");
    root.fails("user delete anna", "etcdserver: user name not found");
    assert_eq!(root.ok("user list"), "root\n");
    assert_eq!(call(node, Method::GET, "/v1/auth", &[BASIC], b"").await.status, 401);
    // The port then follows the cluster's users.
    root.ok("auth disable");
    anonymous.fails("get k", ANONYMOUS);
    root.fails("get k", "authentication failed");
}
