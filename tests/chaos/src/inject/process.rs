//! Process faults: kills, pauses and crash loops.

use super::ActiveFault;
use mareedb_testbed::cluster::{DAEMONS, DaemonName};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::File;
use std::time::{Duration, Instant};

/// Maximum wait for a daemon to restart. The checks after the round show why a restart failed.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of kills in a crash loop. The supervisor gives up after 20 in a minute, so this leaves a margin for
/// other faults.
const LOOP_KILLS: u32 = 12;

fn send_signal(pid: u32, signal: Signal) {
    // The process may already have exited.
    let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
}

impl ActiveFault<'_> {
    fn signal_daemon(&self, daemon: DaemonName, signal: Signal) -> Option<u32> {
        self.cluster.node(self.node).signal_daemon(daemon, signal)
    }

    /// Waits until a daemon is running with a new pid.
    async fn await_restart(&self, daemon: DaemonName, old: u32, limit: Duration) {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            let pid = self.cluster.node(self.node).daemon_pid(daemon);
            if pid.is_some_and(|pid| pid != old) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(super) async fn kill(&self, daemon: DaemonName) -> Option<u64> {
        let pid = self.signal_daemon(daemon, Signal::SIGKILL)?;
        self.await_restart(daemon, pid, RESTART_TIMEOUT).await;
        Some(0)
    }

    pub(super) async fn kill_daemons(&self) -> Option<u64> {
        let mut killed = Vec::new();
        for daemon in DAEMONS {
            killed.extend(self.signal_daemon(daemon, Signal::SIGKILL).map(|pid| (daemon, pid)));
        }
        for (daemon, pid) in &killed {
            self.await_restart(daemon, *pid, RESTART_TIMEOUT).await;
        }
        (!killed.is_empty()).then_some(0)
    }

    pub(super) async fn stop(&self, daemon: DaemonName) -> Option<u64> {
        let pid = self.signal_daemon(daemon, Signal::SIGSTOP)?;
        self.wait_for_end().await;
        send_signal(pid, Signal::SIGCONT);
        Some(Self::node_bit(self.node))
    }

    pub(super) async fn crash_loop(&self, daemon: DaemonName) -> Option<u64> {
        let deadline = Instant::now() + self.duration;
        let mut killed = None;
        for _ in 0..LOOP_KILLS {
            if let Some(pid) = self.signal_daemon(daemon, Signal::SIGKILL) {
                killed = Some(pid);
                self.await_restart(daemon, pid, deadline.saturating_duration_since(Instant::now())).await;
            } else {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let pid = killed?;
        self.await_restart(daemon, pid, RESTART_TIMEOUT).await;
        Some(Self::node_bit(self.node))
    }

    pub(super) async fn stop_supervisor(&mut self) -> Option<u64> {
        let pid = self.cluster.node(self.node).pid()?;
        send_signal(pid, Signal::SIGSTOP);
        if self.random.percent(50) {
            let daemon = *self.random.pick(&DAEMONS);
            self.signal_daemon(daemon, Signal::SIGKILL);
        }
        self.wait_for_end().await;
        send_signal(pid, Signal::SIGCONT);
        Some(Self::node_bit(self.node))
    }

    pub(super) async fn stop_node(&self) -> Option<u64> {
        let mut pids = Vec::new();
        {
            let node = self.cluster.node(self.node);
            pids.push(node.pid()?);
            pids.extend(DAEMONS.iter().filter_map(|daemon| node.daemon_pid(daemon)));
        }
        for pid in &pids {
            send_signal(*pid, Signal::SIGSTOP);
        }
        self.wait_for_end().await;
        // Resume the supervisor last, so that it sees no missed heartbeats.
        for pid in pids.iter().rev() {
            send_signal(*pid, Signal::SIGCONT);
        }
        Some(Self::node_bit(self.node))
    }

    /// Terminates the target node and keeps it down until it is released.
    pub(super) async fn stop_and_hold_down(&self, signal: Signal) {
        self.cluster.hold_down(self.node);
        self.cluster.node(self.node).signal(signal);
        // `restart_exited_nodes` detects the exit.
        let deadline = Instant::now() + Duration::from_secs(12);
        // Daemons briefly outlive a killed supervisor, and hold its lock until they exit.
        let lock = self.cluster.node(self.node).data.join("LOCK");
        let is_locked = || File::open(&lock).is_ok_and(|file| file.try_lock().is_err());
        while (self.cluster.node(self.node).pid().is_some() || is_locked()) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits up to 10 s for the nodes to become ready.
    pub(super) async fn await_serving(&self, nodes: &[usize]) {
        let deadline = Instant::now() + Duration::from_secs(10);
        for at in nodes {
            while Instant::now() < deadline && self.cluster.get_json(*at, "/readyz").await.is_none() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Waits until the target node votes again, if it runs on a copy of its files (MEM-13). Until then, the loss of
    /// another node's disk would require a recovery. The checks after the round report a node that never does.
    pub(super) async fn await_verified(&self) {
        let deadline = self.cluster.deadline_after_faults(Duration::ZERO);
        while Instant::now() < deadline {
            if self.cluster.get_json(self.node, "/readyz").await.is_some()
                && let Some(status) = self.cluster.get_json(self.node, "/v1/cluster").await
                && status["reasons"].as_array().into_iter().flatten().all(|reason| reason["code"] != "DATA_COPIED")
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Stops the target node gracefully, and restarts it after the fault's duration.
    pub(super) async fn restart(&self) -> Option<u64> {
        self.stop_and_hold_down(Signal::SIGTERM).await;
        self.wait_for_end().await;
        self.cluster.release(self.node);
        self.await_serving(&[self.node]).await;
        Some(Self::node_bit(self.node))
    }

    /// Kills the nodes simultaneously, and restarts them after the fault's duration.
    pub(super) async fn kill_nodes(&self, nodes: &[usize]) -> Option<u64> {
        let mut victims = 0;
        for at in nodes {
            self.cluster.hold_down(*at);
            self.cluster.node(*at).signal(Signal::SIGKILL);
            victims |= Self::node_bit(*at);
        }
        self.wait_for_end().await;
        for at in nodes {
            self.cluster.release(*at);
        }
        // The fault lasts until the nodes can serve clients again.
        self.await_serving(nodes).await;
        Some(victims)
    }
}
