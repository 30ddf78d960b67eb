//! Tests that the data directories of each release open, both freshly written and archived.

use super::archive::{self, Unpacked};
use super::data;
use crate::etcd::serving_etcd;
use crate::support::releases::{recorded, released_server, this_server};
use crate::support::{TIMEOUT, await_healthy, healthy, plain_test_cluster_of};
use mareedb_testbed::release::Release;
use nix::sys::signal::Signal;

const ARCHIVE: &str = "data.tar.gz";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_written_by_released_nodes_is_intact_after_an_upgrade() {
    for release in Release::all() {
        let Some(old) = released_server(release.version) else { continue };
        let testbed = plain_test_cluster_of(old, 3, data::SMALL_SEGMENTS);
        let mut testbed =
            if release.has_partitions_and_etcd() { serving_etcd(testbed).await } else { healthy(testbed).await };
        let content = data::fill(&testbed, release, release.has_partitions_and_etcd()).await;
        // Two nodes stop gracefully, and the third is killed.
        testbed.cluster.nodes[2].signal(Signal::SIGKILL);
        testbed.cluster.stop_all(TIMEOUT).expect("the nodes should stop");
        if archive::is_wanted(&recorded(release, ARCHIVE)) {
            archive::write(&testbed, &content, tempfile::tempdir().unwrap().path(), &recorded(release, ARCHIVE));
        }
        for node in &mut testbed.cluster.nodes {
            node.set_executable(this_server());
        }
        let testbed = healthy(testbed).await;
        data::assert_content(&testbed, &content).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archived_data_of_each_release_opens_intact() {
    for release in Release::all() {
        // A larger archive may be stored with the executables.
        let larger = release.dir().ok().map(|dir| dir.join("data.tar.zst")).filter(|it| it.is_file());
        for archive in larger.into_iter().chain([recorded(release, ARCHIVE)]) {
            eprintln!("opening {}", archive.display());
            let mut unpacked = Unpacked::from(&archive);
            unpacked.testbed.cluster.start_all().unwrap();
            await_healthy(&unpacked.testbed).await;
            data::assert_content(&unpacked.testbed, &unpacked.content).await;
        }
    }
}
