//! Checks Events through a kube-apiserver. They have no watch cache, so each list and watch reaches the store.

use super::apiserver::{ApiServer, is_interruption, repeat};
use super::kubectl::Kubectl;
use crate::output::to_text;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// kube-apiserver creates no Events of its own in this namespace.
const NAMESPACE: &str = "checked";
const PATH: &str = "/api/v1/namespaces/checked/events";
/// The size of kubectl's pages.
const PAGE: usize = 500;
const COMPACTION_LIMIT: Duration = Duration::from_secs(120);

/// A collection of Events.
pub(super) struct Events {
    /// In ascending order.
    names: Vec<String>,
}

/// A list that was read in pages.
pub(super) struct List {
    revision: u64,
    /// The continue token of the first page.
    token: String,
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn revision_of(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn event(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": name},
        "involvedObject": {"kind": "Pod", "namespace": NAMESPACE, "name": name},
        "type": "Normal",
        "reason": "Pulled",
        "message": "The container image is already present on the machine.",
    })
}

async fn read_page(server: &ApiServer, token: &str) -> Result<Value, String> {
    let text = server.request("get", &format!("{PATH}?limit={PAGE}&continue={token}")).await?;
    serde_json::from_str(&text).map_err(to_text)
}

/// Creates objects with kubectl, and repeats those that were interrupted. Such an object may exist already.
async fn create(server: &ApiServer, mut objects: Vec<Value>) -> Result<(), String> {
    const FILE: &str = "objects.json";
    let file = server.dir.join(FILE);
    repeat(async || {
        std::fs::write(&file, objects.iter().map(Value::to_string).collect::<String>()).map_err(to_text)?;
        let mut command = server.kubectl();
        command.args(["create", "--validate=false", "--output=name", "--namespace", NAMESPACE, "--filename", FILE]);
        let output = command.output().map_err(to_text)?;
        let (created, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        let created: BTreeSet<&str> = created.lines().filter_map(|line| line.rsplit('/').next()).collect();
        objects.retain(|object| !created.contains(name_of(object)));
        let failures = errors.lines().filter(|line| !line.contains("(AlreadyExists)"));
        // An error that is final takes precedence.
        failures.min_by_key(|line| is_interruption(line)).map_or(Ok(()), |line| Err(line.to_owned()))
    })
    .await
}

/// Waits until a watch has had `count` events, and returns them. Fails if it reports an error.
async fn await_events(watch: &mut Kubectl, count: usize) -> Result<Vec<Value>, String> {
    let is_error = |line: &str| line.starts_with(r#"{"type":"ERROR""#);
    watch.await_output(|lines| lines.len() >= count || lines.last().is_some_and(|(line, _)| is_error(line))).await?;
    let parse = |line: String| if is_error(&line) { Err(line) } else { serde_json::from_str(&line).map_err(to_text) };
    watch.lines().into_iter().map(parse).collect()
}

impl Events {
    pub(super) fn new(count: u32) -> Events {
        Events { names: (0..count).map(|number| format!("pulled-{number:010}")).collect() }
    }

    /// Checks that a watch has had exactly one event of a type for each Event.
    fn check_each_once(&self, events: &[Value], kind: &str) -> Result<(), String> {
        let mut names: Vec<&str> = events.iter().map(|event| name_of(&event["object"])).collect();
        names.sort_unstable();
        if names == self.names && events.iter().all(|event| event["type"] == kind) {
            return Ok(());
        }
        Err(format!("the {} events of a watch are not one {kind} for each of the Events", events.len()))
    }

    /// Like [`Events::check_each_once`], for changes, which must arrive in the order of their revisions.
    fn check_changes(&self, events: &[Value], kind: &str) -> Result<(), String> {
        if !events.iter().map(|event| revision_of(&event["object"])).is_sorted_by(|a, b| a < b) {
            return Err(format!("the {kind} events of a watch are out of order"));
        }
        self.check_each_once(events, kind)
    }

    /// Creates the Events, and checks that a watch reports them.
    pub(super) async fn create_and_watch(&self, server: &ApiServer) -> Result<(), String> {
        create(server, vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})]).await?;
        let revision = revision_of(&read_page(server, "").await?);
        let mut watch = Kubectl::watch_raw(server, &format!("{PATH}?watch=true&resourceVersion={revision}"))?;
        create(server, self.names.iter().map(|name| event(name)).collect()).await?;
        self.check_changes(&await_events(&mut watch, self.names.len()).await?, "ADDED")
    }

    /// Reads all pages, and checks the Events, the revision, the remaining count and the token of each.
    pub(super) async fn list(&self, server: &ApiServer) -> Result<List, String> {
        let (mut first, mut token, mut left) = (None, String::new(), self.names.len());
        for names in self.names.chunks(PAGE) {
            let page = read_page(server, &token).await?;
            let (metadata, items) = (&page["metadata"], page["items"].as_array().map_or(&[][..], Vec::as_slice));
            (token, left) = (metadata["continue"].as_str().unwrap_or_default().to_owned(), left - names.len());
            let list = first.get_or_insert_with(|| List { revision: revision_of(&page), token: token.clone() });
            let is_right = items.iter().map(name_of).eq(names)
                && revision_of(&page) == list.revision
                && metadata["remainingItemCount"] == json!((left > 0).then_some(left))
                && token.is_empty() == (left == 0);
            if !is_right {
                return Err(format!("the page from {} is wrong: {} Events, {metadata}", names[0], items.len()));
            }
        }
        first.ok_or_else(|| "there are no Events".into())
    }

    /// Deletes the collection, and checks that a watch reports the existing Events and then their deletions.
    pub(super) async fn delete_and_watch(&self, server: &ApiServer) -> Result<(), String> {
        let count = self.names.len();
        let mut watch = repeat(async || {
            let mut watch = Kubectl::watch_raw(server, &format!("{PATH}?watch=true"))?;
            self.check_each_once(&await_events(&mut watch, count).await?, "ADDED")?;
            Ok(watch)
        })
        .await?;
        // Without a limit, kube-apiserver would read a full page only from 10,000 Events on.
        server.request("delete", &format!("{PATH}?limit={PAGE}")).await?;
        server.request("delete", PATH).await?;
        if read_page(server, "").await?["items"] != json!([]) {
            return Err("Events remain after their collection was deleted".into());
        }
        self.check_changes(&await_events(&mut watch, 2 * count).await?[count..], "DELETED")
    }
}

impl List {
    /// Waits until kube-apiserver has compacted the list's revision. Neither its pages nor a watch can then continue.
    pub(super) async fn await_expiry(&self, server: &ApiServer) -> Result<(), String> {
        let deadline = Instant::now() + COMPACTION_LIMIT;
        loop {
            match read_page(server, &self.token).await {
                Err(error) if error.contains("(Expired)") => break,
                Err(error) => return Err(error),
                Ok(_) if Instant::now() > deadline => {
                    return Err(format!("kube-apiserver did not compact within {COMPACTION_LIMIT:?}"));
                }
                Ok(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        }
        // This watch starts at the list's revision. One that starts after it may still be possible.
        let path = format!("{PATH}?watch=true&resourceVersion={}", self.revision - 1);
        match await_events(&mut Kubectl::watch_raw(server, &path)?, 1).await {
            Err(error) if error.contains(r#""reason":"Expired""#) => Ok(()),
            outcome => Err(format!("a watch from a compacted revision did not expire: {outcome:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_repeated_and_reordered_changes_are_detected() {
        let events = Events::new(2);
        let check = |changes: &[(usize, &str)], kind| {
            let change = |(number, revision): &(usize, &str)| {
                let metadata = json!({"name": events.names[*number], "resourceVersion": revision});
                json!({"type": "ADDED", "object": {"metadata": metadata}})
            };
            events.check_changes(&Vec::from_iter(changes.iter().map(change)), kind).is_ok()
        };
        assert!(check(&[(1, "9"), (0, "10")], "ADDED"));
        assert!(!check(&[(1, "9"), (0, "10")], "DELETED"));
        assert!(!check(&[(0, "10"), (1, "9")], "ADDED"));
        assert!(!check(&[(0, "9"), (0, "10")], "ADDED"));
        assert!(!check(&[(0, "9")], "ADDED"));
    }
}
