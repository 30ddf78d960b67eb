//! Restores a backup into a new cluster of one node, and compares what that cluster serves with the backup.

use super::backups::{self, find_difference};
use super::observations::{Contents, Shared};
use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::client::{Client, Reply, Request, Target};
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
    // The round that upgrades a cluster may create the etcd key space before it has clients.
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
    let served: Contents = match reader.send_home(&request, HEAL_TIMEOUT).await {
        Ok(Reply::Items(items)) => {
            items.into_iter().map(|item| (item.key.into_bytes(), (item.revision, item.value.into_bytes()))).collect()
        }
        other => return Err(Finding::new("RESTORE", format!("cannot list the restored keys: {other:?}"))),
    };
    // The programs' keys are left out, because they expire.
    if let Some(difference) = find_difference(&backup.into_workload(shared), &served) {
        return Err(Finding::new("RESTORE", format!("the restored cluster does not match: {difference}")));
    }
    let bulk = cluster.bulk.lock().clone();
    let keys = served.len() as u64 + bulk.check_restored(target).await?;
    drop(new);
    // If removal fails, the next cluster deletes the files.
    let _ = std::fs::remove_dir_all(&options.dir);
    Ok(keys)
}
