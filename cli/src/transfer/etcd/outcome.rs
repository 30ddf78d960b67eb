//! Finds out whether the last step of a cut-over has taken effect, and otherwise makes sure that it never will.

use crate::failure::Failure;
use mareedb_client::Client;
use mareedb_client::backup::MirrorState;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The timeout of the first attempt. It is short, so that a node that hangs does not prolong the writers' pause much.
const FIRST_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Identifies one copy of an etcd in the cluster. It is also the member id in the alarm that fences etcd for that copy,
/// so any later run can tell which import a fence belongs to.
#[derive(Clone, Copy)]
pub(super) struct ImportId(pub(super) u64);

impl ImportId {
    /// The first bytes of every id. They tell a fence from an alarm that etcd has raised for one of its members.
    pub(super) const PREFIX: [u8; 3] = *b"MDB";

    pub(super) fn generate() -> Result<ImportId, Failure> {
        let mut bytes = [0; 8];
        getrandom::fill(&mut bytes).map_err(|error| Failure::Local(format!("cannot generate an id: {error}")))?;
        bytes[..ImportId::PREFIX.len()].copy_from_slice(&ImportId::PREFIX);
        Ok(ImportId(u64::from_be_bytes(bytes)))
    }

    pub(super) fn from_member_id(id: u64) -> Option<ImportId> {
        id.to_be_bytes().starts_with(&ImportId::PREFIX).then_some(ImportId(id))
    }
}

/// What has become of a cut-over.
pub(super) enum Outcome {
    /// The cluster serves, at this revision. etcd must stay fenced.
    Complete(u64),
    /// The cluster does not serve, and will not. etcd may accept writes again.
    Undone,
    /// The cluster has no record of the import. Another cluster may serve it, so etcd must stay fenced.
    Foreign,
    /// The cluster has not responded, for this reason. etcd must stay fenced.
    Unknown(Failure),
}

/// Asks the cluster for the outcome, until the client's timeout has passed.
pub(super) async fn settle(client: &Client, id: ImportId) -> Outcome {
    let (deadline, mut timeout) = (Instant::now() + client.connection().timeout(), FIRST_TIMEOUT);
    loop {
        match client.with_timeout(timeout).stop_etcd_mirror(id.0.into()).await {
            Ok(MirrorState::Complete(revision)) => return Outcome::Complete(revision),
            Ok(MirrorState::Unfinished) => return Outcome::Undone,
            Ok(_) => return Outcome::Foreign,
            Err(error) if Instant::now() + FIRST_TIMEOUT >= deadline => {
                return Outcome::Unknown(Failure::rerunnable(error));
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
        timeout = (2 * timeout).min(deadline.saturating_duration_since(Instant::now())).max(FIRST_TIMEOUT);
    }
}

/// Works like [`settle`] for the import of another run, and discards it unless it is complete.
///
/// RESTORE-5: that run may be alive, and a last step that it sends after further updates would take effect.
pub(super) async fn settle_for_good(client: &Client, id: ImportId) -> Outcome {
    let outcome = settle(client, id).await;
    if !matches!(outcome, Outcome::Undone) {
        return outcome;
    }
    // An empty copy takes its place. No fence has this id.
    let placeholder = u128::from(id.0) | (1 << 64);
    let Err(error) = client.mirror_etcd(placeholder, false).await else { return Outcome::Undone };
    match settle(client, id).await {
        Outcome::Undone | Outcome::Foreign => Outcome::Unknown(Failure::rerunnable(error)),
        outcome => outcome,
    }
}

/// Tells the operator what to do about [`Outcome::Unknown`].
pub(super) const UNKNOWN: &str = "note: it is not known whether the cut-over has completed, so Maree-DB may be \
    serving. etcd stays fenced,\n      and rejects writes. Run the same command again: it either completes the \
    cut-over or lifts the fence.\n";

/// Tells the operator what to do about [`Outcome::Foreign`].
pub(super) const FOREIGN: &str = "note: etcd rejects writes because of a cut-over that this cluster has no record of. \
    Unless another cluster\n      serves its keys, lift the fence with: etcdctl alarm disarm\n";
