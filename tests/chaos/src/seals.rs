//! Compares all data of a healed cluster's replicas with a seal (DET-1).
//!
//! The digests cover only the first groups of a node, and the listings only the keys of the rounds.

use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::cluster::{TestCluster, describe};
use mareedb_api::v1::{Chain, SealResponse, TrustStatus};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a seal in every group, and waits until all replicas have computed it. Returns the number of groups.
///
/// # Errors
/// Returns a finding if two replicas have different roots, or if the seal does not complete.
pub(crate) async fn check(cluster: &TestCluster) -> Result<u64, Finding> {
    let deadline = Instant::now() + HEAL_TIMEOUT + cluster.seal_time();
    let mut client = cluster.node(0).client();
    let result = client.request(http::Method::POST, "/v1/tamperlock/seal", &[], "".into(), HEAL_TIMEOUT).await;
    let response = result.as_ref().ok().filter(|response| response.status == 200);
    let SealResponse { mut seals } = response
        .and_then(|response| serde_json::from_slice(&response.body).ok())
        .ok_or_else(|| Finding::new("LIVE-4", format!("cannot start a seal after healing: {}", describe(&result))))?;
    let count = seals.len() as u64;
    loop {
        let status = cluster.get_json_for_check(0, "/v1/tamperlock").await;
        let status: TrustStatus = status.and_then(|it| serde_json::from_value(it).ok()).unwrap_or_default();
        for chain in &status.groups {
            if let Some(size) = agreed_size(chain)? {
                seals.retain(|seal| seal.group != chain.group || seal.size > size);
            }
        }
        let Some(seal) = seals.first() else { return Ok(count) };
        if Instant::now() > deadline {
            let chain = status.groups.iter().find(|chain| chain.group == seal.group);
            return Err(Finding::new("LIVE-4", format!("{seal:?} did not complete after healing: {chain:?}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the size of a group's last seal, or `None` if some replicas have not computed it yet.
fn agreed_size(chain: &Chain) -> Result<Option<u64>, Finding> {
    let Some(size) = chain.nodes.iter().map(|replica| replica.seal_size).max() else { return Ok(None) };
    let sealed = || chain.nodes.iter().filter(|replica| replica.seal_size == size);
    // A note's signatures follow an empty line.
    let roots: BTreeSet<_> = sealed().map(|replica| replica.signed_seal.split("\n\n").next()).collect();
    if roots.len() > 1 {
        let notes: Vec<_> = sealed().map(|replica| (&replica.node, &replica.signed_seal)).collect();
        return Err(Finding::new("DET-1", format!("the seals of group {} differ: {notes:?}", chain.group)));
    }
    Ok((sealed().count() == chain.nodes.len()).then_some(size))
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_api::v1::ChainCopy;

    #[test]
    fn a_seal_is_agreed_once_every_replica_has_its_root() {
        let agreed = |seals: &[(u64, &str)]| {
            let replica = |(at, (size, root)): (usize, &(u64, &str))| ChainCopy {
                seal_size: *size,
                signed_seal: format!("origin\n{size}\n{root}\n\nthe signature of node {at}\n"),
                ..ChainCopy::default()
            };
            let chain = Chain { nodes: seals.iter().enumerate().map(replica).collect(), ..Chain::default() };
            agreed_size(&chain).map_err(|finding| finding.invariant)
        };
        assert_eq!(agreed(&[(7, "a"), (7, "a"), (7, "a")]), Ok(Some(7)));
        assert_eq!(agreed(&[(7, "a"), (7, "a"), (3, "b")]), Ok(None));
        assert_eq!(agreed(&[(7, "a"), (7, "b"), (3, "a")]), Err("DET-1".into()));
    }
}
