//! BFT-3: a node restarts with an older copy of its disk, as if restored from a VM snapshot.

use crate::cluster::{Cluster, copy_dir};
use crate::disk::LogDisk;
use mareedb_history::Random;
use mareedb_ipc::world::Timer;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// The delay on messages to the restored node, which gives it the chance to vote before it learns that it is behind.
const SLOW: Duration = Duration::from_millis(700);

/// Copies a node's disk now and restores the copy shortly afterwards. Returns `false` if this fault is already in
/// progress.
pub fn inject(cluster: &Rc<Cluster>, number: usize, rng: &mut Random) -> bool {
    let node = &cluster.nodes[number];
    let dir = Path::new(&node.initial_config.server.data_dir).to_owned();
    let backup = dir.with_extension("old");
    if backup.exists() {
        return false;
    }
    let disk = LogDisk::new(0, 1);
    disk.copy_from(&node.disk);
    disk.with_each(|log| log.crash());
    copy_dir(&dir, &backup);
    let (cluster, age) = (cluster.clone(), Duration::from_millis(rng.within(50..600)));
    cluster.world.clone().spawn(None, async move {
        Timer::after(age).await;
        cluster.world.note(|| format!("node{} restarts with an old copy of its disk", number + 1));
        cluster.kill_node(number, false);
        cluster.nodes[number].disk.copy_from(&disk);
        std::fs::remove_dir_all(&dir).expect("failed to remove the data directory");
        copy_dir(&backup, &dir);
        let slow = |by: Duration| {
            for other in 0..cluster.nodes.len() {
                cluster.network.borrow_mut().slow(
                    other,
                    number,
                    u64::try_from(by.as_nanos()).expect("the delay fits in a u64"),
                );
            }
        };
        slow(SLOW);
        cluster.power_on(number);
        Timer::after(SLOW).await;
        slow(Duration::ZERO);
        std::fs::remove_dir_all(&backup).expect("failed to remove the copy of the data directory");
    });
    true
}
