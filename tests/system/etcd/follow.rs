//! Tests `import --follow` against a real etcd.

use super::backup::{LEASE, contents, fill, native_client};
use super::import::{cli_command, etcdctl, first_response, require_password};
use super::{EtcdClient, await_etcd, bytes, etcd_cluster, pb, serving_etcd};
use crate::support::real_etcd::RealEtcd;
use crate::support::{TIMEOUT, kill_and_await_daemons, poll_until, test_cluster};
use mareedb_client::backup::MirrorState;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::process::{spawn_child, suspend};
use mareedb_testbed::tls::Protection;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::sync::mpsc;

fn send(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.cast_signed()), signal).unwrap();
}

/// Suspends a process, and waits for each of its threads. One that has not stopped yet can still read from a pipe.
fn suspend_all_threads(pid: u32) {
    suspend(pid).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let status = task.unwrap().path().join("status");
        while std::fs::read_to_string(&status).is_ok_and(|status| !status.contains("State:\tT")) {
            assert!(Instant::now() < deadline, "a thread of process {pid} has not stopped");
            std::thread::yield_now();
        }
    }
}

/// Opens the standard input (0) or output (1) of the process that keeps the fence, which are pipes.
fn pipe(keeper: u32, number: u8, writes: bool) -> File {
    File::options().read(!writes).write(writes).open(format!("/proc/{keeper}/fd/{number}")).unwrap()
}

fn await_readable(pipe: &File) {
    let mut readable = [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)];
    assert_eq!(poll(&mut readable, PollTimeout::try_from(TIMEOUT).unwrap()), Ok(1));
}

/// A running `import --follow`, which is killed when this is dropped.
struct Import {
    child: Child,
    reports: mpsc::UnboundedReceiver<Value>,
}

impl Import {
    async fn start(node: &Node, options: &[&str]) -> Import {
        let mut import = Import::spawn(node, options);
        import.await_report(|report| report["state"] == "following").await;
        import
    }

    fn spawn(node: &Node, options: &[&str]) -> Import {
        let mut command = cli_command(node, &["import", "--space", "etcd", "--follow", "-o", "json"]);
        command.args(options).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = spawn_child(command).unwrap();
        let (lines, (sender, reports)) =
            (BufReader::new(child.stdout.take().unwrap()).lines(), mpsc::unbounded_channel());
        std::thread::spawn(move || {
            lines.map_while(Result::ok).try_for_each(|line| sender.send(serde_json::from_str(&line).unwrap()))
        });
        Import { child, reports }
    }

    async fn await_report(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let search = async {
            loop {
                let report = self.reports.recv().await.expect("the import should still run");
                eprintln!("{report}");
                if is_wanted(&report) {
                    return report;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, search).await.expect("the import should report this")
    }

    async fn await_reason(&mut self, text: &str) {
        self.await_report(|report| report["reason"].as_str().is_some_and(|reason| reason.contains(text))).await;
    }

    async fn exit_code(&mut self) -> Option<i32> {
        poll_until(async || self.child.try_wait().unwrap().ok_or_else(|| "the import still runs".to_owned()))
            .await
            .code()
    }

    /// Requests the cut-over, and suspends the import while its keeper raises the fence. Returns the keeper's pid.
    async fn suspend_behind_fence(&self, real: &RealEtcd) -> u32 {
        let pid = self.child.id();
        let keeper =
            std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap().trim().parse().unwrap();
        suspend_all_threads(keeper);
        send(pid, Signal::SIGUSR1);
        await_readable(&pipe(keeper, 0, false));
        suspend_all_threads(pid);
        send(keeper, Signal::SIGCONT);
        await_fence(real, true).await;
        keeper
    }

    /// Requests the cut-over, and suspends the keeper before it reads that the last step is next. Returns its pid.
    async fn hold_before_last_step(&self, real: &RealEtcd) -> u32 {
        let keeper = self.suspend_behind_fence(real).await;
        await_readable(&pipe(keeper, 1, false));
        suspend_all_threads(keeper);
        send(self.child.id(), Signal::SIGCONT);
        await_readable(&pipe(keeper, 0, false));
        keeper
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn is_fenced(real: &RealEtcd) -> bool {
    let (is_written, text) = etcdctl(real, &["put", "probe", ""]);
    assert!(is_written || text.contains("corrupt cluster"), "{text}");
    !is_written
}

async fn await_fence(real: &RealEtcd, expected: bool) {
    poll_until(async || if is_fenced(real) == expected { Ok(()) } else { Err(format!("fenced: {}", !expected)) }).await;
}

/// Puts and deletes keys and leases until it is told to stop or etcd fails.
async fn write(etcd: EtcdClient, is_stopped: Arc<AtomicBool>) -> Result<(), tonic::Status> {
    for round in (0..).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
        let lease = etcd.leases().lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await?.into_inner().id;
        for prefix in ["0", "bb", "z"] {
            let key = bytes(&format!("{prefix}/{}", round % 7));
            etcd.kv()
                .put(pb::PutRequest { key, value: bytes(&round.to_string()), lease, ..Default::default() })
                .await?;
        }
        if round % 3 == 0 {
            etcd.leases().lease_revoke(pb::LeaseRevokeRequest { id: lease }).await?;
        }
        etcd.kv()
            .delete_range(pb::DeleteRangeRequest { key: bytes("z/2"), range_end: bytes("z/5"), prev_kv: false })
            .await?;
        // This limits the load, and waits for nothing.
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn lease_ttls(etcd: &EtcdClient) -> Vec<(i64, i64)> {
    let mut ttls = Vec::new();
    for pb::LeaseStatus { id } in
        etcd.leases().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases
    {
        let lease = etcd.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }).await.unwrap();
        ttls.push((id, lease.into_inner().granted_ttl));
    }
    ttls.sort_unstable();
    ttls
}

/// Checks that both sides have the same revision, keys and leases, and the same events in that revision.
async fn assert_equal(source: &EtcdClient, target: &EtcdClient) {
    let (expected, found) = (contents(source).await, contents(target).await);
    assert_eq!(found.0, expected.0);
    assert!(found.1 == expected.1, "the keys differ");
    assert_eq!(lease_ttls(target).await, lease_ttls(source).await);
    assert_eq!(first_response(target, found.0).await.events, first_response(source, found.0).await.events);
}

/// RESTORE-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_follows_etcd_through_a_restart_and_a_compaction_until_its_writers_stop() {
    let (Some(mut real), testbed) = tokio::join!(RealEtcd::start(), etcd_cluster(1, "")) else { return };
    let (node, is_stopped) = (&testbed.cluster.nodes[0], Arc::new(AtomicBool::new(false)));
    let (source, target) = (EtcdClient::new(real.addr), EtcdClient::new(node.etcd()));
    fill(&source).await;
    let writer = tokio::spawn(write(source.clone(), is_stopped.clone()));
    let mut import = Import::start(node, &["--etcd", &real.url()]).await;
    assert!(target.get("a").await.is_err());
    send(import.child.id(), Signal::SIGUSR1);
    import.await_reason("a client still writes").await;

    real.kill();
    writer.await.unwrap().unwrap_err();
    import.await_report(|report| report["state"] == "disconnected").await;
    real.restart().await;
    let source = EtcdClient::new(real.addr);
    // etcd sends these deletions in fragments.
    let large = pb::DeleteRangeRequest { key: bytes("b"), range_end: bytes("f"), prev_kv: false };
    let deleted = source.kv().delete_range(large).await.unwrap().into_inner().header.unwrap().revision;
    let is_up_to = |revision: i64| move |report: &Value| report["revision"] == revision.to_string().as_str();
    let resumed = |report: &Value| {
        assert_ne!(report["state"], "copying", "the copy should continue where it was");
        is_up_to(deleted)(report) && report["lag_revisions"] == 0
    };
    import.await_report(resumed).await;

    suspend(import.child.id()).unwrap();
    real.kill();
    real.restart().await;
    let source = EtcdClient::new(real.addr);
    source.leases().lease_revoke(pb::LeaseRevokeRequest { id: LEASE }).await.unwrap();
    let revision = source.put("after", "the compaction").await.unwrap();
    source.kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    let writer = tokio::spawn(write(source.clone(), is_stopped.clone()));
    send(import.child.id(), Signal::SIGCONT);
    import.await_reason("the copy starts again").await;
    import.await_report(|report| report["state"] == "following").await;

    is_stopped.store(true, Ordering::Relaxed);
    writer.await.unwrap().unwrap();
    source.put("last", "").await.unwrap();
    writeln!(import.child.stdin.as_ref().unwrap(), "cutover").unwrap();
    import.await_report(|report| report["state"] == "complete").await;
    assert_eq!(import.exit_code().await, Some(0));
    assert_equal(&source, &target).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_cut_over_under_load_loses_no_write() {
    let (Some(real), testbed) = tokio::join!(RealEtcd::start(), etcd_cluster(1, "")) else { return };
    let node = &testbed.cluster.nodes[0];
    let (source, target) = (EtcdClient::new(real.addr), EtcdClient::new(node.etcd()));
    // The copy has several pages, between which the writer changes keys on both sides of the scan.
    for chunk in 0..40 {
        let put = |number| pb::PutRequest { key: bytes(&format!("c/{chunk}/{number}")), ..Default::default() };
        let success =
            (0..128).map(|number| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(number))) });
        source.kv().txn(pb::TxnRequest { success: success.collect(), ..Default::default() }).await.unwrap();
    }
    let writer = tokio::spawn(write(source.clone(), Arc::default()));
    let mut import = Import::start(node, &["--etcd", &real.url(), "--fence", "--max-pause", "60s"]).await;
    send(import.child.id(), Signal::SIGUSR1);
    assert_eq!(import.await_report(|report| report["state"] == "complete").await["fenced"], true);
    assert_eq!(import.exit_code().await, Some(0));
    assert!(writer.await.unwrap().unwrap_err().message().contains("corrupt cluster"));
    assert_equal(&source, &target).await;
}

/// RESTORE-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_cut_over_lifts_its_fence_and_can_be_repeated() {
    let protected = serving_etcd(test_cluster(1, "").protected_by(Protection::Users));
    let (Some(real), mut testbed) = tokio::join!(RealEtcd::start_with_tls(&["--auto-tls"]), protected) else { return };
    require_password(&real);
    let (url, certificate) = (real.tls_url(), real.file("default.etcd/fixtures/client/cert.pem"));
    let source = ["--etcd", &url, "--etcd-ca", certificate.to_str().unwrap(), "--etcd-user", "root", "--fence"];
    let options = [&source[..], &["--max-pause", "60s"][..]].concat();
    let node = &mut testbed.cluster.nodes[0];

    for (signal, code) in [(Signal::SIGINT, Some(130)), (Signal::SIGKILL, None)] {
        let mut import = Import::start(node, &options).await;
        import.suspend_behind_fence(&real).await;
        // The import cannot complete before it sees the signal.
        let gateway = node.suspend_daemon("gatewayd").unwrap();
        send(import.child.id(), signal);
        send(import.child.id(), Signal::SIGCONT);
        assert_eq!(import.exit_code().await, code);
        send(gateway, Signal::SIGCONT);
        poll_until(async || if is_fenced(&real) { Err("RESTORE-5: etcd is still fenced".into()) } else { Ok(()) })
            .await;
    }

    // If the whole machine of the import fails, the next import lifts the fence.
    let import = Import::start(node, &options).await;
    send(import.suspend_behind_fence(&real).await, Signal::SIGKILL);
    drop(import);
    assert!(is_fenced(&real));
    let mut import = Import::start(node, &[&source[..], &["--max-pause", "1ms", "--timeout", "8s"][..]].concat()).await;
    assert!(!is_fenced(&real));

    // Without the node, the import first exceeds its pause and then fails.
    import.suspend_behind_fence(&real).await;
    kill_and_await_daemons(node);
    send(import.child.id(), Signal::SIGCONT);
    await_fence(&real, false).await;
    assert_ne!(import.exit_code().await, Some(0));
    node.start().unwrap();

    poll_until(async || node.get_json("/v1/cluster").await).await;
    let mut import = Import::start(node, &options).await;
    assert!(etcdctl(&real, &["put", "last", "write"]).0);
    send(import.child.id(), Signal::SIGUSR1);
    assert_eq!(import.exit_code().await, Some(0));
    assert!(is_fenced(&real));
    await_etcd(&testbed).await;
    let last = EtcdClient::new(testbed.cluster.nodes[0].etcd()).get("last").await.unwrap();
    assert_eq!(last.unwrap().value, "write");
}

/// Resumes the keeper of an import that has been killed, and waits until it has exited.
async fn let_take_over(keeper: u32) {
    // The kernel may have resumed it already, because its process group has been orphaned.
    let _ = kill(Pid::from_raw(keeper.cast_signed()), Signal::SIGCONT);
    let is_running = || std::fs::read_link(format!("/proc/{keeper}/fd/0")).is_ok();
    poll_until(async || if is_running() { Err("the keeper still runs".to_owned()) } else { Ok(()) }).await;
}

/// RESTORE-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_most_one_side_accepts_writes_after_a_failure_in_the_last_step() {
    let protected = serving_etcd(test_cluster(1, "").protected_by(Protection::Users));
    let (Some(real), mut testbed) = tokio::join!(RealEtcd::start(), protected) else { return };
    let (url, node) = (real.url(), &mut testbed.cluster.nodes[0]);
    require_password(&real);
    let command = ["--etcd", &url, "--etcd-user", "root", "--fence", "--replace", "--yes"];
    let options = [&command[..], &["--max-pause", "60s"][..]].concat();
    let put = async |node: &Node| EtcdClient::new(node.etcd()).put("client", "has moved").await;

    // The import is killed just before its last step, so the keeper undoes the cut-over.
    let import = Import::start(node, &options).await;
    let keeper = import.hold_before_last_step(&real).await;
    drop(import);
    let_take_over(keeper).await;
    assert!(!is_fenced(&real) && put(node).await.is_err());

    // The cluster fails in the last step, so the fence stays until the command is repeated.
    let mut import = Import::start(node, &[&options[..], &["--timeout", "4s"][..]].concat()).await;
    let keeper = import.hold_before_last_step(&real).await;
    kill_and_await_daemons(node);
    send(keeper, Signal::SIGCONT);
    assert_eq!(import.await_report(|report| report["state"] == "failed").await["serving"], "unknown");
    assert_ne!(import.exit_code().await, Some(0));
    assert!(is_fenced(&real), "RESTORE-5: the cluster may have executed the last step");
    node.start().unwrap();
    poll_until(async || node.get_json("/v1/cluster").await).await;
    let mut import = Import::start(node, &[&command[..], &["--max-pause", "8s"][..]].concat()).await;
    assert!(!is_fenced(&real) && put(node).await.is_err());

    // The last step exceeds the pause, so the import undoes it and keeps following.
    let keeper = import.hold_before_last_step(&real).await;
    kill_and_await_daemons(node);
    send(keeper, Signal::SIGCONT);
    import.await_reason("it took too long").await;
    assert!(is_fenced(&real));
    node.start().unwrap();
    import.await_reason("the last step was undone").await;
    assert!(!is_fenced(&real) && put(node).await.is_err());

    // The import is killed after its last step. The test responds in place of the keeper, and takes away the command
    // to keep the fence.
    let keeper = import.hold_before_last_step(&real).await;
    let mut commands = [0; "commit\nkeep\n".len()];
    pipe(keeper, 1, true).write_all(b"done\n").unwrap();
    pipe(keeper, 0, false).read_exact(&mut commands).unwrap();
    pipe(keeper, 0, true).write_all(commands.strip_suffix(b"keep\n").unwrap()).unwrap();
    drop(import);
    let_take_over(keeper).await;
    let written = put(node).await.unwrap();
    assert!(is_fenced(&real), "RESTORE-5: both sides accept writes");

    // Repeating the command reports that, and replaces nothing.
    let mut import = Import::spawn(node, &options);
    assert_eq!(import.await_report(|report| report["state"] == "complete").await["serving"], "maree-db");
    assert_eq!(import.exit_code().await, Some(0));
    assert!(is_fenced(&real));
    assert_eq!(EtcdClient::new(node.etcd()).get("client").await.unwrap().unwrap().mod_revision, written);
}

/// RESTORE-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_cannot_complete_after_another_run_has_lifted_its_fence() {
    let (Some(real), testbed) = tokio::join!(RealEtcd::start(), etcd_cluster(1, "")) else { return };
    let (url, node) = (real.url(), &testbed.cluster.nodes[0]);
    // The import updates this lease behind the fence.
    assert!(etcdctl(&real, &["lease", "grant", "600"]).0);
    let mut first = Import::start(node, &["--etcd", &url, "--fence", "--max-pause", "60s"]).await;
    first.suspend_behind_fence(&real).await;

    // This run ends for lack of a confirmation, after it has lifted the fence and before it starts its own copy.
    let mut second = Import::spawn(node, &["--etcd", &url, "--fence", "--replace"]);
    assert_ne!(second.exit_code().await, Some(0));
    send(first.child.id(), Signal::SIGCONT);
    assert_ne!(first.exit_code().await, Some(0), "RESTORE-5: both sides accept writes");
    assert!(!is_fenced(&real) && EtcdClient::new(node.etcd()).put("client", "has moved").await.is_err());
}

/// RESTORE-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_last_step_that_arrives_after_it_was_undone_has_no_effect() {
    let testbed = etcd_cluster(1, "").await;
    let (db, etcd) = (native_client(&testbed.cluster.nodes[0]), EtcdClient::new(testbed.cluster.nodes[0].etcd()));
    assert_eq!(db.stop_etcd_mirror(1).await, Ok(MirrorState::Missing));
    let mut mirror = db.mirror_etcd(1, false).await.unwrap();
    assert_eq!(db.stop_etcd_mirror(2).await, Ok(MirrorState::Missing));
    assert_eq!(db.stop_etcd_mirror(1).await, Ok(MirrorState::Unfinished));
    assert!(mirror.finish(5, None).await.is_err() && etcd.put("a", "").await.is_err(), "RESTORE-5");
    mirror.resume().await.unwrap();
    assert_eq!(mirror.finish(5, None).await, Ok(5));
    assert_eq!(db.stop_etcd_mirror(1).await, Ok(MirrorState::Complete(5)));
    assert_eq!(db.stop_etcd_mirror(2).await, Ok(MirrorState::Missing));
}
