//! Finds the leader for a key (docs/adr/0033), so that operations with many requests avoid being forwarded through
//! another node.

use crate::cluster::get_status;
use mareedb_api::v1;
use mareedb_client::Connection;

/// Returns the address of the leader for `key`, if it is reachable and is not the node behind `connection`.
pub async fn find_remote(connection: Connection, key: Vec<u8>) -> Option<String> {
    let status = get_status(&connection).await.ok()?;
    let leader = leader_of(&status, &key)?;
    if leader.name == status.observed_by {
        return None;
    }
    // Verify the node's identity, because from this client a peer address may be unreachable or lead to a different
    // host.
    let remote = connection.to(&leader.addr, connection.timeout());
    let remote = get_status(&remote).await.ok()?;
    let is_leader = remote.observed_by == leader.name && remote.cluster_id == status.cluster_id;
    is_leader.then(|| leader.addr.clone())
}

/// Returns the leader of the partition that contains `key`.
fn leader_of<'a>(status: &'a v1::ClusterStatusResponse, key: &[u8]) -> Option<&'a v1::Member> {
    let has_key = |group: &&v1::Group| {
        group.kind == "data" && *group.start <= *key && (group.end.is_empty() || *key < *group.end)
    };
    let leader = status.groups.iter().find(has_key)?.leader.as_ref()?;
    status.members.iter().find(|member| member.name == *leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_has_the_leader_of_its_range() {
        let group = |kind: &str, start: &str, end: &str, leader: Option<&str>| v1::Group {
            kind: kind.into(),
            start: start.to_owned().into(),
            end: end.to_owned().into(),
            leader: leader.map(str::to_owned),
            ..v1::Group::default()
        };
        let member = |name: &str| v1::Member { name: name.into(), ..v1::Member::default() };
        let status = v1::ClusterStatusResponse {
            groups: vec![
                group("meta", "", "", Some("n1")),
                group("data", "", "g", Some("n2")),
                group("data", "g", "p", None),
                group("data", "p", "", Some("n3")),
            ],
            members: vec![member("n1"), member("n2"), member("n3")],
            ..v1::ClusterStatusResponse::default()
        };
        let leader = |key: &str| Some(leader_of(&status, key.as_bytes())?.name.as_str());
        for (key, expected) in [("", Some("n2")), ("fz", Some("n2")), ("g", None), ("p", Some("n3")), ("z", Some("n3"))]
        {
            assert_eq!(leader(key), expected, "{key}");
        }
    }
}
