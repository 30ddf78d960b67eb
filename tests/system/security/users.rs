//! Tests users, permissions, and the migration from anonymous access to required authentication.

use super::*;
use crate::support::{healthy, stop_and_verify, test_cluster};
use futures::StreamExt;
use http::Method;
use mareedb_client::{Repeat, prefix, v1};
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

const PASSWORD: &str = "correct horse battery";

async fn three_nodes_with_auth() -> (TestCluster, Authority, Security) {
    let testbed = test_cluster(3, "");
    let ca = require_tls(&testbed);
    let testbed = healthy(testbed).await;
    let superuser = require_auth(&testbed);
    (testbed, ca, superuser)
}

/// SEC-13, SEC-14, ACCESS-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_is_enabled_step_by_step_without_locking_users_out() {
    let testbed = test_cluster(3, OPEN);
    let ca = require_tls(&testbed);
    let testbed = healthy(testbed).await;
    let [first, second, third] = &testbed.cluster.nodes[..] else { unreachable!() };
    let over_network = |line: &str| command(second, &format!("--endpoint {} {line}", second.grpc()));
    let as_anna = |line: &str| run(over_network(line).env("MAREEDB_PASSWORD", PASSWORD).args(["--login", "anna"]), "");
    assert_eq!(run(&mut command(first, "user add anna --power admin"), &format!("{PASSWORD}\r\n")).0, 0);
    assert_eq!(as_anna("auth on").0, 0);
    assert_fails(&mut over_network("user add passer-by --no-password --power admin"), "UNAUTHENTICATED");
    run_as_root(third, "put shop/old v");
    let shown = run_as_root(first, "auth show");
    assert!(shown.lines().any(|line| line.contains("node3") && line.contains(" put ")), "{shown}");

    run_as_root(first, "role add shop --write shop/");
    let secret = add_user(first, "till", "--role shop");
    ca.run(&["issue", "--user", "till"]).unwrap();
    run_as_root(first, "auth close --power monitor");
    assert_fails(&mut command(first, "auth on"), "--reopen");
    assert_fails(&mut over_network("get shop/old"), "UNAUTHENTICATED");
    let (code, text) = run(&mut command(first, "import -"), "key,value\nshop/new,v\n");
    assert!(code == 1 && text.contains("import needs write permission"), "{text}");
    assert!(third.client().get("/metrics").await.unwrap().status.is_success());
    assert!(as_anna("get shop/old").1.contains("anna may not read or write keys"));
    assert_fails(
        over_network("auth show --login anna").env("MAREEDB_PASSWORD", "a wrong guess"),
        "invalid user name or password",
    );
    assert_fails(
        over_network("get shop/old --login anna --cert").arg(ca.file("till")).env("MAREEDB_PASSWORD", PASSWORD),
        "the certificate belongs to till",
    );

    // Each way of passing credentials works, and the history records the writer.
    let file = ca.dir.join("credentials.toml");
    fs::write(&file, format!("ca = 'ca.pem'\r\ntoken = '{secret}'\r\n")).unwrap();
    for invocation in [
        over_network("put shop/k 1").env("MAREEDB_TOKEN", &secret),
        over_network("put shop/k 2 --cert").arg(ca.file("till")),
        over_network("put shop/k 3 --credentials").arg(&file),
    ] {
        assert_eq!(run(invocation, "").0, 0, "{invocation:?}");
    }
    let (_, history) = run(over_network("history shop/k --credentials").arg(&file), "");
    assert_eq!(history.matches("till").count(), 3, "{history}");
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "-u", &format!("anna:{PASSWORD}"), "--cacert"]).arg(ca.file("ca"));
    let (_, audit_events) = run(curl.arg(format!("https://{}/v1/auth/acts", third.rest())), "");
    assert!(
        audit_events.contains("anna (password) from 127.")
            && audit_events.contains("turn users on")
            && audit_events.contains("socket, uid"),
        "{audit_events}"
    );

    // SEC-7
    run_as_root(first, &format!("cert refuse {}", ca.file("till").display()));
    assert_fails(over_network("get shop/k --cert").arg(ca.file("till")), "revocation list");
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--cacert"]).arg(ca.file("ca")).arg("--cert").arg(ca.file("till"));
    assert!(run(curl.arg(format!("https://{}/v1/kv/shop/k", third.rest())), "").1.contains("revocation list"));

    let exported = run_as_root(first, "auth export");
    run_as_root(first, "user remove till");
    assert_eq!(as_anna("user remove anna").0, 0);
    assert!(as_anna("auth show").1.contains("UNAUTHENTICATED"));
    assert_eq!(run(&mut command(third, "auth import -"), &exported).0, 0);
    assert_eq!(as_anna("auth show").0, 0);

    for node in &testbed.cluster.nodes {
        let limits = fs::read_to_string(format!("/proc/{}/limits", node.daemon_pid("gatewayd").unwrap())).unwrap();
        assert!(limits.split_whitespace().collect::<Vec<_>>().join(" ").contains("Max core file size 1 1"), "{limits}");
        let mut grep = Command::new("grep");
        grep.args(["-rlF", "-e", PASSWORD, "-e", "a wrong guess", "-e", &secret]).args([&node.data, &node.log]);
        assert_eq!(run(&mut grep, ""), (1, String::new()));
    }
}

/// Returns the paths of all RPCs that the proto files declare.
pub(super) fn rpc_paths() -> Vec<String> {
    let (mut paths, mut service) = (Vec::new(), String::new());
    for file in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../api/proto/mareedb/v1")).unwrap() {
        for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
            match line.trim().split([' ', '(']).collect::<Vec<_>>()[..] {
                ["service", name, ..] => service = name.into(),
                ["rpc", name, ..] => paths.push(format!("/mareedb.v1.{service}/{name}")),
                _ => {}
            }
        }
    }
    paths
}

/// Calls an RPC with an empty message, or with a key if it needs one. Returns the error code, if any.
pub(super) async fn call(client: &Client, path: &str) -> Option<ErrorCode> {
    if path.ends_with("Kv/Txn") {
        return error_code(client.txn().put("k", "v").await);
    }
    let has_key = ["Kv/Put", "Kv/Get", "Kv/Delete"].iter().any(|call| path.ends_with(call));
    let key = if has_key { "k" } else { "" };
    let called = client.connection().call(Repeat::Read, async |channel, _| {
        let mut grpc = tonic::client::Grpc::new(channel);
        grpc.ready().await.unwrap();
        grpc.unary(
            tonic::Request::new(key.to_owned()),
            path.parse().unwrap(),
            tonic_prost::ProstCodec::<String, ()>::default(),
        )
        .await
    });
    error_code(called.await)
}

/// SEC-10
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_3_every_route_and_rpc_requires_credentials() {
    let testbed = healthy(test_cluster(1, "")).await;
    let node = &testbed.cluster.nodes[0];
    let operator =
        client(node, Security::new(&token(&add_user(node, "operator", "--power operator,backup --write="))).unwrap());
    run_as_root(node, "auth close");
    let (anonymous, rpc_paths) = (client(node, Security::default()), rpc_paths());
    assert!(rpc_paths.len() > 40);
    // Call each RPC twice, because later calls on a connection take a different path through gatewayd.
    for path in rpc_paths.iter().chain(&rpc_paths).filter(|path| !path.ends_with("/WhoAmI")) {
        assert_eq!(call(&anonymous, path).await, UNAUTHENTICATED, "{path}");
        if path.contains(".Auth/") {
            assert_eq!(call(&operator, path).await, DENIED, "{path}");
        }
    }
    assert_eq!(open_routes(node).await, [""; 0]);
}

/// Sends a request without credentials to every route. Returns those that serve it, unless they never need any.
pub(super) async fn open_routes(node: &Node) -> Vec<String> {
    let description = node.get_json("/openapi.json").await.unwrap();
    let mut open = Vec::new();
    for (path, methods) in description["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys().filter(|name| *name != "parameters") {
            // The parameter keeps an open route from streaming for ever.
            let (method, filled) = (method.to_uppercase(), path.replace(['{', '}'], "") + "?unknown");
            let response =
                node.client().request(method.parse().unwrap(), &filled, &[], "".into(), TIMEOUT).await.unwrap();
            let is_public = path.starts_with("/docs")
                || ["/", "/cluster", "/healthz", "/readyz", "/openapi.json", "/v1/auth/whoami"]
                    .contains(&path.as_str());
            open.extend((response.status != 401 && !is_public).then(|| format!("{method} {path}")));
        }
    }
    open
}

/// ACCESS-1
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_cover_ranges_leases_and_watches_and_are_removed_with_their_user() {
    let (testbed, ca, superuser) = three_nodes_with_auth().await;
    let nodes = &testbed.cluster.nodes;
    let superuser = client(&nodes[0], superuser);
    let [anna, ben] = [("anna", "--write a/ --read b/"), ("ben", "--write b/")].map(|(name, permissions)| {
        client(&nodes[1], ca.security(token(&add_user(&nodes[0], name, permissions))).unwrap())
    });
    let mut watch = anna.watch(prefix("b/")).await.unwrap();
    let lease = ben.lease(TIMEOUT).await.unwrap();
    ben.put("b/1", "v").lease(&lease).await.unwrap();
    assert_eq!(watch.changes().await.unwrap()[0].by, "ben");
    assert_eq!(anna.list(prefix("b/")).await.unwrap().items[0].by, "ben");
    for denied in [
        error_code(anna.put("b/1", "v").await),
        error_code(anna.list(prefix("")).await),
        error_code(anna.count(prefix("a")).await),
        error_code(anna.list(v1::KeyRange { start: "b/".into(), end: "".into(), ..v1::KeyRange::default() }).await),
        error_code(ben.watch(prefix("a/")).await),
        error_code(anna.keep_alive(lease.id()).await),
        call(&anna, "/mareedb.v1.Trust/Tile").await,
        error_code(anna.lock("b/lock", &anna.lease(TIMEOUT).await.unwrap()).await),
    ] {
        assert_eq!(denied, DENIED);
    }
    run_as_root(&nodes[2], "user remove anna");
    superuser.put("b/2", "not for her").await.unwrap();
    assert_eq!(error_code(watch.changes().await), UNAUTHENTICATED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_12_only_an_operator_changes_the_retention() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("audit.jsonl");
    let testbed = healthy(test_cluster(1, &format!("[audit]\nfile = '{}'\n", log.display()))).await;
    let node = &testbed.cluster.nodes[0];
    let [shop, ops] = [("shop", "--write shop/"), ("ops", "--power operator")].map(|it| add_user(node, it.0, it.1));
    run_as_root(node, "auth close");
    let cli = |secret: &str, line: &str| run(command(node, line).env("MAREEDB_TOKEN", secret), "");
    for (secret, is_allowed) in [(&shop, false), (&ops, true)] {
        let bearer = format!("Bearer {secret}");
        for (method, query) in [(Method::PUT, "&history_ms=60000"), (Method::DELETE, "")] {
            let (path, mut http) = (format!("/v1/retention?prefix=shop/{query}"), node.client());
            let response =
                http.request(method, &path, &[("authorization", &bearer)], "".into(), TIMEOUT).await.unwrap();
            assert_eq!(response.status, if is_allowed { 200 } else { 403 }, "ACCESS-12");
        }
        let (_, text) = cli(secret, "retention shop/ 1d");
        assert!(text.contains(if is_allowed { "'shop/'" } else { "--power operator" }), "{text}");
    }
    assert!(run_as_root(node, "retention other/ 1d").contains("'other/'"));
    let (_, text) = cli(&shop, "retention");
    assert!(text.contains("'shop/'") && !text.contains("'other/'"), "{text}");
    super::audit::await_line(&log, &[("event", "act"), ("user", "ops"), ("what", "'shop/'"), ("outcome", "OK")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_who_checks_an_import_learns_only_the_boundaries_among_its_keys() {
    let testbed = healthy(test_cluster(1, "")).await;
    let node = &testbed.cluster.nodes[0];
    let shop = client(node, Security::new(&token(&add_user(node, "shop", "--write shop/"))).unwrap());
    run_as_root(node, "partition split secret shop/m");
    run_as_root(node, "auth close");
    let check = async |additions: &[v1::Addition], replace| {
        let request = v1::CheckImportRequest { additions: additions.to_vec(), replace, timeout_ms: 0 };
        let call = async |channel, _| Connection::backups(channel).check_import(request.clone()).await;
        shop.connection().call(Repeat::Read, call).await.map(|response| response.into_inner().starts)
    };
    assert_eq!(check(&[], false).await.unwrap(), ["shop/", "shop/m"]);
    for (start, etcd, replace) in [("secret", false, false), ("shop/", true, false), ("shop/", false, true)] {
        let addition = v1::Addition { start: start.into(), etcd, ..Default::default() };
        assert_eq!(error_code(check(&[addition], replace).await), DENIED);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_2_restarted_node_does_not_accept_writes_with_stale_permissions() {
    let (mut testbed, ca, superuser) = three_nodes_with_auth().await;
    let nodes = &mut testbed.cluster.nodes;
    let anna = client(&nodes[2], ca.security(token(&add_user(&nodes[0], "anna", "--write="))).unwrap());
    anna.put("k", "v").await.unwrap();
    // A restart of gatewayd is transparent to the client.
    nodes[2].signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
    anna.put("k", "v").await.unwrap();
    stop(&mut nodes[2]);
    assert!(run_as_root(&nodes[0], "user remove anna").contains("not in effect on node3"));
    nodes[..2].iter_mut().for_each(stop);
    nodes[2].start().unwrap();
    let stale =
        v1::GetRequest { key: "k".into(), consistency: v1::Consistency::Stale.into(), ..v1::GetRequest::default() };
    client(&nodes[2], superuser).get_by(stale).await.unwrap();
    let write = tokio::spawn(async move { error_code(anna.put("k", "late").await) });
    testbed.cluster.start_all().unwrap();
    assert_eq!(write.await.unwrap(), UNAUTHENTICATED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_that_starts_before_the_node_uses_its_admin_socket() {
    let testbed = test_cluster(1, "");
    let (ca, other_ca) = (require_tls(&testbed).file("ca"), authority(&testbed, "other").file("ca"));
    let mut testbed = healthy(testbed).await;
    require_auth(&testbed);
    let node = &mut testbed.cluster.nodes[0];
    // An explicit endpoint never uses the socket, and a CA from a pipe can be read only once.
    let over_tcp = format!("--endpoint {} --ca /dev/stdin cluster wait", node.peer_addr());
    let (code, text) = run(&mut command(node, &over_tcp), &fs::read_to_string(&ca).unwrap());
    assert!(code == 1 && text.contains("UNAUTHENTICATED"), "{code}: {text}");
    // Over TCP, the first CA leads to UNAUTHENTICATED and the second to a failed handshake.
    for ca in [ca, other_ca] {
        stop(node);
        let line = format!("--ca {} cluster wait --limit 30s", ca.display());
        let mut wait = command(node, &line).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let (mut stderr, mut text) = (BufReader::new(wait.stderr.take().unwrap()), String::new());
        stderr.read_line(&mut text).unwrap();
        node.start().unwrap();
        stderr.read_to_string(&mut text).unwrap();
        assert!(wait.wait().unwrap().success() && text.starts_with("waiting: no node responded"), "{line}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_2_member_with_stalled_metadata_also_starts_to_require_auth() {
    let testbed =
        crate::support::test_cluster_of(crate::support::server_with_faults(), 3, "[storage]\nstall_limit_ms = 300\n");
    let ca = require_tls(&testbed);
    let testbed = healthy(testbed).await;
    let [first, _, third] = &testbed.cluster.nodes[..] else { unreachable!() };
    let anonymous = client(third, ca.security(Credentials::default()).unwrap());
    drop(anonymous.watch(prefix("")).await.unwrap());
    crate::support::put_file(third, "faults", "delay_ms=20000");
    poll_until(async || {
        // A disk stall is detected only when something is written.
        run_as_root(first, "put k v");
        let status = first.get_json("/v1/cluster").await?;
        crate::support::is_degraded_by(&status, "DISK_STALL", "node3").then_some(()).ok_or(status.to_string())
    })
    .await;
    run_as_root(first, "auth close");
    poll_until(async || {
        (error_code(anonymous.put("k", "v").await) == UNAUTHENTICATED)
            .then_some(())
            .ok_or("node3 does not require authentication yet".into())
    })
    .await;
}

/// ACCESS-4
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_9_passwords_change_under_load_and_backups_include_users() {
    let (testbed, ca, superuser) = three_nodes_with_auth().await;
    let (node, load) = (&testbed.cluster.nodes[0], load(&testbed));
    let (secret, admin, pid) =
        (add_user(node, "anna", "--write a/"), client(node, superuser), node.daemon_pid("gatewayd"));
    let changes = futures::stream::iter(0..100).map(|number| {
        admin.connection().call(Repeat::Never, move |channel, timeout_ms| async move {
            let change = v1::UserChange {
                name: "anna".into(),
                password: Some(format!("password {number}")),
                ..v1::UserChange::default()
            };
            Connection::auth(channel)
                .change(v1::AuthChange { change_user: Some(change), timeout_ms, ..v1::AuthChange::default() })
                .await
        })
    });
    let codes: Vec<_> = changes.buffer_unordered(4).map(error_code).collect().await;
    assert_eq!((codes, node.daemon_pid("gatewayd")), (vec![None; 100], pid));
    stop_and_verify(&testbed, load).await;

    client(node, ca.security(token(&secret)).unwrap()).put("a/k", "v").await.unwrap();
    let file = ca.dir.join("backup");
    run_as_root(node, &format!("backup {}", file.display()));
    let new = healthy(crate::support::test_cluster(1, OPEN)).await;
    let (node, restore) = (&new.cluster.nodes[0], format!("restore {}", file.display()));
    assert_fails(command(node, &restore).args(["--endpoint", &node.grpc()]), "requires the admin privilege");
    run_as_root(node, &restore);
    assert_eq!(error_code(client(node, Security::default()).get("a/k").await), UNAUTHENTICATED);
    let item = client(node, Security::new(&token(&secret)).unwrap()).get("a/k").await;
    assert_eq!(item.unwrap().unwrap().by, "anna");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_bft_mode_each_node_keeps_its_own_users() {
    let testbed = test_cluster(7, OPEN);
    testbed.cluster.set_bft_mode().unwrap();
    let ca = require_tls(&testbed);
    let mut testbed = healthy(testbed).await;
    let node = &mut testbed.cluster.nodes[0];
    let anna = client(node, ca.security(token(&add_user(node, "anna", "--write a/"))).unwrap());
    run_as_root(node, "auth close --power monitor");
    node.kill9().unwrap();
    node.start().unwrap();
    anna.put("a/k", "v").await.unwrap();
    assert_fails(&mut command(node, "get a/k"), "UNAUTHENTICATED");
    await_cli_output(node, "cluster status", "accepts requests without credentials").await;
    assert!(run_as_root(&testbed.cluster.nodes[1], "history a/k").contains("anna"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_11_dns_rebinding_page_cannot_write() {
    let testbed = healthy(test_cluster(1, OPEN)).await;
    let node = &testbed.cluster.nodes[0];
    for method in [Method::POST, Method::PUT, Method::DELETE] {
        let path = if method == Method::POST { "txn" } else { "kv/k" };
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--noproxy",
            "*",
            "-X",
            method.as_str(),
            "-d",
            "{}",
            "-H",
            "Host: page.example:8080",
            "-H",
            "Origin: http://page.example:8080",
        ]);
        let (_, response) = run(curl.arg(format!("http://{}/v1/{path}", node.rest())), "");
        assert!(response.contains("FORBIDDEN"), "{method}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_12_reachable_node_without_auth_shows_a_warning() {
    let testbed = healthy(test_cluster(1, OPEN)).await;
    let (node, open) = (&testbed.cluster.nodes[0], "can read and write all keys");
    await_cli_output(node, "node status", open).await;
    await_cli_output(node, "cluster status", "OPEN_TO_NETWORK").await;
    poll_until(async || node.log_tail().contains(open).then_some(()).ok_or(node.log_tail())).await;
    run_as_root(node, "auth close --defaults");
    assert!(!run_as_root(node, "node status").contains(open));
    crate::support::await_json(node, "/v1/cluster", |status| !status.to_string().contains(open)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_reader_sees_no_partition_boundaries_and_the_cli_explains_missing_permissions() {
    let (testbed, ca, superuser) = three_nodes_with_auth().await;
    let node = &testbed.cluster.nodes[0];
    let secret = add_user(node, "bob", "--read shop/");
    await_cli_output(node, "partition split private/border", "private/border").await;
    let sees_boundaries = async |security: Security| {
        let bob = client(node, security);
        let status = bob.connection().call(Repeat::Read, async |channel, _| {
            Connection::cluster(channel).status(v1::ClusterStatusRequest {}).await
        });
        status.await.unwrap().get_ref().groups.iter().any(|group| group.start == "private/border")
    };
    assert!(sees_boundaries(superuser.clone()).await);
    assert!(!sees_boundaries(ca.security(token(&secret)).unwrap()).await);

    let as_user = |secret: &str, line: &str| {
        run(command(node, &format!("--endpoint {} {line}", node.grpc())).env("MAREEDB_TOKEN", secret), "")
    };
    let anna = add_user(node, "anna", "--write shop/");
    let (_, granted) = as_user(&anna, "-o json lease grant 1h");
    let granted: serde_json::Value = serde_json::from_str(&granted).unwrap();
    let lease = granted["lease"].as_str().unwrap();
    assert_eq!(as_user(&anna, &format!("put shop/held v --lease {lease}")).0, 0);
    let (code, output) = as_user(&secret, "export --prefix shop/ -");
    assert!(code == 0 && output.contains("expires_unix_ms"), "{output}");

    let (_, output) = as_user(&secret, "doctor");
    assert!(output.contains("denies you access to its status") && !output.contains("systemctl restart"), "{output}");
}
