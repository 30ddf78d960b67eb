//! Runs the programs in `lib/examples/` and docs/clients.md while daemons, nodes and the programs themselves are
//! killed.

use super::watch::next;
use super::{ChildProcess, cluster, kill_daemons_then_node};
use crate::support::{TestCluster, block_on, example};
use mareedb_client::{prefix, time};
use std::path::Path;
use std::process::Command;

fn start(program: &Path, arguments: &str, testbed: &TestCluster) -> ChildProcess {
    ChildProcess::start(Command::new(program).args(arguments.split(' ')), testbed)
}

/// Runs a program to completion and returns its single line of output.
fn run(program: &Path, arguments: &str, endpoints: &str) -> String {
    let output = Command::new(program).args(arguments.split(' ')).env("MAREEDB_ENDPOINT", endpoints).output().unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim_end().into()
}

fn endpoints(testbed: &TestCluster) -> String {
    Vec::from_iter(testbed.cluster.nodes.iter().map(|node| node.grpc())).join(",")
}

#[test]
fn each_job_completes_once_and_a_dead_workers_job_is_requeued() {
    let jobs = example("jobs");
    block_on(async {
        let (mut testbed, db) = cluster(3, "").await;
        let all = endpoints(&testbed);
        let mut watch = db.watch(prefix("jobs/done/")).await.unwrap();
        assert_eq!(run(&jobs, "add 0 text", &all), "added");
        assert_eq!(run(&jobs, "add 0 again", &all), "known");
        assert_eq!(start(&jobs, "work dies 600000", &testbed).next_line(), "took 0");
        let _workers = ["work a 20", "work b 20"].map(|arguments| start(&jobs, arguments, &testbed));
        let (leader, mut count) = (testbed.cluster.leader().await.unwrap(), 1);
        let add = async || {
            for _ in 0..5 {
                run(&jobs, &format!("add {count} text"), &all);
                count += 1;
            }
        };
        kill_daemons_then_node(&mut testbed.cluster, leader, add).await;
        for _ in 0..count {
            assert_eq!(next(&mut watch).await[0].item.as_ref().unwrap().version, 1, "a job was completed twice");
        }
        assert_eq!(db.count(prefix("jobs/")).await, Ok(count));
    });
}

#[test]
fn services_see_each_settings_change_atomically() {
    let settings = example("settings");
    block_on(async {
        let (mut testbed, _) = cluster(3, "").await;
        let all = endpoints(&testbed);
        let first: u64 = run(&settings, "set common/n=0 web/n=0", &all).parse().unwrap();
        let web = start(&settings, "follow web", &testbed);
        assert!(web.next_line().ends_with(" common/n=0 web/n=0"));
        let mut number = 0;
        let set = async || {
            number += 1;
            let revision = run(&settings, &format!("set common/n={number} web/n={number} mail/n={number}"), &all);
            assert_eq!(web.next_line(), format!("{revision} common/n={number} web/n={number}"));
        };
        // The service connects to node 0 first.
        kill_daemons_then_node(&mut testbed.cluster, 0, set).await;
        assert!(
            run(&settings, &format!("at {}", time::show(time::of_revision(first))), &all)
                .ends_with(" common/n=0 web/n=0")
        );
    });
}

#[test]
fn no_seat_is_sold_twice_and_holds_expire() {
    let seats = example("seats");
    block_on(async {
        let (mut testbed, db) = cluster(3, "").await;
        let (all, leader, mut row) = (endpoints(&testbed), testbed.cluster.leader().await.unwrap(), 0);
        let mut watch = db.watch(prefix("seats/late")).await.unwrap();
        assert_eq!(run(&seats, "hold carol 1 late", &all), "held");
        let book = async || {
            row += 1;
            let bookings = [("ann", format!("{row}a {row}b")), ("bob", format!("{row}b {row}c"))];
            let buy = |(name, wanted): &(&str, String)| {
                run(&seats, &format!("hold {name} 60 {wanted}"), &all);
                run(&seats, &format!("pay {name} {wanted}"), &all)
            };
            let mut outcomes = std::thread::scope(|scope| {
                bookings.each_ref().map(|booking| scope.spawn(|| buy(booking))).map(|it| it.join().unwrap())
            });
            outcomes.sort();
            assert_eq!(outcomes, ["sold", "too late"]);
        };
        kill_daemons_then_node(&mut testbed.cluster, leader, book).await;
        while !next(&mut watch).await[0].expired {}
        assert_eq!(run(&seats, "pay carol late", &all), "too late");
        assert_eq!(run(&seats, "count", &all), format!("{} held or sold", 2 * row));
    });
}

/// Returns a command that runs the `language` example from docs/clients.md, or `None` if its toolchain is not
/// installed.
fn documented_example(language: &str, dir: &Path) -> Option<Command> {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/clients.md")).unwrap();
    let code = page.split(&format!("```{language}\n")).nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    let source = dir.join(format!("main.{language}"));
    std::fs::write(&source, code).unwrap();
    if language == "python" {
        Command::new("python3").arg("--version").output().ok()?;
        let mut command = Command::new("python3");
        command.arg(source);
        return Some(command);
    }
    let built = Command::new("go").args(["build", "-o", "main", "main.go"]).current_dir(dir).output().ok()?;
    assert!(built.status.success(), "{built:?}");
    Some(Command::new(dir.join("main")))
}

#[test]
fn documented_examples_miss_no_change() {
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        let (mut testbed, db) = cluster(3, "").await;
        for language in ["python", "go"] {
            let Some(mut command) = documented_example(language, dir.path()) else {
                eprintln!("SKIPPED the {language} example: the toolchain is not installed");
                continue;
            };
            let mut program = ChildProcess::start(
                command.args(testbed.cluster.nodes.iter().map(|node| format!("http://{}", node.rest()))),
                &testbed,
            );
            assert_eq!([program.next_line(), program.next_line()], ["listed 0".into(), format!("put demo/{language}")]);
            testbed.cluster.nodes[0].kill9().unwrap();
            db.delete(format!("demo/{language}")).await.unwrap();
            db.put("demo/end", "").await.unwrap();
            assert_eq!(program.wait(), (vec![format!("delete demo/{language}"), "put demo/end".into()], Some(0)));
            db.delete("demo/end").await.unwrap();
            testbed.cluster.start_all().unwrap();
            testbed.cluster.await_healthy(crate::support::TIMEOUT).await.unwrap();
        }
    });
}
