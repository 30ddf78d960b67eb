//! Handles daemon failures (failed starts, exits and hangs) by restarting with backoff, replacing links, escalating, or
//! shutting down the node.

use super::{
    Action, ExitCause, KillReason, Millis, Phase, Renewal, RestartPolicy, START_ORDER, State, index_of, kill, shutdown,
};
use mareedb_ipc::{ExitCode, Role};

/// Schedules a retry for a daemon that could not be spawned because of a resource shortage. Restarting the other
/// daemons would not help, and spawning them would fail too.
pub(super) fn start_failed(state: &mut State, role: Role, now: Millis) {
    let daemon = state.daemon(role);
    daemon.failed_starts += 1;
    let consecutive = daemon.failed_starts + 1;
    let due = now + backoff(&state.policy, consecutive);
    state.daemon(role).phase = Phase::Down { due };
}

/// Handles a daemon process that has exited and been reaped.
pub(super) fn exited(state: &mut State, role: Role, cause: ExitCause, now: Millis, actions: &mut Vec<Action>) {
    state.daemon(role).failed_starts = 0;
    if cause == ExitCause::NeedsOperator(ExitCode::DiskFault) {
        // This applies even if the process was being stopped or killed, and overrides any other shutdown reason
        // (STO-FAULT).
        state.daemon(role).phase = Phase::Down { due: now };
        shutdown::start_or_override(state, ExitCode::DiskFault, now);
        return;
    }
    match state.daemon(role).phase {
        // The supervisor terminated the process and has already counted a crash against the responsible daemon, so a
        // backoff may apply.
        Phase::Killed { .. } | Phase::Stopping { .. } => mark_down(state, role, now),
        Phase::Up { .. } => crashed(state, role, cause, now, actions),
        Phase::Down { .. } => {}
    }
}

/// Handles an exit that the supervisor did not cause.
fn crashed(state: &mut State, role: Role, cause: ExitCause, now: Millis, actions: &mut Vec<Action>) {
    if state.shutdown.is_some() {
        state.daemon(role).phase = Phase::Down { due: now };
        return;
    }
    reset_if_stable(state, role, now);
    match cause {
        ExitCause::Crash => count_crash(state, role, now, now, actions),
        ExitCause::NeedsOperator(code) => {
            let daemon = state.daemon(role);
            let repeated = daemon.needs_operator.replace(code) == Some(code);
            let damage = matches!(code, ExitCode::LogDamaged | ExitCode::StateDamaged | ExitCode::NewerData);
            if repeated || damage && std::mem::replace(&mut daemon.reported_damage, true) {
                state.daemon(role).phase = Phase::Down { due: now };
                shutdown::start(state, code, now);
                return;
            }
            count_crash(state, role, now, now, actions);
        }
        ExitCause::CorruptLink { blamed, other } => {
            schedule_renewal(state, (blamed, other), KillReason::LinkReplaced);
            count_crash(state, blamed, now, now, actions);
        }
        ExitCause::CorruptAttach => {
            for peer in START_ORDER.into_iter().filter(|peer| *peer != role) {
                schedule_renewal(state, (role, peer), KillReason::LinkReplaced);
            }
            count_crash(state, role, now, now, actions);
        }
    }
    if !state.is_down(role) {
        mark_down(state, role, now);
    }
}

/// Handles a daemon that is considered hung after `for_ms` without a heartbeat.
pub(super) fn hung(state: &mut State, role: Role, for_ms: Millis, now: Millis, actions: &mut Vec<Action>) {
    if !matches!(state.daemon(role).phase, Phase::Up { .. }) {
        return;
    }
    if let Some(shutdown) = &state.shutdown {
        // Shutdown has its own timeouts. During the handover, however, the node is still serving and needs this daemon.
        if shutdown.is_handing_over() {
            kill(state, role, KillReason::Hung, now, actions);
        }
    } else {
        // Count the crash now, because the exit that follows is not counted. Time without heartbeats does not count as
        // uptime.
        count_crash(state, role, now.saturating_sub(for_ms), now, actions);
        kill(state, role, KillReason::Hung, now, actions);
    }
}

/// Marks a daemon as down and schedules its restart after the backoff.
fn mark_down(state: &mut State, role: Role, now: Millis) {
    let due = now + backoff(&state.policy, state.daemons[index_of(role)].short_runs);
    state.daemon(role).phase = Phase::Down { due };
}

/// Clears `short_runs` and `needs_operator` if the daemon had served for `stable_ms` by `until`, regardless of how the
/// run ends. Returns whether it had.
pub(super) fn reset_if_stable(state: &mut State, role: Role, until: Millis) -> bool {
    let stable_ms = state.policy.stable_ms;
    let daemon = state.daemon(role);
    let is_stable = matches!(
        daemon.phase,
        Phase::Up { serving: Some(since) } if until.saturating_sub(since) >= stable_ms
    );
    if is_stable {
        daemon.short_runs = 0;
        daemon.needs_operator = None;
        daemon.stable_since_escalation = true;
    }
    is_stable
}

/// Counts a crash against a daemon that stopped serving at `until`, and escalates if its restart budget is exhausted.
fn count_crash(state: &mut State, role: Role, until: Millis, now: Millis, actions: &mut Vec<Action>) {
    let is_stable = reset_if_stable(state, role, until);
    let policy = state.policy.clone();
    let daemon = state.daemon(role);
    daemon.short_runs += usize::from(!is_stable);
    daemon.crashes.retain(|at| now.saturating_sub(*at) < policy.window_ms);
    daemon.crashes.push(now);
    if daemon.crashes.len().max(daemon.short_runs) < policy.budget {
        return;
    }
    let stable_since_escalation = daemon.stable_since_escalation;
    let is_repeated = state
        .escalated_at
        .is_some_and(|at| now.saturating_sub(at) < policy.escalation_window_ms || !stable_since_escalation);
    if is_repeated {
        shutdown::start(state, ExitCode::CrashLoop, now);
        return;
    }
    state.escalated_at = Some(now);
    actions.push(Action::Escalate(role));
    for daemon in &mut state.daemons {
        daemon.crashes.clear();
        daemon.short_runs = 0;
        daemon.stable_since_escalation = false;
    }
    for ends in [(Role::Storage, Role::Consensus), (Role::Storage, Role::Gateway), (Role::Consensus, Role::Gateway)] {
        schedule_renewal(state, ends, KillReason::Escalation);
    }
}

fn schedule_renewal(state: &mut State, ends: (Role, Role), reason: KillReason) {
    let known = state.renewals.iter_mut().find(|known| known.ends == ends || known.ends == (ends.1, ends.0));
    match known {
        // An escalation is the more general reason.
        Some(known) if reason == KillReason::Escalation => known.reason = reason,
        Some(_) => {}
        None => state.renewals.push(Renewal { ends, reason }),
    }
}

/// Returns the reason to kill a running daemon whose links are being replaced, or `None` if it may keep running.
pub(super) fn kill_reason(state: &State, role: Role) -> Option<KillReason> {
    let up = matches!(state.daemons[index_of(role)].phase, Phase::Up { .. });
    state.renewals.iter().find(|renewal| up && renewal.concerns(role)).map(|renewal| renewal.reason)
}

/// Returns the delay before a restart. The first restart is immediate, and later delays double.
fn backoff(policy: &RestartPolicy, short_runs: usize) -> Millis {
    match short_runs {
        0 | 1 => 0,
        n => policy.backoff_min_ms.saturating_mul(1 << (n - 2).min(32)).min(policy.backoff_max_ms),
    }
}
