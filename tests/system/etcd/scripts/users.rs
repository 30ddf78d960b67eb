//! Provisions users and roles with etcdctl.

use super::Etcdctl;
use crate::etcd::protocol::post;
use crate::etcd::serving_etcd;
use crate::security::audit::await_line;
use crate::security::{OPEN, add_user, run_as_root};
use crate::support::test_cluster;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls::Protection;
use std::path::Path;

const DENIED: &str = "etcdserver: permission denied";

/// Runs etcd's usual first steps on a cluster that has users, and returns a client that is logged in as root.
fn create_root(node: &Node, anonymous: &Etcdctl) -> Etcdctl {
    let setup = anonymous.logged_in(&format!("setup:{}", add_user(node, "setup", "--power admin")));
    // ACCESS-3
    for line in ["user add root:root-password", "user get root", "auth enable"] {
        anonymous.fails(line, "maree-db-cli user add NAME --power admin");
    }
    run_as_root(node, "auth on");
    setup.fails("auth enable", "maree-db-cli auth close");
    run_as_root(node, "auth close --power backup");
    setup.fails("auth enable", "maree-db-cli auth close");
    run_as_root(node, "auth close");
    for line in ["user add root:root-password", "role add root", "user grant-role root root", "auth enable"] {
        setup.ok(line);
    }
    let root = anonymous.logged_in("root:root-password");
    assert!(root.ok("auth status").contains("Authentication Status: true"));
    root.ok("put anywhere v");
    root.fails("auth disable", "maree-db-cli auth off");
    for line in ["user delete root", "user revoke-role root root", "role delete root"] {
        root.fails(line, "etcdserver: invalid auth management");
    }
    anonymous.fails("user list", "etcdserver: user name is empty");
    root
}

fn a_role_limits_its_user(anonymous: &Etcdctl, root: &Etcdctl) {
    for line in [
        "role add pg",
        "role grant-permission pg --prefix readwrite /pg/",
        "user add pg:first-password",
        "user grant-role pg pg",
    ] {
        root.ok(line);
    }
    root.fails("user add pg:first-password", "etcdserver: user name already exists");
    root.fails("user add weak:short", "8 to 1024 bytes");
    assert_eq!(root.ok("user list"), "pg\nroot\nsetup\n");
    let pg = anonymous.logged_in("pg:first-password");
    pg.ok("put /pg/k v");
    pg.fails("put /other v", DENIED);
    assert_eq!(pg.ok("user get pg"), "User: pg\nRoles: pg\n");
    assert!(pg.ok("role get pg").ends_with("KV Write:\n\t[/pg/, /pg0) (prefix /pg/)\n"));
    assert_eq!(root.ok("user get pg"), "User: pg\nRoles: pg\n");
    root.fails("role get none", "etcdserver: role name not found");
    // SEC-10
    for line in ["user get root", "role get root", "role list", "user grant-role pg root"] {
        pg.fails(line, DENIED);
    }

    // ACCESS-9
    root.ok("role grant-permission pg write /other");
    pg.ok("put /other v");
    pg.fails("get /other", DENIED);
    root.ok("role revoke-permission pg /other");
    root.ok("role grant-permission pg --prefix read /pg/");
    pg.fails("put /pg/k v", DENIED);

    assert_eq!(root.run("user passwd pg --interactive=false", "second-password\n").0, 0);
    pg.fails("get /pg/k", "authentication failed");
    let pg = anonymous.logged_in("pg:second-password");
    pg.ok("get /pg/k");
    root.ok("role delete pg");
    pg.fails("get /pg/k", DENIED);
    root.ok("user delete pg");
}

/// ACCESS-10
fn native_permissions_stay_with_the_cli(node: &Node, root: &Etcdctl) {
    run_as_root(node, "role add shop --write shop/");
    run_as_root(node, "user add till --no-password --role shop");
    root.ok("role grant-permission shop --prefix read /shop/");
    for (line, command) in [
        ("role delete shop", "role remove shop"),
        ("user delete till", "user remove till"),
        ("user revoke-role till shop", "user revoke till --role shop"),
        ("user grant-role root shop", "user grant root --role shop"),
    ] {
        root.fails(line, &format!("maree-db-cli {command}"));
    }
    assert!(run_as_root(node, "role list").contains("write 'shop/', etcd-read '/shop/'"));
}

async fn changes_are_audited(node: &Node, file: &Path) {
    let act = |call, what, outcome| {
        [
            ("event", "act"),
            ("user", "root"),
            ("by", "login token"),
            ("call", call),
            ("what", what),
            ("outcome", outcome),
        ]
    };
    await_line(file, &[("event", "act"), ("call", "Auth/UserAdd"), ("outcome", "PRECONDITION_FAILED")]).await;
    await_line(file, &act("Auth/RoleGrantPermission", "grant etcd-read '/pg/'; revoke etcd-write '/pg/'", "OK")).await;
    await_line(file, &act("Auth/UserGet", "show the user pg", "OK")).await;
    await_line(file, &act("Auth/RoleGet", "show the role none", "PRECONDITION_FAILED")).await;
    await_line(file, &[("event", "refused"), ("user", "pg"), ("call", "admin")]).await;
    let lines = await_line(file, &act("Auth/RoleDelete", "remove the role pg; revoke it from 1 user", "OK")).await;
    // SEC-13
    assert!(!format!("{lines:?}").contains("-password"), "{lines:?}");
    assert!(run_as_root(node, "auth log").contains("root (login token) from 127."));
}

async fn provision(protection: Protection) {
    let dir = tempfile::tempdir().unwrap();
    let audit_file = dir.path().join("audit.jsonl");
    let testbed = test_cluster(1, &format!("{OPEN}[audit]\nfile = '{}'\n", audit_file.display()));
    let testbed = serving_etcd(testbed.protected_by(protection)).await;
    let node = &testbed.cluster.nodes[0];
    let Some(anonymous) = Etcdctl::new(node) else { return };
    let root = create_root(node, &anonymous);
    a_role_limits_its_user(&anonymous, &root);
    native_permissions_stay_with_the_cli(node, &root);
    changes_are_audited(node, &audit_file).await;
    let (status, error) = post(node.etcd(), "/v3/auth/role/add", r#"{"name":"anonymous-json"}"#).await;
    assert_eq!((status, error["error"].as_str()), (400, Some("etcdserver: user name is empty")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provisioning_script_works_with_tls() {
    provision(Protection::Tls).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn a_provisioning_script_works_without_tls() {
    provision(Protection::Open).await;
}
