//! What programs were written against, as `0.1.0/` has it: it is all there still. A contract may grow.

use crate::support::releases::this_server;
use crate::support::{PATIENCE, healthy, plain_bed_of};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

fn released(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/system/upgrade/0.1.0");
    fs::read_to_string(path.join(name)).expect("a file of the release")
}

/// A part of a description of an API, with what it refers to in its place, and without what is for people. What a request must have may become
/// less: that is left out, too.
fn bare(document: &Value, part: &Value) -> Value {
    const LEFT_OUT: [&str; 7] = ["description", "example", "examples", "pattern", "required", "summary", "tags"];
    let referred = part["$ref"].as_str().and_then(|path| path.strip_prefix('#'));
    match referred.and_then(|path| document.pointer(path)).unwrap_or(part) {
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(name, value)| {
                // A property may have such a name.
                let is_property = value.is_object() && !name.starts_with("example");
                is_property || !LEFT_OUT.contains(&name.as_str())
            });
            let fields = fields.map(|(name, value)| (name.clone(), bare(document, value)));
            Value::Object(fields.collect())
        }
        Value::Array(items) => items.iter().map(|item| bare(document, item)).collect(),
        other => other.clone(),
    }
}

/// Where `new` lacks something that `old` has, or has it otherwise.
fn compare(at: &str, old: &Value, new: &Value, lacks: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (name, value) in old {
                let found = new.get(name).unwrap_or(&Value::Null);
                compare(&format!("{at}/{name}"), value, found, lacks);
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            for value in old {
                let same = |other: &&Value| value["name"].is_string() && other["name"] == value["name"];
                match new.iter().find(same) {
                    Some(found) => compare(&format!("{at}/{}", value["name"]), value, found, lacks),
                    // An alternative may have gained fields.
                    None if new.iter().any(|found| {
                        let mut lacks = Vec::new();
                        compare(at, value, found, &mut lacks);
                        lacks.is_empty()
                    }) => {}
                    None => lacks.push(format!("{at}: {value}")),
                }
            }
        }
        (old, new) if old == new => {}
        // What one had to write as a condition is one of several ways by now.
        (_, Value::Null) if at.ends_with("/schema/const") => {}
        (old, new) => lacks.push(format!("{at}: {old}, now {new}")),
    }
}

/// The name and the labels of each metric.
fn metrics(page: &str) -> BTreeSet<&str> {
    let lines = page.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split(['{', ' ']).next()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_released_api_and_metrics_are_all_there() {
    let bed = healthy(plain_bed_of(this_server(), 3, "")).await;
    let node = &bed.cluster.nodes[0];
    let new = node.get_json("/openapi.json").await.expect("a description of the API");
    let old: Value = serde_json::from_str(&released("openapi.json")).expect("JSON");
    let mut lacks = Vec::new();
    for part in ["/paths", "/components/schemas"] {
        let [old, new] = [&old, &new].map(|all| bare(all, all.pointer(part).expect(part)));
        compare(part, &old, &new, &mut lacks);
    }
    assert_eq!(lacks, Vec::<String>::new());
    let old = released("metrics.txt");
    // storaged tells a moment after its start what it has applied.
    let end = Instant::now() + PATIENCE;
    loop {
        let page = node.client().get("/metrics").await.expect("metrics");
        let page = String::from_utf8_lossy(&page.body).into_owned();
        let there = metrics(&page);
        let missing: Vec<&str> = old.lines().filter(|name| !there.contains(name)).collect();
        if missing.is_empty() {
            break;
        }
        assert!(Instant::now() < end, "{missing:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Section, key and default of each setting.
fn settings(page: &str) -> BTreeSet<(String, String, String)> {
    let mut section = "";
    let mut found = BTreeSet::new();
    for line in page.lines() {
        if let Some(name) = line.strip_prefix("## `[") {
            section = name.trim_end_matches("]`");
        }
        let mut cells = line.split(" | ");
        if let (Some(key), Some(default)) = (cells.next(), cells.next())
            && let Some(key) = key.strip_prefix("| `")
        {
            found.insert((section.to_owned(), key.to_owned(), default.to_owned()));
        }
    }
    found
}

#[test]
fn the_released_settings_mean_what_they_did() {
    let (old, new) = (released("config.md"), mareedb_config::reference::page());
    let (old, new) = (settings(&old), settings(&new));
    assert!(old.len() > 40, "{old:?}");
    let changed: Vec<&str> = old.difference(&new).map(|(_, key, _)| key.as_str()).collect();
    // Longer than 100 ms, so that answers from far away count: half of the shortest election timeout.
    assert_eq!(changed, ["heartbeat_ms`"]);
}
