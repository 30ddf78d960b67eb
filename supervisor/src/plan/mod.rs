//! The restart policy: a pure function of (state, event, now).
//!
//! **Purpose.** [`decide`] returns what to do when a daemon exits, goes silent, or the node is asked to stop. It reads no clock,
//! starts no process and draws no random number, so every rule below is tested without a process.
//!
//! **Rules.**
//! - The first restart is immediate. A daemon that keeps dying before it has served for [`RestartPolicy::stable_ms`] is restarted with a
//!   back-off that doubles up to [`RestartPolicy::backoff_max_ms`]; one that served longer starts from zero again. Service lasts until the
//!   last heartbeat.
//! - [`RestartPolicy::budget`] deaths of one daemon within [`RestartPolicy::window_ms`], or as many short runs in a row however long they take,
//!   are an *escalation*: all three daemons get fresh links and are restarted together, in case that something in shared memory
//!   kills them. The node ends with [`ExitCode::CrashLoop`] when the budget is used up again within
//!   [`RestartPolicy::escalation_window_ms`], or later by a daemon that has not served for `stable_ms` since.
//! - When a daemon reports a corrupt link, the death counts against the writer of the bad word, and both ends are restarted over
//!   links of a new generation. Links are renewed only while both ends are down, because memory is inherited at exec.
//! - A daemon that could not be started has not died: it is tried again, with the same back-off, for as long as it takes, and the others
//!   run on.
//! - Some exit codes need an operator, since no restart cures them (damaged log, bad settings). The second of them ends the node with that code.
//!   Service in between clears the first one, but not damage, which only a merge or a rare read may meet.
//! - A disk fault ends the node at once, also one of a process that was being stopped or killed, and replaces the exit code of a
//!   shutdown that has begun: afterwards the page cache may show what the disk does not hold, and a second try would find no
//!   fault (STO-FAULT).
//! - Before a stop consensusd hands its leaderships over, while gatewayd still carries its messages and serves until load balancers
//!   have seen that the node stops, as long as all daemons live. Then gatewayd, consensusd and storaged are stopped, in this order,
//!   each with its share of [`RestartPolicy::stop_limit_ms`], then SIGKILL. A second request kills at once. No daemon is started any more.
//!
//! **Non-goals.** Which processes exist, how they are signalled, and what is shown of them: the `node` module does that.

mod failures;
mod heartbeat;
#[cfg(test)]
mod random;
mod shutdown;
#[cfg(test)]
mod tests;

pub use heartbeat::{Heartbeats, Limits};

use mareedb_ipc::{ExitCode, Role};
use shutdown::Shutdown;

/// Milliseconds of a monotonic clock.
pub type Millis = u64;

/// The daemons in the order in which they are started. They are stopped in reverse.
pub const START_ORDER: [Role; 3] = [Role::Storage, Role::Consensus, Role::Gateway];

/// Limits of the restart policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Deaths of a daemon within `window_ms`, or short runs in a row, that are an escalation.
    pub budget: usize,
    /// Time within which deaths count against the budget.
    pub window_ms: Millis,
    /// A run that serves for less is short, and the next restart is delayed.
    pub stable_ms: Millis,
    /// Pause before the second restart after short runs; doubles from there.
    pub backoff_min_ms: Millis,
    /// Longest pause before a restart.
    pub backoff_max_ms: Millis,
    /// A second escalation within this time ends the node.
    pub escalation_window_ms: Millis,
    /// How long gatewayd may go on serving before the stop begins, for load balancers.
    pub drain_ms: Millis,
    /// How long the graceful stop of all daemons may take after that.
    pub stop_limit_ms: Millis,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        RestartPolicy {
            budget: 20,
            window_ms: 60_000,
            stable_ms: 1000,
            backoff_min_ms: 50,
            backoff_max_ms: 2000,
            escalation_window_ms: 600_000,
            drain_ms: 0,
            stop_limit_ms: 10_000,
        }
    }
}

/// Why a daemon's process ended, as far as the policy cares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitCause {
    /// Any death that a restart may cure: a signal, a panic, an unexpected exit.
    Crash,
    /// It found a corrupt link.
    CorruptLink {
        /// The daemon that wrote the bad word.
        blamed: Role,
        /// The other end of the link.
        other: Role,
    },
    /// It found corrupt memory while it attached, and not which link: all its links are replaced.
    CorruptAttach,
    /// It exited with a code that no restart cures.
    NeedsOperator(ExitCode),
}

/// What the supervisor has observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// Time has passed. The first one starts the daemons.
    Tick,
    /// The daemon reports, for the first time in this run, that it serves.
    Serving(Role),
    /// The daemon's process has ended and was reaped.
    Exited(Role, ExitCause),
    /// The daemon could not be started at all.
    SpawnFailed(Role),
    /// No heartbeat for so many milliseconds that the daemon is taken for hung.
    Silent(Role, Millis),
    /// The daemon has handed over what it was asked to: consensusd leads nothing, or gatewayd has served long enough for load
    /// balancers to see the stop.
    HandedOver(Role),
    /// An operator, or systemd, asks the node to stop.
    Stop,
}

/// What the supervisor has to do, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start the daemon.
    Spawn(Role),
    /// Kill it with SIGKILL.
    Kill(Role, KillReason),
    /// Ask it with SIGUSR1 to hand over.
    HandOver(Role),
    /// Ask it with SIGTERM to stop.
    Terminate(Role),
    /// Replace the memory of all links between the two, which are both down.
    RenewLinks(Role, Role),
    /// Log that this daemon has used up its budget, so that all three are restarted.
    Escalate(Role),
    /// End the node with this exit code.
    Finish(ExitCode),
}

/// Why a daemon is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillReason {
    /// It had no heartbeat for too long.
    Hung,
    /// One of its links is replaced.
    LinkReplaced,
    /// All three daemons are restarted together.
    Escalation,
    /// It did not stop in time, or the stop was requested twice.
    StopLimit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// No process runs; the next one is due at this time.
    Down { due: Millis },
    /// A process runs, and serves since this time.
    Up { serving: Option<Millis> },
    /// SIGTERM was sent.
    Stopping { deadline: Millis },
    /// SIGKILL was sent. Its exit does not count as a death of its own.
    Killed { since: Millis },
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Daemon {
    phase: Phase,
    /// Times of its deaths within the window.
    deaths: Vec<Millis>,
    /// Runs in a row that served for less than `stable_ms`.
    short_runs: usize,
    /// The last exit that needs an operator; cleared by a run that served for `stable_ms`.
    needs_operator: Option<ExitCode>,
    /// Whether it has ever exited because files are damaged.
    reported_damage: bool,
    /// Starts in a row that failed.
    failed_starts: usize,
    /// Whether it has served for `stable_ms` since the last escalation.
    stable_since_escalation: bool,
}

/// Two daemons whose links are replaced once both are down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Renewal {
    ends: (Role, Role),
    /// Why an end that still runs is killed.
    why: KillReason,
}

impl Renewal {
    fn concerns(&self, role: Role) -> bool {
        self.ends.0 == role || self.ends.1 == role
    }
}

/// The state of the policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    policy: RestartPolicy,
    /// In the order of [`START_ORDER`].
    daemons: [Daemon; 3],
    renewals: Vec<Renewal>,
    escalated_at: Option<Millis>,
    shutdown: Option<Shutdown>,
}

/// Index of a daemon in arrays of three.
///
/// # Panics
/// For the supervisor, which is no daemon.
pub fn index_of(role: Role) -> usize {
    START_ORDER.iter().position(|daemon| *daemon == role).expect("a daemon's role")
}

impl State {
    /// All three daemons are down and due at once.
    pub fn new(policy: RestartPolicy) -> Self {
        let down = Daemon {
            phase: Phase::Down { due: 0 },
            deaths: Vec::new(),
            short_runs: 0,
            needs_operator: None,
            reported_damage: false,
            failed_starts: 0,
            stable_since_escalation: false,
        };
        State {
            policy,
            daemons: [down.clone(), down.clone(), down],
            renewals: Vec::new(),
            escalated_at: None,
            shutdown: None,
        }
    }

    /// When [`decide`] needs an [`Event::Tick`] at the latest; `None`: never, if nothing else happens.
    pub fn wake_at(&self) -> Option<Millis> {
        self.daemons
            .iter()
            .enumerate()
            .filter_map(|(index, daemon)| match daemon.phase {
                Phase::Down { due } if self.shutdown.is_none() => {
                    (!self.awaits_renewal(START_ORDER[index])).then_some(due)
                }
                Phase::Stopping { deadline } => Some(deadline),
                Phase::Killed { since } if self.shutdown.is_some() => Some(since + shutdown::UNKILLABLE_MS),
                _ => None,
            })
            .chain(self.shutdown.as_ref().and_then(Shutdown::next_deadline))
            .min()
    }

    /// Whether the node is shutting down.
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }

    fn awaits_renewal(&self, role: Role) -> bool {
        self.renewals.iter().any(|renewal| renewal.concerns(role))
    }

    fn daemon(&mut self, role: Role) -> &mut Daemon {
        &mut self.daemons[index_of(role)]
    }

    fn is_down(&self, role: Role) -> bool {
        matches!(self.daemons[index_of(role)].phase, Phase::Down { .. })
    }
}

/// Applies the policy to an event: returns the next state, and what to do.
pub fn decide(mut state: State, event: Event, now: Millis) -> (State, Vec<Action>) {
    let mut actions = Vec::new();
    match event {
        Event::Tick => {}
        Event::Serving(role) => {
            if let Phase::Up { serving } = &mut state.daemon(role).phase {
                serving.get_or_insert(now);
            }
            shutdown::started_serving(&mut state, role, now, &mut actions);
        }
        Event::SpawnFailed(role) => failures::start_failed(&mut state, role, now),
        Event::Exited(role, cause) => failures::exited(&mut state, role, cause, now, &mut actions),
        Event::Silent(role, for_ms) => {
            failures::went_silent(&mut state, role, for_ms, now, &mut actions);
        }
        Event::HandedOver(role) => shutdown::handed_over(&mut state, role),
        Event::Stop => shutdown::request(&mut state, now, &mut actions),
    }
    take_due_steps(&mut state, now, &mut actions);
    (state, actions)
}

fn kill(state: &mut State, role: Role, why: KillReason, now: Millis, actions: &mut Vec<Action>) {
    actions.push(Action::Kill(role, why));
    state.daemon(role).phase = Phase::Killed { since: now };
}

/// Takes the steps that are due: replaces links whose ends are down, starts daemons, continues the shutdown.
fn take_due_steps(state: &mut State, now: Millis, actions: &mut Vec<Action>) {
    if let Some(shutdown) = state.shutdown.clone() {
        shutdown::advance(state, &shutdown, now, actions);
        return;
    }
    // Daemons that still run over links that are being replaced have to be killed.
    for role in START_ORDER {
        if let Some(why) = failures::kill_reason(state, role) {
            failures::reset_if_stable(state, role, now);
            kill(state, role, why, now, actions);
        }
    }
    let (ready, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut state.renewals)
        .into_iter()
        .partition(|renewal| state.is_down(renewal.ends.0) && state.is_down(renewal.ends.1));
    state.renewals = waiting;
    for Renewal { ends: (a, b), .. } in ready {
        actions.push(Action::RenewLinks(a, b));
    }
    for role in START_ORDER {
        if let Phase::Down { due } = state.daemon(role).phase
            && due <= now
            && !state.awaits_renewal(role)
        {
            state.daemon(role).phase = Phase::Up { serving: None };
            actions.push(Action::Spawn(role));
        }
    }
}
