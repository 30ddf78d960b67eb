//! Finishes an upgrade in BFT mode. Raising the format level is a change that a quorum approves (BFT-20).
//!
//! MEM-6: a node approves it only while all members run a release that supports the level.

use crate::bft::Validator;
use crate::bft_types::config::Change;
use crate::host::cluster::Cluster;
use crate::host::health::Health;
use crate::host::io::Io;
use crate::members::{Metadata, Observations, plan, requests};
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::members::MembersError;
use mareedb_ipc::world::min_level;

/// Returns the highest format level supported by all members that have reported theirs. Nothing is served
/// below the minimum level, so a faulty member must not be able to keep the cluster there.
pub(super) fn common_level(cluster: &Cluster) -> u32 {
    let known = |addr: &String| Some(cluster.peers.get(addr)?.report.as_ref()?.known_level);
    cluster.member_addrs().iter().filter_map(known).fold(LEVEL, u32::min).max(min_level())
}

/// Returns the members and their reports if the cluster is below the format level of this release.
fn unfinished_upgrade(
    io: &Io,
    cluster: &Cluster,
    health: &Health,
    validator: &Validator,
) -> Option<(Metadata, Observations)> {
    let (config, now) = (validator.config(), io.now());
    let rows = (config.level() < LEVEL).then(|| config.rows())?;
    let seen = rows.current_nodes().map(|(id, _)| (*id, health.observe(io, cluster, *id, now, now))).collect();
    Some((rows, seen))
}

/// Returns the change that `cluster finalize` approves, or `None` if the upgrade is already finished.
pub(super) fn finalizing_change(
    io: &Io,
    cluster: &Cluster,
    health: &Health,
    validator: &Validator,
) -> Option<Result<Change, MembersError>> {
    let (rows, seen) = unfinished_upgrade(io, cluster, health, validator)?;
    let remedy = "Upgrade and start all nodes first. To replace a lost node, run maree-db-cli cluster add-node \
         ADDRESS --replace NAME.";
    let checked =
        requests::finalize(&rows, &seen).map_err(|reason| MembersError::new(reason.kind, reason.message, remedy));
    Some(checked.map(|_| Change::Raise(LEVEL)))
}

/// Approves the minimum level and that of a new cluster without an operator, and withdraws an approval if a member is
/// downgraded.
pub(super) fn maintain_level(io: &Io, cluster: &Cluster, health: &Health, validator: &mut Validator) {
    let known = common_level(cluster);
    let Some((rows, seen)) = unfinished_upgrade(io, cluster, health, validator) else {
        return;
    };
    if validator.withdraw(|change| matches!(change, Change::Raise(level) if *level > known)) {
        tracing::warn!("a member was downgraded, so this node withdrew its approval to finish the upgrade");
    }
    let initial = plan::next_level(&rows, &seen).min(known).max(min_level());
    if initial > rows.cluster.level {
        validator.keep_approving(Change::Raise(initial));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::main_loop::tests::first_member;
    use crate::members::testing::healthy_node;
    use crate::messages::node_report::NodeReport;
    use mareedb_ipc::testing::NodeInProcess;

    #[tokio::test]
    async fn a_member_that_claims_a_low_level_does_not_prevent_the_minimum_one() {
        let node = NodeInProcess::small("{}");
        let mut cluster = first_member(&node).cluster;
        let addr = cluster.member_addrs().pop_first().unwrap();
        cluster.peers.set_node_report(&addr, NodeReport { known_level: 3, ..healthy_node().report.unwrap() }, 0);
        assert_eq!(common_level(&cluster), min_level());
    }
}
