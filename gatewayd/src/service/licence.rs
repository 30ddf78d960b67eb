//! Installs and displays the licence.
//!
//! SEC-16: a node reads the licence only here, and nothing else depends on it. tests/system/repo/structure.rs enforces
//! this.

use crate::auth::Caller;
use crate::service::cluster::ClusterAdmin;
use mareedb_api::values::LicenceState;
use mareedb_api::{ApiError, v1};
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_licence::{Licence, LicenceError, as_text};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::time::{Instant, timeout_at};

/// Returns the licence status, or `None` if the node is standalone or has not read the cluster's metadata.
pub fn status(view: &ClusterView) -> Option<v1::Licence> {
    let nodes = view.members.len();
    (nodes > 1 && view.has_metadata).then(|| describe(&view.licence, nodes, SystemTime::now()))
}

fn describe(text: &str, member_count: usize, now: SystemTime) -> v1::Licence {
    let with_summary =
        |state: LicenceState, summary: String| v1::Licence { state: state.into(), summary, ..v1::Licence::default() };
    if text.is_empty() {
        return with_summary(LicenceState::Evaluation, "evaluation".into());
    }
    let licence = match Licence::read(text.as_bytes()) {
        Ok(licence) => licence,
        Err(problem) => return with_summary(LicenceState::Unknown, problem.to_string()),
    };
    let allowed = licence.nodes.and_then(|nodes| usize::try_from(nodes).ok());
    let (state, summary) = match (&licence.expires, allowed) {
        (Some(day), _) if licence.has_expired(now) => (LicenceState::Expired, format!("expired on {day}")),
        (_, Some(allowed)) if member_count > allowed => {
            let summary = format!("for {allowed} nodes, but the cluster has {member_count}");
            (LicenceState::Exceeded, summary)
        }
        (Some(day), _) => (LicenceState::Valid, format!("valid until {day}")),
        (None, _) => (LicenceState::Valid, "valid".into()),
    };
    v1::Licence {
        state: state.into(),
        summary: format!("{}, {summary}", licence.holder),
        id: licence.id,
        holder: licence.holder,
        nodes: licence.nodes,
        features: licence.features,
        issued: licence.issued,
        expires: licence.expires,
    }
}

/// Installs a licence file for the whole cluster. An expired licence is also accepted.
///
/// # Errors
/// Returns an error if the file is not a valid licence or the cluster cannot currently accept writes.
pub(crate) async fn install(
    cluster: &ClusterAdmin,
    caller: &Caller,
    file: &[u8],
    deadline: Instant,
) -> Result<v1::Licence, ApiError> {
    let reject = |problem: LicenceError| {
        ApiError::bad_request(problem.to_string()).with_remedy("Nothing was changed. Ask the vendor for a valid file.")
    };
    Licence::read(file).map_err(reject)?;
    let text = as_text(file).map_err(reject)?;
    let action = MembersAction::InstallLicence { text: text.clone() };
    cluster.change_members(caller, action, deadline).await?;
    // Wait for the view, so that the next request to this node sees the new licence.
    let mut views = cluster.router.calls().watch_view();
    let is_installed = |view: &Option<Arc<ClusterView>>| view.as_ref().is_some_and(|view| view.licence == text);
    let _ = timeout_at(deadline, views.wait_for(is_installed)).await;
    let member_count = cluster.router.view().map_or(0, |view| view.members.len());
    Ok(describe(&text, member_count, SystemTime::now()))
}
