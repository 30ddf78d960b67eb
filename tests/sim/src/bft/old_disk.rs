//! BFT-3: a node comes back on an older copy of its disk, as from a snapshot of its machine.

use crate::cluster::{Cluster, copy_dir};
use crate::disk::LogDisk;
use mareedb_history::Random;
use mareedb_ipc::world::Timer;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// For so long the others are heard late: the node would vote before it knows that it is behind.
const SLOW: Duration = Duration::from_millis(700);

/// Copies a node's disk now, and puts the copy back a moment later. `false`: that is under way already.
pub fn strike(cluster: &Rc<Cluster>, number: usize, rng: &mut Random) -> bool {
    let node = &cluster.nodes[number];
    let dir = Path::new(&node.first_config.server.data_dir).to_owned();
    let kept = dir.with_extension("old");
    if kept.exists() {
        return false;
    }
    let disk = LogDisk::new(0);
    disk.copy_from(&node.disk);
    disk.with(|disk| disk.crash());
    copy_dir(&dir, &kept);
    let (cluster, age) = (cluster.clone(), Duration::from_millis(rng.within(50..600)));
    cluster.world.clone().spawn(None, async move {
        Timer::after(age).await;
        cluster.world.note(|| format!("node{} is back on an old disk", number + 1));
        cluster.kill_node(number, false);
        cluster.nodes[number].disk.copy_from(&disk);
        std::fs::remove_dir_all(&dir).expect("its directory");
        copy_dir(&kept, &dir);
        let slow = |by: Duration| {
            for other in 0..cluster.nodes.len() {
                cluster.network.borrow_mut().slow(other, number, u64::try_from(by.as_nanos()).expect("short"));
            }
        };
        slow(SLOW);
        cluster.power_on(number);
        Timer::after(SLOW).await;
        slow(Duration::ZERO);
        std::fs::remove_dir_all(&kept).expect("the copy");
    });
    true
}
