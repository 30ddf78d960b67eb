//! Tests the requests that 0.2.0 clients send. Those clients are unaware of partitions.

use super::{client_at, run_ok};
use crate::support::{TIMEOUT, TestCluster, cli_at, test_cluster};
use mareedb_api::v1::{self, backup_record::Record};
use mareedb_client::{Connection, Repeat};
use std::time::Instant;

async fn split_at_m(nodes: u8) -> TestCluster {
    let testbed = crate::api::receipts::start_with_chains(test_cluster(nodes, "")).await;
    run_ok(&testbed.cluster.nodes[0], &["put", "early", "1"]);
    run_ok(&testbed.cluster.nodes[0], &["partition", "split", "m"]);
    testbed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_complete_for_a_client_that_drops_the_parts_field() {
    let testbed = split_at_m(1).await;
    let node = &testbed.cluster.nodes[0];
    run_ok(node, &["put", "z", "2"]);
    let connection = Connection::new(vec![node.grpc()], TIMEOUT);
    let begin = connection.call(Repeat::Read, async |channel, timeout_ms| {
        Connection::backups(channel).begin(v1::BeginBackupRequest { timeout_ms, ..Default::default() }).await
    });
    let moment = v1::BackupMoment { parts: Default::default(), ..begin.await.unwrap().into_inner() };
    run_ok(node, &["put", "z-after", "3"]);

    let (mut keys, mut next) = (Vec::new(), Some(bytes::Bytes::new()));
    while let Some(cursor) = next {
        let read = connection.call(Repeat::Read, async |channel, timeout_ms| {
            let request = v1::ReadBackupRequest { moment: Some(moment.clone()), cursor: cursor.clone(), timeout_ms };
            Connection::backups(channel).read(request).await
        });
        let page = read.await.unwrap().into_inner();
        for record in page.records {
            if let Some(Record::Item(item)) = record.record {
                keys.push(item.key);
            }
        }
        next = page.next;
    }
    assert_eq!(keys, ["early", "z"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_alone_finds_its_receipt_unless_two_partitions_have_it() {
    let testbed = split_at_m(1).await;
    let node = &testbed.cluster.nodes[0];
    let (client, dir) = (client_at(node), tempfile::tempdir().unwrap());
    let revision_of = async |key| client.get(key).await.unwrap().unwrap().mod_revision.to_string();
    let receipt = |name: &str, option: &str, value: &str| {
        let path = dir.path().join(name);
        let (code, text) = cli_at(node, &["tamperlock", "receipt", path.to_str().unwrap(), option, value]);
        let file = std::fs::read(path).map(|bytes| serde_json::from_slice::<serde_json::Value>(&bytes).unwrap());
        file.map(|file| file["data"].as_str().unwrap().to_owned()).map_err(|_| (code, text))
    };

    run_ok(node, &["put", "z", "2"]);
    // Both partitions' chains contain the write from before the split.
    for key in ["early", "z"] {
        let by_revision = receipt(&format!("{key}-revision"), "--revision", &revision_of(key).await).unwrap();
        assert_eq!(by_revision, receipt(key, "--key", key).unwrap());
    }

    // Equal revisions come from one ticket, which only the partitions of one node can share.
    let deadline = Instant::now() + TIMEOUT;
    while revision_of("early").await != revision_of("z").await {
        assert!(Instant::now() < deadline, "no two concurrent writes got the same revision");
        tokio::try_join!(client.put("early", "3"), client.put("z", "4")).unwrap();
    }
    let (code, text) = receipt("both", "--revision", &revision_of("z").await).unwrap_err();
    assert!(code != 0 && text.contains("several partitions"), "{text}");
    assert_ne!(receipt("first", "--key", "early").unwrap(), receipt("second", "--key", "z").unwrap());
}
