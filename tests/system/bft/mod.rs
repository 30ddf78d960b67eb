//! Tests BFT mode on seven real nodes: the clustering guide's configuration, every kind of Byzantine behaviour, and
//! client and operator workflows.

mod timing;
mod upgrade;

use crate::support::api_spec::ApiSpec;
use crate::support::{
    TIMEOUT, TestCluster, await_healthy, await_json, block_on, cli, cli_path, has_namespaces, healthy, is_degraded_by,
    kill_and_await_daemons, light_load, poll_until, put_file, run, server_with_faults, stop_and_verify, test_cluster,
    test_cluster_at, test_cluster_of,
};
use http::Method;
use mareedb_chaos::byzantine::{BEHAVIOURS, FILE, FORGED_KEY};
use mareedb_testbed::cluster::{DAEMONS, Node, Placement};
use mareedb_testbed::http::{Response, json_u64};
use mareedb_testbed::load::{Load, Plan, check};
use mareedb_testbed::net::Segment;
use mareedb_testbed::tls::Protection;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs;
use std::process::{Command, Output};

/// The configuration shown in the clustering guide.
const GUIDE_CONFIG: &str = "[cluster]\nenabled = true\nbft_mode = true\npeers = [\n\"192.168.1.11:7001\", \
     \"192.168.1.12:7001\",\n\"192.168.1.13:7001\", \"192.168.1.14:7001\",\n\"192.168.1.15:7001\", \
     \"192.168.1.16:7001\"\n]\n";
const GUIDE_STATUS: &str = "Cluster: HEALTHY (BFT mode active)\nMembers: 7/7 online\nBFT tolerance: 2 Byzantine faults\nAll safety \
     properties guaranteed.\n";
const QUORUM: usize = 5;

/// Waits until `blocks` more blocks have been decided.
async fn await_blocks(nodes: &[Node], blocks: u64) {
    let height = |status: &Value| json_u64(&status["height"]).expect("the status should have a height");
    let first = height(&await_json(&nodes[0], "/v1/bft", |_| true).await);
    await_json(&nodes[0], "/v1/bft", |status| height(status) >= first + blocks).await;
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn load_on(nodes: &[Node]) -> Load {
    Load::start(Plan { clients: 10, ..light_load(nodes, "load-") })
}

async fn start_bft(testbed: TestCluster) -> TestCluster {
    testbed.cluster.set_bft_mode().expect("the configuration files should be writable");
    healthy(testbed).await
}

/// Configures eight nodes with the first seven as their peers, then removes the eighth from the test cluster and
/// returns it.
fn take_spare_node(testbed: &mut TestCluster) -> Node {
    let hosts: Vec<_> = testbed.cluster.nodes[..7].iter().map(|node| node.advertised).collect();
    for node in &testbed.cluster.nodes {
        node.set_peers(&hosts).expect("the configuration file should be accessible");
    }
    testbed.cluster.nodes.pop().expect("there should be eight nodes")
}

/// Runs the CLI in a host's network namespace, with the default endpoint.
fn on_host(host: &Placement, arguments: &[&str]) -> Output {
    let mut command = Command::new(&host.launcher[0]);
    command.args(&host.launcher[1..]).arg(cli_path()).args(arguments).env_remove("MAREEDB_ENDPOINT");
    command.output().expect("maree-db-cli should run")
}

/// Repeats a command until it is rejected with one of `codes`. It must never succeed. A node reports the reason only
/// shortly before the client's timeout, so on a busy machine the client may time out first.
async fn await_rejection(codes: &[&str], command: impl Fn() -> Output) {
    poll_until(async || {
        let output = command();
        assert!(!output.status.success(), "{output:?}");
        codes.iter().any(|code| text(&output).contains(code)).then_some(()).ok_or(text(&output))
    })
    .await;
}

/// BFT-17
#[test]
fn the_guide_cluster_halts_with_three_nodes_down_and_resumes_when_one_returns() {
    if !has_namespaces() {
        return;
    }
    let segment = Segment::isolated([192, 168, 1], 11..=17).expect("the namespaces should be created");
    let hosts = segment.placements();
    let mut testbed = test_cluster_at(&hosts);
    for node in &testbed.cluster.nodes {
        let file = format!("[server]\ndata_dir = \"{}\"\n{GUIDE_CONFIG}", node.data.display());
        fs::write(&node.config, file).expect("the configuration file should be accessible");
    }
    let status = async |index: usize, expected: &str| {
        poll_until(async || {
            let output = on_host(&hosts[index], &["cluster", "status"]);
            if text(&output).contains(expected) { Ok(output) } else { Err(text(&output)) }
        })
        .await
    };
    block_on(async {
        let nodes = &mut testbed.cluster.nodes;
        for node in &mut nodes[..6] {
            node.start().expect("the node should start");
        }
        status(0, "6 nodes are present, but cluster.bft_mode").await;
        nodes[6].start().expect("the node should start");
        for index in 0..7 {
            let output = status(index, GUIDE_STATUS).await;
            assert!(output.status.success() && text(&output).starts_with(GUIDE_STATUS), "{output:?}");
        }
        assert!(on_host(&hosts[6], &["put", "kept", "1"]).status.success());

        for node in &mut nodes[4..] {
            node.kill9().expect("the node should be killed");
        }
        let halted = status(0, "4 of 7 validators are voting, 5 are needed; missing: host15, host16, host17").await;
        assert!(!halted.status.success() && !text(&halted).contains("guaranteed"), "{halted:?}");
        for arguments in [&["--timeout", "1s", "put", "kept", "2"][..], &["--timeout", "1s", "get", "kept"]] {
            await_rejection(&["NO_QUORUM"], || on_host(&hosts[0], arguments)).await;
        }

        nodes[6].start().expect("the node should start");
        status(0, "Cluster: DEGRADED (BFT mode active)").await;
        assert_eq!(text(&on_host(&hosts[6], &["get", "kept"])).trim_end(), "1");
        assert!(on_host(&hosts[0], &["put", "kept", "3"]).status.success());
    });
}

/// Returns whether a validator's status shows the expected effect of a Byzantine behaviour. Behaviours that cannot be
/// distinguished from benign faults always count as detected.
fn is_detected(behaviour: &str, validator: &Value) -> bool {
    match behaviour {
        "silent" => validator["state"] == "silent",
        "twice" => validator["state"] == "lied",
        "forge" | "garbage" | "hijack" | "replay" => validator["state"] == "faulty",
        "future" => validator["is_passed_over"] == true,
        _ => true,
    }
}

/// BFT-1, BFT-5, BFT-8 to BFT-12, BFT-14, BFT-15
#[test]
fn two_byzantine_nodes_cannot_fork_the_chain_forge_data_or_block_writes() {
    let server = server_with_faults();
    for behaviour in BEHAVIOURS {
        eprintln!("two nodes are Byzantine: {behaviour}");
        block_on(async {
            let testbed = start_bft(test_cluster_of(server.clone(), 7, "")).await;
            let (nodes, (honest, byzantine)) = (&testbed.cluster.nodes, testbed.cluster.nodes.split_at(QUORUM));
            for byzantine_node in byzantine {
                put_file(byzantine_node, FILE, behaviour);
            }
            let load = load_on(honest);
            poll_until(async || {
                // Some behaviours are triggered only by a read request.
                let _ = honest[0].client().get("/v1/kv/any").await;
                let has_misbehaved = |byzantine_node: &Node| {
                    fs::read_to_string(&byzantine_node.log)
                        .is_ok_and(|log| log.contains("has sent its first Byzantine message"))
                };
                byzantine
                    .iter()
                    .all(has_misbehaved)
                    .then_some(())
                    .ok_or("a Byzantine node has not misbehaved yet".into())
            })
            .await;
            await_blocks(nodes, 21).await;
            let status = await_json(&nodes[0], "/v1/bft", |status| {
                (QUORUM..7).all(|index| is_detected(behaviour, &status["validators"][index]))
            })
            .await;
            for index in 0..QUORUM {
                let validator = &status["validators"][index];
                assert!(
                    validator["faults"] == 0 && validator["evidence"].is_null(),
                    "an honest validator is accused: {validator}"
                );
            }

            let plan = load.plan().clone();
            let summary = load.stop().await;
            assert!(summary.failures.is_empty() && summary.acknowledged > 0, "{:?}", summary.failures);
            let chain =
                &nodes[0].get_json("/v1/tamperlock").await.expect("the node should return its status")["groups"][0];
            let proof_path = format!("/v1/tamperlock/1/consistency?from={0}&to={0}", chain["size"]);
            for (index, node) in honest.iter().enumerate() {
                let verdict = check(&plan, &summary, node.rest()).await.expect("the keys should be readable");
                assert_eq!((verdict.found, verdict.twice), (summary.acknowledged, Vec::new()));
                assert_eq!(
                    node.client().get(&format!("/v1/kv/{FORGED_KEY}")).await.expect("the node should respond").status,
                    404
                );
                assert_eq!(
                    await_json(&nodes[index], &proof_path, |_| true).await["from_root"],
                    chain["root"],
                    "the chain has forked"
                );
            }
        });
    }
}

/// BFT-2, BFT-16
#[test]
fn writes_survive_killed_daemons_a_slow_clock_and_a_divergent_replica() {
    let server = server_with_faults();
    block_on(async {
        let mut testbed = start_bft(test_cluster_of(server, 7, "")).await;
        let nodes = &testbed.cluster.nodes;
        let load = load_on(&nodes[..6]);
        for (daemon, node) in DAEMONS.into_iter().zip(nodes) {
            await_blocks(nodes, 7).await;
            let killed = node.signal_daemon(daemon, Signal::SIGKILL).expect("the process should be running");
            node.await_restart(daemon, killed, TIMEOUT).await.expect("the daemon should restart");
        }
        put_file(&nodes[6], "clock", "-30000");
        await_json(&nodes[0], "/v1/cluster", |status| {
            is_degraded_by(status, "VALIDATOR_ABSTAINS", "node7 is not voting: its clock is behind")
        })
        .await;
        fs::remove_file(nodes[6].data.join("clock")).expect("the file should exist");
        put_file(&nodes[6], "odd-outcome", "leaf");
        await_json(&nodes[0], "/v1/tamperlock", |status| !status["groups"][0]["nodes"][6]["last_rebuild"].is_null())
            .await;
        stop_and_verify(&testbed, load).await;

        assert_eq!(nodes[0].client().put("last", b"1").await.expect("the node should respond").status, 200);
        for node in &mut testbed.cluster.nodes {
            node.kill9().expect("the node should be killed");
        }
        let testbed = healthy(testbed).await;
        assert_eq!(run(&testbed.cluster.nodes[6], &["get", "last"], 0).trim_end(), "1");
    });
}

/// MEM-1: the other nodes ignore the clone, so it never signs a vote that BFT-4 would detect.
#[test]
fn a_second_node_on_a_copy_of_a_validators_directory_does_not_vote() {
    block_on(async {
        let mut testbed = test_cluster(8, "");
        testbed.cluster.set_bft_mode().expect("the configuration files should be writable");
        let mut clone = take_spare_node(&mut testbed);
        let mut testbed = healthy(testbed).await;
        let original = &mut testbed.cluster.nodes[6];
        kill_and_await_daemons(original);
        let _ = fs::remove_dir(&clone.data);
        let copied = Command::new("cp").arg("-a").args([&original.data, &clone.data]).status();
        assert!(copied.expect("cp should run").success());
        let file = fs::read_to_string(&clone.config).expect("the configuration file should be accessible");
        fs::write(&clone.config, file.replace("node_id = \"node8\"", "node_id = \"node7\""))
            .expect("the configuration file should be accessible");
        original.start().expect("the node should start");
        clone.start().expect("the node should start");
        let testbed = healthy(testbed).await;
        let load = load_on(&testbed.cluster.nodes);
        await_json(&clone, "/v1/bft", |status| status["validators"][6]["state"] == "abstains").await;
        await_blocks(&testbed.cluster.nodes, 21).await;
        let put = || cli(&clone.grpc(), &["--timeout", "1s", "put", "cloned", "1"]);
        await_rejection(&["NO_QUORUM", "NOT_READY"], put).await;
        let status =
            await_json(&testbed.cluster.nodes[0], "/v1/bft", |status| status["validators"][6]["state"] == "voting")
                .await;
        assert!(status["validators"][6]["evidence"].is_null(), "{status}");
        stop_and_verify(&testbed, load).await;
    });
}

/// BFT-19, BFT-20, BFT-21
#[test]
fn a_guard_accepts_only_signed_writes_and_reads_are_attested() {
    block_on(async {
        let testbed = start_bft(test_cluster(7, "")).await;
        let (nodes, dir) = (&testbed.cluster.nodes, tempfile::tempdir().expect("the directory should be created"));
        let [key, other, trust] = ["key", "other", "trust"].map(|name| dir.path().join(name).display().to_string());
        let public_key = run(&nodes[0], &["key", "create", &key], 0);
        run(&nodes[0], &["key", "create", &other], 0);
        let guard = ["cluster", "guard", "bank/", "--key", public_key.trim()];
        for node in &nodes[..QUORUM - 1] {
            assert!(run(node, &guard, 0).contains("run the same command on the others"));
        }
        let status = await_json(&nodes[0], "/v1/bft", |status| status["pending"][0]["approved_by"][3] == "node4").await;
        assert_eq!((&status["quorum"], &status["tolerance"], &status["guards"]), (&json!(5), &json!(2), &json!([])));
        run(&nodes[6], &["put", "bank/a", "free"], 0);
        // Writes that are in flight when the guard takes effect are rejected, and no validator is blamed for them.
        let write_until_rejected = |node: &Node| {
            let mut client = node.client();
            tokio::spawn(
                async move { while client.put("bank/free", b"1").await.is_ok_and(|it| it.status.is_success()) {} },
            )
        };
        let writers: Vec<_> = nodes.iter().map(write_until_rejected).collect();
        run(&nodes[4], &guard, 0);
        futures::future::try_join_all(writers).await.unwrap();
        let status = await_json(&nodes[6], "/v1/bft", |status| !status["guards"][0].is_null()).await;
        assert!(status["validators"].as_array().unwrap().iter().all(|it| it["faults"] == 0), "{status}");

        let spec = ApiSpec::fetch(&nodes[6]).await;
        let rejected: Response = nodes[6].client().put("bank/a", b"stolen").await.expect("the node should respond");
        assert_eq!(rejected.status, 403);
        spec.check(&Method::PUT, "/v1/kv/{key}", &rejected);
        assert!(
            text(&cli(&nodes[6].grpc(), &["put", "bank/a", "stolen", "--sign-key", &other])).contains("are guarded")
        );
        run(&nodes[6], &["put", "bank/b", "1", "--if-absent", "--sign-key", &key], 0);
        run(&nodes[5], &["del", "bank/a", "--sign-key", &key], 0);
        let txn = dir.path().join("txn");
        let swap = json!({"compare": [{"key": "bank/b", "target": "value", "op": "==", "value": "1"}], "success": [{"put": {"key": "bank/b", "value": "2"}}]});
        fs::write(&txn, swap.to_string()).expect("the file should be writable");
        run(&nodes[4], &["txn", txn.to_str().expect("the path should be UTF-8"), "--sign-key", &key], 0);

        run(&nodes[0], &["tamperlock", "checkpoint", &trust], 0);
        assert_eq!(run(&nodes[3], &["get", "bank/b", "--verify", "--trust", &trust], 0).trim_end(), "2");
        assert!(text(&cli(&nodes[3].grpc(), &["get", "bank/a", "--verify", "--trust", &trust])).contains("NOT_FOUND"));
        // This key is written continuously, so the validators read it at different revisions.
        let mut writer = nodes[1].client();
        let writing = tokio::spawn(async move { while writer.put("hot", b"1").await.is_ok() {} });
        await_blocks(nodes, 3).await;
        for node in nodes {
            run(node, &["get", "hot", "--verify", "--trust", &trust], 0);
        }
        writing.abort();

        for (path, route) in
            [("/v1/bft", "/v1/bft"), ("/v1/cluster", "/v1/cluster"), ("/v1/kv/hot?attest=nonce", "/v1/kv/{key}")]
        {
            spec.check(&Method::GET, route, &nodes[0].client().get(path).await.expect("the node should respond"));
        }
        let metrics = nodes[0].client().get("/metrics").await.expect("the node should respond");
        let metrics = String::from_utf8_lossy(&metrics.body);
        // The alerts depend on these metrics.
        for sample in [
            "has_quorum 1",
            "voting{validator=\"node1\"} 1",
            "evidence_total{validator=\"node2\",kind=\"double_vote\"} 0",
        ] {
            assert!(metrics.contains(&format!("\nmareedb_bft_{sample}\n")), "{metrics}");
        }
        assert!(!metrics.contains("mareedb_raft_leader"));
        let has_all_steps = |overview: &Value| {
            let (path, has_time) = (&overview["write_path"], |step: &Value| !step["us"].is_null());
            path["steps"][1]["title"] == "Commit and apply"
                && path["nodes"][1]["steps"].as_array().is_some_and(|steps| steps.iter().all(has_time))
        };
        await_json(&nodes[1], "/v1/cluster/overview", has_all_steps).await;
        let output = text(&cli(&nodes[0].grpc(), &["cluster", "bft"]));
        assert!(
            output
                .starts_with("BFT mode. On: 5 of 7 validators must agree on each block, and up to 2 may be Byzantine.")
                && output.contains("Guard on 'bank/'"),
            "{output}"
        );
    });
}

/// BFT-6, BFT-7, BFT-20
#[test]
fn a_node_joins_despite_a_forged_snapshot_and_another_leaves() {
    let server = server_with_faults();
    block_on(async {
        let mut testbed = test_cluster_of(server, 8, "");
        testbed.cluster.set_bft_mode().expect("the configuration files should be writable");
        let mut new = take_spare_node(&mut testbed);
        let mut testbed = healthy(testbed).await;
        let file = fs::read_to_string(&new.config).expect("the configuration file should be accessible");
        for (mode, code, expected) in [
            (false, "MODE_DIFFERS", "the same value on all nodes"),
            (true, "WAITING_FOR_ADD_NODE", "run on a quorum of the members"),
        ] {
            fs::write(&new.config, file.replace("bft_mode = true", &format!("bft_mode = {mode}")))
                .expect("the configuration file should be accessible");
            new.start().expect("the node should start");
            await_json(&new, "/v1/cluster", |status| {
                let reason = &status["reasons"][0];
                reason["code"] == code && reason["message"].as_str().is_some_and(|text| text.contains(expected))
            })
            .await;
            new.kill9().expect("the node should be killed");
        }
        let load = load_on(&testbed.cluster.nodes[1..6]);
        assert!(
            text(&cli(&testbed.cluster.nodes[1].grpc(), &["cluster", "remove-node", "node1"]))
                .contains("needs 7 validators")
        );
        await_blocks(&testbed.cluster.nodes, 7).await;
        let trust = testbed.cluster.nodes[1].config.with_extension("trust").display().to_string();
        run(&testbed.cluster.nodes[1], &["tamperlock", "checkpoint", &trust], 0);
        // The new node requests the snapshot from this node first.
        put_file(&testbed.cluster.nodes[0], FILE, "forge");
        testbed.cluster.nodes.push(new);
        testbed.cluster.start_all().expect("the node should start");

        let nodes = &testbed.cluster.nodes;
        let validators = |status: &Value| status["validators"].as_array().map_or(0, Vec::len);
        for node in &nodes[1..=QUORUM] {
            run(node, &["cluster", "add-node", &nodes[7].peer_addr()], 0);
        }
        let status = await_json(&nodes[1], "/v1/bft", |status| status["validators"][7]["state"] == "voting").await;
        assert_eq!(status["quorum"], 6);
        for node in &nodes[1..] {
            run(node, &["get", "load-000-00000000", "--verify", "--trust", &trust], 0);
        }
        for node in &nodes[1..=QUORUM + 1] {
            run(node, &["cluster", "remove-node", "node1"], 0);
        }
        await_json(&nodes[1], "/v1/bft", |status| validators(status) == 7).await;
        let mut removed = testbed.cluster.nodes.remove(0);
        fs::remove_file(removed.data.join(FILE)).expect("the file should exist");
        poll_until(async || removed.log_tail().contains("was removed").then_some(()).ok_or_else(|| removed.log_tail()))
            .await;
        removed.kill9().expect("the node should be killed");
        stop_and_verify(&testbed, load).await;
        healthy(testbed).await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_requires_auth_approves_only_nodes_that_also_require_it() {
    let mut testbed = test_cluster(8, crate::security::OPEN).protected_by(Protection::Tls);
    testbed.cluster.set_bft_mode().unwrap();
    let mut new = take_spare_node(&mut testbed);
    let testbed = healthy(testbed).await;
    new.start().unwrap();
    let as_root = |node: &Node, line: &str| {
        let output = Command::new(cli_path()).arg("--config").arg(&node.config).args(line.split(' ')).output().unwrap();
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    };
    let enable_auth = async |node| {
        poll_until(async || as_root(node, "user add anna --no-password --power admin")).await;
        as_root(node, "auth close").unwrap();
    };
    let (member, add) = (&testbed.cluster.nodes[0], format!("cluster add-node {}", new.peer_addr()));
    enable_auth(member).await;
    poll_until(async || match as_root(member, &add).unwrap_err() {
        message if message.contains("would serve all keys without credentials") => Ok(()),
        message => Err(message),
    })
    .await;
    enable_auth(&new).await;
    let approved = as_root(member, &add).unwrap();
    assert!(approved.contains("1 of 5"), "{approved}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_shrink_when_more_than_f_nodes_restart_with_smaller_rings() {
    const LARGE_RINGS: &str = "log_ring_bytes = 33554432\npeer_ring_bytes = 33554432\n";
    let mut testbed = start_bft(test_cluster(7, &format!("[ipc]\n{LARGE_RINGS}"))).await;
    for node in &mut testbed.cluster.nodes[..3] {
        node.kill9().unwrap();
    }
    for node in &mut testbed.cluster.nodes[..3] {
        let file = fs::read_to_string(&node.config).unwrap();
        assert!(file.contains(LARGE_RINGS));
        fs::write(&node.config, file.replace(LARGE_RINGS, "")).unwrap();
        node.start().unwrap();
    }
    await_healthy(&testbed).await;
    run(&testbed.cluster.nodes[0], &["put", "k", "v"], 0);
}
