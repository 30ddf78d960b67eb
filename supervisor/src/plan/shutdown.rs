//! Shutdown of the node. consensusd hands its leaderships over while gatewayd still carries its messages, and gatewayd serves
//! until load balancers have seen that the node stops. Then gatewayd ends, so that no new requests come in, then consensusd, then
//! storaged.

use super::{Action, KillReason, Millis, Phase, START_ORDER, State, index_of, kill};
use mareedb_ipc::{ExitCode, Role};

/// A process that survives SIGKILL for so long hangs in the kernel; the node ends without it (it dies with its supervisor).
pub(super) const UNKILLABLE_MS: Millis = 3000;

/// The order of a graceful stop, and the part of the stop limit (in tenths) after which each is killed. Time that one does not
/// use is left for the next.
const STOP_ORDER: [(Role, u64); 3] = [(Role::Gateway, 4), (Role::Consensus, 7), (Role::Storage, 10)];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shutdown {
    code: ExitCode,
    since: Millis,
    /// An operator requested the stop: a second request kills all daemons at once.
    requested: bool,
    /// Daemons that still hand over, each with its deadline. No daemon is stopped before all are done.
    handing_over: Vec<(Role, Millis)>,
    /// The first daemon was sent SIGTERM.
    stopping: bool,
    finished: bool,
}

impl Shutdown {
    /// Whether daemons still hand over, so that none is stopped yet.
    pub(super) fn is_handing_over(&self) -> bool {
        !self.handing_over.is_empty()
    }

    /// When the first daemon has to be done with handing over.
    pub(super) fn next_deadline(&self) -> Option<Millis> {
        self.handing_over.iter().map(|(_, until)| *until).min()
    }
}

/// The daemon has handed over everything.
pub(super) fn handed_over(state: &mut State, daemon: Role) {
    if let Some(shutdown) = &mut state.shutdown {
        shutdown.handing_over.retain(|(role, _)| *role != daemon);
    }
}

/// The daemon serves only now, during the shutdown: leaderships that it resumes have to be handed over as well.
pub(super) fn started_serving(state: &mut State, daemon: Role, now: Millis, actions: &mut Vec<Action>) {
    let until = now + state.policy.stop_limit_ms / 10;
    if let Some(shutdown) = &mut state.shutdown
        && shutdown.is_handing_over()
        && daemon == Role::Consensus
    {
        shutdown.handing_over.push((daemon, until));
        actions.push(Action::HandOver(daemon));
    }
}

/// Begins the shutdown with this exit code; one that has begun keeps its code.
pub(super) fn begin(state: &mut State, code: ExitCode, now: Millis) -> &mut Shutdown {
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

/// Begins the shutdown, or replaces the exit code of one that has begun.
pub(super) fn begin_with(state: &mut State, code: ExitCode, now: Millis) {
    begin(state, code, now).code = code;
}

/// An operator requests the stop. The second request kills all daemons.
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
    let shutdown = begin(state, ExitCode::Done, now);
    shutdown.handing_over.extend(handing_over);
    if !std::mem::replace(&mut shutdown.requested, true) {
        return;
    }
    for (role, _) in STOP_ORDER {
        if matches!(state.daemon(role).phase, Phase::Up { .. } | Phase::Stopping { .. }) {
            kill(state, role, KillReason::StopLimit, now, actions);
        }
    }
}

/// Takes the next steps of the shutdown that are due.
pub(super) fn advance(state: &mut State, shutdown: &Shutdown, now: Millis, actions: &mut Vec<Action>) {
    if shutdown.finished {
        return;
    }
    let up = START_ORDER.map(|role| matches!(state.daemons[index_of(role)].phase, Phase::Up { .. }));
    let has_drain_time = state.policy.drain_ms > 0;
    if let Some(shutdown) = &mut state.shutdown
        && !shutdown.stopping
    {
        // gatewayd needs both others, or it would take requests that nobody answers.
        let can_hand_over = |role| up[index_of(role)] && (role != Role::Gateway || up == [true; 3]);
        shutdown.handing_over.retain(|(role, until)| can_hand_over(*role) && now < *until);
        if shutdown.is_handing_over() {
            return;
        }
        shutdown.stopping = true;
        if has_drain_time {
            // Draining does not count against the stop limit.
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
                kill(state, role, KillReason::StopLimit, now, actions);
                return;
            }
            Phase::Killed { since } if now < since + UNKILLABLE_MS => return,
            // Given up: it counts as gone from here on, so that nothing waits for it again.
            Phase::Killed { .. } => state.daemon(role).phase = Phase::Down { due: now },
        }
    }
    if let Some(shutdown) = &mut state.shutdown {
        shutdown.finished = true;
    }
    actions.push(Action::Finish(shutdown.code));
}
