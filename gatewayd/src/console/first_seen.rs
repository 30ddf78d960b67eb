//! Since when something is wrong. On gatewayd's board, so that its restart does not make old troubles new.

use crate::diagnostics::Judgement;
use mareedb_api::v1;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::{BoardWriter, CELL_BYTES_MAX, Cell};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A finding's code and its node, if it is about one.
type Finding = (String, String);

/// Most findings that are saved. Names are as long as a host's at most.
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

    /// Sets since when each finding holds.
    pub(super) fn fill(&self, judgement: &mut Judgement, view: &ClusterView, now_ms: u64) {
        let mut known = self.known.lock();
        let (reasons, notices) = (&mut judgement.reasons, &mut judgement.notices);
        for reason in reasons.iter_mut().chain(notices) {
            // Its node has told since when, by its own clock.
            if let Some(since) = &mut reason.since_unix_ms {
                *since = (*since).min(now_ms);
                continue;
            }
            let node = reason.node.as_deref();
            let member = node.and_then(|node| view.member_named(node));
            // It went down when it fell silent, not when that was noticed.
            let silent_ms = member.filter(|member| !member.online).and_then(|member| member.last_contact_ms);
            let now = now_ms.saturating_sub(silent_ms.unwrap_or(0));
            let since = known.entry(finding(reason)).or_insert(now);
            // A wall clock that was set back must not date a trouble after now.
            *since = (*since).min(now_ms);
            reason.since_unix_ms = Some(*since);
        }
    }

    /// Forgets what is over.
    pub(super) fn forget_others(&self, judgement: &Judgement) {
        let all = judgement.reasons.iter().chain(&judgement.notices);
        let there: Vec<Finding> = all.map(finding).collect();
        let mut known = self.known.lock();
        known.retain(|finding, _| there.contains(finding));
        // What does not fit into the cell begins anew with gatewayd.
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
