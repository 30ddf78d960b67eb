//! Remembers across restarts whether this node has users.
//!
//! A node that cannot read its data has to be able to report that, so it shows its status before it has read its policy. ACCESS-7: it does
//! not if it had users when it last knew.

use super::Access;
use mareedb_api::values::AuthMode;
use mareedb_ipc::posted::{Posted, USERS_MARKER_FD, inherited};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Without a record, as at the first start after an upgrade from 0.2.0, status requests wait this long for the policy.
const UNRECORDED_WAIT: Duration = Duration::from_secs(2);

/// What was recorded when this process started.
#[derive(Clone, Copy)]
pub(crate) enum Marker {
    Users,
    NoUsers,
    /// Nothing was. The policy is awaited until this time.
    Missing(Instant),
}

/// Reads the record, and spawns the task that keeps it up to date. To be called before any connection is accepted.
pub(crate) fn follow_users_marker(access: &Access) {
    let file = inherited(USERS_MARKER_FD).map(|fd| Arc::new(Posted::<bool>::from(fd)));
    let mut recorded = file.as_ref().and_then(|file| file.read());
    access.marker.get_or_init(|| match recorded {
        Some(true) => Marker::Users,
        Some(false) => Marker::NoUsers,
        None => Marker::Missing(Instant::now() + UNRECORDED_WAIT),
    });
    let (Some(file), mut known) = (file, access.known.subscribe()) else { return };
    tokio::spawn(async move {
        loop {
            let has_users = known.borrow_and_update().policy.as_ref().map(|policy| policy.mode != AuthMode::Off);
            if let Some(has_users) = has_users.filter(|now| Some(*now) != recorded) {
                // On another thread, because the disk may hang. After an error the next change tries again.
                let file = file.clone();
                let written = tokio::task::spawn_blocking(move || file.write(&has_users)).await;
                recorded = matches!(written, Ok(Ok(()))).then_some(has_users);
            }
            if known.changed().await.is_err() {
                return;
            }
        }
    });
}
