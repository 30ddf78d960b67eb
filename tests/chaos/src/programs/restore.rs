//! Restores a backup into a new cluster of one node, and compares what that cluster serves with the backup.

use super::backups::{self, find_difference};
use super::observations::{Backup, Contents, Shared};
use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::client::{Client, Failure, Reply, Request, Target};
use crate::cluster::TestCluster;
use mareedb_client::backup::Users;
use mareedb_history::Consistency;
use mareedb_testbed::cluster::{Addresses, Cluster, Options};
use std::path::Path;
use std::sync::Arc;

/// Restores the backup at `path`, and compares the round's keys and all initial data. Returns the number of keys that
/// were compared. After a violation, the new node's files remain beside those of the cluster under test.
pub(super) async fn check(cluster: &TestCluster, shared: &Arc<Shared>, path: &Path) -> Result<u64, Finding> {
    let (addresses, dir) = (Addresses::claim(1), cluster.dir.join(format!("restored-{}", shared.label)));
    let options =
        Options { server: cluster.server.clone(), dir, hosts: addresses.hosts.clone(), config: String::new() };
    let mut new = Cluster::prepare(&options).map_err(Finding::runner)?;
    if cluster.uses_etcd {
        new.enable_etcd().map_err(Finding::runner)?;
    }
    new.start_all().map_err(Finding::runner)?;
    new.await_healthy(HEAL_TIMEOUT).await.map_err(Finding::runner)?;
    if cluster.uses_etcd {
        new.await_etcd(HEAL_TIMEOUT).await.map_err(Finding::runner)?;
    }
    let (target, client) = (Target::of(&new.nodes[0]), super::native::connect(&[new.nodes[0].grpc()], 0));
    let restored = client.with_timeout(HEAL_TIMEOUT).restore(path, None, Users::LeaveOut, |_, _| {}).await;
    restored.map_err(|error| Finding::new("RESTORE", format!("cannot restore the backup: {error}")))?;

    let backup = backups::read(shared, path).await.map_err(Finding::runner)?;
    let mut reader = Client::for_each_node(cluster.api(), vec![target]).swap_remove(0);
    let request = Request::Range { prefix: shared.prefixes[0].clone(), consistency: Consistency::Linearizable };
    // The programs' keys are left out, because they expire.
    let workload = backup.into_workload(shared);
    compare(&workload, reader.send_home(&request, HEAL_TIMEOUT).await)?;
    let bulk = cluster.bulk.lock().clone();
    let keys = workload.contents.len() as u64 + bulk.check_restored(target).await?;
    drop(new);
    // If removal fails, the next cluster deletes the files.
    let _ = std::fs::remove_dir_all(&options.dir);
    Ok(keys)
}

/// Compares the keys of a backup with the restored cluster's response to a request for all of them.
fn compare(backup: &Backup, response: Result<Reply, Failure>) -> Result<(), Finding> {
    let Ok(Reply::Items(items)) = response else {
        return Err(Finding::new("RESTORE", format!("cannot list the restored keys: {response:?}")));
    };
    let served: Contents =
        items.iter().map(|item| (item.key.clone().into(), (item.revision, item.value.clone().into()))).collect();
    let other_version = items.iter().find_map(|item| {
        let saved = backup.versions.get(item.key.as_bytes()).filter(|saved| **saved != item.version)?;
        Some(format!("'{}' has version {saved} in the backup, but {} otherwise", item.key, item.version))
    });
    find_difference(&backup.contents, &served).or(other_version).map_or(Ok(()), |difference| {
        Err(Finding::new("RESTORE", format!("the restored cluster does not match: {difference}")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Item;

    #[test]
    fn a_restored_cluster_must_serve_exactly_the_keys_of_the_backup() {
        let contents = Contents::from([(b"a".into(), (5, b"x".into()))]);
        let backup = Backup { revision: 5, contents, versions: [(b"a".into(), 1)].into() };
        let item =
            |key: &str, revision, value: &str| Item { key: key.into(), value: value.into(), revision, version: 1 };
        assert_eq!(compare(&backup, Ok(Reply::Items(vec![item("a", 5, "x")]))), Ok(()));
        let wrong = [
            vec![],
            vec![Item { version: 2, ..item("a", 5, "x") }],
            vec![item("a", 6, "x")],
            vec![item("a", 5, "y")],
            vec![item("a", 5, "x"), item("b", 5, "x")],
        ];
        for response in wrong.into_iter().map(|items| Ok(Reply::Items(items))).chain([Err(Failure::Refused)]) {
            assert_eq!(compare(&backup, response).unwrap_err().invariant, "RESTORE");
        }
    }
}
