//! Membership changes (MEM-8). Either a node joins, moves to another address and leaves, or a member loses its disk and
//! is replaced.

use super::ActiveFault;
use super::move_deadline::MoveDeadline;
use crate::checks::Finding;
use crate::cluster::files::empty;
use crate::cluster::{Spare, TestCluster};
use bytes::Bytes;
use http::Method;
use mareedb_testbed::cluster::Node;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

/// Minimum timeout for a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for one request, which is needed because a leader that crashes never responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Finds a member by name in a cluster status.
fn member<'a>(status: &'a Value, name: &str) -> Option<&'a Value> {
    let mut members = status["members"].as_array().into_iter().flatten();
    members.find(|member| member["name"] == name)
}

fn has_joined(status: &Value, node: &Node) -> bool {
    member(status, &node.name).is_some_and(|member| member["status"] == "ok" && member["addr"] == node.peer_addr())
}

/// Sends a request to each member in turn until `is_done` accepts the response body and the member's subsequent status.
async fn change(
    cluster: &TestCluster,
    method: Method,
    path: &str,
    is_done: impl Fn(&str, &Value) -> bool,
) -> Result<(), Finding> {
    let earliest = cluster.deadline_after_faults(CHANGE_TIMEOUT);
    let (mut deadline, mut copies) = (MoveDeadline::new(earliest), cluster.copy_deadline(earliest));
    let mut last = String::new();
    for at in (0..cluster.count()).cycle() {
        let mut client = cluster.node(at).client();
        let result = client.request(method.clone(), path, &[], Bytes::new(), REQUEST_TIMEOUT).await;
        last = match result {
            Ok(response) => String::from_utf8_lossy(&response.body).into_owned(),
            Err(error) => error.to_string(),
        };
        let status = cluster.get_json_for_check(at, "/v1/cluster").await;
        if let Some(status) = &status {
            if is_done(&last, status) {
                return Ok(());
            }
            deadline.observe(status, Instant::now());
        }
        if copies.has_passed(cluster) && deadline.has_passed(Instant::now()) {
            last = format!("{last}; {status:?}");
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let reason = format!("{method} {path} had no effect in time: {last}");
    Err(Finding::new("LIVE-4", reason))
}

/// Writes the members' addresses, and that of `moved`, to each member's configuration file.
fn set_peers(cluster: &TestCluster, moved: Option<&Node>) -> Result<(), Finding> {
    let members = (0..cluster.count()).map(|at| cluster.node(at).advertised);
    let peers: Vec<_> = members.chain(moved.map(|node| node.advertised)).collect();
    (0..cluster.count()).try_for_each(|at| cluster.node(at).set_peers(&peers).map_err(Finding::runner))
}

impl ActiveFault<'_> {
    /// Adds the spare node and removes it again. If `moves` is set, the node changes its address in between.
    pub(super) async fn join_and_leave(&mut self, moves: bool) -> Option<u64> {
        let cluster = self.cluster;
        let mut operator = cluster.operator.try_lock().ok()?;
        let spare = operator.as_mut()?;
        let mut result = self.join(spare).await;
        if result.is_ok() && moves {
            result = self.relocate(spare).await;
        }
        if result.is_ok() {
            result = leave(cluster, &spare.node).await;
        }
        // A member shows the new address before the leader has recorded it. Until the node has left, a member that
        // restarts may therefore still need that address in its list.
        if moves {
            result = result.and(set_peers(cluster, None));
        }
        if let Err(Finding { invariant, evidence }) = result {
            let evidence = format!("{evidence}\n{}", spare.node.log_tail());
            cluster.report_violation(&invariant, evidence);
        }
        let node = &mut spare.node;
        let cleared = block_in_place(|| {
            node.kill9()?;
            std::fs::remove_dir_all(&node.data)?;
            node.move_to(&spare.placements[0])
        });
        if let Err(reason) = cleared {
            cluster.report_violation("RUNNER", format!("{}: {reason}", node.data.display()));
        }
        // A move restarts every member.
        Some(if moves { u64::MAX } else { 0 })
    }

    /// Adds the spare node, and kills its consensusd after the fault's duration.
    async fn join(&self, spare: &mut Spare) -> Result<(), Finding> {
        let node = &mut spare.node;
        node.start().map_err(Finding::runner)?;
        let path = format!("/v1/cluster/nodes?addr={}&timeout_ms=2000", node.peer_addr());
        let joins = change(self.cluster, Method::POST, &path, |_, status| has_joined(status, node));
        let killed = async {
            self.wait_for_end().await;
            node.signal_daemon("consensusd", Signal::SIGKILL);
        };
        tokio::join!(joins, killed).0
    }

    /// Moves the spare node to another address. The members read that address from their configuration files, so they
    /// are restarted one at a time.
    async fn relocate(&self, spare: &mut Spare) -> Result<(), Finding> {
        let cluster = self.cluster;
        let node = &mut spare.node;
        node.signal(Signal::SIGTERM);
        block_in_place(|| node.await_exit(STOP_TIMEOUT)).map_err(Finding::runner)?;
        node.move_to(&spare.placements[1]).map_err(Finding::runner)?;
        set_peers(cluster, Some(node))?;
        for at in 0..cluster.count() {
            let restart = ActiveFault {
                cluster,
                node: at,
                duration: Duration::ZERO,
                random: self.random.clone(),
                workload: self.workload,
            };
            restart.restart().await;
        }
        node.start().map_err(Finding::runner)?;
        change(cluster, Method::GET, "/v1/cluster/jobs", |_, status| has_joined(status, node)).await
    }

    /// Erases a member's disk and replaces the member with an empty node.
    pub(super) async fn replace(&self) -> Option<u64> {
        let (cluster, at) = (self.cluster, self.node);
        let operator = cluster.operator.try_lock().ok()?;
        operator.as_ref()?;
        let _files = cluster.try_lock_files(at)?;
        let (name, addr, data) = {
            let node = cluster.node(at);
            (node.name.clone(), node.peer_addr(), node.data.clone())
        };
        let lost = member(&cluster.get_json(at, "/v1/cluster").await?, &name)?["id"].clone();
        self.stop_and_hold_down(Signal::SIGKILL).await;
        if let Err(error) = block_in_place(|| empty(&data)) {
            cluster.report_violation("RUNNER", format!("{} cannot be emptied: {error}", data.display()));
        }
        self.wait_for_end().await;
        cluster.release(at);
        let path = format!("/v1/cluster/nodes?addr={addr}&replace={name}&timeout_ms=2000");
        let replaced = change(cluster, Method::POST, &path, |_, status| {
            let new = member(status, &name);
            new.is_some_and(|new| new["id"] != lost && new["status"] == "ok")
        });
        // Every partition must be fully replicated again before another disk may be lost.
        let healed = async {
            replaced.await?;
            cluster.await_partitions_settled().await
        };
        if let Err(Finding { invariant, evidence }) = healed.await {
            cluster.report_violation(&invariant, evidence);
        }
        Some(Self::node_bit(at))
    }
}

/// Removes the node, and checks that it learns of its removal.
async fn leave(cluster: &TestCluster, node: &Node) -> Result<(), Finding> {
    let path = format!("/v1/cluster/nodes/{}?timeout_ms=2000", node.name);
    // Rely on the leader's response, because another member may not yet know that the node had joined.
    change(cluster, Method::DELETE, &path, |response, _| response.contains("NOT_FOUND")).await?;
    let deadline = cluster.deadline_after_faults(CHANGE_TIMEOUT);
    loop {
        let status = node.get_json("/v1/cluster").await.unwrap_or_default();
        let mut reasons = status["reasons"].as_array().into_iter().flatten();
        if reasons.any(|reason| reason["code"] == "REMOVED") {
            return Ok(());
        }
        if Instant::now() > deadline {
            let evidence = format!("{} does not report that it was removed: {status}", node.name);
            return Err(Finding::new("MEM-2", evidence));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
