//! Shows how far an import is behind its source.

use crate::output::{self, Format, counted};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const JSON_INTERVAL: Duration = Duration::from_secs(1);
const TEXT_INTERVAL: Duration = Duration::from_secs(5);

/// What an import is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Copying,
    Following,
    Disconnected,
    CuttingOver,
}

/// The state of the import, which one task updates and another prints.
pub(super) struct Report {
    format: Format,
    state: Cell<State>,
    pub(super) keys: Cell<u64>,
    /// The revision up to which the cluster has all changes to those keys.
    pub(super) revision: Cell<i64>,
    pub(super) source_revision: Cell<i64>,
    /// The last time of which the cluster has all of etcd's data, or the start of the copy.
    pub(super) complete_at: Cell<Instant>,
}

impl Report {
    pub(super) fn new(format: Format) -> Report {
        let (keys, revision, source_revision) = Default::default();
        Report {
            format,
            state: State::Copying.into(),
            keys,
            revision,
            source_revision,
            complete_at: Instant::now().into(),
        }
    }

    pub(super) fn state(&self) -> State {
        self.state.get()
    }

    /// Changes the state, and prints it with the reason for the change, if there is one.
    pub(super) fn enter(&self, state: State, reason: Option<&str>) {
        self.state.set(state);
        self.print(reason);
    }

    /// Prints the state at intervals. Never returns.
    pub(super) async fn print_periodically<T>(&self) -> T {
        loop {
            sleep(if self.format == Format::Json { JSON_INTERVAL } else { TEXT_INTERVAL }).await;
            self.print(None);
        }
    }

    fn print(&self, reason: Option<&str>) {
        let state = match self.state.get() {
            State::Copying => "copying",
            State::Following => "following",
            State::Disconnected => "disconnected",
            State::CuttingOver => "cutting_over",
        };
        let (keys, revision, source_revision) = (self.keys.get(), self.revision.get(), self.source_revision.get());
        let lag_revisions = source_revision.cast_unsigned().saturating_sub(revision.cast_unsigned());
        let lag = self.complete_at.get().elapsed();
        if self.format == Format::Json {
            let document = serde_json::json!({
                "state": state,
                "reason": reason,
                "keys": keys,
                "revision": revision.to_string(),
                "source_revision": source_revision.to_string(),
                "lag_revisions": lag_revisions,
                "lag_ms": u64::try_from(lag.as_millis()).unwrap_or(u64::MAX),
            });
            // The import does not depend on its output being read.
            let _ = output::line(&document.to_string());
            return;
        }
        output::to_stderr(&format!(
            "{}{}: {} at revision {revision}; lag: {}, {:.1} s\n",
            reason.map(|reason| format!("note: {reason}\n")).unwrap_or_default(),
            state.replace('_', " "),
            counted(keys, "key"),
            counted(lag_revisions, "revision"),
            lag.as_secs_f64()
        ));
    }
}
