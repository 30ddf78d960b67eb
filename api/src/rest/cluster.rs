//! Documents of `GET /v1/cluster` and the paths below it.

use super::number::Decimal;
use super::schema;
use super::text::{Encoding, TextError};
use crate::v1::{self, Reason};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The responding node's view of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterStatus {
    /// Schema version, currently 1. It increases when the meaning of a field changes.
    #[schemars(with = "schema::SchemaVersion")]
    pub schema_version: u32,
    /// Cluster id as 32 hexadecimal digits; null until the cluster is formed.
    pub cluster_id: Option<String>,
    /// One of healthy, degraded, `no_quorum` or forming. Later versions may add values.
    #[schemars(with = "crate::values::Verdict")]
    pub verdict: String,
    /// Reasons why the cluster is not healthy.
    pub reasons: Vec<Reason>,
    /// Name of the meta group's leader; null when none is known.
    pub leader: Option<String>,
    /// Term of the meta group.
    pub term: Decimal,
    /// Number of members.
    pub members_total: u32,
    /// Number of members that were in contact within the last 1.5 s.
    pub members_online: u32,
    /// Number of members that must agree on a write.
    pub quorum: u32,
    /// Number of additional members that can fail without loss of quorum. A member with a stalled disk counts as
    /// failed.
    pub failures_tolerated: u32,
    /// Largest replication lag of any member, including those that are down; null while no leader reports it.
    pub replication_lag_ms_max: Option<u64>,
    /// Whether Byzantine fault tolerance is active.
    pub bft_mode: bool,
    /// Members, sorted by id.
    pub members: Vec<Member>,
    /// Replication groups, sorted by id.
    pub groups: Vec<Group>,
    /// Name of the responding node.
    pub observed_by: String,
    /// Recommendations for the operator. A healthy cluster can have them too.
    #[serde(default)]
    pub notices: Vec<Reason>,
    /// The licence; absent for a standalone node and while the cluster is forming.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Licence")]
    pub licence: Option<Licence>,
    /// The BFT status; absent in Raft mode and while the cluster is forming.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "v1::BftStatus")]
    pub bft: Option<v1::BftStatus>,
    /// Status of the etcd API; absent if it has never been enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "v1::EtcdStatus")]
    pub etcd: Option<v1::EtcdStatus>,
}

/// Licence details. They are only displayed and do not affect behaviour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Licence {
    /// One of evaluation, valid, expired, exceeded or unknown. Later versions may add values.
    #[schemars(with = "crate::values::LicenceState")]
    pub state: String,
    /// Human-readable state, in one line.
    pub summary: String,
    /// Licence number assigned by the vendor.
    pub id: String,
    /// The licence holder.
    pub holder: String,
    /// Number of licensed nodes; null if unlimited.
    pub nodes: Option<u32>,
    /// The licensed features.
    pub features: Vec<String>,
    /// Date of issue, such as `2026-12-31`.
    pub issued: String,
    /// Last day of validity; null if the licence never expires.
    pub expires: Option<String>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// Node name, which is `cluster.node_id` or the host name.
    pub name: String,
    /// Internal id, never reused.
    pub id: Decimal,
    /// Address (`ip:port`) for gRPC clients and peers.
    pub addr: String,
    /// Address (`ip:port`) of the REST API.
    pub rest_addr: String,
    /// Role in the meta group: leader, follower or learner, or in BFT mode validator or learner. Later versions may add
    /// values.
    #[schemars(with = "crate::values::MemberRole")]
    pub role: String,
    /// One of ok, down (no contact for 1.5 s) or lagging (by more than 5 s). Later versions may add values.
    #[schemars(with = "crate::values::MemberStatus")]
    pub status: String,
    /// Age of the oldest entry that the member has not replicated; null if unknown.
    pub lag_ms: Option<u64>,
    /// Time since the responding node last received a message from the member. It is 0 for the responding node itself
    /// and null if there was never any contact.
    pub last_contact_ms: Option<u64>,
    /// Version of the member's executable; empty if unknown.
    pub version: String,
}

/// A replication group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Group {
    /// Group id; 0 is the meta group.
    pub id: Decimal,
    /// One of meta, data or etcd. Only data groups hold native keys. Later versions may add values.
    #[schemars(with = "crate::values::GroupKind")]
    pub kind: String,
    /// Inclusive start of the key range, in the document's encoding.
    #[schemars(with = "schema::Bytes")]
    pub start: String,
    /// Exclusive end of the key range; empty means the end of the key space.
    #[schemars(with = "schema::Bytes")]
    pub end: String,
    /// Version of the key range.
    pub epoch: u64,
    /// Name of the leader's node; null when none is known.
    pub leader: Option<String>,
    /// Latest term known to the responding node.
    pub term: Decimal,
    /// Commit index known to the responding node; null if it has no replica and no leader's report.
    pub commit_index: Option<Decimal>,
    /// The group's replicas, one per member that hosts it.
    pub replicas: Vec<Replica>,
}

/// A replica of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Replica {
    /// Replica id, never reused.
    pub id: Decimal,
    /// Name of the node that hosts the replica.
    pub node: String,
    /// Either voter or learner. Later versions may add values.
    #[schemars(with = "crate::values::ReplicaKind")]
    pub kind: String,
}

impl ClusterStatus {
    /// Converts the gRPC message; keys are written in `encoding`.
    pub fn from_proto(status: &v1::ClusterStatusResponse, encoding: Encoding) -> Result<Self, TextError> {
        Ok(ClusterStatus {
            schema_version: status.schema_version,
            cluster_id: status.cluster_id.clone(),
            verdict: status.verdict.clone(),
            reasons: status.reasons.clone(),
            leader: status.leader.clone(),
            term: Decimal(status.term),
            members_total: status.members_total,
            members_online: status.members_online,
            quorum: status.quorum,
            failures_tolerated: status.failures_tolerated,
            replication_lag_ms_max: status.replication_lag_ms_max,
            bft_mode: status.bft_mode,
            members: status.members.iter().map(Member::from).collect(),
            groups: status.groups.iter().map(|group| Group::from_proto(group, encoding)).collect::<Result<_, _>>()?,
            observed_by: status.observed_by.clone(),
            notices: status.notices.clone(),
            licence: status.licence.as_ref().map(Licence::from),
            bft: status.bft.clone(),
            etcd: status.etcd.clone(),
        })
    }
}

impl From<&v1::Licence> for Licence {
    fn from(licence: &v1::Licence) -> Self {
        Licence {
            state: licence.state.clone(),
            summary: licence.summary.clone(),
            id: licence.id.clone(),
            holder: licence.holder.clone(),
            nodes: licence.nodes,
            features: licence.features.clone(),
            issued: licence.issued.clone(),
            expires: licence.expires.clone(),
        }
    }
}

impl From<&v1::Member> for Member {
    fn from(member: &v1::Member) -> Self {
        Member {
            name: member.name.clone(),
            id: Decimal(member.id),
            addr: member.addr.clone(),
            rest_addr: member.rest_addr.clone(),
            role: member.role.clone(),
            status: member.status.clone(),
            lag_ms: member.lag_ms,
            last_contact_ms: member.last_contact_ms,
            version: member.version.clone(),
        }
    }
}

impl Group {
    fn from_proto(group: &v1::Group, encoding: Encoding) -> Result<Self, TextError> {
        Ok(Group {
            id: Decimal(group.id),
            kind: group.kind.clone(),
            start: encoding.write(&group.start)?,
            end: encoding.write(&group.end)?,
            epoch: group.epoch,
            leader: group.leader.clone(),
            term: Decimal(group.term),
            commit_index: group.commit_index.map(Decimal),
            replicas: group
                .replicas
                .iter()
                .map(|replica| Replica {
                    id: Decimal(replica.id),
                    node: replica.node.clone(),
                    kind: replica.kind.clone(),
                })
                .collect(),
        })
    }
}

/// Elections, newest first, at most 1,000.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Elections {
    /// One entry per newly elected leader.
    #[schemars(length(max = 1000))]
    pub items: Vec<Election>,
}

/// A leader election.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Election {
    /// Time of the election, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// Group id.
    pub group: Decimal,
    /// The term that the election started.
    pub term: Decimal,
    /// Name of the leader's node.
    pub leader: String,
    /// Human-readable cause of the election.
    pub reason: String,
}

impl From<&v1::ElectionsResponse> for Elections {
    fn from(response: &v1::ElectionsResponse) -> Self {
        Elections {
            items: response
                .items
                .iter()
                .map(|election| Election {
                    at_unix_ms: election.at_unix_ms,
                    group: Decimal(election.group),
                    term: Decimal(election.term),
                    leader: election.leader.clone(),
                    reason: election.reason.clone(),
                })
                .collect(),
        }
    }
}

/// The membership changes in progress, as returned by `GET /v1/cluster/jobs` and by requests that start one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Jobs {
    /// Jobs, sorted by node id. A job that is no longer listed has finished; the cluster status shows the resulting
    /// members.
    pub jobs: Vec<Job>,
}

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Job {
    /// One of add, remove or finalize. Later versions may add values.
    #[schemars(with = "crate::values::JobKind")]
    pub kind: String,
    /// Internal id of the node, never reused; 0 if the job affects all nodes.
    pub node_id: Decimal,
    /// Name of the node.
    pub node: String,
    /// Address (`ip:port`) for gRPC clients and peers.
    pub addr: String,
    /// The condition that the job is waiting for; empty while it is making progress.
    pub waits_for: String,
    /// Bytes of data that the node has received.
    pub done_bytes: u64,
    /// Estimated bytes of data that the node needs in total.
    pub total_bytes: u64,
}

impl From<&v1::JobsResponse> for Jobs {
    fn from(response: &v1::JobsResponse) -> Self {
        let jobs = response.jobs.iter().map(|job| Job {
            kind: job.kind.clone(),
            node_id: Decimal(job.node_id),
            node: job.node.clone(),
            addr: job.addr.clone(),
            waits_for: job.waits_for.clone(),
            done_bytes: job.done_bytes,
            total_bytes: job.total_bytes,
        });
        Jobs { jobs: jobs.collect() }
    }
}

/// Response of `POST /v1/cluster/transfer-leadership`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TransferAnswer {
    /// Name of the new leader.
    pub leader: String,
}

impl From<&v1::TransferLeadershipResponse> for TransferAnswer {
    fn from(response: &v1::TransferLeadershipResponse) -> Self {
        TransferAnswer { leader: response.leader.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn status() -> v1::ClusterStatusResponse {
        v1::ClusterStatusResponse {
            schema_version: 1,
            is_status_only: false,
            cluster_id: Some("0".repeat(32)),
            verdict: "degraded".into(),
            reasons: vec![v1::Reason {
                code: "MEMBER_DOWN".into(),
                message: "node3 is down".into(),
                ..v1::Reason::default()
            }],
            leader: Some("node1".into()),
            term: 1 << 60,
            members_total: 3,
            members_online: 2,
            quorum: 2,
            failures_tolerated: 0,
            replication_lag_ms_max: None,
            bft_mode: false,
            bft: None,
            etcd: None,
            members: vec![v1::Member {
                name: "node1".into(),
                id: 1,
                addr: "192.168.1.10:7001".into(),
                rest_addr: "192.168.1.10:8080".into(),
                role: "leader".into(),
                status: "ok".into(),
                lag_ms: Some(0),
                last_contact_ms: None,
                version: "0.1.0".into(),
            }],
            groups: vec![v1::Group {
                id: 1,
                kind: "data".into(),
                start: "a".into(),
                end: Default::default(),
                epoch: 1,
                leader: None,
                term: 4,
                commit_index: Some(9),
                replicas: vec![v1::Replica { id: 5, node: "node1".into(), kind: "voter".into() }],
            }],
            observed_by: "node2".into(),
            notices: Vec::new(),
            licence: None,
        }
    }

    #[test]
    fn status_json_matches_the_contract() {
        let document = ClusterStatus::from_proto(&status(), Encoding::Base64).unwrap();
        let json = serde_json::to_value(&document).unwrap();
        assert_eq!(
            json,
            json!({"schema_version": 1, "cluster_id": "00000000000000000000000000000000", "verdict": "degraded",
                "reasons": [{"code": "MEMBER_DOWN", "message": "node3 is down", "level": "", "node": null,
                    "since_unix_ms": null, "headline": "", "means": "", "steps": [], "runbook": ""}], "leader": "node1",
                "term": "1152921504606846976", "members_total": 3, "members_online": 2, "quorum": 2,
                "failures_tolerated": 0, "replication_lag_ms_max": null, "bft_mode": false,
                "members": [{"name": "node1", "id": "1", "addr": "192.168.1.10:7001",
                    "rest_addr": "192.168.1.10:8080", "role": "leader", "status": "ok", "lag_ms": 0,
                    "last_contact_ms": null, "version": "0.1.0"}],
                "groups": [{"id": "1", "kind": "data", "start": "YQ==", "end": "", "epoch": 1, "leader": null,
                    "term": "4", "commit_index": "9", "replicas": [{"id": "5", "node": "node1",
                    "kind": "voter"}]}],
                "observed_by": "node2", "notices": []})
        );
        assert_eq!(serde_json::from_value::<ClusterStatus>(json).unwrap(), document);
    }

    #[test]
    fn a_later_version_may_add_fields() {
        let document = ClusterStatus::from_proto(&status(), Encoding::Base64).unwrap();
        let mut json = serde_json::to_value(&document).unwrap();
        json["regions"] = json!(["north"]);
        json["verdict"] = json!("sleeping");
        assert_eq!(serde_json::from_value::<ClusterStatus>(json).unwrap().verdict, "sleeping");
    }

    #[test]
    fn elections() {
        let response = v1::ElectionsResponse {
            items: vec![v1::Election {
                at_unix_ms: 1_700_000_000_000,
                group: 0,
                term: 2,
                leader: "node2".into(),
                reason: "the leader's node is gone".into(),
            }],
        };
        let json = serde_json::to_value(Elections::from(&response)).unwrap();
        assert_eq!(
            json,
            json!({"items": [{"at_unix_ms": 1_700_000_000_000_u64, "group": "0", "term": "2", "leader": "node2",
                "reason": "the leader's node is gone"}]})
        );
    }

    #[test]
    fn transfer_json_matches_the_contract() {
        let response = v1::TransferLeadershipResponse { leader: "node2".into() };
        let json = serde_json::to_value(TransferAnswer::from(&response)).unwrap();
        assert_eq!(json, json!({"leader": "node2"}));
    }
}
