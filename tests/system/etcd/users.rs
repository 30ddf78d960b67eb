//! Tests logins, permissions and the audit log of the etcd API, on a cluster that requires TLS.

use super::{EtcdClient, bytes, serving_etcd};
use crate::security::audit::await_line;
use crate::security::{OPEN, add_user, assert_fails, command, require_tls, run, run_as_root, token};
use crate::support::real_etcd::etcd_program;
use crate::support::{TIMEOUT, test_cluster};
use mareedb_api::etcd as pb;
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::etcd;
use mareedb_testbed::tls::Authority;
use pb::auth_client::AuthClient;
use pb::request_op::Request;
use std::fmt::Debug;
use std::path::PathBuf;
use std::process::Command;
use tonic::Status;

const PASSWORD: &str = "correct horse battery";
const DENIED: &str = "etcdserver: permission denied";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";
const LOGIN_FAILED: &str = "etcdserver: authentication failed, invalid user ID or password";

#[track_caller]
fn error_of(result: Result<impl Debug, Status>) -> String {
    result.unwrap_err().message().into()
}

async fn log_in(client: &EtcdClient, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(AuthClient::new(client.channel.clone()).authenticate(request).await?.into_inner().token)
}

async fn renew(client: &EtcdClient, id: i64) -> Result<i64, Status> {
    let responses = client.leases().lease_keep_alive(futures::stream::iter([pb::LeaseKeepAliveRequest { id }])).await?;
    Ok(responses.into_inner().message().await?.unwrap().ttl)
}

fn leased_put(key: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), lease, ..Default::default() }
}

/// A cluster in which anna has a password and may write the audited etcd keys under `pay/`.
struct Fixture<'a> {
    nodes: &'a [Node],
    ca: Authority,
    audit_file: PathBuf,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_clients_are_authenticated_authorized_and_audited() {
    let dir = tempfile::tempdir().unwrap();
    let audit_file = dir.path().join("audit.jsonl");
    let testbed = test_cluster(3, &format!("{OPEN}[audit]\nfile = '{}'\nprefixes = ['pay/']\n", audit_file.display()));
    let ca = require_tls(&testbed);
    let testbed = serving_etcd(testbed).await;
    let fixture = Fixture { nodes: &testbed.cluster.nodes, ca, audit_file };
    fixture.admin("role add pay --etcd-write pay/");
    fixture.admin_with_input("user add anna --role pay", PASSWORD);

    let anna = fixture.clients_continue_until_authentication_is_required().await;
    fixture.permissions_are_separate(&anna).await;
    fixture.a_lease_needs_permission_for_its_keys(&anna).await;
    fixture.no_indirect_route_bypasses_permissions(&anna).await;
    fixture.audit_lines_have_the_outcome_of_their_step(&anna).await;
    fixture.etcdctl_accepts_each_kind_of_credential();
    fixture.a_login_survives_an_import_but_not_a_new_password(&anna).await;
}

impl Fixture<'_> {
    fn admin(&self, line: &str) -> String {
        run_as_root(&self.nodes[0], line)
    }

    fn admin_with_input(&self, line: &str, input: &str) {
        let (code, text) = run(&mut command(&self.nodes[0], line), input);
        assert_eq!(code, 0, "{line}: {text}");
    }

    fn client(&self, secret: &str) -> EtcdClient {
        EtcdClient::secured(self.nodes[1].etcd(), &self.ca.security(token(secret)).unwrap())
    }

    /// Returns a client that has logged in as anna on one node and sends its requests to another.
    async fn clients_continue_until_authentication_is_required(&self) -> EtcdClient {
        let (anonymous, stale) = (EtcdClient::new(self.nodes[2].etcd()), self.client("issuedByEtcd.17"));
        assert_eq!(error_of(log_in(&stale, "anna", PASSWORD).await), "etcdserver: authentication is not enabled");
        stale.put("public/k", "v").await.unwrap();

        self.admin("auth close --etcd-read public/");
        assert!(anonymous.get("public/k").await.unwrap().is_some());
        assert_eq!(error_of(anonymous.put("public/k", "v").await), "etcdserver: user name is empty");
        assert_eq!(error_of(stale.get("public/k").await), INVALID_TOKEN);
        assert_eq!(error_of(log_in(&anonymous, "anna", "a wrong guess").await), LOGIN_FAILED);
        let mut maintenance = pb::maintenance_client::MaintenanceClient::new(stale.channel.clone());
        assert_eq!(error_of(maintenance.status(pb::StatusRequest::default()).await), INVALID_TOKEN);
        let mut auth = AuthClient::new(stale.channel.clone());
        assert_eq!(error_of(auth.auth_status(pb::AuthStatusRequest::default()).await), INVALID_TOKEN);
        // Patroni discovers the members without a valid token.
        let mut cluster = pb::cluster_client::ClusterClient::new(stale.channel.clone());
        assert_eq!(cluster.member_list(pb::MemberListRequest::default()).await.unwrap().get_ref().members.len(), 3);
        self.client(&log_in(&anonymous, "anna", PASSWORD).await.unwrap())
    }

    /// ETCD-9
    async fn permissions_are_separate(&self, anna: &EtcdClient) {
        let revision = anna.put("pay/k", "v").await.unwrap();
        assert_eq!(error_of(anna.get("public/k").await), DENIED);
        assert_eq!(error_of(anna.kv().compact(pb::CompactionRequest { revision, physical: false }).await), DENIED);
        let (node, native) = (&self.nodes[2], add_user(&self.nodes[0], "native", "--write="));
        assert_eq!(error_of(self.client(&native).get("pay/k").await), DENIED);
        assert_eq!(error_of(log_in(anna, "anna", &native).await), LOGIN_FAILED);
        let mut get = command(node, &format!("--endpoint {} --login anna get pay/k", node.grpc()));
        assert_fails(get.env("MAREEDB_PASSWORD", PASSWORD), "PERMISSION_DENIED");

        for (path, is_denied) in [
            ("1/checkpoint".into(), false),
            (format!("{}/checkpoint", ETCD_GROUP.0), true),
            (format!("{}/receipt?revision={revision}", ETCD_GROUP.0), true),
            (format!("{}/proof?index=0&size=1", ETCD_GROUP.0), true),
        ] {
            let mut curl = Command::new("curl");
            curl.args(["-sS", "--noproxy", "*", "--oauth2-bearer", &native, "--cacert"]).arg(self.ca.file("ca"));
            let (_, text) = run(curl.arg(format!("https://{}/v1/tamperlock/{path}", node.rest())), "");
            assert_eq!(text.contains("PERMISSION_DENIED"), is_denied, "{path}: {text}");
        }
    }

    /// ETCD-4
    async fn a_lease_needs_permission_for_its_keys(&self, anna: &EtcdClient) {
        let (ben, id) = (self.client(&add_user(&self.nodes[0], "ben", "--role pay --etcd-write own/")), 7);
        ben.leases().lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        ben.kv().put(leased_put("own/k", id)).await.unwrap();
        assert_eq!(error_of(anna.kv().put(leased_put("pay/foreign", id)).await), DENIED);
        assert_eq!(error_of(renew(anna, id).await), DENIED);
        assert_eq!(error_of(anna.leases().lease_revoke(pb::LeaseRevokeRequest { id }).await), DENIED);
        // It does not matter who has granted the lease.
        ben.kv().put(leased_put("own/k", 0)).await.unwrap();
        anna.kv().put(leased_put("pay/leased", id)).await.unwrap();
        assert_eq!(renew(anna, id).await.unwrap(), 600);
        anna.leases().lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
        self.await_audit("etcd_put", "pay/foreign", "PERMISSION_DENIED").await;
        self.await_audit("etcd_revoke", "pay/leased", "OK").await;
        await_line(&self.audit_file, &[("event", "refused"), ("user", "anna"), ("call", "etcd_revoke")]).await;

        ben.leases().lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        ben.kv().put(leased_put("own/k", id)).await.unwrap();
        self.admin("user revoke ben --etcd-write own/");
        assert_eq!(error_of(renew(&ben, id).await), DENIED);
    }

    /// Tries the routes of etcd's security advisories, and similar ones. ben's lease 7 has the key `own/k`.
    async fn no_indirect_route_bypasses_permissions(&self, anna: &EtcdClient) {
        // GHSA-rfx7-8w68-q57q, CVE-2026-44283
        let txn =
            |request| pb::TxnRequest { success: vec![pb::RequestOp { request: Some(request) }], ..Default::default() };
        for request in [
            Request::RequestRange(pb::RangeRequest { key: bytes("own/k"), ..Default::default() }),
            Request::RequestPut(pb::PutRequest { prev_kv: true, ..leased_put("own/k", 0) }),
            Request::RequestPut(leased_put("pay/nested", 7)),
        ] {
            assert_eq!(error_of(anna.kv().txn(txn(Request::RequestTxn(txn(request)))).await), DENIED);
        }
        // CVE-2023-32082
        let with_keys = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
        assert_eq!(error_of(anna.leases().lease_time_to_live(with_keys).await), DENIED);
        assert_eq!(anna.leases().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().get_ref().leases, []);
        // GHSA-xg4h-6gfc-h4m8, and a request that is also too large.
        for range_end in [bytes("\0"), bytes(&"z".repeat(200_000))] {
            let request = pb::WatchCreateRequest { key: bytes("pay/k"), range_end, ..Default::default() };
            let response = anna.watch(request).await.unwrap().next().await;
            assert!(response.cancel_reason.ends_with(DENIED) && response.header.unwrap().revision == 0, "{response:?}");
        }
        let mut locks = pb::lock_client::LockClient::new(anna.channel.clone());
        assert_eq!(error_of(locks.lock(pb::LockRequest { name: bytes("own"), lease: 0 }).await), DENIED);
        assert_eq!(error_of(locks.unlock(pb::UnlockRequest { key: bytes("own/k") }).await), DENIED);
        let mut elections = pb::election_client::ElectionClient::new(anna.channel.clone());
        let mut leaders = elections.observe(pb::LeaderRequest { name: bytes("own") }).await.unwrap().into_inner();
        assert_eq!(error_of(leaders.message().await), DENIED);
        assert_eq!(error_of(log_in(anna, "ben", "").await), LOGIN_FAILED, "ben has no password");
    }

    async fn await_audit(&self, call: &str, key: &str, outcome: &str) {
        let what = format!("the key '{key}' (etcd)");
        let line = [("user", "anna"), ("by", "login token"), ("call", call), ("what", &what), ("outcome", outcome)];
        await_line(&self.audit_file, &line).await;
    }

    /// ACCESS-6
    async fn audit_lines_have_the_outcome_of_their_step(&self, anna: &EtcdClient) {
        let put = |key, lease| Request::RequestPut(leased_put(key, lease));
        let get = |key| Request::RequestRange(pb::RangeRequest { key: bytes(key), ..Default::default() });
        let delete =
            |key| Request::RequestDeleteRange(pb::DeleteRangeRequest { key: bytes(key), ..Default::default() });
        for (success, failure, is_applied) in [
            (vec![put("pay/written", 0), delete("pay/absent")], vec![put("pay/skipped", 0)], true),
            (vec![put("pay/undone", 0), put("pay/k", 404)], vec![], false),
            (vec![get("pay/read")], vec![get("pay/unread")], true),
        ] {
            let op = |request| pb::RequestOp { request: Some(request) };
            let [success, failure] = [success, failure].map(|branch| branch.into_iter().map(op).collect());
            let result = anna.kv().txn(pb::TxnRequest { compare: Vec::new(), success, failure }).await;
            assert_eq!(result.is_ok(), is_applied, "{result:?}");
        }
        for (key, outcome) in [
            ("pay/written", "OK"),
            ("pay/absent", "NO_CHANGE"),
            ("pay/skipped", "NOT_RUN"),
            ("pay/undone", "NOT_FOUND"),
            ("pay/read", "OK"),
            ("pay/unread", "NOT_RUN"),
        ] {
            self.await_audit("etcd_txn", key, outcome).await;
        }
    }

    fn etcdctl_accepts_each_kind_of_credential(&self) {
        let Some(program) = etcd_program("etcdctl") else {
            return;
        };
        let secret = add_user(&self.nodes[0], "till", "--role pay");
        self.ca.run(&["issue", "--user", "till"]).unwrap();
        for credentials in [
            ["--user", "anna", "--password", PASSWORD],
            ["--user", "till", "--password", &secret],
            ["--cert", "till.pem", "--key", "till.pem"],
        ] {
            let etcdctl = |line: &str| {
                let mut command = etcd::command(&program);
                command.current_dir(&self.ca.dir).arg(format!("--endpoints=https://{}", self.nodes[2].etcd()));
                command.args(["--cacert=ca.pem", "--dial-timeout=30s", "--command-timeout=30s"]);
                command.args(credentials).args(line.split(' '));
                command
            };
            assert_eq!(run(&mut etcdctl("lock pay/lock echo held"), ""), (0, "held\n".into()), "{credentials:?}");
            assert_fails(&mut etcdctl("get --from-key pay/"), DENIED);
            assert!(run(&mut etcdctl("auth status"), "").1.contains("Authentication Status: true"));
        }
    }

    /// ETCD-10
    async fn a_login_survives_an_import_but_not_a_new_password(&self, anna: &EtcdClient) {
        let exported = self.admin("auth export");
        self.admin("role revoke pay --etcd-write pay/");
        assert_eq!(error_of(anna.get("pay/k").await), DENIED);
        self.admin_with_input("auth import -", &exported);
        assert!(self.admin("role list").contains("etcd-write 'pay/'"));
        let mut watch = anna.watch(pb::WatchCreateRequest { key: bytes("pay/k"), ..Default::default() }).await.unwrap();
        assert!(!watch.next().await.canceled);

        self.admin_with_input("user password anna", PASSWORD);
        anna.put("pay/k", "seen").await.unwrap();
        assert_eq!(watch.next().await.events.len(), 1);

        self.admin_with_input("user password anna", "another password");
        assert_eq!(error_of(anna.get("pay/k").await), INVALID_TOKEN);
        self.client(&log_in(anna, "anna", "another password").await.unwrap()).put("pay/k", "unseen").await.unwrap();
        let end = tokio::time::timeout(TIMEOUT, watch.responses.message()).await.unwrap();
        let reason = end.map_or_else(|status| status.message().into(), |response| response.unwrap().cancel_reason);
        assert!(reason.ends_with(INVALID_TOKEN), "{reason}");
    }
}
