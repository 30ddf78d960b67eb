//! The commands of `tamperlock`, and `--receipt`, against a fake node that has a real chain and lies when a test says so.

mod care;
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

/// A fake node, and a folder in which the client runs.
struct Bed {
    node: Node,
    endpoint: String,
    dir: TempDir,
}

impl Bed {
    /// With so many entries in the history.
    fn new(entries: usize) -> Bed {
        let node = Node::default();
        node.ledger().grow(entries);
        Bed { endpoint: node.serve(), node, dir: tempfile::tempdir().unwrap() }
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

    /// Runs a command line, and checks its exit code and that it says these things. Only 0 may look like success, only 12 like a broken proof.
    #[track_caller]
    fn says(&self, line: &str, code: i32, expected: &[&str]) {
        let (out, errors) = self.run(line, code);
        let text = out + &errors;
        for part in expected {
            assert!(text.contains(part), "{line}: no '{part}' in:\n{text}");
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

    /// The names of all files in the folder.
    fn files(&self) -> Vec<String> {
        let name = |entry: fs::DirEntry| entry.file_name().into_string().unwrap();
        let entries = fs::read_dir(&self.dir).unwrap();
        let mut names: Vec<String> = entries.map(Result::unwrap).map(name).collect();
        names.sort();
        names
    }
}
