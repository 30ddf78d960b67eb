//! Reports what keeps a running node from taking part: a copied data directory, or a snapshot that does not fit.

use super::explain::{Explain, finding};
use crate::text::{count, list};
use mareedb_api::v1;
use mareedb_ipc::wire::stable::members::Obstacles;
use mareedb_ipc::wire::view::{ClusterView, MemberView};

/// The code of the finding for a node whose files are an unverified copy.
pub(crate) const DATA_COPIED: &str = "DATA_COPIED";
/// The code of the finding for a node whose disk is too small for a snapshot.
pub(crate) const NO_SPACE_TO_CATCH_UP: &str = "NO_SPACE_TO_CATCH_UP";

/// Returns the findings for the obstacles of all members.
pub(super) fn findings(view: &ClusterView) -> Vec<v1::Reason> {
    let mut found = Vec::new();
    for (member, obstacles) in view.obstacles.iter().filter_map(|(node, it)| Some((view.member(*node)?, it))) {
        found.extend((!obstacles.abstains.is_empty()).then(|| copied(view, member, obstacles)));
        found.extend((!obstacles.lacks_space.is_empty()).then(|| no_space(member, obstacles)));
    }
    found
}

fn copied(view: &ClusterView, member: &MemberView, obstacles: &Obstacles) -> v1::Reason {
    let awaited = obstacles.awaited.iter().filter_map(|node| view.member(*node));
    let offline: Vec<&str> = awaited.filter(|it| !it.online).map(|it| it.name.as_str()).collect();
    let (name, groups) = (&member.name, count(obstacles.abstains.len(), "group"));
    let condition = match offline.as_slice() {
        [] => "it has caught up".to_owned(),
        offline => format!("it has heard from {} or caught up with a leader", list(offline)),
    };
    let message = format!("the data directory of {name} is a copy, so it does not vote in {groups} until {condition}");
    let explanation = format!(
        "Its data directory was copied or restored, and may lack writes that it had acknowledged. It does not vote in \
         {groups} until {condition}."
    );
    let mut found = finding(DATA_COPIED, message)
        .with_node(name)
        .with_summary(format!("{name} runs on a copy of its data and does not vote yet"), explanation)
        .with_runbook("docs/runbooks/lost-node.md");
    if !offline.is_empty() {
        found = found.with_command(format!("Start {}:", list(&offline)), "systemctl start mareedb").with_command(
            "If that is impossible and there is no leader, stop all nodes and compare their data for a recovery:",
            "maree-db-server recover plan",
        );
    }
    found
}

fn no_space(member: &MemberView, obstacles: &Obstacles) -> v1::Reason {
    let (name, groups) = (&member.name, count(obstacles.lacks_space.len(), "group"));
    let message = format!("{name} cannot catch up in {groups}, because the snapshot does not fit on its disk");
    let explanation = "It needs a snapshot, and its disk is full before all of it has arrived. It deletes its \
                       outdated data to make room only while a majority of the replicas is online and holds newer \
                       data. It never deletes the files of a damaged or divergent replica.";
    finding(NO_SPACE_TO_CATCH_UP, message)
        .with_node(name)
        .with_summary(format!("{name} has no disk space to catch up"), explanation)
        .with_command(format!("Free space on {name} or enlarge its disk. It then continues by itself:"), "df -h")
        .with_runbook("docs/runbooks/copy-behind.md")
}
