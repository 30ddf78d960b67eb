//! Tests what keeps a restore or an import from surprising etcd's clients, and how both replace a cluster's data.

use super::backup::{LEASE, assert_continues, contents, fill, native_client};
use super::{EtcdClient, await_etcd, bytes, etcd_cluster, pb, serving_etcd};
use crate::support::pki::{KeyFormat, write_version_1};
use crate::support::real_etcd::{RealEtcd, run_tool};
use crate::support::{
    await_healthy, cli_path, code_and_text, healthy, poll_until, run, run_ok, stop, stop_and_verify_data, test_cluster,
};
use mareedb_client::v1::{self, backup_record, restore_request::Target};
use mareedb_client::{ErrorCode, prefix};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::etcd;
use mareedb_testbed::tls::{self, Authority, Protection};
use std::process::Command;
use std::time::Duration;

pub(super) const PASSWORD: &str = "a long password";

/// Returns a command that runs the CLI against `node`, with the password of etcd's root user.
pub(super) fn cli_command(node: &Node, arguments: &[&str]) -> Command {
    let mut command = Command::new(cli_path());
    command.envs(tls::variables(node)).env("MAREEDB_ETCD_PASSWORD", PASSWORD);
    command.args(["--endpoint", &node.grpc()]).args(arguments);
    command
}

/// Runs etcdctl as the root user, and returns whether it succeeded, and its output.
pub(super) fn etcdctl(real: &RealEtcd, arguments: &[&str]) -> (bool, String) {
    let mut command = etcd::command(etcd::executable("etcdctl").unwrap());
    command.args(["--endpoints", &real.url(), "--dial-timeout=30s", "--command-timeout=30s"]);
    let (code, text) = code_and_text(command.arg(format!("--user=root:{PASSWORD}")).args(arguments).output().unwrap());
    (code == 0, text)
}

pub(super) fn require_password(real: &RealEtcd) {
    for arguments in [&["user", "add", &format!("root:{PASSWORD}")][..], &["auth", "enable"]] {
        let (is_done, text) = etcdctl(real, arguments);
        assert!(is_done, "{text}");
    }
}

/// Returns the first response with events or an error of a watch on all keys.
pub(super) async fn first_response(etcd: &EtcdClient, start_revision: i64) -> pb::WatchResponse {
    let all = pb::WatchCreateRequest { key: bytes("\0"), range_end: bytes("\0"), start_revision, ..Default::default() };
    let mut watch = etcd.watch(all).await.unwrap();
    assert!(watch.next().await.created);
    watch.next().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_before_the_etcd_port_serves_and_again_to_roll_back() {
    let (old, mut new) = tokio::join!(etcd_cluster(1, ""), healthy(test_cluster(3, "")));
    let (old, dir) = (&old.cluster.nodes[0], tempfile::tempdir().unwrap());
    let (source, path) = (EtcdClient::new(old.etcd()), dir.path().join("backup"));
    let file = path.to_str().unwrap();
    fill(&source).await;
    run_ok(old, &["put", "native", "saved"]);
    run_ok(old, &["backup", file]);
    let (revision, keys) = contents(&source).await;

    let restored = run_ok(&new.cluster.nodes[0], &["restore", file]);
    assert!(restored.contains("until the etcd API is enabled"), "{restored}");
    for node in &new.cluster.nodes {
        let status = node.get_json("/v1/cluster").await.unwrap().to_string();
        assert!(!status.contains("RESTORING"), "{status}");
    }
    new.cluster.nodes.iter_mut().for_each(stop);
    new.cluster.enable_etcd().unwrap();
    new.cluster.start_all().unwrap();
    await_healthy(&new).await;
    await_etcd(&new).await;
    let node = &new.cluster.nodes[1];
    let (target, db) = (EtcdClient::new(node.etcd()), native_client(node));
    assert_continues(&target, revision + 1_000_000_000, &keys).await;

    let before = target.put("later", "").await.unwrap();
    run_ok(node, &["put", "native", "later"]);
    run_ok(node, &["put", "extra", "later"]);
    let native_before = db.get("extra").await.unwrap().unwrap().mod_revision;
    let announced = run(node, &["restore", file, "--replace"], 64);
    assert!(announced.contains("2 native keys, 0 leases") && announced.contains("5 etcd keys, 1 lease"), "{announced}");
    assert!(target.get("later").await.unwrap().is_some());
    run_ok(node, &["restore", file, "--replace", "--yes"]);
    assert_continues(&target, before + 2, &keys).await;
    assert_eq!(db.get("extra").await, Ok(None));
    assert_eq!(db.get("native").await.unwrap().unwrap().value, "saved");
    run(node, &["get", "extra", "--revision", &native_before.to_string()], 1);
    run_ok(node, &["put", "extra", "again"]);
    assert!(db.get("extra").await.unwrap().unwrap().mod_revision > native_before);
    stop_and_verify_data(&mut new.cluster.nodes[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_warns_of_unseen_keys_keeps_protection_and_accepts_a_self_signed_etcd() {
    let dir = tempfile::tempdir().unwrap();
    // This certificate is marked as a CA, like those from `openssl req -x509`.
    let authority = Authority::new(cli_path(), dir.path()).unwrap();
    let [certificate, key] = ["ca.pem", "ca.key"].map(|name| authority.dir.join(name).display().to_string());
    let flags = ["--cert-file", &certificate, "--key-file", &key];
    let (Some(real), testbed) = tokio::join!(RealEtcd::start_with_tls(&flags), etcd_cluster(1, crate::security::OPEN))
    else {
        return;
    };
    let (node, url) = (&testbed.cluster.nodes[0], real.tls_url());
    EtcdClient::new(real.addr).put("/app/secret", "hidden").await.unwrap();
    require_password(&real);
    for line in [
        "role add app",
        "role grant-permission app readwrite /app/ --prefix",
        "role grant-permission app read /single",
        "user add alice:secret",
        "user grant-role alice app",
    ] {
        assert!(etcdctl(&real, &Vec::from_iter(line.split(' '))).0, "{line}");
    }
    let import = |trusted: &str, options: &[&str]| {
        let mut command = cli_command(node, &["import", "--etcd", &url, "--etcd-ca", trusted, "--etcd-user", "root"]);
        code_and_text(command.args(options).output().unwrap())
    };

    let other = Authority::new(cli_path(), &dir.path().join("other")).unwrap().file("ca");
    let (code, untrusted) = import(other.to_str().unwrap(), &[]);
    assert!(code == 1 && untrusted.contains("certificate"), "{untrusted}");
    for options in [&[][..], &["--space", "etcd"]] {
        let (code, text) = import(&certificate, options);
        assert!(code == 1 && text.contains("nothing was imported") && text.contains("--allow-open"), "{text}");
    }
    let (code, native) = import(&certificate, &["--allow-open"]);
    assert!(code == 0 && native.contains("add --space etcd"), "{native}");
    crate::security::run_as_root(node, "auth close --defaults");
    let (code, moved) = import(&certificate, &["--space", "etcd"]);
    assert!(code == 0 && !moved.contains("etcd API is enabled"), "{moved}");
    assert!(moved.contains("# use etcdctl: the role app may read the single key '/single'"), "{moved}");
    let commands = Vec::from_iter(moved.lines().filter_map(|line| line.strip_prefix("  maree-db-cli ")));
    let expected = [
        "role add root --power admin,backup --etcd-write ''",
        "role add app --etcd-write=/app/",
        "user add alice --role=app",
        "user add root --role=root",
    ];
    assert_eq!(commands, expected);
    for command in commands {
        let mut cli = Command::new(cli_path());
        cli.arg("--config").arg(&node.config).args(command.split(' ').map(|word| word.trim_matches('\'')));
        let (code, text) =
            code_and_text(cli.args(command.starts_with("user").then_some("--no-password")).output().unwrap());
        assert_eq!(code, 0, "{command}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_1_certificate_is_presented_to_etcd_and_rejected_by_name_elsewhere() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(cli_path(), dir.path()).unwrap();
    let [ca, key] = ["ca.pem", "ca.key"].map(|name| authority.dir.join(name).display().to_string());
    let [client, trusted] = ["client.pem", "client.crt"].map(|name| dir.path().join(name).display().to_string());
    write_version_1(KeyFormat::EcdsaSec1, client.as_ref());
    let flags = ["--cert-file", &ca, "--key-file", &key, "--trusted-ca-file", &trusted, "--client-cert-auth"];
    let (Some(real), testbed) = tokio::join!(RealEtcd::start_with_tls(&flags), etcd_cluster(1, "")) else { return };
    let (node, url) = (&testbed.cluster.nodes[0], real.tls_url());
    EtcdClient::new(real.addr).put("a", "b").await.unwrap();
    let import = ["import", "--etcd", &url, "--space", "etcd", "--etcd-ca", &ca, "--etcd-cert", &client];
    run(node, &import[..7], 1);
    assert!(run_ok(node, &import).contains("imported 1 key"));

    assert!(run(node, &["get", "a", "--cert", &client], 64).contains("X.509 version 1"));
    let read = |file: &str| std::fs::read(file).unwrap();
    authority.run(&["issue", "node1=127.0.0.1"]).unwrap();
    for settings in [
        &["tls.file"][..],
        &["tls.file", "tls.key_file"],
        &["tls.public_file"],
        &["etcd.cert_file"],
        &["etcd.cert_file", "etcd.key_file"],
    ] {
        let mut files =
            mareedb_tls::Files::from([("tls.file".into(), std::fs::read(authority.file("node1")).unwrap())]);
        files.extend(settings.iter().map(|setting| ((*setting).to_owned(), read(&client))));
        let now_unix_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let error = mareedb_tls::NodeTls::from_files(&files, None, "mareedb", "node1", now_unix_s).err().unwrap();
        assert_eq!((error.setting, error.reason), (settings[0], mareedb_tls::PemError::Version1));
    }
    let certificate = &mareedb_client::read_pem_file(trusted.as_ref()).unwrap().0.authorities[0];
    let rejected = mareedb_tls::rustls::server::ParsedCertificate::try_from(certificate).err().unwrap();
    assert!(mareedb_tls::explain(&rejected).contains("X.509 version 1"), "{rejected}");
}

/// RESTORE-1, RESTORE-2, RESTORE-4
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rehearsal_is_replaced_only_with_permission_and_a_confirmation() {
    let protected = serving_etcd(test_cluster(1, "").protected_by(Protection::Users));
    let (Some(real), mut testbed) = tokio::join!(RealEtcd::start(), protected) else { return };
    let (node, url) = (&testbed.cluster.nodes[0], real.url());
    let (source, target) = (EtcdClient::new(real.addr), EtcdClient::new(node.etcd()));
    let import = ["import", "--etcd", &url, "--space", "etcd", "--replace", "--yes"];
    fill(&source).await;
    let mut as_root = Command::new(cli_path());
    let (code, text) = code_and_text(as_root.arg("--config").arg(&node.config).args(&import[..5]).output().unwrap());
    assert_eq!(code, 0, "{text}");
    let imported = contents(&source).await.0;
    assert_eq!(first_response(&target, imported).await.events, first_response(&source, imported).await.events);

    target.leases().lease_grant(pb::LeaseGrantRequest { id: 99, ttl: 600 }).await.unwrap();
    target.put("b", "rehearsed").await.unwrap();
    let rehearsed = target.put("rehearsal", "").await.unwrap();
    source.put("c", "newer").await.unwrap();
    assert!(run(node, &import[..5], 1).contains("add --replace"));
    assert!(run(node, &import[..6], 64).contains("6 etcd keys, 3 leases"));
    run_ok(node, &[&import[..6], &["--dry-run"][..]].concat());
    run_ok(node, &["user", "add", "nightly", "--no-password", "--power", "backup"]);
    let token = run_ok(node, &["user", "token", "nightly"]);
    let mut as_backup_user = cli_command(node, &import);
    let (code, text) =
        code_and_text(as_backup_user.env("MAREEDB_TOKEN", token.lines().next().unwrap()).output().unwrap());
    assert!(code == 1 && text.contains("PERMISSION_DENIED"), "RESTORE-4: {text}");
    assert_eq!(contents(&target).await.0, rehearsed);

    // An import that is interrupted after its deletion leaves nothing to be seen, even after a crash.
    let mut watch = target.watch(pb::WatchCreateRequest { key: bytes("b"), ..Default::default() }).await.unwrap();
    assert!(watch.next().await.created);
    drop(native_client(node).mirror_etcd(1, true).await.unwrap());
    assert!(watch.responses.message().await.is_err());
    let node = &mut testbed.cluster.nodes[0];
    crate::support::kill_and_await_daemons(node);
    node.start().unwrap();
    poll_until(async || match target.get("b").await {
        Ok(found) => panic!("RESTORE-1: a client has seen {found:?}"),
        Err(status) if status.message().contains("restore is in progress") => Ok(()),
        Err(status) => Err(status.to_string()),
    })
    .await;

    run_ok(node, &import);
    assert!(first_response(&target, rehearsed + 1).await.compact_revision > rehearsed, "RESTORE-2");
    let leases = target.leases().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert!(leases.len() == 2 && leases.iter().any(|lease| lease.id == LEASE), "{leases:?}");
    assert_continues(&target, rehearsed + 4, &contents(&source).await.1).await;
}

/// RESTORE-6
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_imported_lease_ends_only_after_the_etcd_api_is_enabled() {
    let mut testbed = healthy(test_cluster(1, "")).await;
    let node = &testbed.cluster.nodes[0];
    let db = native_client(node);
    let lease = backup_record::Record::EtcdLease(backup_record::Lease { lease: 7, ttl_ms: 2_000, by: String::new() });
    let mut import = db.import_etcd(5, false).await.unwrap();
    import.add(v1::BackupRecord { record: Some(lease), left_ms: 2_000 }).await.unwrap();
    import.finish(5).await.unwrap();

    run_ok(node, &["put", "timer", "", "--ttl", "5s"]);
    poll_until(async || if db.get("timer").await == Ok(None) { Ok(()) } else { Err("the key still exists".into()) })
        .await;
    assert_eq!(db.key_space_contents(Target::EtcdImport).await.unwrap().leases, 1, "RESTORE-6");

    testbed.cluster.nodes.iter_mut().for_each(stop);
    testbed.cluster.enable_etcd().unwrap();
    testbed.cluster.start_all().unwrap();
    await_healthy(&testbed).await;
    let db = native_client(&testbed.cluster.nodes[0]);
    poll_until(async || match db.key_space_contents(Target::EtcdImport).await {
        Ok(contents) if contents.leases == 0 => Ok(()),
        other => Err(format!("the lease has not ended: {other:?}")),
    })
    .await;
}

/// RESTORE-1, RESTORE-2
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_fills_the_partitions_that_the_cluster_has() {
    let (old, new) = tokio::join!(etcd_cluster(1, ""), etcd_cluster(3, ""));
    let (old, new, dir) = (&old.cluster.nodes[0], &new.cluster.nodes[0], tempfile::tempdir().unwrap());
    let (path, saved, db) = (dir.path().join("backup"), native_client(old), native_client(new));
    let (file, etcd) = (path.to_str().unwrap(), EtcdClient::new(new.etcd()));
    run_ok(old, &["partition", "split", "m"]);
    let lease = saved.lease(Duration::from_secs(600)).await.unwrap();
    for key in ["h", "n", "z"] {
        saved.put(key, "saved").lease(&lease).await.unwrap();
    }
    // The cluster will have a boundary between this key and its target.
    saved.put("a", "saved").lease(&lease).on_expiry("i", None).await.unwrap();
    let once = saved.put("y", "saved").idempotency_key("order 17").await.unwrap();
    EtcdClient::new(old.etcd()).put("etcd", "saved").await.unwrap();
    run_ok(old, &["backup", file]);
    let keys = async || {
        let items = db.list_by(v1::RangeRequest::default()).await.unwrap().items;
        Vec::from_iter(items.into_iter().map(|item| (item.key, item.value)))
    };
    let expected = ["a", "h", "n", "y", "z"].map(|key| (bytes(key), bytes("saved")));

    // The cluster first has fewer partitions than the backup, and then others.
    for boundaries in [&[][..], &["g", "t"], &["x"]] {
        let own_lease = db.lease(Duration::from_secs(600)).await.unwrap();
        let mut before = 0;
        for key in ["a", "b", "i", "u", "z"] {
            before = db.put(key, "later").lease(&own_lease).await.unwrap();
        }
        for boundary in boundaries {
            run_ok(new, &["partition", "split", boundary]);
        }
        run_ok(new, &["restore", file, "--replace", "--yes"]);
        assert_eq!(keys().await, expected, "RESTORE-1");
        assert!(db.keep_alive(own_lease.id()).await.is_err());
        let watch = v1::WatchRequest { ranges: vec![prefix("z")], from_revision: before, ..Default::default() };
        assert_eq!(db.watch_by(watch).await.err().unwrap().code(), Some(ErrorCode::RevisionCompacted), "RESTORE-2");
        assert_eq!(db.put("y", "saved").idempotency_key("order 17").await, Ok(once));
        assert!(db.put("y", "new").await.unwrap() > before);
    }
    db.keep_alive(lease.id()).await.unwrap().revoke().await.unwrap();
    assert_eq!(keys().await, [(bytes("i"), bytes("saved")), (bytes("y"), bytes("new"))]);

    etcd.put("etcd", "later").await.unwrap();
    run_ok(new, &["import", "--etcd", &old.etcd().to_string(), "--space", "etcd", "--replace", "--yes"]);
    assert_eq!(etcd.get("etcd").await.unwrap().unwrap().value, "saved");
    assert_eq!(keys().await.len(), 2);
}

/// Checks that etcd clients are told to wait, whatever they ask for.
async fn assert_awaits_data(etcd: &EtcdClient) {
    let is_told_to_wait = |status: &tonic::Status| status.code() == tonic::Code::Unavailable;
    poll_until(async || match etcd.get("a").await {
        Ok(found) => panic!("RESTORE-7: a client has seen {found:?}"),
        Err(status) if is_told_to_wait(&status) && status.message().contains("etcd.await_data") => Ok(()),
        Err(status) => Err(status.to_string()),
    })
    .await;
    let watch = async {
        let request = pb::WatchCreateRequest { key: bytes("a"), ..Default::default() };
        etcd.watch(request).await?.responses.message().await.map(drop)
    };
    let results = [
        etcd.put("a", "early").await.map(drop),
        etcd.leases().lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await.map(drop),
        etcd.leases().lease_leases(pb::LeaseLeasesRequest {}).await.map(drop),
        watch.await,
    ];
    assert!(results.iter().all(|result| result.as_ref().is_err_and(is_told_to_wait)), "RESTORE-7: {results:?}");
}

/// Checks that a snapshot fails with a status that etcdctl does not retry.
async fn assert_snapshot_fails(node: &Node, cause: &str) {
    let status = super::snapshots::download(&EtcdClient::new(node.etcd())).await.map(drop).unwrap_err();
    assert!(status.code() == tonic::Code::FailedPrecondition && status.message().contains(cause), "{status}");
    if RealEtcd::is_available() {
        let (dir, endpoint) = (tempfile::tempdir().unwrap(), node.etcd().to_string());
        let file = dir.path().join("snapshot");
        let save = ["--endpoints", &endpoint, "--command-timeout=30s", "snapshot", "save", file.to_str().unwrap()];
        let text = run_tool("etcdctl", save).unwrap_err();
        assert!(text.lines().last().unwrap().contains(cause) && !file.exists(), "{text}");
    }
}

/// RESTORE-7
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_etcd_client_is_served_before_an_import_has_filled_the_cluster() {
    let testbed = test_cluster(1, "");
    testbed.cluster.enable_etcd().unwrap();
    testbed.cluster.nodes[0].add_setting("etcd", "await_data = true").unwrap();
    let (old, mut testbed) = tokio::join!(etcd_cluster(1, ""), healthy(testbed));
    let (old, node) = (&old.cluster.nodes[0], &testbed.cluster.nodes[0]);
    let (source, target, db) = (EtcdClient::new(old.etcd()), EtcdClient::new(node.etcd()), native_client(node));
    assert_awaits_data(&target).await;
    assert_snapshot_fails(node, "etcd.await_data").await;
    assert!(run_ok(node, &["cluster", "status"]).contains("etcd.await_data"));
    assert!(crate::support::run(node, &["backup", "-"], 1).contains("waiting for its data (etcd.await_data)"));
    db.put("native", "is served").await.unwrap();

    drop(db.import_etcd(5, false).await.unwrap());
    assert_snapshot_fails(node, "a restore is in progress").await;
    // The source has no such setting, so the rejection comes from its replica.
    drop(native_client(old).import_etcd(5, false).await.unwrap());
    assert_snapshot_fails(old, "a restore is in progress").await;
    run_ok(old, &["restore", "--abandon"]);
    run_ok(node, &["restore", "--abandon"]);
    assert_awaits_data(&target).await;

    source.put("a", "imported").await.unwrap();
    run_ok(node, &["import", "--etcd", &old.etcd().to_string(), "--space", "etcd"]);
    assert_eq!(target.get("a").await.unwrap().unwrap().value, "imported");

    // The setting does not close a key space that its clients have emptied.
    target.kv().delete_range(pb::DeleteRangeRequest { key: bytes("a"), ..Default::default() }).await.unwrap();
    testbed.cluster.nodes.iter_mut().for_each(stop);
    testbed.cluster.start_all().unwrap();
    await_etcd(&testbed).await;
    assert_eq!(EtcdClient::new(testbed.cluster.nodes[0].etcd()).get("a").await.unwrap(), None);
}
