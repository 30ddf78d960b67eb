//! Has the voters sign a head of the chain, for a client. Each computes the root itself, from the entries that it has applied.

use super::{Group, Member, Tree, majority};
use crate::rt;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::lasting::tamperlock::Head;
use mareedb_ipc::wire::tamperlock::{ChainError, Cosigned, Signer};
use std::time::Duration;

/// Collects signatures until a majority has signed, and then those that come within `patience`.
///
/// # Errors
/// No majority has this root.
pub async fn cosign(group: &Group, head: Head, patience: Duration) -> Result<Cosigned, ChainError> {
    let voters = group.members.iter().filter(|member| member.is_voter);
    let signer = |member: &Member| Signer { node: member.node, public_key: member.public_key.clone(), signature: None };
    let mut signers: Vec<Signer> = voters.clone().map(signer).collect();
    let ask = async |(at, member): (usize, &Member)| {
        let signature = if member.node == group.me {
            Ok(group.sign(Tree::Chain, head).signature)
        } else {
            match group.root_of(member, head.size).await {
                Ok(root) if root.signed.head == head => Ok(root.signed.signature),
                Ok(_) => Err(format!("{}: it has another root", member.name)),
                Err(why) => Err(format!("{}: {why}", member.name)),
            }
        };
        (at, signature)
    };
    let mut asked: FuturesUnordered<_> = voters.enumerate().map(ask).collect();
    let (mut missing, mut refusals) = (majority(&group.members), Vec::new());
    while missing > 0 {
        match asked.next().await {
            Some((at, Ok(signature))) => {
                signers[at].signature = Some(signature);
                missing -= 1;
            }
            Some((_, Err(why))) => refusals.push(why),
            None => {
                let why = format!("no majority has signed ({})", refusals.join("; "));
                return Err(ChainError::NoQuorum(why));
            }
        }
    }
    if !patience.is_zero() {
        let rest = async {
            while let Some((at, signature)) = asked.next().await {
                signers[at].signature = signature.ok();
            }
        };
        let _ = rt::timeout(patience, rest).await;
    }
    Ok(Cosigned { head, signers })
}
