//! Tests for each rule of the restart policy.

mod stopping;

use super::*;

const G: Role = Role::Gateway;
const C: Role = Role::Consensus;
const S: Role = Role::Storage;

pub(super) struct Trial {
    pub(super) state: State,
    pub(super) now: Millis,
}

impl Trial {
    fn started() -> Trial {
        let mut trial = Trial { state: State::new(RestartPolicy::default()), now: 0 };
        let actions = trial.event(Event::Tick);
        assert_eq!(actions, [Action::Spawn(S), Action::Spawn(C), Action::Spawn(G)]);
        trial
    }

    pub(super) fn event(&mut self, event: Event) -> Vec<Action> {
        let (state, actions) = decide(self.state.clone(), event, self.now);
        self.state = state;
        actions
    }

    fn crash(&mut self, role: Role) -> Vec<Action> {
        self.event(Event::Exited(role, ExitCause::Crash))
    }

    fn is_backing_off(&self, role: Role) -> bool {
        matches!(self.state.daemons[index_of(role)].phase, Phase::Down { due } if due > self.now)
    }

    /// Advances time to the policy's next deadline and delivers a tick.
    fn wait(&mut self) -> (Millis, Vec<Action>) {
        let before = self.now;
        self.now = self.state.wake_at().expect("a wake-up should be scheduled").max(before);
        let actions = self.event(Event::Tick);
        (self.now - before, actions)
    }

    fn serve(&mut self, role: Role, ms: Millis) {
        self.event(Event::Serving(role));
        self.now += ms;
    }
}

#[test]
fn the_first_restart_is_immediate() {
    let mut trial = Trial::started();
    trial.now = 5;
    assert_eq!(trial.crash(G), [Action::Spawn(G)]);
}

#[test]
fn restarts_after_short_runs_are_delayed_up_to_the_cap() {
    let mut trial = Trial::started();
    assert_eq!(trial.crash(C), [Action::Spawn(C)]);
    let mut pauses = Vec::new();
    for _ in 0..9 {
        assert_eq!(trial.crash(C), []);
        assert!(trial.is_backing_off(C));
        let (pause, actions) = trial.wait();
        assert_eq!(actions, [Action::Spawn(C)]);
        pauses.push(pause);
    }
    assert_eq!(pauses, [50, 100, 200, 400, 800, 1600, 2000, 2000, 2000]);
}

#[test]
fn a_second_of_service_resets_the_back_off() {
    let mut trial = Trial::started();
    for _ in 0..5 {
        trial.crash(S);
        if trial.state.wake_at().is_some() {
            trial.wait();
        }
    }
    trial.serve(S, 1000);
    assert_eq!(trial.crash(S), [Action::Spawn(S)]);
    // A run that never serves is short, however long it lasts.
    assert_eq!(trial.crash(S), [Action::Spawn(S)]);
    trial.now += 60_000;
    assert_eq!(trial.crash(S), []);
}

#[test]
fn twenty_deaths_in_a_minute_restart_all_three_over_new_links_and_again_end_the_node() {
    let mut trial = Trial::started();
    for _ in 0..19 {
        trial.serve(G, 1500);
        assert_eq!(trial.crash(G), [Action::Spawn(G)]);
    }
    trial.serve(G, 1500);
    assert_eq!(
        trial.crash(G),
        [Action::Escalate(G), Action::Kill(S, KillReason::Escalation), Action::Kill(C, KillReason::Escalation),]
    );
    assert_eq!(trial.crash(S), [Action::RenewLinks(S, G)]);
    assert_eq!(
        trial.crash(C),
        [Action::RenewLinks(S, C), Action::RenewLinks(C, G), Action::Spawn(S), Action::Spawn(C), Action::Spawn(G),]
    );
    for _ in 0..19 {
        trial.serve(C, 1500);
        assert_eq!(trial.crash(C), [Action::Spawn(C)]);
    }
    trial.serve(C, 1500);
    assert_eq!(trial.crash(C), [Action::Terminate(G)]);
    assert_eq!(trial.crash(G), [Action::Terminate(S)]);
    assert_eq!(trial.crash(S), [Action::Finish(ExitCode::CrashLoop)]);
}

#[test]
fn deaths_outside_the_window_do_not_count() {
    let mut trial = Trial::started();
    for _ in 0..100 {
        trial.serve(G, 3200);
        assert_eq!(trial.crash(G), [Action::Spawn(G)]);
    }
}

#[test]
fn an_escalation_long_ago_does_not_end_the_node() {
    let mut trial = Trial::started();
    for round in 0..3 {
        for _ in 0..19 {
            trial.serve(G, 1500);
            trial.crash(G);
        }
        trial.serve(G, 1500);
        assert_eq!(trial.crash(G)[0], Action::Escalate(G), "round {round}");
        trial.crash(S);
        trial.crash(C);
        trial.now += 600_000;
    }
}

#[test]
fn a_corrupt_link_takes_both_ends_down_before_it_is_replaced() {
    let mut trial = Trial::started();
    let cause = ExitCause::CorruptLink { blamed: C, other: S };
    assert_eq!(trial.event(Event::Exited(S, cause)), [Action::Kill(C, KillReason::LinkReplaced)]);
    assert_eq!(trial.event(Event::Tick), []);
    assert_eq!(trial.crash(C), [Action::RenewLinks(C, S), Action::Spawn(S), Action::Spawn(C)]);
    assert_eq!(trial.state.daemons[index_of(C)].deaths.len(), 1);
    assert_eq!(trial.state.daemons[index_of(S)].deaths.len(), 0);
}

#[test]
fn both_ends_may_report_the_same_link() {
    let mut trial = Trial::started();
    let cause = ExitCause::CorruptLink { blamed: C, other: S };
    trial.event(Event::Exited(S, cause));
    // Before the kill took effect, consensusd exited on its own and reported the same corruption.
    let actions = trial.event(Event::Exited(C, cause));
    assert_eq!(actions[0], Action::RenewLinks(C, S));
    assert_eq!(actions.iter().filter(|a| matches!(a, Action::RenewLinks(..))).count(), 1);
}

#[test]
fn a_daemon_that_cannot_attach_gets_all_its_links_replaced() {
    let mut trial = Trial::started();
    assert_eq!(
        trial.event(Event::Exited(C, ExitCause::CorruptAttach)),
        [Action::Kill(S, KillReason::LinkReplaced), Action::Kill(G, KillReason::LinkReplaced),]
    );
    assert_eq!(trial.crash(G), [Action::RenewLinks(C, G), Action::Spawn(G)]);
    assert_eq!(trial.crash(S), [Action::RenewLinks(C, S), Action::Spawn(S), Action::Spawn(C)]);
}

#[test]
fn a_silent_daemon_is_killed_counted_once_and_restarted() {
    let mut trial = Trial::started();
    trial.serve(S, 5000);
    assert_eq!(trial.event(Event::Silent(S, 1000)), [Action::Kill(S, KillReason::Hung)]);
    assert_eq!(trial.event(Event::Silent(S, 1000)), []);
    assert_eq!(trial.crash(S), [Action::Spawn(S)]);
    assert_eq!(trial.state.daemons[index_of(S)].deaths.len(), 1);
}

#[test]
fn the_second_exit_that_needs_an_operator_ends_the_node() {
    let mut trial = Trial::started();
    let damaged = ExitCause::NeedsOperator(ExitCode::LogDamaged);
    assert_eq!(trial.event(Event::Exited(S, damaged)), [Action::Spawn(S)]);
    assert_eq!(trial.event(Event::Exited(S, damaged)), [Action::Terminate(G)]);
    trial.crash(G);
    assert_eq!(trial.crash(C), [Action::Finish(ExitCode::LogDamaged)]);
}

/// STO-FAULT
#[test]
fn a_disk_fault_ends_the_node_at_once() {
    let mut trial = Trial::started();
    trial.serve(S, 5000);
    let damaged = ExitCause::NeedsOperator(ExitCode::DiskFault);
    assert_eq!(trial.event(Event::Exited(S, damaged)), [Action::Terminate(G)]);
    trial.crash(G);
    assert_eq!(trial.crash(C), [Action::Finish(ExitCode::DiskFault)]);
}

/// STO-FAULT
#[test]
fn a_disk_fault_counts_while_the_daemon_is_stopped_or_killed() {
    let damaged = ExitCause::NeedsOperator(ExitCode::DiskFault);
    // The fault occurs during the final flush.
    let mut trial = Trial::started();
    trial.event(Event::Stop);
    trial.crash(G);
    assert_eq!(trial.crash(C), [Action::Terminate(S)]);
    assert_eq!(trial.event(Event::Exited(S, damaged)), [Action::Finish(ExitCode::DiskFault)]);
    // storaged is killed while it marks the data directory on a failing disk.
    let orders = [Event::Silent(S, 60_000), Event::Exited(C, ExitCause::CorruptAttach)];
    for order in orders {
        let mut trial = Trial::started();
        assert!(matches!(trial.event(order)[..], [Action::Kill(S, _), ..]));
        let actions = trial.event(Event::Exited(S, damaged));
        assert!(trial.state.is_shutting_down(), "{order:?}");
        assert!(!actions.contains(&Action::Spawn(S)), "{actions:?}");
    }
    // storaged is killed by a second stop request.
    let mut trial = Trial::started();
    trial.event(Event::Stop);
    trial.event(Event::Stop);
    trial.event(Event::Exited(S, damaged));
    trial.crash(G);
    assert_eq!(trial.crash(C), [Action::Finish(ExitCode::DiskFault)]);
}

/// STO-FAULT: The exit code matters because systemd restarts a node that exits with 80.
#[test]
fn a_disk_fault_replaces_the_exit_code_of_a_crash_loop() {
    let mut trial = Trial::started();
    while !trial.state.is_shutting_down() {
        if trial.crash(G).contains(&Action::Escalate(G)) {
            trial.crash(S);
            trial.crash(C);
        } else if trial.is_backing_off(G) {
            trial.wait();
        }
    }
    assert_eq!(trial.crash(C), [Action::Terminate(S)]);
    assert_eq!(
        trial.event(Event::Exited(S, ExitCause::NeedsOperator(ExitCode::DiskFault))),
        [Action::Finish(ExitCode::DiskFault)]
    );
}

#[test]
fn a_slow_crash_loop_escalates_and_ends_the_node() {
    // In the first case, the daemon crashes after 1.8 s with a backoff of 2 s, which is only sixteen crashes per
    // minute. In the second, each run takes a minute, so twenty runs exceed the escalation window.
    for run_ms in [1800, 61_000] {
        let mut trial = Trial::started();
        let (mut deaths, mut escalations) = (0, 0);
        while !trial.state.is_shutting_down() {
            trial.now += run_ms;
            let mut actions = trial.crash(G);
            deaths += 1;
            if actions.contains(&Action::Escalate(G)) {
                escalations += 1;
                trial.crash(S);
                actions = trial.crash(C);
            }
            if !trial.state.is_shutting_down() && !actions.contains(&Action::Spawn(G)) {
                trial.wait();
            }
            assert!(deaths < 100, "the crash loop was not detected");
        }
        assert_eq!((deaths, escalations), (40, 1), "{run_ms}");
    }
}

#[test]
fn time_without_heartbeats_is_no_service() {
    let mut trial = Trial::started();
    for silent in 0..3 {
        trial.serve(C, 300 + 5000);
        let short_runs = trial.state.daemons[index_of(C)].short_runs;
        assert_eq!(short_runs, silent);
        trial.event(Event::Silent(C, 5000));
        trial.crash(C);
        if trial.is_backing_off(C) {
            trial.wait();
        }
    }
    // One second of heartbeats before the hang resets the backoff.
    trial.serve(C, 1000 + 5000);
    trial.event(Event::Silent(C, 5000));
    assert_eq!(trial.crash(C), [Action::Spawn(C)]);
}

#[test]
fn long_service_clears_an_exit_that_needs_an_operator() {
    let damaged = ExitCause::NeedsOperator(ExitCode::OsUnfit);
    for ends in 0..3 {
        let mut trial = Trial::started();
        assert_eq!(trial.event(Event::Exited(S, damaged)), [Action::Spawn(S)]);
        trial.serve(S, 60_000);
        match ends {
            0 => assert_eq!(trial.crash(S), [Action::Spawn(S)]),
            1 => {
                trial.event(Event::Silent(S, 1000));
                trial.crash(S);
            }
            // The daemon is killed because its links are replaced.
            _ => {
                trial.event(Event::Exited(C, ExitCause::CorruptAttach));
                trial.crash(S);
                trial.crash(G);
            }
        }
        let actions = trial.event(Event::Exited(S, damaged));
        assert_eq!(actions, [Action::Spawn(S)], "{ends}");
    }
}

#[test]
fn an_exit_that_needs_an_operator_after_service_is_new() {
    let mut trial = Trial::started();
    let damaged = ExitCause::NeedsOperator(ExitCode::OsUnfit);
    for _ in 0..3 {
        trial.serve(S, 1000);
        assert_eq!(trial.event(Event::Exited(S, damaged)), [Action::Spawn(S)]);
    }
}

/// If only compaction reads a damaged table, storaged can serve for minutes before it encounters the damage again.
#[test]
fn service_does_not_clear_damage() {
    for second in [ExitCode::StateDamaged, ExitCode::LogDamaged] {
        let mut trial = Trial::started();
        let damaged = |code| Event::Exited(S, ExitCause::NeedsOperator(code));
        trial.serve(S, 60_000);
        let first = trial.event(damaged(ExitCode::StateDamaged));
        assert_eq!(first, [Action::Spawn(S)]);
        trial.serve(S, 600_000);
        assert_eq!(trial.crash(S), [Action::Spawn(S)]);
        trial.serve(S, 600_000);
        assert_eq!(trial.event(damaged(second)), [Action::Terminate(G)]);
        trial.crash(G);
        assert_eq!(trial.crash(C), [Action::Finish(second)]);
    }
}

#[test]
fn a_start_that_fails_is_tried_again_for_ever_and_the_others_run_on() {
    let mut trial = Trial::started();
    trial.serve(S, 1000);
    assert_eq!(trial.crash(S), [Action::Spawn(S)]);
    let mut pauses = Vec::new();
    for _ in 0..1000 {
        assert_eq!(trial.event(Event::SpawnFailed(S)), []);
        let (pause, actions) = trial.wait();
        assert_eq!(actions, [Action::Spawn(S)]);
        pauses.push(pause);
    }
    assert_eq!(pauses[..7], [50, 100, 200, 400, 800, 1600, 2000]);
    assert_eq!(pauses[999], 2000);
    // After a successful run, the backoff for failed spawns starts from the minimum again.
    trial.serve(S, 1000);
    assert_eq!(trial.crash(S), [Action::Spawn(S)]);
    assert_eq!(trial.event(Event::SpawnFailed(S)), []);
    assert_eq!(trial.wait().0, 50);
    // Shutdown does not wait for a daemon that cannot be spawned.
    trial.event(Event::SpawnFailed(S));
    assert_eq!(trial.event(Event::Stop), [Action::Terminate(G)]);
    trial.crash(G);
    assert_eq!(trial.crash(C), [Action::Finish(ExitCode::Done)]);
}

#[test]
fn a_pause_of_the_machine_kills_nobody() {
    let limits = Limits { tick_ms: 50, serving_ms: 1000, starting_ms: 60_000 };
    let mut heartbeats = Heartbeats::new(7);
    assert!(!heartbeats.tick(8, true, &limits));
    // Even if an hour passes between these two calls, it counts as one tick.
    assert!(!heartbeats.tick(8, true, &limits));
    assert!(!heartbeats.tick(9, true, &limits));
    let silent: Vec<bool> = (0..20).map(|_| heartbeats.tick(9, true, &limits)).collect();
    assert_eq!(silent.iter().position(|s| *s), Some(19));
}

#[test]
fn recovery_may_take_longer_than_a_hang() {
    let limits = Limits { tick_ms: 50, serving_ms: 1000, starting_ms: 60_000 };
    let mut heartbeats = Heartbeats::new(7);
    // `serving` is a stale value that the previous run left on the status page.
    assert!((0..1199).all(|_| !heartbeats.tick(7, true, &limits)));
    assert!(!heartbeats.is_alive());
    assert!(heartbeats.tick(7, true, &limits));
}
