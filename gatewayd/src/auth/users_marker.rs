//! Records across restarts whether this node's status needs credentials.
//!
//! A node that cannot read its data must be able to report that, so it serves its status before it has read the policy.
//! It does not do so if the status was last known to need credentials (ACCESS-7).

use super::{Access, Requirement};
use mareedb_api::values::Power;
use mareedb_ipc::file_broker::{SharedValue, USERS_MARKER_FD, inherited};
use mareedb_planted::planted;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The time for which status requests wait for the policy if there is no marker, as on the first start after an upgrade
/// from 0.2.0.
const UNRECORDED_WAIT: Duration = Duration::from_secs(2);

/// The state of the marker when this process started.
#[derive(Clone, Copy)]
pub(crate) enum Marker {
    Users,
    NoUsers,
    /// No marker was recorded. Status requests wait for the policy until this time.
    Missing(Instant),
}

/// Reads the marker and spawns the task that updates it. Call this before accepting any connection.
pub(crate) fn follow_users_marker(access: &Access, requires_tls: bool) {
    let file = inherited(USERS_MARKER_FD).map(|fd| Arc::new(SharedValue::<bool>::from(fd)));
    let mut recorded = file.as_ref().and_then(|file| file.read());
    planted!(UsersMarkerIgnored => access.marker.get_or_init(|| Marker::NoUsers));
    access.marker.get_or_init(|| match recorded {
        // Such a cluster may have been closed while this node was down.
        _ if requires_tls => Marker::Users,
        Some(true) => Marker::Users,
        Some(false) => Marker::NoUsers,
        None => Marker::Missing(Instant::now() + UNRECORDED_WAIT),
    });
    let (Some(file), mut state) = (file, access.state.subscribe()) else { return };
    tokio::spawn(async move {
        loop {
            let has_users = state
                .borrow_and_update()
                .policy
                .as_ref()
                .map(|policy| !policy.anonymous.allows(Requirement::Privilege(Power::Status)));
            if let Some(has_users) = has_users.filter(|now| Some(*now) != recorded) {
                // Write on another thread, because the disk may hang. A failed write is retried on the next change.
                let file = file.clone();
                let written = tokio::task::spawn_blocking(move || file.write(&has_users)).await;
                recorded = matches!(written, Ok(Ok(()))).then_some(has_users);
            }
            if state.changed().await.is_err() {
                return;
            }
        }
    });
}
