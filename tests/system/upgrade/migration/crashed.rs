//! Archives of clusters whose nodes were killed one after another, so that their logs differ.

use crate::etcd::serving_etcd;
use crate::support::releases::{executables, recorded, run_released};
use crate::support::{TestCluster, await_healthy, await_json, call, healthy, kill_and_await_daemons};
use crate::support::{plain_test_cluster_of, poll_until, put_ok, run_ok};
use crate::upgrade::archive::{self, Unpacked};
use crate::upgrade::data::{self, Content};
use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::release::Release;
use std::path::{Path, PathBuf};

/// The keys of one lease. They are in different partitions if the keys are split.
const LEASED: [&str; 2] = ["leased", "other-leased"];
/// The number of keys that were written after the first node was killed.
pub const MISSED_WRITES: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Three nodes, with two partitions and etcd keys if the release has them.
    Raft,
    /// Seven nodes.
    Bft,
}

/// A release's archive of a crashed cluster.
#[derive(Clone, Copy, Debug)]
pub struct Crashed {
    pub release: Release,
    pub mode: Mode,
}

impl Crashed {
    /// Returns the archive, and writes it first if that was requested.
    pub async fn of(version: &str, mode: Mode) -> Crashed {
        let crashed = Crashed { release: version.parse().unwrap(), mode };
        if archive::is_wanted(&crashed.path()) {
            crashed.write(&executables(version).unwrap()).await;
        }
        crashed
    }

    fn path(self) -> PathBuf {
        recorded(self.release, if self.mode == Mode::Bft { "crashed-bft.tar.gz" } else { "crashed.tar.gz" })
    }

    pub fn is_split(self) -> bool {
        self.mode == Mode::Raft && self.release.has_partitions_and_etcd()
    }

    /// Returns the number of nodes that a quorum needs.
    pub fn quorum(self) -> usize {
        if self.mode == Mode::Bft { 5 } else { 2 }
    }

    pub fn unpack(self) -> Unpacked {
        let unpacked = Unpacked::from(&self.path());
        if self.mode == Mode::Bft {
            unpacked.testbed.cluster.set_bft_mode().unwrap();
        }
        unpacked
    }

    async fn write(self, released: &Path) {
        let count = if self.mode == Mode::Bft { 7 } else { 3 };
        let testbed = plain_test_cluster_of(released.join("maree-db-server"), count, data::SMALL_SEGMENTS);
        if self.mode == Mode::Bft {
            testbed.cluster.set_bft_mode().unwrap();
        }
        let mut testbed = if self.is_split() { serving_etcd(testbed).await } else { healthy(testbed).await };
        let filled = data::fill(&testbed, self.release, self.is_split()).await;
        let dir = tempfile::tempdir().unwrap();
        let lease = match self.release.is_first() {
            true => None,
            false => Some(write_lease_and_proofs(released, &testbed.cluster.nodes[0], dir.path()).await),
        };
        let content = self.crash(&mut testbed, Content { lease, ..filled }).await;
        archive::write(&testbed, &content, dir.path(), &self.path());
    }

    /// Kills the nodes so that the first misses acknowledged writes, and the last has an entry that no quorum has.
    async fn crash(self, testbed: &mut TestCluster, before: Content) -> Content {
        let leader = testbed.cluster.leader().await.unwrap_or(0);
        let nodes = &mut testbed.cluster.nodes;
        let mut crash_order: Vec<usize> = (0..nodes.len()).collect();
        crash_order.rotate_left((leader + 1) % nodes.len());
        kill_and_await_daemons(&mut nodes[crash_order[0]]);
        for number in 0..MISSED_WRITES {
            // These are in both partitions.
            put_ok(&nodes[leader], &format!("{}-missed-{number}", ["a", "z"][number % 2]), b"acknowledged").await;
        }
        let items = data::read(&nodes[leader]).await.items;
        for index in &crash_order[1..crash_order.len() - 1] {
            kill_and_await_daemons(&mut nodes[*index]);
        }
        // The delete changes nothing, so the contents do not depend on whether a later leader commits it.
        let unconfirmed = call(&nodes[leader], Method::DELETE, "/v1/kv/absent?timeout_ms=500", &[], b"").await;
        assert!(unconfirmed.status.is_server_error(), "{unconfirmed:?}");
        kill_and_await_daemons(&mut nodes[leader]);
        Content { items, crash_order, ..before }
    }

    /// Starts the stopped nodes, and asserts that the cluster is whole and has every feature of format level 5. Then
    /// finalizes the upgrade.
    pub async fn assert_migrates(self, unpacked: &mut Unpacked) {
        unpacked.testbed.cluster.start_all().unwrap();
        await_healthy(&unpacked.testbed).await;
        data::assert_content(&unpacked.testbed, &unpacked.content).await;
        let node = &unpacked.testbed.cluster.nodes[unpacked.content.crash_order[0]];
        // A seal compares the digests of the replicas.
        run_ok(node, &["tamperlock", "seal"]);
        run_ok(node, &["tamperlock", "verify"]);
        if let Some(lease) = &unpacked.content.lease {
            let (checkpoint, receipt) = (unpacked.file("checkpoint"), unpacked.file("receipt"));
            run_ok(node, &["tamperlock", "verify", "--since", &checkpoint, "--receipt", &receipt]);
            run_ok(node, &["lease", "revoke", lease]);
            for key in LEASED {
                poll_until(async || {
                    let response = call(node, Method::GET, &format!("/v1/kv/{key}"), &[], b"").await;
                    (response.status == 404).then_some(()).ok_or(format!("{key} has outlived its lease"))
                })
                .await;
            }
        }
        let across = br#"{"success": [{"put": {"key": "a", "value": "1"}}, {"put": {"key": "z", "value": "1"}}]}"#;
        let response = call(node, Method::POST, "/v1/txn?encoding=utf8", &[], across).await;
        assert_eq!(response.status, 200, "{response:?}");
        run_ok(node, &["put", "expiring", "v", "--ttl", "1h"]);
        let nodes = &unpacked.testbed.cluster.nodes;
        // In BFT mode, a quorum has to approve.
        for node in &nodes[..if self.mode == Mode::Bft { self.quorum() } else { 1 }] {
            await_json(node, "/v1/cluster", |status| status["notices"].to_string().contains("CAN_BE_FINISHED")).await;
            run_ok(node, &["cluster", "finalize", "--stay-open"]);
        }
        await_json(node, "/v1/cluster", |status| !status["notices"].to_string().contains("UPGRADE")).await;
    }
}

/// Writes keys with a lease, and saves a receipt, a checkpoint and a backup in `dir`. Returns the lease.
async fn write_lease_and_proofs(released: &Path, node: &Node, dir: &Path) -> String {
    let granted = call(node, Method::POST, "/v1/leases?ttl_ms=86400000", &[], b"").await;
    let lease = granted.json()["lease"].as_str().unwrap().to_owned();
    for key in LEASED {
        run_released(released, node, &["put", key, "v", "--lease", &lease]);
    }
    let [receipt, checkpoint, backup] =
        ["receipt", "checkpoint", "backup"].map(|it| dir.join(it).display().to_string());
    run_released(released, node, &["put", "proved", "v", "--receipt", &receipt]);
    run_released(released, node, &["tamperlock", "verify", "--save", &checkpoint]);
    run_released(released, node, &["backup", &backup]);
    lease
}
