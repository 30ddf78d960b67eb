//! Tests backup and restore.

use super::{ChildProcess, Protection, cli, cluster, cluster_with, run_ok};
use crate::support::{TIMEOUT, await_json, cli_path};
use futures::FutureExt;
use mareedb_client::{Client, ErrorCode, backup, prefix, v1};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls;
use nix::sys::signal::Signal;
use std::cell::Cell;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Writes enough data to fill several backup pages.
async fn fill(db: &Client) {
    for part in 0..8 {
        (0..100).fold(db.txn(), |txn, number| txn.put(format!("k/{part}/{number}"), vec![part; 5_000])).await.unwrap();
    }
    db.put("k/0/0", "again").await.unwrap();
}

/// Lists all items at `revision`. Expiry times are reduced to 0 or 1, because a TTL counts from the restore.
async fn items(db: &Client, revision: u64) -> Vec<v1::Item> {
    let items = db.list_by(v1::RangeRequest { revision, ..v1::RangeRequest::default() }).await.unwrap().items;
    items.into_iter().map(|item| v1::Item { expires_unix_ms: item.expires_unix_ms.min(1), ..item }).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_are_backed_up_under_load_and_restored_into_five() {
    let dir = tempfile::tempdir().unwrap();
    let (path, key_file) = (dir.path().join("backup"), dir.path().join("key"));
    std::fs::write(&key_file, "\u{feff}a long passphrase\r\n").unwrap();
    let secret = Some(&b"a long passphrase"[..]);
    let (mut old, db) = cluster(3, "").await;
    fill(&db).await;
    let lease = db.lease(Duration::from_secs(600)).await.unwrap();
    db.put("leased", "").lease(&lease).on_expiry("back", None).await.unwrap();
    db.put("timed", "").ttl(Duration::from_secs(600)).await.unwrap();
    let once = db.put("once", "").idempotency_key("order 17").await.unwrap();
    let cluster_id = db.watch(prefix("")).await.unwrap().cluster_id().to_owned();
    // A backup avoids the leader of the keys, which need not be the leader of the meta group.
    let status = await_json(&old.cluster.nodes[0], "/v1/cluster", |it| it["groups"][1]["leader"].is_string()).await;
    let leader = status["groups"][1]["leader"].as_str().unwrap();
    // Interrupt the backup and kill its source node. The backup must then resume from another node.
    let (halfway, source) = (Notify::new(), Cell::new(String::new()));
    let load = async {
        for number in 0..u32::MAX {
            db.txn().put("a", number.to_be_bytes()).put("z", number.to_be_bytes()).await.unwrap();
        }
    };
    let progress = |moment: &v1::BackupMoment, counts: backup::Counts| {
        source.set(moment.node.clone());
        if counts.keys > 300 {
            halfway.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = halfway.notified() => {}
        () = load => {}
        _ = db.backup(&path, secret, progress) => panic!("the backup finished before it could be interrupted"),
    }
    let source = source.take();
    assert!(source != leader && !path.exists());
    old.cluster.nodes.iter_mut().find(|node| node.name == source).unwrap().kill9().unwrap();
    let last = db.delete_range(prefix("k/7/")).then(async |_| db.put("after", "").await).await.unwrap();
    let summary = db.backup(&path, secret, |_, _| {}).await.unwrap();
    assert!(summary.resumed_at > 0, "{summary:?}");
    let expected = items(&db, summary.moment.revision).await;
    drop(old);

    let (new, db) = cluster(5, "").await;
    let (node, file, key_file) = (&new.cluster.nodes[0], path.to_str().unwrap(), key_file.to_str().unwrap());
    let halfway = Notify::new();
    tokio::select! {
        biased;
        () = halfway.notified() => {}
        _ = db.restore(&path, secret, mareedb_client::backup::Users::Restore, |_, _| halfway.notify_one()) => panic!("the restore finished before it could be interrupted"),
    }
    let (_, text) = cli(node, &["get", "a"]);
    assert!(text.contains("a restore is in progress") && text.contains("--space native --replace"), "{text}");
    let deadline = Instant::now() + TIMEOUT;
    while !cli(node, &["cluster", "status"]).1.contains("RESTORING") {
        assert!(Instant::now() < deadline);
    }
    assert!(cli(node, &["cluster", "status"]).1.contains("import FILE --space native --replace"));
    assert!(run_ok(node, &["restore", file, "--key-file", key_file]).contains("from an earlier run"));
    assert_eq!(items(&db, 0).await, expected);
    let (code, text) = cli(node, &["restore", file, "--key-file", key_file]);
    assert!(code == 1 && text.contains("already been restored into this cluster; nothing was written"), "{text}");
    // A leased key is printed with an expiry time, so that it still expires if it is imported.
    let lines = run_ok(node, &["backup", "cat", file, "--key-file", key_file]);
    let leased = lines.lines().find(|line| line.contains("\"leased\""));
    assert!(leased.unwrap().contains("expires_unix_ms"));
    assert_eq!(db.put("once", "").idempotency_key("order 17").await, Ok(once));
    assert!(db.put("new", "").await.unwrap() > last, "WATCH-5");
    db.keep_alive(lease.id()).await.unwrap().revoke().await.unwrap();
    assert!(db.get("back").await.unwrap().is_some());
    for (from_revision, cluster_id) in
        [(last, String::new()), (summary.moment.revision, String::new()), (last, cluster_id)]
    {
        let request =
            v1::WatchRequest { ranges: vec![prefix("")], from_revision, cluster_id, ..v1::WatchRequest::default() };
        assert_eq!(db.watch_by(request).await.err().unwrap().code(), Some(ErrorCode::RevisionCompacted), "WATCH-5");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_backup_is_rejected_with_a_reason_and_changes_nothing() {
    let (dir, (testbed, db)) = (tempfile::tempdir().unwrap(), cluster(1, "").await);
    let (node, folder) = (&testbed.cluster.nodes[0], dir.path().to_str().unwrap());
    fill(&db).await;
    for _ in 0..3 {
        run_ok(node, &["backup", folder, "--keep", "2"]);
    }
    let files = || Vec::from_iter(std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()));
    let (retained, bad) = (files(), format!("{folder}/bad"));
    assert_eq!(retained.len(), 2);
    // Simulate a disk that fills up during the backup.
    let limited = Command::new("sh")
        .args(["-c", "trap '' XFSZ; ulimit -f 3000; exec \"$@\"", "sh"])
        .arg(cli_path())
        .args(["--endpoint", &node.grpc(), "backup", &bad])
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&limited.stderr).contains("no backup was created"), "{limited:?}");
    assert_eq!(files(), retained);
    let intact = std::fs::read(&retained[0]).unwrap();
    let with_byte = |offset: usize, byte| [&intact[..offset], &[byte], &intact[offset + 1..]].concat();
    let (empty, empty_db) = cluster(1, "").await;
    for (file, cause) in [
        (intact[..intact.len() / 2].to_vec(), "is truncated"),
        (with_byte(2_000_000, 0xff), "damaged or edited at byte"),
        (with_byte(8, 4), "format 4"),
        (b"SQLite format 3\0".to_vec(), "not a Maree-DB backup"),
        (intact.clone(), "the cluster is not empty"),
    ] {
        std::fs::write(&bad, &file).unwrap();
        let target = if file == intact { node } else { &empty.cluster.nodes[0] };
        let (code, text) = cli(target, &["restore", &bad]);
        assert!(code == 1 && text.contains(cause), "{text}");
        assert_eq!(empty_db.count(prefix("")).await, Ok(0));
        assert_eq!(cli(node, &["backup", "verify", &bad]).0, i32::from(file != intact));
    }
    assert_eq!(db.count(prefix("")).await, Ok(800));
    std::fs::write(&bad, "notes").unwrap();
    assert_eq!(cli(node, &["backup", &bad]).0, 64);
    let first = retained[0].to_str().unwrap();
    assert_eq!(run_ok(node, &["backup", "cat", first, "--prefix", "k/1/"]).lines().count(), 100);

    // Use a second cluster whose quota is too small for the backup.
    let (mut small, db) = cluster(1, "[storage]\nquota_bytes = 2000000\n").await;
    let node = &small.cluster.nodes[0];
    run_ok(node, &["backup", folder, "--keep", "1"]);
    assert!(retained.iter().all(|file| file.exists()));
    let rejected = cli(node, &["restore", first]).1;
    let quota = rejected.split_once("storage.quota_bytes = ").expect(&rejected).1.split(' ').next().unwrap();
    assert_eq!(db.count(prefix("")).await, Ok(0), "the restore should not have started");
    for command in ["backup", "export"] {
        assert_eq!(cli(node, &[command, first]).0, 64);
    }
    assert_eq!(std::fs::read(first).unwrap(), intact);
    // The client library leaves the quota check to its caller.
    assert!(db.restore(&retained[0], None, backup::Users::Restore, |_, _| {}).await.is_err());
    let other = db.restore(&retained[1], None, backup::Users::Restore, |_, _| {}).await;
    assert!(other.unwrap_err().to_string().contains("another backup"));
    let output = run_ok(node, &["restore", "--abandon"]);
    let keys = db.count(prefix("")).await.unwrap();
    assert!(output.contains(&format!("only {keys} keys")), "{output}");
    // With exactly the quota that the error suggested, a new restore replaces the abandoned one.
    let node = &mut small.cluster.nodes[0];
    crate::support::stop(node);
    let config = std::fs::read_to_string(&node.config).unwrap();
    std::fs::write(&node.config, config.replace("2000000", quota)).unwrap();
    let small = crate::support::healthy(small).await;
    let node = &small.cluster.nodes[0];
    run_ok(node, &["restore", retained[1].to_str().unwrap()]);
    assert_eq!(db.count(prefix("")).await, Ok(800));
    let other = backup::kept_name(&retained[0]).unwrap();
    assert!(run_ok(node, &["backup", first]).contains("was kept as"));
    assert_eq!(std::fs::read(other).unwrap(), intact);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_works_through_pipes_and_restore_reports_what_it_skips() {
    let ((old, db), (new, new_db)) =
        (cluster_with(Protection::Users, 1, "").await, cluster_with(Protection::Users, 1, "").await);
    let (strict, _) = cluster(1, "[limits]\nvalue_bytes_max = 10000\n").await;
    let [old, new, strict] = [&old, &new, &strict].map(|testbed| &testbed.cluster.nodes[0]);
    db.put("large", vec![7; 20_000]).await.unwrap();
    run_ok(old, &["user", "add", "anna", "--no-password", "--read", "a/"]);
    let command = |node: &Node, line: &str| {
        let mut command = Command::new(cli_path());
        command.envs(tls::variables(node)).args(["--endpoint", &node.grpc()]).args(line.split(' '));
        command
    };
    let pipe = |from: &str, node: &Node, to: &str| {
        let mut writer = command(old, from).stdout(Stdio::piped()).spawn().unwrap();
        let read = command(node, to).stdin(writer.stdout.take().unwrap()).output().unwrap();
        assert!(writer.wait().unwrap().success());
        (read.status.success(), String::from_utf8_lossy(&read.stderr).into_owned())
    };
    let (succeeded, output) = pipe("backup -", strict, "restore --without-users -");
    assert!(
        !succeeded && output.contains("limits.value_bytes_max = 20000,") && output.contains("Nothing was restored"),
        "{output}"
    );
    run_ok(strict, &["scan"]);
    let (succeeded, output) = pipe("backup /dev/stdout", new, "restore /dev/stdin");
    assert!(succeeded && output.contains("the users in the backup were not restored"), "{output}");
    db.put("later", "v").await.unwrap();
    assert!(pipe("export /dev/stdout", new, "import /dev/stdin").0);
    assert_eq!(new_db.count(prefix("")).await, Ok(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_backups_do_not_delete_each_other() {
    let testbed = crate::support::test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("server", "hang_limit_ms = 60000").unwrap();
    let testbed = crate::support::healthy(testbed).await;
    let (dir, db) = (tempfile::tempdir().unwrap(), super::client_at(&testbed, 0));
    let (node, command) = (&testbed.cluster.nodes[0], ["backup", dir.path().to_str().unwrap(), "--keep", "1"]);
    db.put("k", "v").await.unwrap();
    let files = || Vec::from_iter(std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()));
    run_ok(node, &command);
    let previous = files();
    // Neither backup can complete before both have created their partial files.
    node.suspend_daemon("storaged").unwrap();
    let deadline = Instant::now() + TIMEOUT;
    let backups = [2, 3].map(|expected_files| {
        let backup = ChildProcess::start(Command::new(cli_path()).args(command), &testbed);
        while files().len() < expected_files {
            assert!(Instant::now() < deadline, "{:?}", files());
        }
        backup
    });
    node.signal_daemon("storaged", Signal::SIGCONT).unwrap();
    for mut backup in backups {
        assert_eq!(backup.wait().1, Some(0));
    }
    assert!(files().len() == 2 && !previous[0].exists(), "{:?}", files());
    let older = std::fs::read(&files()[0]).unwrap();
    db.put("later", "v").await.unwrap();
    run_ok(node, &command);
    let newest = files();
    assert_eq!(newest.len(), 1);
    // Simulate an earlier backup that was killed just before it renamed its file.
    std::fs::write(backup::part_of(&previous[0]), older).unwrap();
    assert!(run_ok(node, &command).contains("resumed after"));
    assert!(newest[0].exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_with_steps_in_flight_survives_the_loss_of_its_gateway() {
    let ((_old, source), (new, db)) = tokio::join!(cluster(1, ""), cluster(3, ""));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    for part in 0..24 {
        let puts = (0..10).fold(source.txn(), |txn, number| txn.put(format!("{part}/{number}"), vec![part; 50_000]));
        puts.await.unwrap();
    }
    source.backup(&path, None, |_, _| {}).await.unwrap();
    let mut is_killed = false;
    let kill_midway = |_: &v1::BackupMoment, counts: backup::Counts| {
        if counts.keys > 120 && !std::mem::replace(&mut is_killed, true) {
            let node = new.cluster.nodes.iter().find(|node| node.grpc() == db.connection().endpoint()).unwrap();
            node.signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
        }
    };
    db.restore(&path, None, backup::Users::Restore, kill_midway).await.unwrap();
    assert!(is_killed);
    assert!(items(&db, 0).await == items(&source, 0).await, "the keys differ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_later_line_of_an_import_wins_although_batches_overlap() {
    let (dir, (testbed, db)) = (tempfile::tempdir().unwrap(), cluster(1, "").await);
    let line = |key: String, value: &str| format!("{{\"key\": \"{key}\", \"value\": \"{value}\"}}\n");
    // The first batch takes much longer to send than the second, which has the same key.
    let large = (0..127).map(|number| line(format!("large/{number}"), &"v".repeat(4_000)));
    let repeated = ["earlier", "later"].map(|value| line("repeated".into(), value));
    let path = dir.path().join("input.jsonl");
    std::fs::write(&path, String::from_iter(large.chain(repeated))).unwrap();
    assert!(run_ok(&testbed.cluster.nodes[0], &["import", path.to_str().unwrap()]).contains("imported 129 keys"));
    assert_eq!(db.get("repeated").await.unwrap().unwrap().value, "later");
}
