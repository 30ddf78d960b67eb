//! Tests the `tamperlock` commands and `--receipt` against a fake node that has a real chain and can be made dishonest.

mod admin;
mod history;
mod ledger;
mod receipts;
mod service;

use ledger::Ledger;
use serde_json::Value;
use service::Node;
use std::fs;
use std::path::PathBuf;
use std::sync::MutexGuard;
use tempfile::TempDir;

/// A fake node and a working directory for the CLI.
struct Fixture {
    node: Node,
    endpoint: String,
    dir: TempDir,
}

impl Fixture {
    /// Starts a node whose history has `entries` entries.
    fn new(entries: usize) -> Fixture {
        let node = Node::default();
        node.ledger().grow(entries);
        Fixture { endpoint: node.serve(), node, dir: tempfile::tempdir().unwrap() }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.node.ledger()
    }

    /// Runs a command line, checks its exit code, and returns its standard output and standard error.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> (String, String) {
        let arguments: Vec<&str> = line.split(' ').collect();
        let mut command = crate::fake::cli(&[&self.endpoint], &arguments);
        let output = command.current_dir(&self.dir).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (text(output.stdout), text(output.stderr))
    }

    /// Runs a command line, and checks its exit code and that its output contains all of `expected`. The output may
    /// report success only with exit code 0, and a broken proof only with exit code 12.
    #[track_caller]
    fn assert_output(&self, line: &str, code: i32, expected: &[&str]) {
        let (out, errors) = self.run(line, code);
        let text = out + &errors;
        for part in expected {
            assert!(text.contains(part), "{line}: '{part}' not found in:\n{text}");
        }
        assert!(code == 0 || !text.contains("\nVERIFIED"), "{text}");
        assert!(code == 12 || !text.contains("BROKEN"), "{text}");
    }

    #[track_caller]
    fn json(&self, line: &str, code: i32) -> Value {
        serde_json::from_str(&self.run(&format!("-o json {line}"), code).0).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Returns the sorted names of the files in the working directory.
    fn files(&self) -> Vec<String> {
        let name = |entry: fs::DirEntry| entry.file_name().into_string().unwrap();
        let entries = fs::read_dir(&self.dir).unwrap();
        let mut names: Vec<String> = entries.map(Result::unwrap).map(name).collect();
        names.sort();
        names
    }
}
