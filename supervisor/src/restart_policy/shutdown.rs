//! The shutdown sequence of a node.
//!
//! In the *handover* phase, consensusd transfers its leaderships while gatewayd still carries its messages, and
//! gatewayd keeps serving until load balancers have noticed the shutdown. Then gatewayd stops, so that no new requests
//! arrive, followed by consensusd and storaged.

use super::{Action, KillReason, Millis, Phase, START_ORDER, State, index_of, kill};
use mareedb_ipc::{ExitCode, Role};

/// Time after SIGKILL at which a process is considered stuck in the kernel. The node then exits without waiting for it,
/// and the process dies with its supervisor.
pub(super) const UNKILLABLE_MS: Millis = 3000;

/// The order of a graceful stop, with each daemon's deadline in tenths of the stop timeout. Unused time carries over to
/// the next daemon.
const STOP_ORDER: [(Role, u64); 3] = [(Role::Gateway, 4), (Role::Consensus, 7), (Role::Storage, 10)];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shutdown {
    code: ExitCode,
    since: Millis,
    /// Whether an operator has requested a stop. A second request kills all daemons immediately.
    requested: bool,
    /// The daemons whose handover is in progress, with their deadlines. No daemon is stopped until all have finished.
    handing_over: Vec<(Role, Millis)>,
    /// Whether SIGTERM has been sent to the first daemon.
    stopping: bool,
    finished: bool,
}

impl Shutdown {
    /// Returns whether a handover is in progress, in which case no daemon has been stopped yet.
    pub(super) fn is_handing_over(&self) -> bool {
        !self.handing_over.is_empty()
    }

    /// Returns the earliest handover deadline.
    pub(super) fn next_deadline(&self) -> Option<Millis> {
        self.handing_over.iter().map(|(_, expires_at)| *expires_at).min()
    }
}

/// Records that a daemon has completed its handover.
pub(super) fn handed_over(state: &mut State, daemon: Role) {
    if let Some(shutdown) = &mut state.shutdown {
        shutdown.handing_over.retain(|(role, _)| *role != daemon);
    }
}

/// Handles a daemon that starts serving during shutdown. Any leaderships that it resumes must also be transferred.
pub(super) fn started_serving(state: &mut State, daemon: Role, now: Millis, actions: &mut Vec<Action>) {
    let expires_at = now + state.policy.stop_limit_ms / 10;
    if let Some(shutdown) = &mut state.shutdown
        && shutdown.is_handing_over()
        && daemon == Role::Consensus
    {
        shutdown.handing_over.push((daemon, expires_at));
        actions.push(Action::HandOver(daemon));
    }
}

/// Starts the shutdown with the given exit code. A shutdown that is already in progress keeps its code.
pub(super) fn start(state: &mut State, code: ExitCode, now: Millis) -> &mut Shutdown {
    state.renewals.clear();
    state.shutdown.get_or_insert(Shutdown {
        code,
        since: now,
        requested: false,
        handing_over: Vec::new(),
        stopping: false,
        finished: false,
    })
}

/// Starts the shutdown, or overrides the exit code of a shutdown that is already in progress.
pub(super) fn start_or_override(state: &mut State, code: ExitCode, now: Millis) {
    start(state, code, now).code = code;
}

/// Handles an operator's stop request. A second request kills all daemons.
pub(super) fn request(state: &mut State, now: Millis, actions: &mut Vec<Action>) {
    let first = state.shutdown.is_none();
    let (hand_over_ms, drain_ms) = (state.policy.stop_limit_ms / 10, state.policy.drain_ms);
    let mut handing_over = vec![(Role::Consensus, now + hand_over_ms)];
    if drain_ms > 0 {
        handing_over.push((Role::Gateway, now + drain_ms + hand_over_ms));
    }
    handing_over.retain(|(role, _)| {
        let phase = state.daemons[index_of(*role)].phase;
        first && matches!(phase, Phase::Up { serving: Some(_) })
    });
    actions.extend(handing_over.iter().map(|(role, _)| Action::HandOver(*role)));
    let shutdown = start(state, ExitCode::Done, now);
    shutdown.handing_over.extend(handing_over);
    if !std::mem::replace(&mut shutdown.requested, true) {
        return;
    }
    for (role, _) in STOP_ORDER {
        if matches!(state.daemon(role).phase, Phase::Up { .. } | Phase::Stopping { .. }) {
            kill(state, role, KillReason::StopTimeout, now, actions);
        }
    }
}

/// Performs the shutdown steps that are due.
pub(super) fn advance(state: &mut State, shutdown: &Shutdown, now: Millis, actions: &mut Vec<Action>) {
    if shutdown.finished {
        return;
    }
    let up = START_ORDER.map(|role| matches!(state.daemons[index_of(role)].phase, Phase::Up { .. }));
    let has_drain_time = state.policy.drain_ms > 0;
    if let Some(shutdown) = &mut state.shutdown
        && !shutdown.stopping
    {
        // gatewayd drains only while both other daemons are up. Otherwise it would accept requests that cannot be
        // served.
        let can_hand_over = |role| up[index_of(role)] && (role != Role::Gateway || up == [true; 3]);
        shutdown.handing_over.retain(|(role, expires_at)| can_hand_over(*role) && now < *expires_at);
        if shutdown.is_handing_over() {
            return;
        }
        shutdown.stopping = true;
        if has_drain_time {
            // Draining does not count against the stop timeout.
            shutdown.since = now;
        }
    }
    for (role, tenths) in STOP_ORDER {
        match state.daemons[index_of(role)].phase {
            Phase::Down { .. } => {}
            Phase::Up { .. } => {
                actions.push(Action::Terminate(role));
                let since = state.shutdown.as_ref().map_or(now, |shutdown| shutdown.since);
                let deadline = since + state.policy.stop_limit_ms * tenths / 10;
                state.daemon(role).phase = Phase::Stopping { deadline };
                return;
            }
            Phase::Stopping { deadline } if now < deadline => return,
            Phase::Stopping { .. } => {
                kill(state, role, KillReason::StopTimeout, now, actions);
                return;
            }
            Phase::Killed { since } if now < since + UNKILLABLE_MS => return,
            // Abandon the process and treat it as down, so that the shutdown does not wait for it again.
            Phase::Killed { .. } => state.daemon(role).phase = Phase::Down { due: now },
        }
    }
    if let Some(shutdown) = &mut state.shutdown {
        shutdown.finished = true;
    }
    actions.push(Action::Finish(shutdown.code));
}
