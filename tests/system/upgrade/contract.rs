//! Checks that the API, metrics and settings recorded for the latest release still exist. Additions are allowed.

use crate::support::releases::{recorded, this_server};
use crate::support::{healthy, plain_test_cluster_of, poll_until};
use mareedb_testbed::release::Release;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;

fn released(name: &str) -> String {
    fs::read_to_string(recorded(Release::latest(), name)).expect("the release's file should be readable")
}

/// Normalizes part of an OpenAPI document by inlining references and removing documentation. Required fields and
/// patterns are also removed, because constraints on requests may be relaxed.
fn normalize(document: &Value, part: &Value) -> Value {
    const IGNORED: [&str; 7] = ["description", "example", "examples", "pattern", "required", "summary", "tags"];
    let reference = part["$ref"].as_str().and_then(|path| path.strip_prefix('#'));
    match reference.and_then(|path| document.pointer(path)).unwrap_or(part) {
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(name, value)| {
                // A schema property may have the same name as an ignored keyword.
                let is_property = value.is_object() && !name.starts_with("example");
                is_property || !IGNORED.contains(&name.as_str())
            });
            let fields = fields.map(|(name, value)| (name.clone(), normalize(document, value)));
            Value::Object(fields.collect())
        }
        Value::Array(items) => items.iter().map(|item| normalize(document, item)).collect(),
        other => other.clone(),
    }
}

/// Appends to `differences` everything in `old` that is missing or different in `new`.
fn compare(path: &str, old: &Value, new: &Value, differences: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (name, value) in old {
                let found = new.get(name).unwrap_or(&Value::Null);
                compare(&format!("{path}/{name}"), value, found, differences);
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            for value in old {
                let same = |other: &&Value| value["name"].is_string() && other["name"] == value["name"];
                match new.iter().find(same) {
                    Some(found) => compare(&format!("{path}/{}", value["name"]), value, found, differences),
                    // An alternative may have gained fields.
                    None if new.iter().any(|found| {
                        let mut differences = Vec::new();
                        compare(path, value, found, &mut differences);
                        differences.is_empty()
                    }) => {}
                    None => differences.push(format!("{path}: {value}")),
                }
            }
        }
        (old, new) if old == new => {}
        // The only value that a condition used to accept is now one of several.
        (_, Value::Null) if path.ends_with("/schema/const") => {}
        (old, new) => differences.push(format!("{path}: {old}, now {new}")),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_released_api_and_metrics_still_exist() {
    let testbed = healthy(plain_test_cluster_of(this_server(), 3, "")).await;
    let node = &testbed.cluster.nodes[0];
    let new = node.get_json("/openapi.json").await.expect("the node should serve the OpenAPI document");
    let mut differences = Vec::new();
    let old: Value = serde_json::from_str(&released("openapi.json")).expect("the document should be JSON");
    for part in ["/paths", "/components/schemas"] {
        let [old, new] = [&old, &new].map(|all| normalize(all, all.pointer(part).expect(part)));
        compare(part, &old, &new, &mut differences);
    }
    assert_eq!(differences, Vec::<String>::new());
    let names = released("metrics.txt");
    // storaged reports its applied index shortly after it starts.
    poll_until(async || {
        let page = node.client().get("/metrics").await.expect("the node should serve its metrics");
        let page = String::from_utf8_lossy(&page.body);
        let missing: Vec<&str> = names.lines().filter(|name| !page.contains(&format!("# TYPE {name} "))).collect();
        missing.is_empty().then_some(()).ok_or(format!("{missing:?}"))
    })
    .await;
}

/// Returns the section, key and default of each setting in the configuration reference.
fn settings(page: &str) -> BTreeSet<(String, String, String)> {
    let mut section = "";
    let mut found = BTreeSet::new();
    for line in page.lines() {
        if let Some(name) = line.strip_prefix("## `[") {
            section = name.trim_end_matches("]`");
        }
        let mut cells = line.trim_end_matches(" |").split(" | ");
        if let (Some(key), Some(default)) = (cells.next(), cells.next())
            && let Some(key) = key.strip_prefix("| `")
        {
            found.insert((section.to_owned(), key.to_owned(), default.to_owned()));
        }
    }
    found
}

#[test]
fn the_released_settings_keep_their_defaults() {
    let new = settings(&mareedb_config::reference::page());
    let old = settings(&released("config.md"));
    assert!(old.len() > 40, "{old:?}");
    assert_eq!(&old - &new, BTreeSet::new());
}
