//! Tests locks and elections.

use super::watch::next;
use super::{ChildProcess, Protection, cli, client_at, cluster, cluster_with, rest, run_ok};
use crate::support::{TIMEOUT, cli_path, run};
use http::Method;
use mareedb_client::{Client, Lock};
use mareedb_history::{Report, check::locks};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_passes_to_the_next_waiter_and_fences_the_previous_holder() {
    let (mut testbed, db) = cluster_with(Protection::Users, 3, "").await;
    let (ttl, other) = (Duration::from_secs(2), client_at(&testbed, 1));
    let lease = db.lease(ttl).await.unwrap();
    let old = db.campaign("leader", "first", &lease, None).await.unwrap();
    let rejected =
        rest(&testbed.cluster.nodes[0], Method::POST, "/v1/locks/leader", r#"{"ttl_ms": 5000, "wait_ms": 50}"#).await;
    assert_eq!(rejected.status, 412, "{rejected:?}");
    // LEASE-5: a program that restarts within its TTL waits like any other candidate.
    let again = other.lease(TIMEOUT).await.unwrap();
    let (new, holder) = tokio::join!(other.campaign("leader", "second", &again, None), async {
        while db.holders("leader").await.unwrap().items.len() < 2 {}
        // Kill the node on which the second candidate is waiting.
        testbed.cluster.nodes[1].kill9().unwrap();
        drop(lease);
        db.next_holder("leader", old.token()).await
    });
    let new = new.unwrap();
    assert!(new.token() > old.token());
    assert_eq!(holder.unwrap().unwrap().value, "second");
    assert!(!db.txn().when(old.is_held()).put("k", "old").await.unwrap().succeeded);
    assert!(db.txn().when(new.is_held()).put("k", "new").await.unwrap().succeeded);
    assert_eq!((old.release().await, new.release().await), (Ok(false), Ok(true)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_runs_only_while_its_lock_is_held() {
    let (testbed, _) = cluster(1, "").await;
    let node = &testbed.cluster.nodes[0];
    assert_eq!(cli(node, &["lock", "job", "--", "sh", "-c", "exit 7"]).0, 7);
    // The command's stdout stays open for as long as the shell's child is running.
    let script = "echo $MAREEDB_LOCK_KEY; sleep 600; echo too late";
    let mut holder =
        ChildProcess::start(Command::new(cli_path()).args(["lock", "job", "--", "sh", "-c", script]), &testbed);
    let key = holder.next_line();
    let (code, text) = cli(node, &["lock", "job", "--wait", "0", "--", "true"]);
    assert!(code == 1 && text.contains(&key), "{text}");
    run_ok(node, &["del", &key]);
    assert_eq!(holder.wait(), (Vec::new(), Some(14)));
    // A signal terminates only the shell. The lock is held until the shell's child has also exited, and so has any
    // process that the child leaves behind after the signal. The key is printed from a subshell, where the trap is not
    // set.
    let script = "sh -c 'trap \"echo ending; read _ < $0; echo ended; trap - TERM; sleep 600 & exit\" TERM; (echo \
         $MAREEDB_LOCK_KEY; exec sleep 600) & wait' $0; echo too late";
    let dir = tempfile::tempdir().unwrap();
    let fifo = dir.path().join("fifo");
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut holder = ChildProcess::start(
        Command::new(cli_path()).args(["lock", "job", "--", "sh", "-c", script]).arg(&fifo),
        &testbed,
    );
    let key = holder.next_line();
    kill(Pid::from_raw(holder.child.id().cast_signed()), Signal::SIGTERM).unwrap();
    assert_eq!(holder.next_line(), "ending");
    assert!(cli(node, &["lock", "job", "--wait", "300ms", "--", "true"]).1.contains(&key));
    std::fs::write(&fifo, "\n").unwrap();
    assert_eq!(holder.wait(), (vec!["ended".into()], Some(143)));
    // Orphaned processes are reaped, and a signal that nohup ignores remains ignored.
    let script = "pid=$(sh -c 'sleep 600 >&- & echo $!'); kill $pid; while kill -0 $pid 2>&-; do :; done; kill -HUP \
         $PPID $$; echo alive";
    let mut holder = ChildProcess::start(
        Command::new("nohup").arg(cli_path()).args(["lock", "job", "--", "sh", "-c", script]),
        &testbed,
    );
    assert_eq!(holder.wait(), (vec!["alive".into()], Some(0)));
    // An application key under the lock's prefix is not part of the lock.
    run_ok(node, &["put", "job/0", "the first job"]);
    let token = run_ok(node, &["lock", "job", "--wait", "0", "--", "sh", "-c", "echo $MAREEDB_LOCK_TOKEN"]);
    assert!(token.trim().parse::<u64>().is_ok(), "{token}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_1_a_killed_lock_takes_all_processes_of_its_command_with_it() {
    let (testbed, _) = cluster(1, "").await;
    // An orphan in a session of its own, a child that ignores SIGTERM, and the command print their IDs.
    let script =
        "(setsid sh -c 'echo $$; exec sleep 60' &); sh -c 'trap \"\" TERM; echo $$; exec sleep 60' & echo $$; wait";
    for kills_group in [false, true] {
        let mut command = Command::new(cli_path());
        command.args(["lock", "job", "--ttl", "1s", "--", "sh", "-c", script]).process_group(0);
        let holder = ChildProcess::start(&mut command, &testbed);
        let (pids, pid) = ([(); 3].map(|()| holder.next_line()), holder.child.id().cast_signed());
        kill(Pid::from_raw(if kills_group { -pid } else { pid }), Signal::SIGKILL).unwrap();
        let survivors = format!("for pid in {}; do kill -KILL $pid 2>&- && echo $pid; done; true", pids.join(" "));
        let output = run_ok(&testbed.cluster.nodes[0], &["lock", "job", "--", "sh", "-c", &survivors]);
        assert!(output.lines().all(|line| line.starts_with("waiting")), "LOCK-1: {output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_under_a_lock_reads_its_terminal_and_receives_ctrl_c() {
    let (testbed, _) = cluster(1, "").await;
    let node = &testbed.cluster.nodes[0];
    assert!(run(node, &["lock", "job", "--", "no-such-program"], 1).contains("cannot run no-such-program"));
    // script(1) provides the terminal. A process that reads it from the background would be stopped.
    let inner = "echo ready; read line < /dev/tty; (echo got-$line; exec sleep 60)";
    let line = format!("exec {} --endpoint {} lock job -- sh -c '{inner}'", cli_path().display(), node.grpc());
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = terminal.spawn().unwrap();
    let (mut keyboard, mut screen) =
        (terminal.stdin.take().unwrap(), BufReader::new(terminal.stdout.take().unwrap()).lines());
    for (shown, typed) in [("ready", "text\n"), ("got-text", "\x03")] {
        assert!(screen.any(|line| line.unwrap().contains(shown)), "{shown}");
        keyboard.write_all(typed.as_bytes()).unwrap();
    }
    assert_eq!(terminal.wait().unwrap().code(), Some(130));
    run_ok(node, &["lock", "job", "--wait", "0", "--", "true"]);
}

/// Simulates a lock holder that crashes and restarts within its TTL while another program competes for the lock.
/// Returns the checker's report.
async fn restart_lock_holder(db: &Client, name: &str) -> Report {
    let start = Instant::now();
    let now_ns = || u64::try_from(start.elapsed().as_nanos()).unwrap();
    let hold = |lock: &Lock| locks::Hold {
        token: lock.token(),
        from_ns: now_ns(),
        held_until_ns: Some(now_ns()),
        writes: Vec::new(),
    };
    let (first, again, other) =
        (db.lease(TIMEOUT).await.unwrap(), db.lease(TIMEOUT).await.unwrap(), db.lease(TIMEOUT).await.unwrap());
    db.campaign(name, "program", &first, None).await.unwrap();
    let reacquired = db.campaign(name, "program", &again, Some(Duration::ZERO)).await;
    let mut holds = Vec::from_iter(reacquired.as_ref().map(hold));
    // Revoke the lease from before the restart.
    first.revoke().await.unwrap();
    holds.push(hold(&db.campaign(name, "other", &other, None).await.unwrap()));
    if reacquired.is_ok() && !again.is_lost() {
        holds[0].held_until_ns = Some(now_ns());
    }
    locks::check(&holds, &[])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_5_restarted_holder_does_not_adopt_its_old_key_and_the_checker_detects_adoption() {
    let testbed =
        crate::support::healthy(crate::support::test_cluster_of(crate::support::server_with_faults(), 1, "")).await;
    let db = client_at(&testbed, 0);
    assert_eq!(restart_lock_holder(&db, "a").await.violations, []);
    crate::support::put_file(&testbed.cluster.nodes[0], "lock-keys-adopted", "");
    assert_eq!(restart_lock_holder(&db, "b").await.violations.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_request_leaves_the_queue_when_its_client_disconnects() {
    let (testbed, db) = cluster(1, "").await;
    let (first, second) = (db.lease(TIMEOUT).await.unwrap(), db.lease(TIMEOUT).await.unwrap());
    db.lock("job", &first).await.unwrap();
    let mut queue = db.watch(mareedb_client::prefix("job/")).await.unwrap();
    for query in ["ttl_ms=3600000&wait_ms=60000".into(), format!("lease={}&wait_ms=500", second.id())] {
        let mut stream = std::net::TcpStream::connect(testbed.cluster.nodes[0].rest()).unwrap();
        write!(stream, "POST /v1/locks/job?{query} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 0\r\n\r\n").unwrap();
        assert!(next(&mut queue).await[0].item.is_some());
        drop(stream);
        assert!(next(&mut queue).await[0].item.is_none());
    }
    // A request stays in the queue if it has since been retried with a longer wait.
    let short = Some(Duration::from_secs(2));
    let (timed_out, held) = tokio::join!(
        async {
            let timed_out = db.campaign("job", "", &second, short).await;
            first.revoke().await.unwrap();
            timed_out
        },
        async {
            next(&mut queue).await;
            db.campaign("job", "", &second, None).await
        }
    );
    assert!(timed_out.is_err() && held.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_7_only_one_holder_passes_the_fence_when_the_lock_key_is_overwritten() {
    // The time available for each renewal of these leases exceeds the node's maximum timeout.
    let (testbed, db) = cluster_with(Protection::Users, 1, "[limits]\ntimeout_ms_max = 5000\n").await;
    let (node, dir) = (&testbed.cluster.nodes[0], tempfile::tempdir().unwrap());
    let passes = async |lock: &Lock| db.txn().when(lock.is_held()).put("fenced", "v").await.unwrap().succeeded;
    let (first, second) = (db.lease(TIMEOUT).await.unwrap(), db.lease(TIMEOUT).await.unwrap());
    db.with_timeout(TIMEOUT).keep_alive(first.id()).await.unwrap();
    let try_lock = async |lease| db.campaign("job", "", lease, Some(Duration::ZERO)).await;
    let old = try_lock(&first).await.unwrap();

    let file = dir.path().join("keys.jsonl").display().to_string();
    run_ok(node, &["export", &file]);
    assert!(run_ok(node, &["import", &file]).contains("1 keys were left unchanged"));
    assert!(passes(&old).await && try_lock(&second).await.is_err());

    db.put(old.key(), "without its lease").await.unwrap();
    let new = try_lock(&second).await.unwrap();
    assert!(!passes(&old).await && passes(&new).await);
    assert!(try_lock(&first).await.is_err(), "the re-created key should queue behind the holder");

    let mut leases = Vec::new();
    for name in ["a", "a", "b"] {
        let (path, key) = (format!("/v1/locks/{name}?ttl_ms=60000"), [("idempotency-key", "once")]);
        let held = node.client().request(Method::POST, &path, &key, "".into(), TIMEOUT).await.unwrap();
        leases.push(held.json()["lease"].as_str().expect("the response should have a lease").to_owned());
    }
    assert!(leases[0] == leases[1] && leases[1] != leases[2], "{leases:?}");
}
