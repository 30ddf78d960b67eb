//! Tests rejected membership changes. REST and gRPC must return the expected code, reason and remedy, and the
//! membership must stay unchanged.

use super::*;
use crate::support::description::Description;
use mareedb_api::v1::cluster_client::ClusterClient;
use mareedb_api::v1::{AddNodeRequest, CancelJobRequest, DrainNodeRequest, FinalizeRequest, RemoveNodeRequest};
use std::time::Instant;

/// A membership request that can be sent over REST or gRPC.
#[derive(Clone, Debug)]
enum Ask {
    Add(AddNodeRequest),
    Remove(RemoveNodeRequest),
    Drain(DrainNodeRequest),
    Cancel(CancelJobRequest),
}

fn add(addr: impl Into<String>) -> Ask {
    let addr = addr.into();
    Ask::Add(AddNodeRequest { addr, ..AddNodeRequest::default() })
}

fn remove(name: &str, force: bool) -> Ask {
    let name = name.into();
    Ask::Remove(RemoveNodeRequest { name, force, timeout_ms: 0 })
}

fn drain(name: &str, dry_run: bool) -> Ask {
    let name = name.into();
    Ask::Drain(DrainNodeRequest { name, dry_run, ..DrainNodeRequest::default() })
}

impl Ask {
    /// Returns the HTTP method, the path template in the OpenAPI description, and the actual path with its query.
    fn over_rest(&self) -> (Method, &'static str, String) {
        match self {
            Ask::Add(ask) => {
                let mut path = format!("/v1/cluster/nodes?addr={}", ask.addr);
                if !ask.replace.is_empty() {
                    path += &format!("&replace={}", ask.replace);
                }
                if ask.timeout_ms > 0 {
                    path += &format!("&timeout_ms={}", ask.timeout_ms);
                }
                (Method::POST, "/v1/cluster/nodes", path)
            }
            Ask::Remove(ask) => {
                let path = format!("/v1/cluster/nodes/{}?force={}", ask.name, ask.force);
                (Method::DELETE, "/v1/cluster/nodes/{name}", path)
            }
            Ask::Drain(ask) => {
                let path = format!("/v1/cluster/nodes/{}/drain?dry_run={}", ask.name, ask.dry_run);
                (Method::POST, "/v1/cluster/nodes/{name}/drain", path)
            }
            Ask::Cancel(ask) => {
                let path = format!("/v1/cluster/jobs/{}", ask.name);
                (Method::DELETE, "/v1/cluster/jobs/{name}", path)
            }
        }
    }

    async fn over_grpc(self, node: &Node) -> Result<(), tonic::Status> {
        let mut client = ClusterClient::connect(format!("http://{}", node.grpc())).await.expect("failed to connect");
        match self {
            Ask::Add(ask) => client.add_node(ask).await.map(drop),
            Ask::Remove(ask) => client.remove_node(ask).await.map(drop),
            Ask::Drain(ask) => client.drain_node(ask).await.map(drop),
            Ask::Cancel(ask) => client.cancel_job(ask).await.map(drop),
        }
    }
}

/// An expected rejection: the request, the HTTP status, the error code, and substrings of the message and the remedy.
type Refusal = (Ask, u16, &'static str, &'static str, &'static str);

/// Asserts that both REST and gRPC reject a request as expected.
async fn assert_refused(node: &Node, description: &Description, refusal: Refusal) {
    let (ask, status, code, reason, way_out) = refusal;
    let (method, template, path) = ask.over_rest();
    let response = call(node, method.clone(), &path, &[], b"").await;
    assert_error(&response, status, code);
    description.check(&method, template, &response);
    let body = response.json();
    let text = |field: &str| body[field].as_str().expect("the field should be a string").to_owned();
    assert!(text("message").contains(reason), "{path}: {body}");
    assert!(text("remedy").contains(way_out), "{path}: {body}");
    let error = ask.over_grpc(node).await.expect_err(&path);
    let code_there = error.metadata().get("mareedb-error-code");
    assert_eq!(code_there.expect("the error should have a code"), code, "{error:?}");
    assert_eq!(error.message(), text("message"), "{path}");
}

/// Returns the state that a membership change affects: the members, each group's replicas and the running jobs.
async fn members(node: &Node) -> Value {
    let status = node.get_json("/v1/cluster").await.expect("failed to get the cluster status");
    let part = |list: &str, fields: &[&str]| -> Vec<Value> {
        let all = status[list].as_array().expect("the field should be an array").iter();
        all.map(|one| fields.iter().map(|field| one[field].clone()).collect()).collect()
    };
    serde_json::json!({
        "members": part("members", &["id", "name", "addr"]),
        "draining": part("members", &["status"]).iter().any(|status| status[0] == "draining"),
        "groups": part("groups", &["id", "replicas"]),
        "jobs": node.get_json("/v1/cluster/jobs").await.expect("failed to list the jobs"),
    })
}

/// Waits until a new cluster has finished its automatic jobs, and checks that finalizing it is then a no-op.
async fn settle(node: &Node, description: &Description) {
    let end = Instant::now() + PATIENCE;
    loop {
        let path = "/v1/cluster/finalize";
        let response = call(node, Method::POST, path, &[], b"").await;
        // The request is rejected until all members have reported their versions.
        description.check(&Method::POST, path, &response);
        if response.json() == serde_json::json!({"jobs": []}) {
            break;
        }
        assert!(Instant::now() < end, "{response:?}\n{}", node.log_tail());
        // Poll as an operator would, because the node sends no event to wait for.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut client = ClusterClient::connect(format!("http://{}", node.grpc())).await.expect("failed to connect");
    let again = client.finalize(FinalizeRequest::default()).await;
    assert_eq!(again.expect("finalizing again should succeed").into_inner().jobs, []);
}

/// Starts three members, and a fourth node that waits to be added.
async fn three_and_one_that_waits() -> Bed {
    let mut bed = bed(4, "");
    let members: Vec<_> = bed.cluster.nodes[..3].iter().map(|node| node.host).collect();
    for (at, node) in bed.cluster.nodes.iter_mut().enumerate() {
        node.set_peers(&members).expect("failed to set the peers");
        if at < 3 {
            node.start().expect("failed to start the node");
        }
    }
    let formed = |status: &Value| status["verdict"] == "healthy" && status["members_online"] == 3;
    let formed = bed.cluster.await_status(PATIENCE, formed).await;
    formed.unwrap_or_else(|why| panic!("{why}"));
    bed.cluster.nodes[3].start().expect("failed to start the node");
    let command = format!("maree-db-cli cluster add-node {}", bed.cluster.nodes[3].grpc());
    let is_named = |status: &Value| {
        let told = [&status["notices"], &status["reasons"]].map(Value::as_array);
        let mut told = told.into_iter().flatten().flatten();
        told.any(|told| {
            let message = told["message"].as_str().unwrap_or_default();
            message.contains(&command)
        })
    };
    let named = bed.cluster.await_status(PATIENCE, is_named).await;
    named.unwrap_or_else(|why| panic!("{why}"));
    bed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_of_the_members_that_cannot_be_are_refused_before_anything_changes() {
    let (mut bed, other) = futures::join!(three_and_one_that_waits(), one_node());
    let leader = bed.cluster.leader().await.expect("the cluster should have a leader");
    let [asked, member] = [1, 2].map(|more| (leader + more) % 3);
    let (node, alone) = (&bed.cluster.nodes[asked], &other.cluster.nodes[0]);
    let description = Description::of(node).await;
    futures::join!(settle(node, &description), settle(alone, &description));
    let before = futures::join!(members(node), members(alone));

    let silent = Ask::Add(AddNodeRequest {
        // The host address belongs to this test, and nothing listens on the port.
        addr: format!("{}:1", node.host),
        timeout_ms: 1_500,
        ..AddNodeRequest::default()
    });
    let replaces_nobody = Ask::Add(AddNodeRequest {
        addr: bed.cluster.nodes[3].grpc(),
        replace: "node9".into(),
        ..AddNodeRequest::default()
    });
    let nothing_under_way = |name: &str| {
        let name = name.into();
        Ask::Cancel(CancelJobRequest { name, timeout_ms: 0 })
    };
    let undrain = Ask::Drain(DrainNodeRequest { name: "node9".into(), undrain: true, ..DrainNodeRequest::default() });
    let precondition = "PRECONDITION_FAILED";
    let no_member = "no member is named 'node9'";
    let refusals: [Refusal; 10] = [
        (add(bed.cluster.nodes[member].grpc()), 412, precondition, "is already a member", "No action is needed"),
        (silent, 412, precondition, "cannot reach a node at", "Start"),
        // This node belongs to another cluster.
        (add(alone.grpc()), 412, precondition, "belongs to another cluster", "."),
        (replaces_nobody, 404, "NOT_FOUND", no_member, "cluster status"),
        (remove("node9", false), 404, "NOT_FOUND", no_member, "cluster status"),
        (remove("node1", true), 412, precondition, "is online", "without --force"),
        (drain("node9", false), 404, "NOT_FOUND", no_member, "cluster status"),
        (undrain, 404, "NOT_FOUND", no_member, "cluster status"),
        (nothing_under_way("node9"), 412, precondition, "no membership change is in progress for 'node9'", "cluster jobs"),
        (nothing_under_way("node1"), 412, precondition, "no membership change is in progress for 'node1'", "cluster jobs"),
    ];
    for refusal in refusals {
        assert_refused(node, &description, refusal).await;
    }
    for addr in
        ["", "127.0.0.1", "127.0.0.1:", "127.0.0.1:0", "127.0.0.1:65536", ":7001", "http://127.0.0.1:7001", "::1:7001"]
    {
        let refusal = (add(addr), 400, "BAD_REQUEST", "HOST:PORT", "Correct");
        assert_refused(node, &description, refusal).await;
    }
    let last = remove("node1", false);
    let refusal = (last, 412, precondition, "the last member", "stop the node");
    assert_refused(alone, &description, refusal).await;
    for dry_run in [true, false] {
        let last = drain("node1", dry_run);
        let refusal = (last, 412, precondition, "without node1", "First start the members");
        assert_refused(alone, &description, refusal).await;
    }
    assert_eq!(futures::join!(members(node), members(alone)), before);

    // With one of three members down, the quorum needs both of the others.
    for ends in [3, member] {
        bed.cluster.nodes[ends].kill9().expect("failed to kill the node");
    }
    let dead = bed.cluster.nodes[member].name.clone();
    let is_seen = |status: &Value| crate::support::says(status, "MEMBER_DOWN", &dead) && !status["leader"].is_null();
    let seen = bed.cluster.await_status(PATIENCE, is_seen).await;
    seen.unwrap_or_else(|why| panic!("{why}"));
    let node = &bed.cluster.nodes[asked];
    for needed in [&node.name, &bed.cluster.nodes[leader].name] {
        let refusal = (remove(needed, false), 503, "NO_QUORUM", "would leave no quorum", "Start the offline members first");
        assert_refused(node, &description, refusal).await;
        let refusal =
            (drain(needed, false), 412, precondition, "too few members would remain for a write quorum", "First start the members");
        assert_refused(node, &description, refusal).await;
    }
    let refusal = (remove(&dead, false), 412, precondition, "is not responding", "--force");
    assert_refused(node, &description, refusal).await;
    assert_eq!(members(node).await, before.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_requests_for_changes_of_the_members_are_refused_before_anything_changes() {
    let bed = one_node().await;
    let node = &bed.cluster.nodes[0];
    let description = Description::of(node).await;
    settle(node, &description).await;
    let before = members(node).await;
    let nodes = "/v1/cluster/nodes";
    let one = "/v1/cluster/nodes/{name}";
    let drain = "/v1/cluster/nodes/{name}/drain";
    let jobs = "/v1/cluster/jobs";
    let finalize = "/v1/cluster/finalize";
    for (method, template, path, body, reason) in [
        // If the body were accepted, `dry_run` would be ignored and the node would be drained.
        (Method::POST, drain, "/v1/cluster/nodes/node1/drain", r#"{"dry_run": true}"#, "takes no body"),
        (Method::POST, nodes, "/v1/cluster/nodes?addr=127.0.0.1:1", "{", "takes no body"),
        (Method::POST, finalize, finalize, "{}", "takes no body"),
        (
            Method::POST,
            nodes,
            "/v1/cluster/nodes?addr=127.0.0.1:1&colour=red",
            "",
            "unknown parameter colour",
        ),
        (Method::POST, nodes, "/v1/cluster/nodes?addr=127.0.0.1:1&reads_only=perhaps", "", "reads_only is 'perhaps'"),
        (Method::DELETE, one, "/v1/cluster/nodes/node1?force=perhaps", "", "force is 'perhaps'"),
        (Method::DELETE, one, "/v1/cluster/nodes/node1?forced=true", "", "unknown parameter forced"),
        (Method::DELETE, one, "/v1/cluster/nodes/%ff", "", "not valid UTF-8"),
        (Method::POST, drain, "/v1/cluster/nodes/node1/drain?dry=true", "", "unknown parameter dry"),
        (Method::GET, jobs, "/v1/cluster/jobs?timeout_ms=0", "", "timeout_ms is 0"),
    ] {
        let response = call(node, method.clone(), path, &[], body.as_bytes()).await;
        assert_error(&response, 400, "BAD_REQUEST");
        description.check(&method, template, &response);
        let body = response.json();
        let message = body["message"].as_str().expect("the message should be a string");
        assert!(message.contains(reason), "{path}: {body}");
    }
    for (method, path, allowed) in [
        (Method::GET, nodes, "POST,OPTIONS"),
        (Method::PUT, "/v1/cluster/nodes/node1", "DELETE,OPTIONS"),
        (Method::GET, "/v1/cluster/nodes/node1/drain", "POST,OPTIONS"),
        (Method::POST, jobs, "GET,HEAD,OPTIONS"),
        (Method::GET, "/v1/cluster/jobs/node1", "DELETE,OPTIONS"),
        (Method::GET, finalize, "POST,OPTIONS"),
    ] {
        let response = call(node, method, path, &[], b"").await;
        assert_error(&response, 405, "BAD_REQUEST");
        assert_eq!(response.headers["allow"], allowed, "{path}");
    }
    assert_eq!(members(node).await, before);
}
