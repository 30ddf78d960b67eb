//! Runs the programs in `lib/examples/` and docs/clients.md while daemons, nodes and the programs themselves are
//! killed.

use super::watch::next;
use super::{Running, cluster, kill_all_of};
use crate::support::{Bed, block_on, example};
use mareedb_client::{prefix, time};
use std::path::Path;
use std::process::Command;

fn start(program: &Path, arguments: &str, bed: &Bed) -> Running {
    Running::start(Command::new(program).args(arguments.split(' ')), bed)
}

/// Runs a program to completion and returns its single line of output.
fn run(program: &Path, arguments: &str, endpoints: &str) -> String {
    let output = Command::new(program).args(arguments.split(' ')).env("MAREEDB_ENDPOINT", endpoints).output().unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim_end().into()
}

fn endpoints(bed: &Bed) -> String {
    Vec::from_iter(bed.cluster.nodes.iter().map(|node| node.grpc())).join(",")
}

#[test]
fn each_job_is_done_once_and_that_of_a_dead_worker_comes_back() {
    let jobs = example("jobs");
    block_on(async {
        let (mut bed, db) = cluster(3, "").await;
        let all = endpoints(&bed);
        let mut watch = db.watch(prefix("jobs/done/")).await.unwrap();
        assert_eq!(run(&jobs, "add 0 text", &all), "added");
        assert_eq!(run(&jobs, "add 0 again", &all), "known");
        assert_eq!(start(&jobs, "work dies 600000", &bed).line(), "took 0");
        let _workers = ["work a 20", "work b 20"].map(|arguments| start(&jobs, arguments, &bed));
        let (leader, mut count) = (bed.cluster.leader().await.unwrap(), 1);
        let add = async || {
            for _ in 0..5 {
                run(&jobs, &format!("add {count} text"), &all);
                count += 1;
            }
        };
        kill_all_of(&mut bed.cluster, leader, add).await;
        for _ in 0..count {
            assert_eq!(next(&mut watch).await[0].item.as_ref().unwrap().version, 1, "a job was completed twice");
        }
        assert_eq!(db.count(prefix("jobs/")).await, Ok(count));
    });
}

#[test]
fn services_see_each_change_of_their_settings_whole() {
    let settings = example("settings");
    block_on(async {
        let (mut bed, _) = cluster(3, "").await;
        let all = endpoints(&bed);
        let first: u64 = run(&settings, "set common/n=0 web/n=0", &all).parse().unwrap();
        let web = start(&settings, "follow web", &bed);
        assert!(web.line().ends_with(" common/n=0 web/n=0"));
        let mut number = 0;
        let set = async || {
            number += 1;
            let revision = run(&settings, &format!("set common/n={number} web/n={number} mail/n={number}"), &all);
            assert_eq!(web.line(), format!("{revision} common/n={number} web/n={number}"));
        };
        // The service connects to node 0 first.
        kill_all_of(&mut bed.cluster, 0, set).await;
        assert!(
            run(&settings, &format!("at {}", time::show(time::of_revision(first))), &all)
                .ends_with(" common/n=0 web/n=0")
        );
    });
}

#[test]
fn no_seat_is_sold_twice_and_a_hold_ends() {
    let seats = example("seats");
    block_on(async {
        let (mut bed, db) = cluster(3, "").await;
        let (all, leader, mut row) = (endpoints(&bed), bed.cluster.leader().await.unwrap(), 0);
        let mut watch = db.watch(prefix("seats/late")).await.unwrap();
        assert_eq!(run(&seats, "hold carol 1 late", &all), "held");
        let book = async || {
            row += 1;
            let wishes = [("ann", format!("{row}a {row}b")), ("bob", format!("{row}b {row}c"))];
            let buy = |(name, wanted): &(&str, String)| {
                run(&seats, &format!("hold {name} 60 {wanted}"), &all);
                run(&seats, &format!("pay {name} {wanted}"), &all)
            };
            let mut answers = std::thread::scope(|scope| {
                wishes.each_ref().map(|wish| scope.spawn(|| buy(wish))).map(|it| it.join().unwrap())
            });
            answers.sort();
            assert_eq!(answers, ["sold", "too late"]);
        };
        kill_all_of(&mut bed.cluster, leader, book).await;
        while !next(&mut watch).await[0].expired {}
        assert_eq!(run(&seats, "pay carol late", &all), "too late");
        assert_eq!(run(&seats, "count", &all), format!("{} held or sold", 2 * row));
    });
}

/// Returns a command that runs the `language` example from docs/clients.md, or `None` if its toolchain is not
/// installed.
fn from_the_manual(language: &str, dir: &Path) -> Option<Command> {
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
fn the_programs_of_the_manual_miss_no_change() {
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        let (mut bed, db) = cluster(3, "").await;
        for language in ["python", "go"] {
            let Some(mut command) = from_the_manual(language, dir.path()) else {
                eprintln!("SKIPPED the {language} example: the toolchain is not installed");
                continue;
            };
            let mut program = Running::start(
                command.args(bed.cluster.nodes.iter().map(|node| format!("http://{}", node.rest()))),
                &bed,
            );
            assert_eq!([program.line(), program.line()], ["listed 0".into(), format!("put demo/{language}")]);
            bed.cluster.nodes[0].kill9().unwrap();
            db.delete(format!("demo/{language}")).await.unwrap();
            db.put("demo/end", "").await.unwrap();
            assert_eq!(program.end(), (vec![format!("delete demo/{language}"), "put demo/end".into()], Some(0)));
            db.delete("demo/end").await.unwrap();
            bed.cluster.start_all().unwrap();
            bed.cluster.await_healthy(crate::support::PATIENCE).await.unwrap();
        }
    });
}
