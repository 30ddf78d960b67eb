//! Tests that the CLI of the latest release works with new nodes, and that the new CLI has its commands and options.

use crate::support::releases::{executables, this_server};
use crate::support::{TIMEOUT, TestCluster, await_one_leader, block_on, cli_path, healthy, plain_test_cluster_of};
use mareedb_testbed::release::Release;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Instant;

/// Common CLI commands. The order matters, because later commands use the keys of earlier ones.
const COMMANDS: [&str; 19] = [
    "put k1 v1",
    "put k1 v2",
    "-o json put k2 v",
    "get k1",
    "-o json get k1",
    "get absent",
    "scan k",
    "-o json scan k",
    "scan absent",
    "del k1",
    "del k1",
    "put",
    "cluster status",
    "-o json cluster status",
    "cluster elections",
    "cluster remove-node nobody",
    "cluster transfer-leadership --to nobody",
    "node status",
    "-o json node status",
];

/// Units that are ignored in output, because they vary with the measured value.
const UNITS: [&str; 9] = ["B", "kB", "MB", "GB", "TB", "us", "ms", "s", "min"];

/// Returns a command's exit code and the parts of its output that are stable between runs: the field paths and types of
/// JSON, or the words of text without numbers and units.
fn shape(output: &Output) -> (Option<i32>, BTreeSet<String>) {
    // Compare only the first line of an error. The remedy that follows is meant for people and may change.
    let error = output.stderr.split(|byte| *byte == b'\n').next();
    let text = [&output.stdout[..], error.unwrap_or_default()].concat();
    let text = String::from_utf8_lossy(&text);
    let words = match serde_json::from_str::<Value>(&text) {
        Ok(json) => {
            let mut names = BTreeSet::new();
            collect_fields(&json, "", &mut names);
            names
        }
        Err(_) => text
            .split_whitespace()
            .filter(|word| !word.contains(|c: char| c.is_ascii_digit()))
            .filter(|word| !UNITS.contains(&word.trim_end_matches(',')))
            .map(str::to_owned)
            .collect(),
    };
    (output.status.code(), words)
}

/// Collects the field paths of a JSON document, each with the type of its value.
fn collect_fields(json: &Value, path: &str, names: &mut BTreeSet<String>) {
    match json {
        Value::Object(fields) => {
            for (name, value) in fields {
                collect_fields(value, &format!("{path}.{name}"), names);
            }
        }
        Value::Array(items) => {
            for item in items {
                collect_fields(item, &format!("{path}[]"), names);
            }
        }
        Value::Null => {}
        Value::Bool(_) => drop(names.insert(format!("{path}: bool"))),
        Value::Number(_) => drop(names.insert(format!("{path}: number"))),
        Value::String(_) => drop(names.insert(format!("{path}: string"))),
    }
}

/// Reduces the table of elections to its header and its oldest row. Every cluster has a first election, but whether more
/// follow, and why, depends on timing.
fn first_election(table: &[u8]) -> Vec<u8> {
    let mut lines = table.split_inclusive(|byte| *byte == b'\n');
    [lines.next(), lines.next_back()].map(Option::unwrap_or_default).concat()
}

#[test]
fn the_released_cli_works_with_new_nodes() {
    if let Some(released) = executables(Release::latest().version) {
        assert_same_output(&released);
    }
}

fn assert_same_output(released: &Path) {
    // Always query the leader, because the output depends on the node's role and any node may win the election.
    let run = async |testbed: &TestCluster, command: &str| {
        await_one_leader(testbed).await;
        let leader = testbed.cluster.leader().await.unwrap_or_default();
        let mut output = Command::new(released.join("maree-db-cli"))
            .args(["--endpoint", &testbed.cluster.nodes[leader].grpc()])
            .args(command.split(' '))
            .env_remove("MAREEDB_ENDPOINT")
            .output()
            .expect("the released CLI should run");
        if command == "cluster elections" {
            output.stdout = first_election(&output.stdout);
        }
        shape(&output)
    };
    block_on(async {
        let old = plain_test_cluster_of(released.join("maree-db-server"), 3, "");
        let (old, new) = (healthy(old).await, healthy(plain_test_cluster_of(this_server(), 3, "")).await);
        for command in COMMANDS {
            // A new leader reports replication lag only after a short delay.
            let deadline = Instant::now() + TIMEOUT;
            loop {
                let (before, now) = (run(&old, command).await, run(&new, command).await);
                assert_eq!(before.0, now.0, "{command}: {now:?}");
                let missing: Vec<&String> = before.1.difference(&now.1).collect();
                if missing.is_empty() {
                    break;
                }
                assert!(Instant::now() < deadline, "{command}: {missing:?} missing from {:?}", now.1);
            }
        }
    });
}

/// Returns the subcommands and the options that the help of a command lists.
fn help(program: &Path, command: &[String]) -> (Vec<String>, BTreeSet<String>) {
    let output = Command::new(program).args(command).arg("-h").output().expect("the program should run");
    assert!(output.status.success(), "{} has no command {command:?}", program.display());
    let text = String::from_utf8_lossy(&output.stdout);
    let listed = text.lines().skip_while(|line| *line != "Commands:").take_while(|line| !line.is_empty());
    let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    // Descriptions are indented further than options.
    let lines = text.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let options = lines.flat_map(|line| line.split_whitespace().take_while(|word| word.starts_with('-')));
    (
        names.filter(|name| !["", "help"].contains(name)).map(str::to_owned).collect(),
        options.map(|option| option.trim_end_matches(',').to_owned()).collect(),
    )
}

#[test]
fn the_released_commands_and_options_still_exist() {
    if let Some(released) = executables(Release::latest().version) {
        let mut checked = 0;
        for (name, new) in [("maree-db-cli", cli_path()), ("maree-db-server", this_server())] {
            let mut commands = vec![Vec::new()];
            while let Some(command) = commands.pop() {
                let (subcommands, options) = help(&released.join(name), &command);
                assert_eq!(&options - &help(&new, &command).1, BTreeSet::new(), "missing from {name} {command:?}");
                checked += options.len();
                commands.extend(subcommands.into_iter().map(|name| [&command[..], &[name]].concat()));
            }
        }
        assert!(checked > 50, "only {checked} options were found in the help");
    }
}
