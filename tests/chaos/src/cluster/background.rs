//! Restarts the nodes of the cluster under test when they exit, and tracks its leader.

use super::{Exit, TestCluster};
use crate::checks::Leaders;
use mareedb_testbed::http::json_u64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const EXIT_POLL: Duration = Duration::from_millis(20);
/// Delay before restarting a node that exited unexpectedly, as under systemd.
const RESTART_DELAY: Duration = Duration::from_millis(200);
const LEADER_POLL: Duration = Duration::from_millis(150);
/// The ids of the groups that store the clients' keys.
const FIRST_DATA_GROUP: u64 = 1;
const ETCD_GROUP: u64 = 1 << 30;

/// The tasks that restart nodes and track the leader. They are aborted on drop.
pub struct BackgroundTasks(Vec<JoinHandle<()>>);

impl BackgroundTasks {
    pub(super) fn start(cluster: &Arc<TestCluster>) -> Self {
        Self(vec![tokio::spawn(restart_exited_nodes(cluster.clone())), tokio::spawn(watch_leaders(cluster.clone()))])
    }
}

impl Drop for BackgroundTasks {
    fn drop(&mut self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

/// Restarts nodes that have exited, as systemd does.
async fn restart_exited_nodes(cluster: Arc<TestCluster>) {
    let mut not_before = vec![Instant::now(); cluster.count()];
    loop {
        tokio::time::sleep(EXIT_POLL).await;
        if cluster.stopping.load(Ordering::Relaxed) {
            return;
        }
        for (at, slot) in cluster.slots.iter().enumerate() {
            let mut node = cluster.node(at);
            if node.pid().is_some() {
                // An error means that the node is still running.
                let Ok(code) = node.await_exit(Duration::ZERO) else {
                    continue;
                };
                let expected = slot.exit_expected.swap(false, Ordering::Relaxed);
                if !expected {
                    not_before[at] = Instant::now() + RESTART_DELAY;
                }
                cluster.exits.lock().expect("the mutex is not poisoned").push(Exit { node: at, code, expected });
            }
            let holds = slot.holds.load(Ordering::Relaxed) > 0;
            if !holds && Instant::now() >= not_before[at] {
                slot.exit_expected.store(false, Ordering::Relaxed);
                if let Err(error) = node.start() {
                    eprintln!("cannot start {}: {error}", node.name);
                }
            }
        }
    }
}

/// Tracks the leader of the latest term that any node reports, and checks that all nodes agree on each term's leader
/// (RAFT-1). Also records when they report a healthy cluster.
async fn watch_leaders(cluster: Arc<TestCluster>) {
    let mut leaders = Leaders::default();
    loop {
        let tracked = if cluster.uses_etcd { ETCD_GROUP } else { FIRST_DATA_GROUP };
        tokio::time::sleep(LEADER_POLL).await;
        let names = cluster.names();
        let requests: Vec<_> = (0..cluster.count())
            .map(|at| {
                let cluster = cluster.clone();
                tokio::spawn(async move {
                    let (requested, status) = (Instant::now(), cluster.get_json(at, "/v1/cluster").await?);
                    if status["verdict"] == "healthy" {
                        cluster.healthy.lock().push((at, requested, Instant::now()));
                    }
                    Some(status)
                })
            })
            .collect();
        let mut latest = None;
        for task in requests {
            let Ok(Some(status)) = task.await else {
                continue;
            };
            for finding in leaders.add_all(&status["groups"], "id") {
                cluster.report_violation(&finding.invariant, finding.evidence);
            }
            let mut groups = status["groups"].as_array().into_iter().flatten();
            let Some(group) = groups.find(|group| json_u64(&group["id"]) == Some(tracked)) else { continue };
            let leader = names.iter().position(|name| group["leader"] == name.as_str());
            let term = json_u64(&group["term"]);
            latest = latest.max(term.zip(leader));
        }
        if let Some((_, leader)) = latest {
            cluster.leader.store(leader, Ordering::Relaxed);
        }
    }
}
