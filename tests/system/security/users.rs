//! Tests users, permissions, and the migration from anonymous access to required authentication.

use super::*;
use crate::support::{bed, block_on, healthy, settle};
use futures::StreamExt;
use http::Method;
use mareedb_client::{Repeat, prefix, v1};
use mareedb_testbed::cluster::Placement;
use std::fs;
use std::path::Path;

const PASSWORD: &str = "correct horse battery";

async fn closed_three() -> (Bed, Authority, Security) {
    let bed = bed(3, "");
    let ca = secure(&bed);
    let bed = healthy(bed).await;
    let all = close(&bed);
    (bed, ca, all)
}

/// SEC-13, SEC-14, ACCESS-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_cluster_is_closed_step_by_step_and_nobody_is_locked_out() {
    let bed = bed(3, "");
    let ca = secure(&bed);
    let bed = healthy(bed).await;
    let [first, second, third] = &bed.cluster.nodes[..] else { unreachable!() };
    let at_port = |line: &str| command(second, &format!("--endpoint {} {line}", second.grpc()));
    let as_anna = |line: &str| run(at_port(line).env("MAREEDB_PASSWORD", PASSWORD).args(["--login", "anna"]), "");
    assert_eq!(run(&mut command(first, "user add anna --power admin"), &format!("{PASSWORD}\r\n")).0, 0);
    assert_eq!(as_anna("auth on").0, 0);
    fails(&mut at_port("user add passer-by --no-password --power admin"), "UNAUTHENTICATED");
    root(third, "put shop/old v");
    let shown = root(first, "auth show");
    assert!(shown.lines().any(|line| line.contains("node3") && line.contains(" put ")), "{shown}");

    root(first, "role add shop --write shop/");
    let secret = user(first, "till", "--role shop");
    ca.run(&["issue", "--user", "till"]).unwrap();
    root(first, "auth close --power monitor");
    fails(&mut command(first, "auth on"), "--reopen");
    fails(&mut at_port("get shop/old"), "UNAUTHENTICATED");
    assert!(third.client().get("/metrics").await.unwrap().status.is_success());
    assert!(as_anna("get shop/old").1.contains("anna may not read or write keys"));
    fails(
        at_port("auth show --login anna").env("MAREEDB_PASSWORD", "a wrong guess"),
        "invalid user name or password",
    );
    fails(
        at_port("get shop/old --login anna --cert").arg(ca.file("till")).env("MAREEDB_PASSWORD", PASSWORD),
        "the certificate belongs to till",
    );

    // Each way of passing credentials works, and the history records the writer.
    let file = ca.dir.join("credentials.toml");
    fs::write(&file, format!("ca = 'ca.pem'\r\ntoken = '{secret}'\r\n")).unwrap();
    for way in [
        at_port("put shop/k 1").env("MAREEDB_TOKEN", &secret),
        at_port("put shop/k 2 --cert").arg(ca.file("till")),
        at_port("put shop/k 3 --credentials").arg(&file),
    ] {
        assert_eq!(run(way, "").0, 0, "{way:?}");
    }
    let (_, history) = run(at_port("history shop/k --credentials").arg(&file), "");
    assert_eq!(history.matches("till").count(), 3, "{history}");
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "-u", &format!("anna:{PASSWORD}"), "--cacert"]).arg(ca.file("ca"));
    let (_, acts) = run(curl.arg(format!("https://{}/v1/auth/acts", third.rest())), "");
    assert!(
        acts.contains("anna (password) from 127.") && acts.contains("turn users on") && acts.contains("socket, uid"),
        "{acts}"
    );

    // SEC-7
    root(first, &format!("cert refuse {}", ca.file("till").display()));
    fails(at_port("get shop/k --cert").arg(ca.file("till")), "list of refused certificates");
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--cacert"]).arg(ca.file("ca")).arg("--cert").arg(ca.file("till"));
    assert!(
        run(curl.arg(format!("https://{}/v1/kv/shop/k", third.rest())), "").1.contains("list of refused certificates")
    );

    let exported = root(first, "auth export");
    root(first, "user remove till");
    assert_eq!(as_anna("user remove anna").0, 0);
    assert!(as_anna("auth show").1.contains("UNAUTHENTICATED"));
    assert_eq!(run(&mut command(third, "auth import -"), &exported).0, 0);
    assert_eq!(as_anna("auth show").0, 0);

    for node in &bed.cluster.nodes {
        let limits = fs::read_to_string(format!("/proc/{}/limits", node.daemon_pid("gatewayd").unwrap())).unwrap();
        assert!(limits.split_whitespace().collect::<Vec<_>>().join(" ").contains("Max core file size 1 1"), "{limits}");
        let mut grep = Command::new("grep");
        grep.args(["-rlF", "-e", PASSWORD, "-e", "a wrong guess", "-e", &secret]).args([&node.data, &node.log]);
        assert_eq!(run(&mut grep, ""), (1, String::new()));
    }
}

/// Returns the paths of all RPCs that the proto files declare.
fn calls() -> Vec<String> {
    let (mut all, mut service) = (Vec::new(), String::new());
    for file in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../api/proto/mareedb/v1")).unwrap() {
        for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
            match line.trim().split([' ', '(']).collect::<Vec<_>>()[..] {
                ["service", name, ..] => service = name.into(),
                ["rpc", name, ..] => all.push(format!("/mareedb.v1.{service}/{name}")),
                _ => {}
            }
        }
    }
    all
}

/// Calls an RPC with an empty message, or with a key if it needs one. Returns the error code, if any.
async fn call(client: &Client, path: &str) -> Option<ErrorCode> {
    if path.ends_with("Kv/Txn") {
        return code(client.txn().put("k", "v").await);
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
    code(called.await)
}

/// SEC-10
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_3_each_route_and_each_call_asks_for_credentials() {
    let bed = healthy(bed(1, "")).await;
    let node = &bed.cluster.nodes[0];
    let operator =
        client(node, Security::new(&token(&user(node, "operator", "--power operator,backup --write="))).unwrap());
    root(node, "auth close");
    let (anonymous, calls) = (client(node, Security::default()), calls());
    assert!(calls.len() > 40);
    // Call each RPC twice, because later calls on a connection take a different path through gatewayd.
    for path in calls.iter().chain(&calls).filter(|path| !path.ends_with("/WhoAmI")) {
        assert_eq!(call(&anonymous, path).await, UNKNOWN, "{path}");
        if path.contains(".Auth/") {
            assert_eq!(call(&operator, path).await, DENIED, "{path}");
        }
    }
    let description = node.get_json("/openapi.json").await.unwrap();
    let mut open = Vec::new();
    for (path, methods) in description["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys().filter(|name| *name != "parameters") {
            let (method, filled) = (method.to_uppercase().parse().unwrap(), path.replace(['{', '}'], ""));
            let answer = node.client().request(method, &filled, &[], "".into(), PATIENCE).await.unwrap();
            open.extend((answer.status != 401).then_some(path.as_str()));
        }
    }
    open.retain(|path| {
        !path.starts_with("/docs") && !["/", "/healthz", "/readyz", "/openapi.json", "/v1/auth/whoami"].contains(path)
    });
    assert_eq!(open, [""; 0]);
}

/// ACCESS-1
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_hold_for_ranges_leases_and_watches_and_end_with_their_user() {
    let (bed, ca, all) = closed_three().await;
    let nodes = &bed.cluster.nodes;
    let all = client(&nodes[0], all);
    let [anna, ben] = [("anna", "--write a/ --read b/"), ("ben", "--write b/")]
        .map(|(name, rights)| client(&nodes[1], ca.security(token(&user(&nodes[0], name, rights))).unwrap()));
    let mut watch = anna.watch(prefix("b/")).await.unwrap();
    let lease = ben.lease(PATIENCE).await.unwrap();
    ben.put("b/1", "v").lease(&lease).await.unwrap();
    assert_eq!(watch.changes().await.unwrap()[0].by, "ben");
    assert_eq!(anna.list(prefix("b/")).await.unwrap().items[0].by, "ben");
    for denied in [
        code(anna.put("b/1", "v").await),
        code(anna.list(prefix("")).await),
        code(anna.count(prefix("a")).await),
        code(anna.list(v1::KeyRange { start: "b/".into(), end: "".into(), ..v1::KeyRange::default() }).await),
        code(ben.watch(prefix("a/")).await),
        code(anna.keep_alive(lease.id()).await),
        call(&anna, "/mareedb.v1.Trust/Tile").await,
        code(anna.lock("b/lock", &anna.lease(PATIENCE).await.unwrap()).await),
    ] {
        assert_eq!(denied, DENIED);
    }
    root(&nodes[2], "user remove anna");
    all.put("b/2", "not for her").await.unwrap();
    assert_eq!(code(watch.changes().await), UNKNOWN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_2_a_node_that_comes_back_does_not_serve_by_the_rights_that_it_had() {
    let (mut bed, ca, all) = closed_three().await;
    let nodes = &mut bed.cluster.nodes;
    let anna = client(&nodes[2], ca.security(token(&user(&nodes[0], "anna", "--write="))).unwrap());
    anna.put("k", "v").await.unwrap();
    // A restart of gatewayd is transparent to the client.
    nodes[2].signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
    anna.put("k", "v").await.unwrap();
    stop(&mut nodes[2]);
    assert!(root(&nodes[0], "user remove anna").contains("not in effect on node3"));
    nodes[..2].iter_mut().for_each(stop);
    nodes[2].start().unwrap();
    let stale =
        v1::GetRequest { key: "k".into(), consistency: v1::Consistency::Stale.into(), ..v1::GetRequest::default() };
    client(&nodes[2], all).get_by(stale).await.unwrap();
    let write = tokio::spawn(async move { code(anna.put("k", "late").await) });
    bed.cluster.start_all().unwrap();
    assert_eq!(write.await.unwrap(), UNKNOWN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_2_a_member_whose_rows_stand_still_is_closed_with_the_others() {
    let bed = crate::support::bed_of(crate::support::server_with_faults(), 3, "[storage]\nstall_limit_ms = 300\n");
    let ca = secure(&bed);
    let bed = healthy(bed).await;
    let [first, _, third] = &bed.cluster.nodes[..] else { unreachable!() };
    let anonymous = client(third, ca.security(Credentials::default()).unwrap());
    drop(anonymous.watch(prefix("")).await.unwrap());
    crate::support::put_file(third, "faults", "delay_ms=20000");
    until(async || {
        // A disk stall is detected only when something is written.
        root(first, "put k v");
        let status = first.get_json("/v1/cluster").await?;
        crate::support::says(&status, "DISK_STALL", "node3").then_some(()).ok_or(status.to_string())
    })
    .await;
    root(first, "auth close");
    until(async || (code(anonymous.put("k", "v").await) == UNKNOWN).then_some(()).ok_or("node3 does not require authentication yet".into())).await;
}

/// ACCESS-4
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_9_passwords_change_beside_a_load_and_a_backup_brings_the_users_along() {
    let (bed, ca, all) = closed_three().await;
    let (node, load) = (&bed.cluster.nodes[0], load(&bed));
    let (secret, admin, pid) = (user(node, "anna", "--write a/"), client(node, all), node.daemon_pid("gatewayd"));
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
    let codes: Vec<_> = changes.buffer_unordered(4).map(code).collect().await;
    assert_eq!((codes, node.daemon_pid("gatewayd")), (vec![None; 100], pid));
    settle(&bed, load).await;

    client(node, ca.security(token(&secret)).unwrap()).put("a/k", "v").await.unwrap();
    let file = ca.dir.join("backup");
    root(node, &format!("backup {}", file.display()));
    let new = healthy(crate::support::bed(1, "")).await;
    let (node, restore) = (&new.cluster.nodes[0], format!("restore {}", file.display()));
    fails(command(node, &restore).args(["--endpoint", &node.grpc()]), "restoring them requires the admin privilege");
    root(node, &restore);
    assert_eq!(code(client(node, Security::default()).get("a/k").await), UNKNOWN);
    let item = client(node, Security::new(&token(&secret)).unwrap()).get("a/k").await;
    assert_eq!(item.unwrap().unwrap().by, "anna");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_bft_mode_each_node_keeps_its_own_users() {
    let bed = bed(7, "");
    bed.cluster.set_bft_mode().unwrap();
    let ca = secure(&bed);
    let mut bed = healthy(bed).await;
    let node = &mut bed.cluster.nodes[0];
    let anna = client(node, ca.security(token(&user(node, "anna", "--write a/"))).unwrap());
    root(node, "auth close --power monitor");
    node.kill9().unwrap();
    node.start().unwrap();
    anna.put("a/k", "v").await.unwrap();
    fails(&mut command(node, "get a/k"), "UNAUTHENTICATED");
    until_says(node, "cluster status", "accepts requests without credentials").await;
    assert!(root(&bed.cluster.nodes[1], "history a/k").contains("anna"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sec_11_a_page_whose_name_leads_here_writes_nothing() {
    let bed = healthy(bed(1, "")).await;
    let node = &bed.cluster.nodes[0];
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
        let (_, answer) = run(curl.arg(format!("http://{}/v1/{path}", node.rest())), "");
        assert!(answer.contains("FORBIDDEN"), "{method}: {answer}");
    }
}

#[test]
fn sec_12_a_node_that_others_can_reach_says_that_it_is_open() {
    if !nix::unistd::geteuid().is_root() {
        return eprintln!("SKIPPED: a network namespace needs root");
    }
    block_on(async {
        let launcher = ["unshare", "-n", "sh", "-c", "ip link set lo up; exec \"$0\" \"$@\""].map(Into::into).to_vec();
        let addresses = mareedb_testbed::cluster::Addresses::claim(1);
        let mut bed = crate::support::bed_at(&[Placement {
            listen: [0; 4].into(),
            launcher,
            ..Placement::on(addresses.hosts[0])
        }]);
        bed.cluster.start_all().unwrap();
        let (node, open) = (&bed.cluster.nodes[0], "can read and write all keys");
        until_says(node, "node status", open).await;
        until(async || node.log_tail().contains(open).then_some(()).ok_or(node.log_tail())).await;
        root(node, "auth close");
        assert!(!root(node, "node status").contains(open));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_of_a_prefix_sees_no_border_and_is_told_what_it_cannot_learn() {
    let (bed, ca, all) = closed_three().await;
    let node = &bed.cluster.nodes[0];
    let secret = user(node, "bob", "--read shop/");
    until_says(node, "partition split private/border", "private/border").await;
    let has_borders = async |security: Security| {
        let bob = client(node, security);
        let status = bob.connection().call(Repeat::Read, async |channel, _| {
            Connection::cluster(channel).status(v1::ClusterStatusRequest {}).await
        });
        status.await.unwrap().get_ref().groups.iter().any(|group| group.start == "private/border")
    };
    assert!(has_borders(all.clone()).await);
    assert!(!has_borders(ca.security(token(&secret)).unwrap()).await);

    let as_user = |secret: &str, line: &str| {
        run(command(node, &format!("--endpoint {} {line}", node.grpc())).env("MAREEDB_TOKEN", secret), "")
    };
    let anna = user(node, "anna", "--write shop/");
    let (_, granted) = as_user(&anna, "-o json lease grant 1h");
    let granted: serde_json::Value = serde_json::from_str(&granted).unwrap();
    let lease = granted["lease"].as_str().unwrap();
    assert_eq!(as_user(&anna, &format!("put shop/held v --lease {lease}")).0, 0);
    let (code, said) = as_user(&secret, "export --prefix shop/ -");
    assert!(code != 0 && said.contains("its expiry time is unknown"), "{said}");

    let (_, said) = as_user(&secret, "doctor");
    assert!(said.contains("denies you access to its status") && !said.contains("systemctl restart"), "{said}");
}
