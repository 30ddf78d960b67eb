//! Tests rejected membership changes. REST and gRPC must return the expected code, reason and remedy, and the
//! membership must stay unchanged.

use super::*;
use crate::support::api_spec::ApiSpec;
use mareedb_api::v1::cluster_client::ClusterClient;
use mareedb_api::v1::{AddNodeRequest, CancelJobRequest, DrainNodeRequest, FinalizeRequest, RemoveNodeRequest};

/// A membership request that can be sent over REST or gRPC.
#[derive(Clone, Debug)]
enum MembershipRequest {
    Add(AddNodeRequest),
    Remove(RemoveNodeRequest),
    Drain(DrainNodeRequest),
    Cancel(CancelJobRequest),
}

fn add(addr: impl Into<String>) -> MembershipRequest {
    let addr = addr.into();
    MembershipRequest::Add(AddNodeRequest { addr, ..AddNodeRequest::default() })
}

fn remove(name: &str, force: bool) -> MembershipRequest {
    let name = name.into();
    MembershipRequest::Remove(RemoveNodeRequest { name, force, timeout_ms: 0 })
}

fn drain(name: &str, dry_run: bool) -> MembershipRequest {
    let name = name.into();
    MembershipRequest::Drain(DrainNodeRequest { name, dry_run, ..DrainNodeRequest::default() })
}

impl MembershipRequest {
    /// Returns the HTTP method, the path template in the OpenAPI description, and the actual path with its query.
    fn rest_route(&self) -> (Method, &'static str, String) {
        match self {
            MembershipRequest::Add(request) => {
                let mut path = format!("/v1/cluster/nodes?addr={}", request.addr);
                if !request.replace.is_empty() {
                    path += &format!("&replace={}", request.replace);
                }
                if request.timeout_ms > 0 {
                    path += &format!("&timeout_ms={}", request.timeout_ms);
                }
                (Method::POST, "/v1/cluster/nodes", path)
            }
            MembershipRequest::Remove(request) => {
                let path = format!("/v1/cluster/nodes/{}?force={}", request.name, request.force);
                (Method::DELETE, "/v1/cluster/nodes/{name}", path)
            }
            MembershipRequest::Drain(request) => {
                let path = format!("/v1/cluster/nodes/{}/drain?dry_run={}", request.name, request.dry_run);
                (Method::POST, "/v1/cluster/nodes/{name}/drain", path)
            }
            MembershipRequest::Cancel(request) => {
                let path = format!("/v1/cluster/jobs/{}", request.name);
                (Method::DELETE, "/v1/cluster/jobs/{name}", path)
            }
        }
    }

    async fn send_grpc(self, node: &Node) -> Result<(), tonic::Status> {
        let mut client = ClusterClient::connect(format!("http://{}", node.grpc())).await.expect("failed to connect");
        match self {
            MembershipRequest::Add(request) => client.add_node(request).await.map(drop),
            MembershipRequest::Remove(request) => client.remove_node(request).await.map(drop),
            MembershipRequest::Drain(request) => client.drain_node(request).await.map(drop),
            MembershipRequest::Cancel(request) => client.cancel_job(request).await.map(drop),
        }
    }
}

/// An expected rejection: the request, the HTTP status, the error code, and substrings of the message and the remedy.
type Rejection = (MembershipRequest, u16, &'static str, &'static str, &'static str);

/// Asserts that both REST and gRPC reject a request as expected.
async fn assert_rejected(node: &Node, description: &ApiSpec, rejection: Rejection) {
    let (request, status, code, reason, remedy) = rejection;
    let (method, template, path) = request.rest_route();
    let response = call(node, method.clone(), &path, &[], b"").await;
    assert_error(&response, status, code);
    description.check(&method, template, &response);
    let body = response.json();
    let text = |field: &str| body[field].as_str().expect("the field should be a string").to_owned();
    assert!(text("message").contains(reason), "{path}: {body}");
    assert!(text("remedy").contains(remedy), "{path}: {body}");
    let error = request.send_grpc(node).await.expect_err(&path);
    let grpc_code = error.metadata().get("mareedb-error-code");
    assert_eq!(grpc_code.expect("the error should have a code"), code, "{error:?}");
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
async fn settle(node: &Node, description: &ApiSpec) {
    poll_until(async || {
        let path = "/v1/cluster/finalize";
        let response = call(node, Method::POST, path, &[], b"").await;
        // The request is rejected until all members have reported their versions.
        description.check(&Method::POST, path, &response);
        let is_settled = response.json() == serde_json::json!({"jobs": []});
        is_settled.then_some(()).ok_or_else(|| format!("{response:?}\n{}", node.log_tail()))
    })
    .await;
    let mut client = ClusterClient::connect(format!("http://{}", node.grpc())).await.expect("failed to connect");
    let again = client.finalize(FinalizeRequest::default()).await;
    assert_eq!(again.expect("finalizing again should succeed").into_inner().jobs, []);
}

/// Starts three members, and a fourth node that waits to be added.
async fn three_members_and_a_spare() -> TestCluster {
    let mut testbed = crate::cluster::members::with_spares(4);
    for node in &mut testbed.cluster.nodes[..3] {
        node.start().expect("failed to start the node");
    }
    let formed = |status: &Value| status["verdict"] == "healthy" && status["members_online"] == 3;
    await_status(&testbed, formed).await;
    testbed.cluster.nodes[3].start().expect("failed to start the node");
    let command = format!("maree-db-cli cluster add-node {}", testbed.cluster.nodes[3].grpc());
    let suggests_add_node = |status: &Value| {
        let output = [&status["notices"], &status["reasons"]].map(Value::as_array);
        let mut output = output.into_iter().flatten().flatten();
        output.any(|output| {
            let message = output["message"].as_str().unwrap_or_default();
            message.contains(&command)
        })
    };
    await_status(&testbed, suggests_add_node).await;
    testbed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_membership_changes_are_rejected_without_side_effects() {
    let (mut testbed, other) = futures::join!(three_members_and_a_spare(), one_node());
    let leader = testbed.cluster.leader().await.expect("the cluster should have a leader");
    let [contacted, member] = [1, 2].map(|offset| (leader + offset) % 3);
    let (node, single_node) = (&testbed.cluster.nodes[contacted], &other.cluster.nodes[0]);
    let description = ApiSpec::fetch(node).await;
    futures::join!(settle(node, &description), settle(single_node, &description));
    let before = futures::join!(members(node), members(single_node));

    let add_unreachable = MembershipRequest::Add(AddNodeRequest {
        // The host address belongs to this test, and nothing listens on the port.
        addr: format!("{}:1", node.host),
        timeout_ms: 1_500,
        ..AddNodeRequest::default()
    });
    let replace_unknown = MembershipRequest::Add(AddNodeRequest {
        addr: testbed.cluster.nodes[3].grpc(),
        replace: "node9".into(),
        ..AddNodeRequest::default()
    });
    let cancel_job = |name: &str| {
        let name = name.into();
        MembershipRequest::Cancel(CancelJobRequest { name, timeout_ms: 0 })
    };
    let undrain = MembershipRequest::Drain(DrainNodeRequest {
        name: "node9".into(),
        undrain: true,
        ..DrainNodeRequest::default()
    });
    let precondition = "PRECONDITION_FAILED";
    let no_member = "no member is called 'node9'";
    let rejections: [Rejection; 10] = [
        (add(testbed.cluster.nodes[member].grpc()), 412, precondition, "is already a member", "No action is needed"),
        (add_unreachable, 412, precondition, "cannot reach a node at", "Start"),
        // This node belongs to another cluster.
        (add(single_node.grpc()), 412, precondition, "belongs to another cluster", "."),
        (replace_unknown, 404, "NOT_FOUND", no_member, "cluster status"),
        (remove("node9", false), 404, "NOT_FOUND", no_member, "cluster status"),
        (remove("node1", true), 412, precondition, "is online", "without --force"),
        (drain("node9", false), 404, "NOT_FOUND", no_member, "cluster status"),
        (undrain, 404, "NOT_FOUND", no_member, "cluster status"),
        (cancel_job("node9"), 412, precondition, "no membership change is in progress for 'node9'", "cluster jobs"),
        (cancel_job("node1"), 412, precondition, "no membership change is in progress for 'node1'", "cluster jobs"),
    ];
    for rejection in rejections {
        assert_rejected(node, &description, rejection).await;
    }
    for addr in
        ["", "127.0.0.1", "127.0.0.1:", "127.0.0.1:0", "127.0.0.1:65536", ":7001", "http://127.0.0.1:7001", "::1:7001"]
    {
        let rejection = (add(addr), 400, "BAD_REQUEST", "HOST:PORT", "Correct");
        assert_rejected(node, &description, rejection).await;
    }
    let last = remove("node1", false);
    let rejection = (last, 412, precondition, "the last member", "stop the node");
    assert_rejected(single_node, &description, rejection).await;
    for dry_run in [true, false] {
        let last = drain("node1", dry_run);
        let rejection = (last, 412, precondition, "without node1", "First start the members");
        assert_rejected(single_node, &description, rejection).await;
    }
    assert_eq!(futures::join!(members(node), members(single_node)), before);

    // With one of three members down, the quorum needs both of the others.
    for victim in [3, member] {
        testbed.cluster.nodes[victim].kill9().expect("failed to kill the node");
    }
    let dead = testbed.cluster.nodes[member].name.clone();
    let is_seen =
        |status: &Value| crate::support::is_degraded_by(status, "MEMBER_DOWN", &dead) && !status["leader"].is_null();
    await_status(&testbed, is_seen).await;
    let node = &testbed.cluster.nodes[contacted];
    for needed in [&node.name, &testbed.cluster.nodes[leader].name] {
        let rejection =
            (remove(needed, false), 503, "NO_QUORUM", "would leave no quorum", "Start the offline members first");
        assert_rejected(node, &description, rejection).await;
        let rejection = (
            drain(needed, false),
            412,
            precondition,
            "too few members would remain for a write quorum",
            "First start the members",
        );
        assert_rejected(node, &description, rejection).await;
    }
    let rejection = (remove(&dead, false), 412, precondition, "is not responding", "--force");
    assert_rejected(node, &description, rejection).await;
    assert_eq!(members(node).await, before.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_membership_requests_are_rejected_without_side_effects() {
    let testbed = one_node().await;
    let node = &testbed.cluster.nodes[0];
    let description = ApiSpec::fetch(node).await;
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
        (Method::POST, nodes, "/v1/cluster/nodes?addr=127.0.0.1:1&colour=red", "", "unknown parameter colour"),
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
