//! The restart policy, a pure function of the state, an event and the current time.
//!
//! **Purpose.** [`decide`] returns the actions to take when a daemon exits or hangs, or when a stop is requested. It
//! uses no clock, processes or randomness, so every rule below can be tested in isolation.
//!
//! **Rules.**
//! - The first restart is immediate. A daemon that keeps crashing before it has served for [`RestartPolicy::stable_ms`]
//!   is restarted with a backoff that doubles up to [`RestartPolicy::backoff_max_ms`]. A longer run resets the backoff.
//!   Uptime is measured up to the last heartbeat.
//! - An *escalation* occurs when one daemon has [`RestartPolicy::budget`] crashes within [`RestartPolicy::window_ms`],
//!   or that many consecutive short runs over any period. All three daemons are then restarted with new links, in case
//!   the cause is in shared memory. The node exits with [`ExitCode::CrashLoop`] if the budget is exhausted again within
//!   [`RestartPolicy::escalation_window_ms`], or later by a daemon that has not served for `stable_ms` since the
//!   escalation.
//! - When a daemon reports a corrupt link, the crash counts against the daemon that wrote the invalid word, and both
//!   ends restart with a new generation of links. Links are replaced only while both ends are down, because their
//!   memory is inherited at exec.
//! - A failed spawn does not count as a crash. It is retried indefinitely with the same backoff, while the other
//!   daemons keep running.
//! - Some exit codes need an operator because a restart cannot fix the cause, such as a damaged log or invalid
//!   settings. On the second such exit, the node exits with that code. A stable run in between clears the first exit
//!   unless it reported damage, which may surface only during a compaction or a rare read.
//! - A disk fault shuts the node down immediately, even if the process was being stopped or killed, and overrides the
//!   exit code of a shutdown in progress. After a fault, the page cache may hold data that is not on disk, so a
//!   restarted daemon would not detect the problem (STO-FAULT).
//! - Before a stop, consensusd transfers its leaderships while gatewayd still carries its messages. As long as all
//!   daemons are running, gatewayd keeps serving until load balancers have noticed the shutdown. Then gatewayd,
//!   consensusd and storaged are stopped in that order. Each gets a share of [`RestartPolicy::stop_limit_ms`] before
//!   SIGKILL. A second stop request kills them immediately. No daemon is started during shutdown.
//!
//! **Non-goals.** The `node` module tracks the processes, signals them and publishes their status.

mod failures;
mod heartbeat;
#[cfg(test)]
mod random;
mod shutdown;
#[cfg(test)]
mod tests;

pub use heartbeat::{Heartbeats, Limits, Liveness};

use mareedb_ipc::{ExitCode, Role};
use shutdown::Shutdown;

/// Milliseconds of a monotonic clock.
pub type Millis = u64;

/// The daemons in the order in which they are started. They are stopped in reverse.
pub const START_ORDER: [Role; 3] = [Role::Storage, Role::Consensus, Role::Gateway];

/// Limits of the restart policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Number of crashes within `window_ms`, or of consecutive short runs, at which a daemon triggers an escalation.
    pub budget: usize,
    /// Window in which crashes count against the budget.
    pub window_ms: Millis,
    /// Minimum uptime of a stable run. Shorter runs increase the backoff.
    pub stable_ms: Millis,
    /// Delay before the restart after the second short run. It doubles with each further short run.
    pub backoff_min_ms: Millis,
    /// Maximum delay before a restart.
    pub backoff_max_ms: Millis,
    /// Window in which a second escalation shuts the node down.
    pub escalation_window_ms: Millis,
    /// Time for which gatewayd may keep serving after a stop request, so that load balancers can react.
    pub drain_ms: Millis,
    /// Time allowed for all daemons to stop gracefully after draining.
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

/// The cause of a daemon's exit, as classified for the restart policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitCause {
    /// A failure that a restart may fix, such as a signal, a panic or an unexpected exit.
    Crash,
    /// The daemon detected a corrupt link.
    CorruptLink {
        /// The daemon that wrote the invalid word.
        blamed: Role,
        /// The other end of the link.
        other: Role,
    },
    /// The daemon detected corrupt memory while attaching. The affected link is unknown, so all of its links are
    /// replaced.
    CorruptAttach,
    /// The daemon exited with an error that a restart cannot fix.
    NeedsOperator(ExitCode),
}

/// An event observed by the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// Time has passed. The first tick starts the daemons.
    Tick,
    /// The daemon reported for the first time in this run that it is serving.
    Serving(Role),
    /// The daemon's process has exited and been reaped.
    Exited(Role, ExitCause),
    /// The daemon's process could not be spawned.
    SpawnFailed(Role),
    /// The daemon has sent no heartbeat for the given time and is considered hung.
    Hung(Role, Millis),
    /// The daemon has completed its handover: consensusd has transferred all leaderships, or gatewayd has served long
    /// enough for load balancers to notice the shutdown.
    HandedOver(Role),
    /// An operator or systemd requested a stop.
    Stop,
}

/// An action for the supervisor. Actions must be performed in the order in which they are returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start the daemon.
    Spawn(Role),
    /// Kill the daemon with SIGKILL.
    Kill(Role, KillReason),
    /// Send SIGUSR1 to make the daemon transfer its leaderships or drain its clients.
    HandOver(Role),
    /// Send SIGTERM to stop the daemon gracefully.
    Terminate(Role),
    /// Replace the memory of all links between the two daemons, which are both down.
    RenewLinks(Role, Role),
    /// Log that this daemon has exhausted its restart budget and that all three daemons will be restarted.
    Escalate(Role),
    /// Exit the supervisor with this code.
    Finish(ExitCode),
}

/// The reason why the supervisor kills a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillReason {
    /// The daemon's heartbeat timed out.
    Hung,
    /// One of the daemon's links is being replaced.
    LinkReplaced,
    /// All three daemons are being restarted.
    Escalation,
    /// The daemon did not stop in time, or a stop was requested twice.
    StopTimeout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// No process is running. The next one is scheduled to start at `due`.
    Down { due: Millis },
    /// A process is running. `serving` is the time at which it started serving.
    Up { serving: Option<Millis> },
    /// SIGTERM was sent.
    Stopping { deadline: Millis },
    /// SIGKILL was sent. The resulting exit does not count as a separate crash.
    Killed { since: Millis },
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Daemon {
    phase: Phase,
    /// Times of the crashes within the window.
    crashes: Vec<Millis>,
    /// Number of consecutive runs that served for less than `stable_ms`.
    short_runs: usize,
    /// The last exit code that needs an operator. A run that serves for `stable_ms` clears it.
    needs_operator: Option<ExitCode>,
    /// Whether the daemon has ever exited because of damaged files.
    reported_damage: bool,
    /// Number of consecutive failed spawns.
    failed_starts: usize,
    /// Whether the daemon has served for `stable_ms` since the last escalation.
    stable_since_escalation: bool,
}

/// Two daemons whose links are replaced once both are down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Renewal {
    ends: (Role, Role),
    /// The reason to report when killing an end that is still running.
    reason: KillReason,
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
    /// The state of each daemon, in [`START_ORDER`].
    daemons: [Daemon; 3],
    renewals: Vec<Renewal>,
    escalated_at: Option<Millis>,
    shutdown: Option<Shutdown>,
}

/// Returns the index of a daemon in [`START_ORDER`] and other per-daemon arrays.
///
/// # Panics
/// Panics if `role` is the supervisor.
pub fn index_of(role: Role) -> usize {
    START_ORDER.iter().position(|daemon| *daemon == role).expect("the role should be a daemon")
}

impl State {
    /// Creates the initial state, in which all three daemons are down and due to start immediately.
    pub fn new(policy: RestartPolicy) -> Self {
        let down = Daemon {
            phase: Phase::Down { due: 0 },
            crashes: Vec::new(),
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

    /// Returns the time by which [`decide`] needs the next [`Event::Tick`], or `None` if nothing is scheduled.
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

    /// Returns whether the node is shutting down.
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

/// Applies the policy to an event. Returns the next state and the actions to perform.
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
        Event::Hung(role, for_ms) => {
            failures::hung(&mut state, role, for_ms, now, &mut actions);
        }
        Event::HandedOver(role) => shutdown::handed_over(&mut state, role),
        Event::Stop => shutdown::request(&mut state, now, &mut actions),
    }
    take_due_steps(&mut state, now, &mut actions);
    (state, actions)
}

fn kill(state: &mut State, role: Role, reason: KillReason, now: Millis, actions: &mut Vec<Action>) {
    actions.push(Action::Kill(role, reason));
    state.daemon(role).phase = Phase::Killed { since: now };
}

/// Performs the steps that are due: replacing links whose ends are down, starting daemons, or advancing the shutdown.
fn take_due_steps(state: &mut State, now: Millis, actions: &mut Vec<Action>) {
    if let Some(shutdown) = state.shutdown.clone() {
        shutdown::advance(state, &shutdown, now, actions);
        return;
    }
    // Kill the daemons that still use links that are being replaced.
    for role in START_ORDER {
        if let Some(reason) = failures::kill_reason(state, role) {
            failures::reset_if_stable(state, role, now);
            kill(state, role, reason, now, actions);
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
