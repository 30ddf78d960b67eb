//! Tampers with one node's replica. The cluster must detect the damage, report its cause and repair it. The fault lasts
//! until then, and acts as the operator when nodes need one.

use super::ActiveFault;
use super::requested::{request, withdraw};
use crate::chains::QUARANTINE;
use crate::cluster::{TestCluster, describe};
use bytes::Bytes;
use http::Method;
use mareedb_history::Random;
use mareedb_testbed::http::json_u64;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

/// The file that requests a divergent outcome from a node, and the extra key that the node then writes
/// (storaged/src/state/store/tampering.rs).
const DIVERGE_REQUEST: &str = "odd-outcome";
const DIVERGENT_KEY: &str = "~odd-outcome";
/// Maximum wait for storaged to pick up the request file, which it polls once a second.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum timeout for the repair of a replica.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for a stale read, which must not wait long for a node that another fault has cut off.
const READ_TIMEOUT_MS: u64 = 300;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time allowed for a seal or a rebuild before the runner requests another.
const OPERATOR_RETRY_INTERVAL: Duration = Duration::from_secs(4);
/// Minimum age of a table to corrupt. A newer table may still be being written.
const TABLE_AGE: Duration = Duration::from_secs(2);

/// The kind of tampering applied to a replica.
enum Tampering {
    Edited(PathBuf),
    /// A divergent outcome that changes the entry's leaf.
    Leaf,
    /// A divergent outcome that only a seal detects.
    Pair,
}

/// Iterates over the elements of a JSON array.
fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns a node's replicas of all groups in a TamperLock status.
fn replicas<'a>(status: &'a Value, name: &'a str) -> impl Iterator<Item = &'a Value> {
    let replicas = elements(&status["groups"]).flat_map(|chain| elements(&chain["nodes"]));
    replicas.filter(move |replica| replica["node"] == name)
}

fn rebuilds(status: &Value, name: &str) -> Vec<Value> {
    let rebuilds = replicas(status, name).map(|replica| replica["last_rebuild"].clone());
    rebuilds.filter(Value::is_object).collect()
}

/// Returns whether no replica differs or is quarantined, and every replica is confirmed and has computed a seal.
fn is_intact(status: &Value) -> bool {
    let mut replicas = elements(&status["groups"]).flat_map(|chain| elements(&chain["nodes"]));
    let is_confirmed = |replica: &Value| replica["is_unconfirmed"] != true && json_u64(&replica["seal_size"]) > Some(0);
    status["state"] == "on" && replicas.all(is_confirmed)
}

/// Returns the table files of a node's trees that are at least `age` old.
fn tables(data: &Path, age: Duration) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    let trees = entries(data.join("state"));
    let trees = trees.filter(|tree| tree.file_name().to_string_lossy().starts_with("tree-"));
    let tables = trees.flat_map(|tree| entries(tree.path().join("tables")));
    let age_of = |table: &fs::DirEntry| table.metadata().ok()?.modified().ok()?.elapsed().ok();
    let old = tables.filter(|table| age_of(table) >= Some(age));
    old.map(|table| table.path()).collect()
}

/// Corrupts one byte of a random file and returns its path. Returns `None` if there is no file, or if a compaction has
/// removed it.
fn edit_one(files: &[PathBuf], random: &mut Random) -> Option<PathBuf> {
    let path = (!files.is_empty()).then(|| random.pick(files))?;
    let file = File::options().read(true).write(true).open(path).ok()?;
    let bytes = file.metadata().ok().filter(|it| it.len() > 0)?.len();
    let (at, mut byte) = (random.below(bytes), [0]);
    file.read_exact_at(&mut byte, at).ok()?;
    file.write_all_at(&[!byte[0]], at).ok()?;
    Some(path.clone())
}

async fn call(cluster: &TestCluster, at: usize, method: Method, path: &str) -> Option<(u16, Bytes)> {
    let mut client = cluster.node(at).client();
    let result = client.request(method.clone(), path, &[], Bytes::new(), REQUEST_TIMEOUT).await;
    if !result.as_ref().is_ok_and(|response| matches!(response.status.as_u16(), 200 | 404)) {
        cluster.record_response(at, &format!("{method} {path}"), &describe(&result));
    }
    result.ok().map(|response| (response.status.as_u16(), response.body))
}

/// Returns whether each node's state has diverged, or `None` for a node that does not respond. The state is read at the
/// revision of a new write, which follows the request to diverge.
async fn diverged_states(cluster: &TestCluster) -> Vec<Option<bool>> {
    let written = call(cluster, cluster.leader(), Method::PUT, "/v1/kv/tampered").await;
    let written = written.and_then(|(_, body)| serde_json::from_slice::<Value>(&body).ok());
    let Some(revision) = written.and_then(|it| json_u64(&it["revision"])) else {
        return vec![None; cluster.count()];
    };
    let path = format!("/v1/kv/{DIVERGENT_KEY}?consistency=stale&revision={revision}&timeout_ms={READ_TIMEOUT_MS}");
    let mut states = Vec::new();
    for at in 0..cluster.count() {
        states.push(match call(cluster, at, Method::GET, &path).await {
            Some((200, _)) => Some(true),
            Some((404, _)) => Some(false),
            _ => None,
        });
    }
    states
}

impl ActiveFault<'_> {
    /// Corrupts one byte of a table, either while the node is running or while it is down.
    pub(super) async fn edit_tree(&mut self) -> Option<u64> {
        let (cluster, at) = (self.cluster, self.node);
        let _operator = cluster.operator.try_lock().ok()?;
        let before = self.intact_status().await?;
        let data = cluster.node(at).data.clone();
        let log = cluster.node(at).log.clone();
        let alarms = || block_in_place(|| fs::read_to_string(&log)).unwrap_or_default().matches(QUARANTINE).count();
        let alarms_before = alarms();
        // This can block, because another fault may have frozen the file system.
        let mut files = block_in_place(|| tables(&data, TABLE_AGE));
        // A node flushes its tables when it stops.
        let stops = files.is_empty() || self.random.percent(50);
        if stops {
            self.stop_and_hold_down(Signal::SIGTERM).await;
            if cluster.node(at).pid().is_none() {
                files = block_in_place(|| tables(&data, Duration::ZERO));
            }
        }
        let edited = block_in_place(|| edit_one(&files, &mut self.random));
        if stops {
            cluster.release(at);
            self.await_serving(&[at]).await;
        }
        let edited = Tampering::Edited(edited?);
        // Fall back to the log, because a node no longer reports the rebuild of a replica that has moved away.
        self.await_healed(&edited, &before).await.or_else(|| (alarms() > alarms_before).then(|| Self::node_bit(at)))
    }

    /// Makes the node's state machine diverge at one entry.
    pub(super) async fn diverge(&mut self) -> Option<u64> {
        let cluster = self.cluster;
        let _operator = cluster.operator.try_lock().ok()?;
        let before = self.intact_status().await?;
        let data = cluster.node(self.node).data.clone();
        let (word, tampering) =
            if self.random.percent(50) { ("leaf", Tampering::Leaf) } else { ("pair", Tampering::Pair) };
        cluster.has_diverged.store(true, Ordering::Relaxed);
        request(&data, DIVERGE_REQUEST, word);
        let deadline = Instant::now() + PICKUP_TIMEOUT;
        while block_in_place(|| data.join(DIVERGE_REQUEST).exists()) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        withdraw(&data, DIVERGE_REQUEST);
        let victims = self.await_healed(&tampering, &before).await;
        cluster.has_diverged.store(false, Ordering::Relaxed);
        victims
    }

    /// Returns the node's TamperLock status if all replicas are intact and the other nodes form a majority.
    async fn intact_status(&self) -> Option<Value> {
        let deadline = Instant::now() + PICKUP_TIMEOUT;
        while self.cluster.count() >= 3 && Instant::now() < deadline {
            let status = self.cluster.get_json(self.node, "/v1/tamperlock").await;
            if status.as_ref().is_some_and(is_intact) {
                return status;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Waits until the tampering is repaired. Returns the affected nodes, which can be several because a snapshot
    /// propagates divergent state. Returns `None` if a compaction or a crash undid the tampering before it could be
    /// detected.
    async fn await_healed(&self, tampering: &Tampering, before: &Value) -> Option<u64> {
        let (cluster, name) = (self.cluster, self.cluster.node(self.node).name.clone());
        let mut victims = Self::node_bit(self.node);
        // It may take a seal or a scrub of all data to detect the tampering.
        let mut deadline = cluster.copy_deadline(cluster.deadline_after_faults(REPAIR_TIMEOUT) + cluster.seal_time());
        let mut next_request = Instant::now();
        loop {
            let is_file_gone = match tampering {
                Tampering::Edited(file) => !block_in_place(|| file.exists()),
                Tampering::Leaf | Tampering::Pair => true,
            };
            let is_last = deadline.has_passed(cluster);
            let states = diverged_states(cluster).await;
            let diverged = (0..cluster.count()).filter(|at| states[*at] == Some(true));
            victims |= diverged.map(Self::node_bit).sum::<u64>();
            let status = cluster.get_json_for_check(self.node, "/v1/tamperlock").await;
            let status = status.unwrap_or_default();
            if is_file_gone && states.iter().all(|it| *it == Some(false)) && is_intact(&status) {
                let earlier = rebuilds(before, &name);
                let mut rebuilds = rebuilds(&status, &name).into_iter();
                let rebuilt = rebuilds.find(|it| !earlier.contains(it));
                if let Some(rebuilt) =
                    rebuilt.as_ref().filter(|it| !reports_cause(it, tampering, cluster.has_partitions))
                {
                    cluster.report_violation("NAMED", format!("{name}: {rebuilt}"));
                }
                return (rebuilt.is_some() || victims.count_ones() > 1).then_some(victims);
            }
            if is_last {
                let silent = (0..cluster.count()).filter(|at| states[*at].is_none());
                let responses: Vec<_> = silent.map(|at| cluster.last_response(at)).collect();
                let reason = format!("{name} was not repaired; diverged nodes: {states:?}; {responses:?}; {status}");
                cluster.report_violation("HEALED", reason);
                return Some(victims);
            }
            if Instant::now() >= next_request && self.act_as_operator(tampering, &states, victims).await {
                next_request = Instant::now() + OPERATOR_RETRY_INTERVAL;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests the rebuilds that need an operator, or a seal to reveal an undetected divergence. Returns whether any
    /// request was sent.
    async fn act_as_operator(&self, tampering: &Tampering, states: &[Option<bool>], victims: u64) -> bool {
        let (cluster, names) = (self.cluster, self.cluster.names());
        let is_honest = |at: &usize| states[*at] == Some(false);
        // Avoid the target node: it can serve keys while its replica of the meta group is quarantined.
        let honest = (0..cluster.count()).filter(is_honest);
        let Some(honest) = honest.min_by_key(|at| *at == self.node) else {
            return false;
        };
        let Some(status) = cluster.get_json(honest, "/v1/tamperlock").await else {
            return false;
        };
        let is_undecided = status["groups"][1]["mismatch"]["has_majority"] == false;
        let mut paths = Vec::new();
        for at in (0..cluster.count()).filter(|at| victims & Self::node_bit(*at) != 0) {
            let (name, from) = (&names[at], &names[honest]);
            let waits = |replica: &Value| replica["quarantine"]["healing"] == "needs_operator";
            if replicas(&status, name).any(waits) || is_undecided && states[at] == Some(true) {
                // With partitions, omit the source, because no single node has all of them.
                let from = if cluster.has_partitions { String::new() } else { format!("&from={from}") };
                paths.push(format!("/v1/tamperlock/rebuild?node={name}{from}"));
            }
        }
        let is_undetected = status["state"] == "on" && states.contains(&Some(true));
        if is_undetected && matches!(tampering, Tampering::Pair) {
            paths.push("/v1/tamperlock/seal".into());
        }
        for path in &paths {
            // The next poll shows whether the request failed.
            call(cluster, honest, Method::POST, path).await;
        }
        !paths.is_empty()
    }
}

/// Returns whether a rebuild reports the correct cause. Only the tree is matched, because the error for a tree that
/// cannot be opened does not name the file. `is_shared` means that other trees may link the same file.
fn reports_cause(rebuilt: &Value, tampering: &Tampering, is_shared: bool) -> bool {
    let text = rebuilt["cause_text"].as_str().unwrap_or_default();
    match (tampering, rebuilt["cause"].as_str()) {
        (Tampering::Edited(table), Some("damaged")) => {
            let tree = table.ancestors().nth(2).unwrap_or(table);
            is_shared || text.contains(&*tree.to_string_lossy())
        }
        // The cause is "ordered" if other faults left no majority to outvote the replica.
        (Tampering::Leaf | Tampering::Pair, Some("outvoted" | "ordered")) => true,
        _ => false,
    }
}
