//! Tracks when each finding was first seen. The times are stored in gatewayd's status page, so they survive a restart
//! of the daemon.

use crate::diagnostics::Judgement;
use mareedb_api::v1;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::{BoardWriter, CELL_BYTES_MAX, Cell};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A finding's code and the name of the affected node, which is empty if there is none.
type Finding = (String, String);

/// Maximum number of findings saved. The size check below assumes that node names are no longer than host names.
const SAVED_MAX: usize = 12;
const _: () = assert!(SAVED_MAX * (32 + 255 + 16) <= CELL_BYTES_MAX);

pub(super) struct Since {
    board: BoardWriter,
    known: Mutex<BTreeMap<Finding, u64>>,
}

impl Since {
    pub(super) fn new(board: BoardWriter) -> Since {
        let known: Option<Vec<(Finding, u64)>> = board.reader().read(Cell::Findings);
        Since { board, known: Mutex::new(known.into_iter().flatten().collect()) }
    }

    /// Sets the start time of each finding in `diagnosis`.
    pub(super) fn fill(&self, judgement: &mut Judgement, view: &ClusterView, now_ms: u64) {
        let mut known = self.known.lock();
        let (reasons, notices) = (&mut judgement.reasons, &mut judgement.notices);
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
            let since = known.entry(finding(reason)).or_insert(now);
            // Keep the start time out of the future if the wall clock was set back.
            *since = (*since).min(now_ms);
            reason.since_unix_ms = Some(*since);
        }
    }

    /// Removes the findings that are no longer in `diagnosis`, and saves the rest.
    pub(super) fn forget_others(&self, judgement: &Judgement) {
        let all = judgement.reasons.iter().chain(&judgement.notices);
        let there: Vec<Finding> = all.map(finding).collect();
        let mut known = self.known.lock();
        known.retain(|finding, _| there.contains(finding));
        // Findings that do not fit into the cell lose their start time when gatewayd restarts.
        let known: Vec<(&Finding, &u64)> = known.iter().take(SAVED_MAX).collect();
        let before: Option<Vec<(Finding, u64)>> = self.board.reader().read(Cell::Findings);
        let before = before.unwrap_or_default();
        if known.len() != before.len()
            || known.iter().zip(&before).any(|(now, before)| (now.0, now.1) != (&before.0, &before.1))
        {
            self.board.put(Cell::Findings, &known);
        }
    }
}

fn finding(reason: &v1::Reason) -> Finding {
    (reason.code.clone(), reason.node.clone().unwrap_or_default())
}
