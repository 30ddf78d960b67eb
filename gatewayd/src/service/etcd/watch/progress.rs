//! Decides when a progress request is answered, and with which revision.
//!
//! A client resumes all watches of the stream after that revision. Every event up to it must therefore have been sent
//! (ETCD-6), and no later one (ETCD-5). A busy stream may never be in that state by chance, so there are two phases.
//! First the watches reach the node's revision at their own pace. Then later events are held back until the watches
//! have also reached the highest revision that one of them has sent (ETCD-7).

use super::create::Watch;
use crate::service::watch::UNBOUNDED;
use mareedb_ipc::wire::Revision;
use mareedb_planted::planted;
use std::collections::HashMap;

/// A progress request that has not been answered. No watch may be added to its stream in the meantime.
pub(super) struct ProgressRequest {
    target: Revision,
    /// The watches that are not known to have reached `target`.
    lagging: Vec<i64>,
    /// The last revision whose events may be sent.
    pub(super) until: Revision,
}

impl ProgressRequest {
    pub(super) fn new(target: Revision, watches: &HashMap<i64, Box<Watch>>) -> ProgressRequest {
        ProgressRequest { target, lagging: watches.keys().copied().collect(), until: UNBOUNDED }
    }

    /// Returns the revision to report, or `None` if the request has to wait until a watch is woken. `sent` is the
    /// highest revision that a watch has reported.
    pub(super) fn check(&mut self, watches: &HashMap<i64, Box<Watch>>, sent: Revision) -> Option<Revision> {
        loop {
            let has_reached = |id: &mut i64| watches.get(id).is_none_or(|it| it.subscription.has_reached(self.target));
            while self.lagging.pop_if(has_reached).is_some() {}
            let is_waiting = !self.lagging.is_empty();
            planted!(ProgressOvertakesEvents => let is_waiting = false);
            if is_waiting {
                return None;
            }
            planted!(EventsOvertakeProgress => return Some(self.target));
            if sent <= self.target {
                return Some(self.target);
            }
            *self = ProgressRequest { until: sent, ..ProgressRequest::new(sent, watches) };
        }
    }
}
