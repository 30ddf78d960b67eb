//! Tests what etcd's monitoring reads on the etcd port: the metrics, the health endpoints and the alarms.

mod prometheus;

use super::{EtcdClient, bytes, pb, serving_etcd};
use crate::security::audit::await_line;
use crate::security::{add_user, run};
use crate::support::{TIMEOUT, metric, poll_until, test_cluster};
use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::Client;
use mareedb_testbed::tls::{self, Protection};
use pb::alarm_request::AlarmAction;
use pb::maintenance_client::MaintenanceClient;
use std::process::Command;

async fn get(node: &Node, path: &str) -> (u16, String) {
    let response = Client::new(node.etcd()).request(Method::GET, path, &[], bytes(""), TIMEOUT).await.unwrap();
    (response.status.as_u16(), String::from_utf8_lossy(&response.body).into())
}

/// Waits until a series, which includes any labels, has a value that satisfies `predicate`.
async fn await_series(node: &Node, series: &str, predicate: impl Fn(f64) -> bool) {
    poll_until(async || {
        let page = get(node, "/metrics").await.1;
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok());
        value.filter(|value| predicate(*value)).map(drop).ok_or(format!("{series} is {value:?}"))
    })
    .await;
}

/// Lists or disarms the alarms, and returns the ids of their members.
async fn alarms(client: &EtcdClient, action: AlarmAction) -> Vec<u64> {
    let request = pb::AlarmRequest { action: action.into(), member_id: 1, alarm: pb::AlarmType::Nospace.into() };
    let response = MaintenanceClient::new(client.channel.clone()).alarm(request).await.unwrap().into_inner();
    response.alarms.iter().map(|alarm| alarm.member_id).collect()
}

async fn calls_are_counted(node: &Node, client: &EtcdClient) {
    let mut watch = client.watch(pb::WatchCreateRequest { key: bytes("k"), ..Default::default() }).await.unwrap();
    assert!(watch.next().await.created);
    assert_eq!(metric(node, r#"mareedb_requests_total{operation="etcd_watch",code="OK"}"#).await, 1);
    drop(watch);
    client.put("k", "v").await.unwrap();
    super::protocol::post(node.etcd(), "/v3/kv/put", r#"{"key":"aw=="}"#).await;
    client.put("", "v").await.unwrap_err();
    let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    let watch = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
    for (series, expected) in [
        (format!("grpc_server_started_total{{{put}}}"), 3.0),
        (format!(r#"grpc_server_handled_total{{grpc_code="OK",{put}}}"#), 2.0),
        (format!(r#"grpc_server_handled_total{{grpc_code="InvalidArgument",{put}}}"#), 1.0),
        (format!(r#"grpc_server_handled_total{{grpc_code="Unavailable",{put}}}"#), 0.0),
        (format!(r#"grpc_server_handling_seconds_bucket{{{put},le="+Inf"}}"#), 3.0),
        (format!(r#"grpc_server_handled_total{{grpc_code="Canceled",{watch}}}"#), 1.0),
        ("etcd_server_has_leader".into(), 1.0),
        ("etcd_server_is_leader".into(), 1.0),
        ("etcd_server_proposals_failed_total".into(), 0.0),
        ("etcd_server_proposals_pending".into(), 0.0),
        ("etcd_server_quota_backend_bytes".into(), 100_000.0),
        ("etcd_debugging_mvcc_current_revision".into(), 3.0),
    ] {
        await_series(node, &series, |value| value == expected).await;
    }
    for series in ["etcd_disk_wal_fsync_duration_seconds_count", "process_resident_memory_bytes"] {
        await_series(node, series, |value| value > 0.0).await;
    }
}

async fn the_manual_lists_every_metric(node: &Node) {
    let (page, manual) = (get(node, "/metrics").await.1, include_str!("../../../../docs/metrics.md"));
    for (name, kind) in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')) {
        assert!(manual.contains(&format!("| `{name}` | {kind} |")), "docs/metrics.md has no row for {name}");
    }
}

async fn the_alarm_lasts_while_puts_fail(node: &Node, client: &EtcdClient) {
    let value = "v".repeat(60_000);
    client.put("first", &value).await.unwrap();
    assert_eq!(alarms(client, AlarmAction::Get).await, [0; 0]);
    client.put("second", &value).await.unwrap_err();
    assert_eq!(alarms(client, AlarmAction::Get).await, [1]);
    assert_eq!(get(node, "/health").await, (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#.into()));
    let status = MaintenanceClient::new(client.channel.clone()).status(pb::StatusRequest {}).await.unwrap();
    assert_eq!(status.get_ref().errors, ["memberID:1 alarm:NOSPACE "]);
    for path in ["/health?exclude=NOSPACE", "/livez", "/readyz"] {
        assert_eq!(get(node, path).await.0, 200, "{path}");
    }
    assert_eq!(alarms(client, AlarmAction::Deactivate).await, [1]);
    assert_eq!(get(node, "/health").await.0, 200);

    // A full quota raises the alarm without a rejection, and disarming it has no effect.
    client.put("second", &value[..39_500]).await.unwrap();
    await_series(node, "etcd_mvcc_db_total_size_in_bytes", |bytes| bytes > 99_500.0).await;
    assert_eq!(alarms(client, AlarmAction::Deactivate).await, [0; 0]);
    assert_eq!(get(node, "/health").await.0, 503);
    client.put("third", &value[..1_000]).await.unwrap_err();
    client.kv().delete_range(pb::DeleteRangeRequest { key: bytes("first"), ..Default::default() }).await.unwrap();
    await_series(node, "etcd_mvcc_db_total_size_in_bytes", |bytes| bytes < 50_000.0).await;
    assert_eq!(get(node, "/health").await.0, 200);
}

async fn each_check_has_an_endpoint(node: &Node) {
    for check in ["data_corruption", "non_learner", "serializable_read", "linearizable_read"] {
        assert_eq!(get(node, &format!("/readyz/{check}?verbose")).await, (200, format!("[+]{check} ok\nok\n")));
    }
    assert_eq!(get(node, "/livez/serializable_read").await, (200, "ok\n".into()));
    assert_eq!(get(node, "/readyz/unknown").await.0, 404);
}

fn metrics_need_the_monitor_privilege(node: &Node) {
    let Some(ca) = tls::credentials(node).ca else { return };
    let [app, monitor] = [("app", "--etcd-write="), ("monitor", "--power monitor")]
        .map(|(name, permissions)| format!("authorization: Bearer {}", add_user(node, name, permissions)));
    for (header, expected) in [("accept: */*", "UNAUTHENTICATED"), (&app, "PERMISSION_DENIED"), (&monitor, "# HELP")] {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--header", header, "--cacert"]).arg(&ca);
        let (_, text) = run(curl.arg(format!("https://{}/metrics", node.etcd())), "");
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_health_and_alarms_have_etcds_form() {
    for protection in [Protection::Open, Protection::Users] {
        let dir = tempfile::tempdir().unwrap();
        let audit_file = dir.path().join("audit.jsonl");
        let settings = format!("[audit]\nfile = '{}'\n[etcd]\nquota_bytes = 100000\n", audit_file.display());
        let testbed = serving_etcd(test_cluster(1, &settings).protected_by(protection)).await;
        let node = &testbed.cluster.nodes[0];
        let client = EtcdClient::new(node.etcd());
        calls_are_counted(node, &client).await;
        the_manual_lists_every_metric(node).await;
        the_alarm_lasts_while_puts_fail(node, &client).await;
        await_line(&audit_file, &[("event", "act"), ("what", "disarm NOSPACE"), ("outcome", "OK")]).await;
        each_check_has_an_endpoint(node).await;
        metrics_need_the_monitor_privilege(node);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_put_raises_the_alarm_on_all_members_and_any_of_them_disarms_it() {
    let testbed = serving_etcd(test_cluster(3, "[etcd]\nquota_bytes = 100000\n")).await;
    let nodes = &testbed.cluster.nodes;
    let (clients, value) = (Vec::from_iter(nodes.iter().map(|node| EtcdClient::new(node.etcd()))), "v".repeat(60_000));
    clients[0].put("first", &value).await.unwrap();
    clients[1].put("second", &value).await.unwrap_err();
    let raised = alarms(&clients[1], AlarmAction::Get).await;
    assert_eq!(raised.len(), 1);
    for (node, client) in nodes.iter().zip(&clients) {
        assert_eq!((alarms(client, AlarmAction::Get).await, get(node, "/health").await.0), (raised.clone(), 503));
    }
    assert_eq!(alarms(&clients[2], AlarmAction::Deactivate).await, raised);
    for client in &clients {
        assert_eq!(alarms(client, AlarmAction::Get).await, [0; 0]);
    }
}
