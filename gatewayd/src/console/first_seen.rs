//! Tracks when each finding was first seen. The times are stored in gatewayd's status page, so they survive a restart
//! of the daemon.

use crate::diagnostics::Diagnosis;
use mareedb_api::v1;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::{CELL_BYTES_MAX, Cell, StatusPageWriter};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A finding's code and the name of the affected node, which is empty if there is none.
type FindingKey = (String, String);

/// Maximum number of findings saved. The size check below assumes that node names are no longer than host names.
const SAVED_MAX: usize = 12;
const _: () = assert!(SAVED_MAX * (32 + 255 + 16) <= CELL_BYTES_MAX);

pub(super) struct FirstSeen {
    status_page: StatusPageWriter,
    known: Mutex<BTreeMap<FindingKey, u64>>,
}

impl FirstSeen {
    pub(super) fn new(status_page: StatusPageWriter) -> FirstSeen {
        let known: Option<Vec<(FindingKey, u64)>> = status_page.reader().read(Cell::Findings);
        FirstSeen { status_page, known: Mutex::new(known.into_iter().flatten().collect()) }
    }

    /// Sets the start time of each finding in `diagnosis`.
    pub(super) fn fill(&self, diagnosis: &mut Diagnosis, view: &ClusterView, now_ms: u64) {
        let mut known = self.known.lock();
        let (reasons, notices) = (&mut diagnosis.reasons, &mut diagnosis.notices);
        for reason in reasons.iter_mut().chain(notices) {
            // The affected node has reported a start time from its own clock.
            if let Some(since) = &mut reason.since_unix_ms {
                *since = (*since).min(now_ms);
                continue;
            }
            let node = reason.node.as_deref();
            let member = node.and_then(|node| view.member_named(node));
            // Date a node's failure from the last contact, not from its detection.
            let silent_ms = member.filter(|member| !member.online).and_then(|member| member.last_contact_ms);
            let now = now_ms.saturating_sub(silent_ms.unwrap_or(0));
            let since = known.entry(finding_key(reason)).or_insert(now);
            // Keep the start time out of the future if the wall clock was set back.
            *since = (*since).min(now_ms);
            reason.since_unix_ms = Some(*since);
        }
    }

    /// Removes the findings that are no longer in `diagnosis`, and saves the rest.
    pub(super) fn remove_resolved(&self, diagnosis: &Diagnosis) {
        let all = diagnosis.reasons.iter().chain(&diagnosis.notices);
        let active: Vec<FindingKey> = all.map(finding_key).collect();
        let mut known = self.known.lock();
        known.retain(|finding, _| active.contains(finding));
        // Findings that do not fit into the cell lose their start time when gatewayd restarts.
        let known: Vec<(&FindingKey, &u64)> = known.iter().take(SAVED_MAX).collect();
        let before: Option<Vec<(FindingKey, u64)>> = self.status_page.reader().read(Cell::Findings);
        let before = before.unwrap_or_default();
        if known.len() != before.len()
            || known.iter().zip(&before).any(|(now, before)| (now.0, now.1) != (&before.0, &before.1))
        {
            self.status_page.put(Cell::Findings, &known);
        }
    }
}

fn finding_key(reason: &v1::Reason) -> FindingKey {
    (reason.code.clone(), reason.node.clone().unwrap_or_default())
}
