//! Lists the slowest requests of the last hour, joining the trace from the node that received each request with the
//! trace from the leader.

use crate::text::micros;
use mareedb_api::v1;
use std::collections::BTreeMap;

/// Maximum number of requests shown.
const SHOWN_MAX: usize = 10;
/// Minimum number of requests that must share a cause for the summary to name it.
const COMMON_CAUSE_MIN: usize = 3;

/// Partial traces of slow requests, keyed by the name of the node that recorded them.
type Parts = BTreeMap<String, Vec<v1::SlowPart>>;

/// Returns the slowest requests across all nodes. `names` maps node ids to names.
pub(super) fn slowest(parts: &Parts, names: &BTreeMap<u64, String>) -> v1::SlowRequests {
    let all = || {
        let nodes = parts.iter();
        nodes.flat_map(|(node, parts)| parts.iter().map(move |part| (node, part)))
    };
    let mut received: Vec<(&String, &v1::SlowPart)> = all().filter(|(_, part)| !part.operation.is_empty()).collect();
    // Requests that mostly waited for an election are shown among the failures, and would crowd out the slow ones.
    received.retain(|(_, part)| {
        let waited = part.steps.iter().filter(|step| step.name == "leader");
        waited.map(|step| step.took_us).sum::<u64>() <= part.took_us / 2
    });
    received.sort_by_key(|(_, part)| (std::cmp::Reverse(part.took_us), part.at_unix_ms));
    received.truncate(SHOWN_MAX);
    let leader_part = |received: &v1::SlowPart| {
        all().find(|(_, part)| {
            part.operation.is_empty()
                && part.session != 0
                && (part.session, part.number) == (received.session, received.number)
        })
    };
    let items: Vec<v1::SlowRequest> =
        received.into_iter().map(|(node, part)| request(node, part, leader_part(part), names)).collect();
    v1::SlowRequests { text: common_cause(&items), items }
}

fn request(
    node: &str,
    received: &v1::SlowPart,
    leader_part: Option<(&String, &v1::SlowPart)>,
    names: &BTreeMap<u64, String>,
) -> v1::SlowRequest {
    let mut steps = Vec::new();
    let to_step = |of: &str, step: &v1::PartStep, start_us: u64| {
        let at = match step.node {
            0 => of.to_owned(),
            id => names.get(&id).cloned().unwrap_or_else(|| crate::status::elections::removed_node(id)),
        };
        v1::SlowStep {
            node: at,
            step: step_label(&step.name).into(),
            from_us: start_us + step.from_us,
            took_us: step.took_us,
            is_cause: false,
        }
    };
    for step in &received.steps {
        match leader_part.filter(|_| step.name == "forward") {
            // Replace the forwarding step with the leader's steps. Split the remaining time evenly between the two
            // network directions.
            Some((leader, leader_part)) => {
                let network_us = step.took_us.saturating_sub(leader_part.took_us);
                let start_us = step.from_us + network_us / 2;
                let transit = |node: String, from_us: u64, took_us: u64| v1::SlowStep {
                    node,
                    step: "in transit".into(),
                    from_us,
                    took_us,
                    is_cause: false,
                };
                steps.push(transit(format!("{node} to {leader}"), step.from_us, network_us / 2));
                steps.extend(leader_part.steps.iter().map(|step| to_step(leader, step, start_us)));
                let back_us = start_us + leader_part.took_us;
                steps.push(transit(format!("{leader} to {node}"), back_us, network_us - network_us / 2));
            }
            None => steps.push(to_step(node, step, 0)),
        }
    }
    let cause = cause(&mut steps);
    let (mut cause_text, mut cause_us) = (String::new(), 0);
    if let Some(at) = cause {
        steps[at].is_cause = true;
        (cause_text, cause_us) = (describe_cause(&steps[at]), steps[at].took_us);
    }
    let share = cause_us as f64 / received.took_us.max(1) as f64;
    v1::SlowRequest {
        at_unix_ms: received.at_unix_ms,
        operation: received.operation.clone(),
        key: received.key.clone(),
        group: received.group,
        node: node.to_owned(),
        took_us: received.took_us,
        text: if cause_text.is_empty() {
            String::new()
        } else {
            let (cause, all) = (micros(cause_us), micros(received.took_us));
            format!("{cause} of {all} was spent in one step: {cause_text}.")
        },
        cause: cause_text,
        cause_share: share.min(1.0),
        steps,
    }
}

/// Returns the index of the longest step. Among disk writes, only the one that completed the quorum counts.
fn cause(steps: &mut Vec<v1::SlowStep>) -> Option<usize> {
    let is_disk = |step: &v1::SlowStep| step.step == step_label("disk");
    let quorum = steps.iter().position(|step| step.step == step_label("quorum"));
    // The quorum step duplicates the disk steps.
    let quorum = quorum.filter(|_| steps.iter().any(is_disk));
    let last = quorum.map(|at| steps.remove(at).node);
    let candidates = steps.iter().enumerate();
    candidates
        .filter(|(_, step)| !is_disk(step) || last.as_ref().is_none_or(|last| step.node == *last))
        .max_by_key(|(_, step)| step.took_us)
        .map(|(at, _)| at)
}

/// Returns the display label of a step.
fn step_label(step: &str) -> &str {
    match step {
        "admit" => "admission",
        "forward" => "forwarding",
        "leader" => "leader election",

        "order" => "ordering",
        "disk" => "disk write",
        "quorum" => "quorum wait",
        "apply" => "applying",
        "propose" => "proposal",
        "read_index" => "read index",
        other => other,
    }
}

/// Describes a step as the cause of a request's latency.
fn describe_cause(step: &v1::SlowStep) -> String {
    match step.step.as_str() {
        "disk write" => format!("disk of {}", step.node),
        "leader election" => "no leader".into(),
        "in transit" => format!("network, {}", step.node),
        label => format!("{label} on {}", step.node),
    }
}

/// Summarises the most common cause of the slow requests.
fn common_cause(items: &[v1::SlowRequest]) -> String {
    if items.is_empty() {
        return "No slow requests were recorded.".into();
    }
    let mut causes: BTreeMap<&str, usize> = BTreeMap::new();
    for item in items.iter().filter(|item| item.cause_share >= 0.5) {
        *causes.entry(&item.cause).or_default() += 1;
    }
    match causes.into_iter().max_by_key(|(_, count)| *count) {
        Some((cause, count)) if count >= COMMON_CAUSE_MIN => {
            format!("{count} of the {} slowest: {cause}.", items.len())
        }
        _ => "No common cause: no single step or node dominates.".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(name: &str, node: u64, from_us: u64, took_us: u64) -> v1::PartStep {
        v1::PartStep { name: name.into(), node, from_us, took_us }
    }

    #[test]
    fn parts_from_both_nodes_are_joined() {
        let received = v1::SlowPart {
            session: 7,
            number: 3,
            operation: "put".into(),
            took_us: 41_200,
            steps: vec![step("admit", 0, 0, 200), step("forward", 0, 200, 41_000)],
            ..v1::SlowPart::default()
        };
        let leader_part = v1::SlowPart {
            session: 7,
            number: 3,
            took_us: 39_000,
            steps: vec![
                step("order", 0, 0, 300),
                step("disk", 1, 300, 38_000),
                step("disk", 3, 300, 39_500),
                step("quorum", 1, 300, 38_200),
                step("apply", 0, 38_500, 500),
            ],
            ..v1::SlowPart::default()
        };
        let other = v1::SlowPart { number: 4, ..leader_part.clone() };
        let parts = Parts::from([("node1".into(), vec![other, leader_part]), ("node2".into(), vec![received])]);
        let names = BTreeMap::from([(1, "node1".into()), (3, "node3".into())]);
        let slow = slowest(&parts, &names);
        assert_eq!(slow.items.len(), 1);
        let request = &slow.items[0];
        assert_eq!((&*request.node, &*request.cause), ("node2", "disk of node1"));
        assert!(request.cause_share > 0.9);
        let steps: Vec<_> = request.steps.iter().map(|step| (&*step.node, &*step.step, step.from_us)).collect();
        assert_eq!(
            steps,
            [
                ("node2", "admission", 0),
                ("node2 to node1", "in transit", 200),
                ("node1", "ordering", 1_200),
                ("node1", "disk write", 1_500),
                ("node3", "disk write", 1_500),
                ("node1", "applying", 39_700),
                ("node1 to node2", "in transit", 40_200),
            ]
        );
    }

    #[test]
    fn common_cause_is_reported() {
        let item =
            |cause: &str| v1::SlowRequest { cause: cause.into(), cause_share: 0.9, ..v1::SlowRequest::default() };
        let items = ["disk of a", "disk of a", "disk of a", "applied on b"].map(item);
        assert_eq!(common_cause(&items), "3 of the 4 slowest: disk of a.");
        assert!(common_cause(&items[2..]).starts_with("No common cause"));
    }
}
