//! Collects the voters' signatures of a chain head for a client. Each voter computes the root from its own applied
//! entries.
//!
//! Clients pin the keys of the cluster's voters, but a spread partition moves between nodes. The cluster's voters
//! therefore countersign a head that a majority of the partition's voters has signed.

use super::{Group, Member, ROOT_TIMEOUT, Tree, majority, unexpected};
use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use crate::rt;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::stable::tamperlock::{Head, SignedHead};
use mareedb_ipc::wire::tamperlock::{ChainError, Cosigned, Signer};
use mareedb_planted::planted;
use std::time::Duration;

/// The groups that sign for a partition whose voters differ from the cluster's.
pub struct Signatories {
    /// The partition with the voters listed in its record, which are the ones that the cluster's voters can verify.
    pub placed: Group,
    /// The meta group.
    pub meta: Group,
}

/// Collects signatures until a majority has signed, and then waits up to `grace_period` for the rest.
///
/// # Errors
/// Returns an error if no majority signs this root.
pub async fn cosign(
    group: &Group,
    signatories: Option<&Signatories>,
    head: Head,
    grace_period: Duration,
) -> Result<Cosigned, ChainError> {
    let nodes = |group: &Group| Vec::from_iter(voters(group).map(|member| member.node));
    let Some(Signatories { placed, meta }) = signatories.filter(|it| nodes(&it.meta) != nodes(group)) else {
        return collect(group, head, grace_period, |member| own_root(group, member, head)).await;
    };
    let signed = &collect(placed, head, Duration::ZERO, |member| own_root(placed, member, head)).await?;
    let countersignature = |member: Member| async move {
        if member.node == group.me {
            return Ok(group.sign(Tree::Chain, head).signature);
        }
        let request = ChainRequest::Countersign { group: group.id, signed: signed.clone() };
        match meta.call_peer(member.node, request, ROOT_TIMEOUT).await? {
            ChainResponse::Countersigned(signature) => {
                let signed = SignedHead { head, signature };
                let is_valid = group.is_signed(Tree::Chain, &signed, &member.public_key);
                (is_valid.then_some(signed.signature)).ok_or("invalid signature".into())
            }
            other => Err(unexpected(&other)),
        }
    };
    collect(meta, head, grace_period, countersignature).await
}

/// A replica's signature of a root that it has computed itself.
async fn own_root(group: &Group, member: Member, head: Head) -> Result<Bytes, String> {
    if member.node == group.me {
        return Ok(group.sign(Tree::Chain, head).signature);
    }
    match group.root_of(&member, head.size).await {
        Ok(root) if root.signed.head == head => Ok(root.signed.signature),
        Ok(_) => Err("the replica has a different root".to_owned()),
        Err(reason) => Err(reason.to_string()),
    }
}

/// TL-7: countersigns a head that a majority of a partition's voters has signed. `partition` must hold the replicas and
/// keys from this node's own metadata.
///
/// # Errors
/// Returns an error if fewer than a majority of the voters have signed.
pub fn countersign(partition: &Group, signed: &Cosigned) -> Result<Bytes, String> {
    let head = signed.head;
    let is_valid = |signature: &Bytes, key: &[u8]| {
        let signature = signature.clone();
        partition.is_signed(Tree::Chain, &SignedHead { head, signature }, key)
    };
    if !has_majority(&partition.members, &signed.signers, is_valid) {
        return Err("too few signatures from known voters".into());
    }
    Ok(partition.sign(Tree::Chain, head).signature)
}

fn has_majority(replicas: &[Member], signers: &[Signer], is_valid: impl Fn(&Bytes, &[u8]) -> bool) -> bool {
    let has_signed = |replica: &&Member| {
        let signer = signers.iter().find(|signer| signer.node == replica.node);
        let signature = signer.and_then(|signer| signer.signature.as_ref());
        planted!(AnySignature => return signature.is_some());
        signature.is_some_and(|signature| is_valid(signature, &replica.public_key))
    };
    replicas.iter().filter(|it| it.is_voter).filter(has_signed).count() >= majority(replicas)
}

fn voters(group: &Group) -> impl Iterator<Item = &Member> + Clone {
    group.members.iter().filter(|member| member.is_voter)
}

/// Requests signatures from all voters of a group concurrently.
async fn collect<F: Future<Output = Result<Bytes, String>>>(
    group: &Group,
    head: Head,
    grace_period: Duration,
    signature_of: impl Fn(Member) -> F,
) -> Result<Cosigned, ChainError> {
    let (mut signers, mut pending) = (Vec::new(), FuturesUnordered::new());
    for (at, member) in voters(group).enumerate() {
        signers.push(Signer { node: member.node, public_key: member.public_key.clone(), signature: None });
        let (name, signature) = (&member.name, signature_of(member.clone()));
        pending.push(async move { (at, signature.await.map_err(|reason| format!("{name}: {reason}"))) });
    }
    let (mut missing, mut rejections) = (majority(&group.members), Vec::new());
    while missing > 0 {
        match pending.next().await {
            Some((at, Ok(signature))) => {
                signers[at].signature = Some(signature);
                missing -= 1;
            }
            Some((_, Err(reason))) => rejections.push(reason),
            None => {
                let reason = format!("no majority has signed ({})", rejections.join("; "));
                return Err(ChainError::NoQuorum(reason));
            }
        }
    }
    if !grace_period.is_zero() {
        let rest = async {
            while let Some((at, signature)) = pending.next().await {
                signers[at].signature = signature.ok();
            }
        };
        let _ = rt::timeout(grace_period, rest).await;
    }
    Ok(Cosigned { head, signers })
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::NodeId;

    /// TL-7. In this test, a signature is valid if it equals the key.
    #[test]
    fn only_replicas_and_keys_in_the_local_metadata_count() {
        let key = |node: u64| Bytes::from(node.to_string());
        let replicas = [(1, false), (2, true), (3, true), (4, true)].map(|(node, is_voter)| Member {
            node: NodeId(node),
            name: String::new(),
            addr: String::new(),
            is_voter,
            public_key: key(node),
            report: None,
        });
        let is_enough = |signed: &[(u64, u64)]| {
            let signers = Vec::from_iter(signed.iter().map(|&(node, with)| Signer {
                node: NodeId(node),
                public_key: key(with),
                signature: Some(key(with)),
            }));
            has_majority(&replicas, &signers, |signature, key| signature == key)
        };
        assert!(is_enough(&[(2, 2), (4, 4)]));
        assert!(!is_enough(&[(1, 1), (3, 3)]), "a learner must not count");
        assert!(!is_enough(&[(2, 2), (2, 2)]), "a replica must not count twice");
        assert!(!is_enough(&[(2, 2), (5, 5)]), "a node without a replica must not count");
        assert!(!is_enough(&[(2, 2), (3, 2)]), "a key supplied by the sender must not count");
    }
}
