//! Checks that docs/cli.md lists all commands and options, and tests the exit codes for usage errors.

use std::collections::BTreeSet;
use std::process::{Command, Output};

fn help(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_maree-db-cli")).args(arguments).arg("--help").output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the names listed under `Commands:` in a help text.
fn commands(help: &str) -> Vec<String> {
    help.lines()
        .skip_while(|line| *line != "Commands:")
        .skip(1)
        .take_while(|line| line.starts_with("  "))
        // Lines with deeper indentation continue the previous description.
        .filter(|line| !line.starts_with("   "))
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| *name != "help")
        .map(str::to_owned)
        .collect()
}

/// Returns the long options that a help text lists.
fn options(help: &str) -> BTreeSet<String> {
    help.lines()
        .filter(|line| line.trim_start().starts_with('-'))
        .filter_map(|line| line.split_whitespace().find(|word| word.starts_with("--")))
        .map(|word| word.trim_end_matches(',').to_owned())
        .collect()
}

/// Returns the long options mentioned anywhere in `text`.
fn mentioned_options(text: &str) -> BTreeSet<String> {
    let is_option_char = |c: char| c == '-' || c.is_ascii_alphanumeric();
    text.split(|c| !is_option_char(c))
        .filter(|word| word.starts_with("--") && word.len() > 3)
        .map(str::to_owned)
        .collect()
}

/// docs/cli.md lists exactly the existing commands and options, each option in the row of its command.
#[test]
fn docs_list_every_command_and_option() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/cli.md")).unwrap();
    let rows: Vec<&str> = page.lines().filter(|line| line.starts_with("| `")).collect();
    let top = help(&[]);
    let global_options = options(&top);
    assert!(global_options.len() >= 5, "{top}");
    for option in &global_options {
        let listed = rows.iter().any(|row| mentioned_options(row).contains(option));
        assert!(listed, "docs/cli.md does not list {option}");
    }
    assert!(top.contains("MAREEDB_ENDPOINT") && page.contains("MAREEDB_ENDPOINT"));

    let names = commands(&top);
    assert!(names.len() >= 7, "{top}");
    let mut row_options: Vec<Option<BTreeSet<String>>> = vec![None; rows.len()];
    let mut check_command = |command: &[&str], starts: &[String]| {
        let at = rows.iter().position(|row| {
            let cell = row.trim_start_matches("| ").split(" | ").next();
            starts.iter().any(|start| cell.is_some_and(|cell| cell.contains(start)))
        });
        let at = at.unwrap_or_else(|| panic!("docs/cli.md does not list {command:?}"));
        let own: BTreeSet<_> = &options(&help(command)) - &global_options;
        let missing = &own - &mentioned_options(rows[at]);
        assert!(missing.is_empty(), "docs/cli.md does not list these options of {command:?}: {missing:?}");
        row_options[at].get_or_insert_default().extend(own);
    };
    for name in &names {
        let subcommands = commands(&help(&[name]));
        if subcommands.is_empty() {
            check_command(&[name], &["`", " "].map(|end| format!("`{name}{end}")));
        }
        for sub in &subcommands {
            let starts = ["`", " "].map(|end| format!("`{name} {sub}{end}"));
            check_command(&[name, sub], &[&starts[..], &[format!("`{sub}`")]].concat());
        }
    }
    let command_rows = rows.iter().zip(row_options);
    for (row, own) in command_rows.filter_map(|(row, own)| Some((row, own?))) {
        let unknown = &(&mentioned_options(row) - &own) - &global_options;
        assert!(unknown.is_empty(), "no such option: {unknown:?} in {row}");
    }
}

fn run(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_maree-db-cli")).args(arguments).env_remove("MAREEDB_ENDPOINT").output().unwrap()
}

#[test]
fn usage_error_exits_with_64_and_unreachable_node_with_2() {
    for wrong in [&["paint"][..], &["put"], &["--timeout", "soon", "get", "k"], &["--endpoint", "a b", "get", "k"]] {
        assert_eq!(run(wrong).status.code(), Some(64), "{wrong:?}");
    }
    // Nothing listens on port 1.
    let output = run(&["--endpoint", "127.0.0.1:1", "get", "k"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("127.0.0.1:1") && text.contains("--endpoint"), "{text}");
}

#[test]
fn unusable_config_exits_with_64_unless_endpoint_is_given() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("maree-db.toml");
    std::fs::write(&file, "[server]\nlisten_addr = 1\n").unwrap();
    let missing = dir.path().join("missing.toml");
    for config in [&file, &missing].map(|path| path.to_str().unwrap()) {
        let get = ["--config", config, "get", "k"];
        let output = run(&get);
        assert_eq!(output.status.code(), Some(64), "{output:?}");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains(config) && text.contains("--endpoint"), "{text}");
        let output = run(&[&["--endpoint", "127.0.0.1:1"], &get[..]].concat());
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
}
