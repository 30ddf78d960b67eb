//! Tests BFT mode on seven real nodes: the clustering guide's configuration, every kind of Byzantine behaviour, and
//! client and operator workflows.

mod timing;
mod upgrade;

use crate::support::description::Description;
use crate::support::{
    Bed, PATIENCE, bed, bed_at, bed_of, block_on, cli, cli_path, healthy, put_file, says, server_with_faults, settle,
};
use crate::support::{run, shown, until};
use http::Method;
use mareedb_chaos::liars::{FILE, INVENTED, LIES};
use mareedb_testbed::cluster::{DAEMONS, Node, Placement};
use mareedb_testbed::http::{Response, json_u64};
use mareedb_testbed::load::{Load, Plan, check};
use mareedb_testbed::net::{Network, Segment};
use mareedb_testbed::tls::Protection;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs;
use std::process::{Command, Output};

/// The configuration shown in the clustering guide.
const GUIDES_FILE: &str = "[cluster]\nenabled = true\nbft_mode = true\npeers = [\n\"192.168.1.11:7001\", \"192.168.1.12:7001\",\n\
    \"192.168.1.13:7001\", \"192.168.1.14:7001\",\n\"192.168.1.15:7001\", \"192.168.1.16:7001\"\n]\n";
const GUIDES_SCREEN: &str = "Cluster: HEALTHY (BFT mode active)\nMembers: 7/7 online\nBFT tolerance: 2 Byzantine faults\nAll safety properties guaranteed.\n";
const QUORUM: usize = 5;

/// Waits until `blocks` more blocks have been decided.
async fn await_blocks(nodes: &[Node], blocks: u64) {
    let height = |status: &Value| json_u64(&status["height"]).expect("the status should have a height");
    let first = height(&shown(&nodes[0], "/v1/bft", |_| true).await);
    shown(&nodes[0], "/v1/bft", |status| height(status) >= first + blocks).await;
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn load_on(nodes: &[Node]) -> Load {
    Load::start(Plan {
        targets: nodes.iter().map(Node::rest).collect(),
        clients: 10,
        rate: 100,
        value_bytes: 100,
        prefix: "load-".into(),
    })
}

async fn seven(bed: Bed) -> Bed {
    bed.cluster.set_bft_mode().expect("the configuration files should be writable");
    healthy(bed).await
}

/// Configures eight nodes with the first seven as their peers, then removes the eighth from the test cluster and
/// returns it.
fn first_seven(bed: &mut Bed) -> Node {
    let hosts: Vec<_> = bed.cluster.nodes[..7].iter().map(|node| node.advertised).collect();
    for node in &bed.cluster.nodes {
        node.set_peers(&hosts).expect("the configuration file should be accessible");
    }
    bed.cluster.nodes.pop().expect("there should be eight nodes")
}

/// Runs the CLI in a host's network namespace, with the default endpoint.
fn on_host(host: &Placement, arguments: &[&str]) -> Output {
    let mut command = Command::new(&host.launcher[0]);
    command.args(&host.launcher[1..]).arg(cli_path()).args(arguments).env_remove("MAREEDB_ENDPOINT");
    command.output().expect("maree-db-cli should run")
}

/// BFT-17
#[test]
fn the_guides_files_form_a_cluster_that_halts_without_three_and_goes_on_with_one_of_them() {
    if !Network::is_available() {
        eprintln!("SKIPPED: network namespaces need root, ip and nsenter");
        return;
    }
    let segment = Segment::apart([192, 168, 1], 11..=17).expect("the namespaces should be created");
    let hosts = segment.placements();
    let mut bed = bed_at(&hosts);
    for node in &bed.cluster.nodes {
        let file = format!("[server]\ndata_dir = \"{}\"\n{GUIDES_FILE}", node.data.display());
        fs::write(&node.config, file).expect("the configuration file should be accessible");
    }
    let status = async |at: usize, wanted: &str| {
        until(async || {
            let output = on_host(&hosts[at], &["cluster", "status"]);
            if text(&output).contains(wanted) { Ok(output) } else { Err(text(&output)) }
        })
        .await
    };
    block_on(async {
        let nodes = &mut bed.cluster.nodes;
        for node in &mut nodes[..6] {
            node.start().expect("the node should start");
        }
        status(0, "6 nodes are present, but cluster.bft_mode").await;
        nodes[6].start().expect("the node should start");
        for at in 0..7 {
            let output = status(at, GUIDES_SCREEN).await;
            assert!(output.status.success() && text(&output).starts_with(GUIDES_SCREEN), "{output:?}");
        }
        assert!(on_host(&hosts[6], &["put", "kept", "1"]).status.success());

        for node in &mut nodes[4..] {
            node.kill9().expect("the node should be killed");
        }
        let halted = status(0, "4 of 7 validators are voting, 5 are needed; missing: host15, host16, host17").await;
        assert!(!halted.status.success() && !text(&halted).contains("guaranteed"), "{halted:?}");
        for arguments in [&["--timeout", "1s", "put", "kept", "2"][..], &["--timeout", "1s", "get", "kept"]] {
            let refused = on_host(&hosts[0], arguments);
            assert!(text(&refused).contains("NO_QUORUM"), "{refused:?}");
        }

        nodes[6].start().expect("the node should start");
        status(0, "Cluster: DEGRADED (BFT mode active)").await;
        assert_eq!(text(&on_host(&hosts[6], &["get", "kept"])).trim_end(), "1");
        assert!(on_host(&hosts[0], &["put", "kept", "3"]).status.success());
    });
}

/// Returns whether a validator's status shows the expected effect of a Byzantine behaviour. Behaviours that cannot be
/// distinguished from benign faults always count as detected.
fn is_noticed(lie: &str, validator: &Value) -> bool {
    match lie {
        "silent" => validator["state"] == "silent",
        "twice" => validator["state"] == "lied",
        "forge" | "garbage" | "hijack" | "replay" => validator["state"] == "faulty",
        "future" => validator["is_passed_over"] == true,
        _ => true,
    }
}

/// BFT-1, BFT-5, BFT-8 to BFT-12, BFT-14, BFT-15
#[test]
fn two_liars_of_each_kind_fork_nothing_invent_nothing_and_stop_no_write() {
    let server = server_with_faults();
    for lie in LIES {
        eprintln!("two nodes are Byzantine: {lie}");
        block_on(async {
            let bed = seven(bed_of(server.clone(), 7, "")).await;
            let (nodes, (honest, liars)) = (&bed.cluster.nodes, bed.cluster.nodes.split_at(QUORUM));
            for liar in liars {
                put_file(liar, FILE, lie);
            }
            let load = load_on(honest);
            until(async || {
                // Some behaviours are triggered only by a read request.
                let _ = honest[0].client().get("/v1/kv/any").await;
                let has_lied =
                    |liar: &Node| fs::read_to_string(&liar.log).is_ok_and(|log| log.contains("has sent its first Byzantine message"));
                liars.iter().all(has_lied).then_some(()).ok_or("a Byzantine node has not misbehaved yet".into())
            })
            .await;
            await_blocks(nodes, 21).await;
            let status =
                shown(&nodes[0], "/v1/bft", |status| (QUORUM..7).all(|at| is_noticed(lie, &status["validators"][at])))
                    .await;
            for at in 0..QUORUM {
                let validator = &status["validators"][at];
                assert!(
                    validator["faults"] == 0 && validator["evidence"].is_null(),
                    "an honest validator is accused: {validator}"
                );
            }

            let plan = load.plan().clone();
            let summary = load.stop().await;
            assert!(summary.failures.is_empty() && summary.acknowledged > 0, "{:?}", summary.failures);
            let chain = &nodes[0].get_json("/v1/tamperlock").await.expect("the node should return its status")["groups"][0];
            let root_there = format!("/v1/tamperlock/1/consistency?from={0}&to={0}", chain["size"]);
            for (at, node) in honest.iter().enumerate() {
                let verdict = check(&plan, &summary, node.rest()).await.expect("the keys should be readable");
                assert_eq!((verdict.found, verdict.twice), (summary.acknowledged, Vec::new()));
                assert_eq!(node.client().get(&format!("/v1/kv/{INVENTED}")).await.expect("the node should respond").status, 404);
                assert_eq!(shown(&nodes[at], &root_there, |_| true).await["from_root"], chain["root"], "the chain has forked");
            }
        });
    }
}

/// BFT-2, BFT-16
#[test]
fn killed_daemons_a_late_clock_and_a_copy_that_differs_cost_no_write() {
    let server = server_with_faults();
    block_on(async {
        let mut bed = seven(bed_of(server, 7, "")).await;
        let nodes = &bed.cluster.nodes;
        let load = load_on(&nodes[..6]);
        for (daemon, node) in DAEMONS.into_iter().zip(nodes) {
            await_blocks(nodes, 7).await;
            let killed = node.signal_daemon(daemon, Signal::SIGKILL).expect("the process should be running");
            node.await_restart(daemon, killed, PATIENCE).await.expect("the daemon should restart");
        }
        put_file(&nodes[6], "clock", "-30000");
        shown(&nodes[0], "/v1/cluster", |status| {
            says(status, "VALIDATOR_ABSTAINS", "node7 is not voting: its clock is behind")
        })
        .await;
        fs::remove_file(nodes[6].data.join("clock")).expect("the file should exist");
        put_file(&nodes[6], "odd-outcome", "leaf");
        shown(&nodes[0], "/v1/tamperlock", |status| !status["groups"][0]["nodes"][6]["last_rebuild"].is_null()).await;
        settle(&bed, load).await;

        assert_eq!(nodes[0].client().put("last", b"1").await.expect("the node should respond").status, 200);
        for node in &mut bed.cluster.nodes {
            node.kill9().expect("the node should be killed");
        }
        let bed = healthy(bed).await;
        assert_eq!(run(&bed.cluster.nodes[6], &["get", "last"], 0).trim_end(), "1");
    });
}

/// MEM-1: the other nodes ignore the clone, so it never signs a vote that BFT-4 would detect.
#[test]
fn a_second_node_on_a_copy_of_a_validators_directory_does_not_vote() {
    block_on(async {
        let mut bed = bed(8, "");
        bed.cluster.set_bft_mode().expect("the configuration files should be writable");
        let mut clone = first_seven(&mut bed);
        let mut bed = healthy(bed).await;
        let original = &mut bed.cluster.nodes[6];
        original.kill9().expect("the node should be killed");
        let _ = fs::remove_dir(&clone.data);
        let copied = Command::new("cp").arg("-a").args([&original.data, &clone.data]).status();
        assert!(copied.expect("cp should run").success());
        let file = fs::read_to_string(&clone.config).expect("the configuration file should be accessible");
        fs::write(&clone.config, file.replace("node_id = \"node8\"", "node_id = \"node7\"")).expect("the configuration file should be accessible");
        original.start().expect("the node should start");
        clone.start().expect("the node should start");
        let bed = healthy(bed).await;
        let load = load_on(&bed.cluster.nodes);
        shown(&clone, "/v1/bft", |status| status["validators"][6]["state"] == "abstains").await;
        await_blocks(&bed.cluster.nodes, 21).await;
        let refused = text(&cli(&clone.grpc(), &["--timeout", "1s", "put", "cloned", "1"]));
        assert!(refused.contains("NO_QUORUM") || refused.contains("NOT_READY"), "{refused}");
        let status =
            shown(&bed.cluster.nodes[0], "/v1/bft", |status| status["validators"][6]["state"] == "voting").await;
        assert!(status["validators"][6]["evidence"].is_null(), "{status}");
        settle(&bed, load).await;
    });
}

/// BFT-19, BFT-20, BFT-21
#[test]
fn a_guard_takes_signed_writes_only_and_reads_are_attested() {
    block_on(async {
        let bed = seven(bed(7, "")).await;
        let (nodes, dir) = (&bed.cluster.nodes, tempfile::tempdir().expect("the directory should be created"));
        let [key, other, trust] = ["key", "other", "trust"].map(|name| dir.path().join(name).display().to_string());
        let public_key = run(&nodes[0], &["key", "create", &key], 0);
        run(&nodes[0], &["key", "create", &other], 0);
        let guard = ["cluster", "guard", "bank/", "--key", public_key.trim()];
        for node in &nodes[..QUORUM - 1] {
            assert!(run(node, &guard, 0).contains("run the same command on the others"));
        }
        let status = shown(&nodes[0], "/v1/bft", |status| status["pending"][0]["approved_by"][3] == "node4").await;
        assert_eq!((&status["quorum"], &status["tolerance"], &status["guards"]), (&json!(5), &json!(2), &json!([])));
        run(&nodes[6], &["put", "bank/a", "free"], 0);
        // Writes that are in flight when the guard takes effect are rejected, and no validator is blamed for them.
        let write_until_refused = |node: &Node| {
            let mut client = node.client();
            tokio::spawn(
                async move { while client.put("bank/free", b"1").await.is_ok_and(|it| it.status.is_success()) {} },
            )
        };
        let writers: Vec<_> = nodes.iter().map(write_until_refused).collect();
        run(&nodes[4], &guard, 0);
        futures::future::try_join_all(writers).await.unwrap();
        let status = shown(&nodes[6], "/v1/bft", |status| !status["guards"][0].is_null()).await;
        assert!(status["validators"].as_array().unwrap().iter().all(|it| it["faults"] == 0), "{status}");

        let description = Description::of(&nodes[6]).await;
        let refused: Response = nodes[6].client().put("bank/a", b"stolen").await.expect("the node should respond");
        assert_eq!(refused.status, 403);
        description.check(&Method::PUT, "/v1/kv/{key}", &refused);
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

        for (path, described) in
            [("/v1/bft", "/v1/bft"), ("/v1/cluster", "/v1/cluster"), ("/v1/kv/hot?attest=nonce", "/v1/kv/{key}")]
        {
            description.check(&Method::GET, described, &nodes[0].client().get(path).await.expect("the node should respond"));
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
        shown(&nodes[1], "/v1/cluster/overview", has_all_steps).await;
        let screen = text(&cli(&nodes[0].grpc(), &["cluster", "bft"]));
        assert!(
            screen.starts_with("BFT mode. On: 5 of 7 validators must agree on each block, and up to 2 may be Byzantine.")
                && screen.contains("Guard on 'bank/'"),
            "{screen}"
        );
    });
}

/// BFT-6, BFT-7, BFT-20
#[test]
fn a_node_joins_by_a_snapshot_beside_a_forger_and_another_one_leaves() {
    let server = server_with_faults();
    block_on(async {
        let mut bed = bed_of(server, 8, "");
        bed.cluster.set_bft_mode().expect("the configuration files should be writable");
        let mut new = first_seven(&mut bed);
        let mut bed = healthy(bed).await;
        let file = fs::read_to_string(&new.config).expect("the configuration file should be accessible");
        for (mode, code, wanted) in [
            (false, "MODE_DIFFERS", "the same value on all nodes"),
            (true, "WAITING_FOR_ADD_NODE", "run on a quorum of the members"),
        ] {
            fs::write(&new.config, file.replace("bft_mode = true", &format!("bft_mode = {mode}")))
                .expect("the configuration file should be accessible");
            new.start().expect("the node should start");
            shown(&new, "/v1/cluster", |status| {
                let reason = &status["reasons"][0];
                reason["code"] == code && reason["message"].as_str().is_some_and(|text| text.contains(wanted))
            })
            .await;
            new.kill9().expect("the node should be killed");
        }
        let load = load_on(&bed.cluster.nodes[1..6]);
        assert!(
            text(&cli(&bed.cluster.nodes[1].grpc(), &["cluster", "remove-node", "node1"]))
                .contains("needs 7 validators")
        );
        await_blocks(&bed.cluster.nodes, 7).await;
        let trust = bed.cluster.nodes[1].config.with_extension("trust").display().to_string();
        run(&bed.cluster.nodes[1], &["tamperlock", "checkpoint", &trust], 0);
        // The new node requests the snapshot from this node first.
        put_file(&bed.cluster.nodes[0], FILE, "forge");
        bed.cluster.nodes.push(new);
        bed.cluster.start_all().expect("the node should start");

        let nodes = &bed.cluster.nodes;
        let validators = |status: &Value| status["validators"].as_array().map_or(0, Vec::len);
        for node in &nodes[1..=QUORUM] {
            run(node, &["cluster", "add-node", &nodes[7].peer_addr()], 0);
        }
        let status = shown(&nodes[1], "/v1/bft", |status| status["validators"][7]["state"] == "voting").await;
        assert_eq!(status["quorum"], 6);
        for node in &nodes[1..] {
            run(node, &["get", "load-000-00000000", "--verify", "--trust", &trust], 0);
        }
        for node in &nodes[1..=QUORUM + 1] {
            run(node, &["cluster", "remove-node", "node1"], 0);
        }
        shown(&nodes[1], "/v1/bft", |status| validators(status) == 7).await;
        let mut removed = bed.cluster.nodes.remove(0);
        fs::remove_file(removed.data.join(FILE)).expect("the file should exist");
        until(async || removed.log_tail().contains("was removed").then_some(()).ok_or_else(|| removed.log_tail()))
            .await;
        removed.kill9().expect("the node should be killed");
        settle(&bed, load).await;
        healthy(bed).await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_node_approves_only_a_new_node_that_is_closed() {
    let mut bed = bed(8, "").protected_by(Protection::Tls);
    bed.cluster.set_bft_mode().unwrap();
    let mut new = first_seven(&mut bed);
    let bed = healthy(bed).await;
    new.start().unwrap();
    let as_root = |node: &Node, line: &str| {
        let output = Command::new(cli_path()).arg("--config").arg(&node.config).args(line.split(' ')).output().unwrap();
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    };
    let close = async |node| {
        until(async || as_root(node, "user add anna --no-password --power admin")).await;
        as_root(node, "auth close").unwrap();
    };
    let (member, add) = (&bed.cluster.nodes[0], format!("cluster add-node {}", new.peer_addr()));
    close(member).await;
    until(async || match as_root(member, &add).unwrap_err() {
        said if said.contains("would serve all keys without credentials") => Ok(()),
        said => Err(said),
    })
    .await;
    close(&new).await;
    let approved = as_root(member, &add).unwrap();
    assert!(approved.contains("1 of 5"), "{approved}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_shrink_when_more_nodes_than_may_fail_come_back_with_smaller_rings() {
    const LARGE_RINGS: &str = "log_ring_bytes = 33554432\npeer_ring_bytes = 33554432\n";
    let mut bed = seven(bed(7, &format!("[ipc]\n{LARGE_RINGS}"))).await;
    for node in &mut bed.cluster.nodes[..3] {
        node.kill9().unwrap();
    }
    for node in &mut bed.cluster.nodes[..3] {
        let file = fs::read_to_string(&node.config).unwrap();
        assert!(file.contains(LARGE_RINGS));
        fs::write(&node.config, file.replace(LARGE_RINGS, "")).unwrap();
        node.start().unwrap();
    }
    crate::support::await_healthy(&bed).await;
    run(&bed.cluster.nodes[0], &["put", "k", "v"], 0);
}
