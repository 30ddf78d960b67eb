//! Tampers with replicas while the nemesis injects faults, by editing a tree's file or making a state machine diverge.
//!
//! Tampering must not cause incorrect responses: an edit fails its checksum, and a divergence writes a key that clients
//! do not read. One node is never tampered with, so that a correct replica remains.

use crate::cluster::Cluster;
use crate::nemesis;
use crate::node::Node;
use mareedb_history::Random;
use mareedb_ipc::Role;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, LogPosition};
use mareedb_ipc::world::Timer;
use mareedb_storaged::state::Divergence;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

const MS: u64 = 1_000_000;
/// Mean time between faults.
const INTERVAL_MS: u64 = 5_000;
/// Mean time limit for keeping followers down while their leader has diverged.
const DOWN_MS: u64 = 12_000;
/// The polling interval for the diverged leader's log.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of members that are damaged or diverged at the same time. With three members, this is more than the
/// cluster can repair automatically.
const UNSOUND_MAX: usize = 2;

/// The tampering that was applied to a node. A tree is identified by its group and number.
#[derive(Clone, Default)]
pub struct Tampered {
    /// The edited trees, each with the edited file.
    pub edited: BTreeMap<(GroupId, u64), PathBuf>,
    /// The trees that have diverged or are set to diverge.
    pub diverged: BTreeSet<(GroupId, u64)>,
    /// Whether the operator has ordered a rebuild.
    pub has_order: bool,
}

/// Returns whether a node is running and none of its replicas is quarantined or uses an edited table. Value files are
/// ignored, because an edit may be in a part that is no longer read.
pub fn is_intact(node: &Node) -> bool {
    let Some(store) = node.store() else {
        return false;
    };
    let is_table = |file: &&PathBuf| file.parent().is_some_and(|dir| dir.ends_with("tables"));
    let tampered = node.tampered.borrow();
    store.replicas().into_iter().all(|(group, ..)| {
        let files = store.tree_files(group);
        let mut edited = tampered.edited.values().filter(is_table);
        !store.is_quarantined(group) && !edited.any(|file| files.contains(file))
    })
}

/// Returns the index of the entry at which a node's data diverged, `Some(None)` if it has not diverged, or `None` if
/// that cannot be determined now.
pub fn diverged_since(node: &Node) -> Option<Option<u64>> {
    node.store()?.diverged_since(FIRST_DATA_GROUP).ok()
}

fn is_sound(node: &Node) -> bool {
    is_intact(node) && diverged_since(node) == Some(None)
}

/// Returns the last entry that a node has purged from the data group's log.
fn purged(node: &Node) -> Option<LogPosition> {
    let storage = node.storage.borrow().clone()?;
    let storage = storage.borrow();
    storage.shards()[&0].log().index.groups.get(&FIRST_DATA_GROUP)?.purged
}

/// Injects faults for the duration given by the plan.
pub async fn run(cluster: Rc<Cluster>, seed: u64) {
    let Some(honest) = cluster.plan.honest else {
        return;
    };
    let end = cluster.world.now_ns() + cluster.plan.faulty_s * 1_000 * MS;
    let mut tamperer = Tamperer { cluster, honest, rng: Random::of(seed, 16) };
    loop {
        let gap = tamperer.rng.around(INTERVAL_MS * MS);
        Timer::after(Duration::from_nanos(gap)).await;
        if tamperer.cluster.world.now_ns() > end {
            return;
        }
        if tamperer.inject().is_some() {
            tamperer.cluster.count_fault();
        }
    }
}

struct Tamperer {
    cluster: Rc<Cluster>,
    honest: usize,
    rng: Random,
}

impl Tamperer {
    /// Injects one fault. Returns `None` if that was not possible.
    fn inject(&mut self) -> Option<()> {
        let cluster = self.cluster.clone();
        let members = cluster.members();
        let (mut sound, unsound): (Vec<usize>, Vec<usize>) =
            members.iter().partition(|it| is_sound(&cluster.nodes[**it]));
        if !sound.contains(&self.honest) || unsound.len() >= UNSOUND_MAX {
            return None;
        }
        sound.retain(|node| *node != self.honest);
        let leader = nemesis::leader(&cluster).filter(|leader| sound.contains(leader));
        let any = *sound.get(self.rng.index(sound.len()))?;
        let node = leader.filter(|_| self.rng.chance(500)).unwrap_or(any);
        let divergence = *self.rng.pick(&[Divergence::Leaf, Divergence::Pair]);
        // Two replicas that diverge in the same way would legitimately outvote a third.
        let is_correct = |node: &usize| diverged_since(&cluster.nodes[*node]) == Some(None);
        match self.rng.below(4) {
            0 if members.iter().all(is_correct) => self.inject_divergence(node, divergence),
            1 if members.iter().all(is_correct) => self.spread(leader?, divergence, &members),
            _ => self.edit(node),
        }
    }

    fn inject_divergence(&mut self, number: usize, divergence: Divergence) -> Option<()> {
        let (cluster, group) = (&self.cluster, FIRST_DATA_GROUP);
        let node = &cluster.nodes[number];
        let store = node.store()?;
        let status = store.inspect(group).filter(|it| it.chain.is_some())?;
        let note = || format!("fault: divergence ({divergence:?}) at node{}", number + 1);
        cluster.world.note(note);
        node.tampered.borrow_mut().diverged.insert((group, status.tree));
        cluster.needs_seal.set(divergence == Divergence::Pair);
        store.inject_divergence(group, divergence);
        Some(())
    }

    /// TL-3: makes the leader diverge, and keeps a minority down until it needs the leader's snapshot. Together they
    /// then form a diverged majority.
    fn spread(&mut self, leader: usize, divergence: Divergence, members: &[usize]) -> Option<()> {
        let cluster = self.cluster.clone();
        let applied = cluster.nodes[leader].store()?.applied(FIRST_DATA_GROUP)?;
        self.inject_divergence(leader, divergence)?;
        let mut down = members.to_vec();
        down.retain(|node| ![leader, self.honest].contains(node));
        down.truncate((members.len() - 1) / 2);
        for node in &down {
            cluster.kill_node(*node, false);
        }
        let end = cluster.world.now_ns() + self.rng.around(DOWN_MS * MS);
        self.cluster.world.spawn(None, async move {
            let is_purged = || purged(&cluster.nodes[leader]) > applied.last_applied;
            while !is_purged() && cluster.world.now_ns() < end {
                Timer::after(POLL_INTERVAL).await;
            }
            for node in down {
                cluster.power_on(node);
            }
        });
        Some(())
    }

    /// Changes one byte of a file. Half of the time, storaged is down during the edit.
    fn edit(&mut self, number: usize) -> Option<()> {
        let cluster = self.cluster.clone();
        let node = &cluster.nodes[number];
        let store = node.store()?;
        let replicas = store.replicas();
        let (group, ..) = *replicas.get(self.rng.index(replicas.len()))?;
        let tree = (group, store.inspect(group)?.tree);
        if !store.survives_damage(group) || node.tampered.borrow().edited.contains_key(&tree) {
            return None;
        }
        // Flush first, because many runs write too little data to create a table.
        store.flush(group).ok()?;
        let file = self.rng.pick(&store.tree_files(group)).clone();
        drop(store);
        let is_down = self.rng.chance(500) && cluster.kill_and_restart(number, Role::Storage);
        let at = flip_bit(&file, &mut self.rng).expect("failed to edit a file of the tree");
        cluster.world.note(|| {
            let name = file.strip_prefix(&node.initial_config.server.data_dir);
            let name = name.unwrap_or(&file).display();
            let when = if is_down { "is down" } else { "is running" };
            let node = number + 1;
            format!("fault: byte {at} of {name} is edited while storaged of node{node} {when}")
        });
        node.tampered.borrow_mut().edited.insert(tree, file);
        Some(())
    }
}

/// Flips a random bit in a file and returns its byte offset.
fn flip_bit(path: &Path, rng: &mut Random) -> io::Result<u64> {
    let file = File::options().read(true).write(true).open(path)?;
    let changed = || file.metadata().map(|it| (it.ctime(), it.ctime_nsec()));
    let (before, at) = (changed()?, rng.below(file.metadata()?.len()));
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    byte[0] ^= 1 << rng.below(8);
    // The scrub relies on the file's ctime. That uses the real clock, which may not have ticked since the file was
    // written, so retry until it changes.
    loop {
        file.write_all_at(&byte, at)?;
        if changed()? != before {
            return Ok(at);
        }
    }
}
