//! Tests for each rule of the restart policy.

mod stopping;

use super::*;

const G: Role = Role::Gateway;
const C: Role = Role::Consensus;
const S: Role = Role::Storage;

pub(super) struct Fixture {
    pub(super) state: State,
    pub(super) now: Millis,
}

impl Fixture {
    fn started() -> Fixture {
        let mut fixture = Fixture { state: State::new(RestartPolicy::default()), now: 0 };
        let actions = fixture.event(Event::Tick);
        assert_eq!(actions, [Action::Spawn(S), Action::Spawn(C), Action::Spawn(G)]);
        fixture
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
    let mut fixture = Fixture::started();
    fixture.now = 5;
    assert_eq!(fixture.crash(G), [Action::Spawn(G)]);
}

#[test]
fn restarts_after_short_runs_are_delayed_up_to_the_cap() {
    let mut fixture = Fixture::started();
    assert_eq!(fixture.crash(C), [Action::Spawn(C)]);
    let mut delays = Vec::new();
    for _ in 0..9 {
        assert_eq!(fixture.crash(C), []);
        assert!(fixture.is_backing_off(C));
        let (delay, actions) = fixture.wait();
        assert_eq!(actions, [Action::Spawn(C)]);
        delays.push(delay);
    }
    assert_eq!(delays, [50, 100, 200, 400, 800, 1600, 2000, 2000, 2000]);
}

#[test]
fn one_second_of_uptime_resets_the_backoff() {
    let mut fixture = Fixture::started();
    for _ in 0..5 {
        fixture.crash(S);
        if fixture.state.wake_at().is_some() {
            fixture.wait();
        }
    }
    fixture.serve(S, 1000);
    assert_eq!(fixture.crash(S), [Action::Spawn(S)]);
    // A run that never serves is short, however long it lasts.
    assert_eq!(fixture.crash(S), [Action::Spawn(S)]);
    fixture.now += 60_000;
    assert_eq!(fixture.crash(S), []);
}

#[test]
fn twenty_crashes_in_a_minute_escalate_and_twenty_more_stop_the_node() {
    let mut fixture = Fixture::started();
    for _ in 0..19 {
        fixture.serve(G, 1500);
        assert_eq!(fixture.crash(G), [Action::Spawn(G)]);
    }
    fixture.serve(G, 1500);
    assert_eq!(
        fixture.crash(G),
        [Action::Escalate(G), Action::Kill(S, KillReason::Escalation), Action::Kill(C, KillReason::Escalation),]
    );
    assert_eq!(fixture.crash(S), [Action::RenewLinks(S, G)]);
    assert_eq!(
        fixture.crash(C),
        [Action::RenewLinks(S, C), Action::RenewLinks(C, G), Action::Spawn(S), Action::Spawn(C), Action::Spawn(G),]
    );
    for _ in 0..19 {
        fixture.serve(C, 1500);
        assert_eq!(fixture.crash(C), [Action::Spawn(C)]);
    }
    fixture.serve(C, 1500);
    assert_eq!(fixture.crash(C), [Action::Terminate(G)]);
    assert_eq!(fixture.crash(G), [Action::Terminate(S)]);
    assert_eq!(fixture.crash(S), [Action::Finish(ExitCode::CrashLoop)]);
}

#[test]
fn crashes_outside_the_window_do_not_count() {
    let mut fixture = Fixture::started();
    for _ in 0..100 {
        fixture.serve(G, 3200);
        assert_eq!(fixture.crash(G), [Action::Spawn(G)]);
    }
}

#[test]
fn an_old_escalation_does_not_stop_the_node() {
    let mut fixture = Fixture::started();
    for round in 0..3 {
        for _ in 0..19 {
            fixture.serve(G, 1500);
            fixture.crash(G);
        }
        fixture.serve(G, 1500);
        assert_eq!(fixture.crash(G)[0], Action::Escalate(G), "round {round}");
        fixture.crash(S);
        fixture.crash(C);
        fixture.now += 600_000;
    }
}

#[test]
fn a_corrupt_link_takes_both_ends_down_before_it_is_replaced() {
    let mut fixture = Fixture::started();
    let cause = ExitCause::CorruptLink { blamed: C, other: S };
    assert_eq!(fixture.event(Event::Exited(S, cause)), [Action::Kill(C, KillReason::LinkReplaced)]);
    assert_eq!(fixture.event(Event::Tick), []);
    assert_eq!(fixture.crash(C), [Action::RenewLinks(C, S), Action::Spawn(S), Action::Spawn(C)]);
    assert_eq!(fixture.state.daemons[index_of(C)].crashes.len(), 1);
    assert_eq!(fixture.state.daemons[index_of(S)].crashes.len(), 0);
}

#[test]
fn both_ends_may_report_the_same_link() {
    let mut fixture = Fixture::started();
    let cause = ExitCause::CorruptLink { blamed: C, other: S };
    fixture.event(Event::Exited(S, cause));
    // Before the kill took effect, consensusd exited on its own and reported the same corruption.
    let actions = fixture.event(Event::Exited(C, cause));
    assert_eq!(actions[0], Action::RenewLinks(C, S));
    assert_eq!(actions.iter().filter(|a| matches!(a, Action::RenewLinks(..))).count(), 1);
}

#[test]
fn a_daemon_that_cannot_attach_gets_all_its_links_replaced() {
    let mut fixture = Fixture::started();
    assert_eq!(
        fixture.event(Event::Exited(C, ExitCause::CorruptAttach)),
        [Action::Kill(S, KillReason::LinkReplaced), Action::Kill(G, KillReason::LinkReplaced),]
    );
    assert_eq!(fixture.crash(G), [Action::RenewLinks(C, G), Action::Spawn(G)]);
    assert_eq!(fixture.crash(S), [Action::RenewLinks(C, S), Action::Spawn(S), Action::Spawn(C)]);
}

#[test]
fn a_hung_daemon_is_killed_counted_once_and_restarted() {
    let mut fixture = Fixture::started();
    fixture.serve(S, 5000);
    assert_eq!(fixture.event(Event::Hung(S, 1000)), [Action::Kill(S, KillReason::Hung)]);
    assert_eq!(fixture.event(Event::Hung(S, 1000)), []);
    assert_eq!(fixture.crash(S), [Action::Spawn(S)]);
    assert_eq!(fixture.state.daemons[index_of(S)].crashes.len(), 1);
}

#[test]
fn the_second_exit_that_needs_an_operator_stops_the_node() {
    let mut fixture = Fixture::started();
    let damaged = ExitCause::NeedsOperator(ExitCode::LogDamaged);
    assert_eq!(fixture.event(Event::Exited(S, damaged)), [Action::Spawn(S)]);
    assert_eq!(fixture.event(Event::Exited(S, damaged)), [Action::Terminate(G)]);
    fixture.crash(G);
    assert_eq!(fixture.crash(C), [Action::Finish(ExitCode::LogDamaged)]);
}

/// STO-FAULT
#[test]
fn a_disk_fault_stops_the_node_immediately() {
    let mut fixture = Fixture::started();
    fixture.serve(S, 5000);
    let damaged = ExitCause::NeedsOperator(ExitCode::DiskFault);
    assert_eq!(fixture.event(Event::Exited(S, damaged)), [Action::Terminate(G)]);
    fixture.crash(G);
    assert_eq!(fixture.crash(C), [Action::Finish(ExitCode::DiskFault)]);
}

/// STO-FAULT
#[test]
fn a_disk_fault_counts_while_the_daemon_is_stopped_or_killed() {
    let damaged = ExitCause::NeedsOperator(ExitCode::DiskFault);
    // The fault occurs during the final flush.
    let mut fixture = Fixture::started();
    fixture.event(Event::Stop);
    fixture.crash(G);
    assert_eq!(fixture.crash(C), [Action::Terminate(S)]);
    assert_eq!(fixture.event(Event::Exited(S, damaged)), [Action::Finish(ExitCode::DiskFault)]);
    // storaged is killed while it marks the data directory on a failing disk.
    let triggers = [Event::Hung(S, 60_000), Event::Exited(C, ExitCause::CorruptAttach)];
    for trigger in triggers {
        let mut fixture = Fixture::started();
        assert!(matches!(fixture.event(trigger)[..], [Action::Kill(S, _), ..]));
        let actions = fixture.event(Event::Exited(S, damaged));
        assert!(fixture.state.is_shutting_down(), "{trigger:?}");
        assert!(!actions.contains(&Action::Spawn(S)), "{actions:?}");
    }
    // storaged is killed by a second stop request.
    let mut fixture = Fixture::started();
    fixture.event(Event::Stop);
    fixture.event(Event::Stop);
    fixture.event(Event::Exited(S, damaged));
    fixture.crash(G);
    assert_eq!(fixture.crash(C), [Action::Finish(ExitCode::DiskFault)]);
}

/// STO-FAULT: The exit code matters because systemd restarts a node that exits with 80.
#[test]
fn a_disk_fault_replaces_the_exit_code_of_a_crash_loop() {
    let mut fixture = Fixture::started();
    while !fixture.state.is_shutting_down() {
        if fixture.crash(G).contains(&Action::Escalate(G)) {
            fixture.crash(S);
            fixture.crash(C);
        } else if fixture.is_backing_off(G) {
            fixture.wait();
        }
    }
    assert_eq!(fixture.crash(C), [Action::Terminate(S)]);
    assert_eq!(
        fixture.event(Event::Exited(S, ExitCause::NeedsOperator(ExitCode::DiskFault))),
        [Action::Finish(ExitCode::DiskFault)]
    );
}

#[test]
fn a_slow_crash_loop_escalates_and_stops_the_node() {
    // In the first case, the daemon crashes after 1.8 s with a backoff of 2 s, which is only sixteen crashes per
    // minute. In the second, each run takes a minute, so twenty runs exceed the escalation window.
    for run_ms in [1800, 61_000] {
        let mut fixture = Fixture::started();
        let (mut crashes, mut escalations) = (0, 0);
        while !fixture.state.is_shutting_down() {
            fixture.now += run_ms;
            let mut actions = fixture.crash(G);
            crashes += 1;
            if actions.contains(&Action::Escalate(G)) {
                escalations += 1;
                fixture.crash(S);
                actions = fixture.crash(C);
            }
            if !fixture.state.is_shutting_down() && !actions.contains(&Action::Spawn(G)) {
                fixture.wait();
            }
            assert!(crashes < 100, "the crash loop was not detected");
        }
        assert_eq!((crashes, escalations), (40, 1), "{run_ms}");
    }
}

#[test]
fn time_without_heartbeats_is_not_uptime() {
    let mut fixture = Fixture::started();
    for silent in 0..3 {
        fixture.serve(C, 300 + 5000);
        let short_runs = fixture.state.daemons[index_of(C)].short_runs;
        assert_eq!(short_runs, silent);
        fixture.event(Event::Hung(C, 5000));
        fixture.crash(C);
        if fixture.is_backing_off(C) {
            fixture.wait();
        }
    }
    // One second of heartbeats before the hang resets the backoff.
    fixture.serve(C, 1000 + 5000);
    fixture.event(Event::Hung(C, 5000));
    assert_eq!(fixture.crash(C), [Action::Spawn(C)]);
}

#[test]
fn a_stable_run_clears_an_exit_that_needs_an_operator() {
    let damaged = ExitCause::NeedsOperator(ExitCode::OsUnfit);
    for ends in 0..3 {
        let mut fixture = Fixture::started();
        assert_eq!(fixture.event(Event::Exited(S, damaged)), [Action::Spawn(S)]);
        fixture.serve(S, 60_000);
        match ends {
            0 => assert_eq!(fixture.crash(S), [Action::Spawn(S)]),
            1 => {
                fixture.event(Event::Hung(S, 1000));
                fixture.crash(S);
            }
            // The daemon is killed because its links are replaced.
            _ => {
                fixture.event(Event::Exited(C, ExitCause::CorruptAttach));
                fixture.crash(S);
                fixture.crash(G);
            }
        }
        let actions = fixture.event(Event::Exited(S, damaged));
        assert_eq!(actions, [Action::Spawn(S)], "{ends}");
    }
}

#[test]
fn exits_that_need_an_operator_do_not_accumulate_across_stable_runs() {
    let mut fixture = Fixture::started();
    let damaged = ExitCause::NeedsOperator(ExitCode::OsUnfit);
    for _ in 0..3 {
        fixture.serve(S, 1000);
        assert_eq!(fixture.event(Event::Exited(S, damaged)), [Action::Spawn(S)]);
    }
}

/// If only compaction reads a damaged table, storaged can serve for minutes before it encounters the damage again.
#[test]
fn a_stable_run_does_not_clear_damage() {
    for second in [ExitCode::StateDamaged, ExitCode::LogDamaged] {
        let mut fixture = Fixture::started();
        let damaged = |code| Event::Exited(S, ExitCause::NeedsOperator(code));
        fixture.serve(S, 60_000);
        let first = fixture.event(damaged(ExitCode::StateDamaged));
        assert_eq!(first, [Action::Spawn(S)]);
        fixture.serve(S, 600_000);
        assert_eq!(fixture.crash(S), [Action::Spawn(S)]);
        fixture.serve(S, 600_000);
        assert_eq!(fixture.event(damaged(second)), [Action::Terminate(G)]);
        fixture.crash(G);
        assert_eq!(fixture.crash(C), [Action::Finish(second)]);
    }
}

#[test]
fn a_failed_spawn_is_retried_indefinitely_while_other_daemons_run() {
    let mut fixture = Fixture::started();
    fixture.serve(S, 1000);
    assert_eq!(fixture.crash(S), [Action::Spawn(S)]);
    let mut delays = Vec::new();
    for _ in 0..1000 {
        assert_eq!(fixture.event(Event::SpawnFailed(S)), []);
        let (delay, actions) = fixture.wait();
        assert_eq!(actions, [Action::Spawn(S)]);
        delays.push(delay);
    }
    assert_eq!(delays[..7], [50, 100, 200, 400, 800, 1600, 2000]);
    assert_eq!(delays[999], 2000);
    // After a successful run, the backoff for failed spawns starts from the minimum again.
    fixture.serve(S, 1000);
    assert_eq!(fixture.crash(S), [Action::Spawn(S)]);
    assert_eq!(fixture.event(Event::SpawnFailed(S)), []);
    assert_eq!(fixture.wait().0, 50);
    // Shutdown does not wait for a daemon that cannot be spawned.
    fixture.event(Event::SpawnFailed(S));
    assert_eq!(fixture.event(Event::Stop), [Action::Terminate(G)]);
    fixture.crash(G);
    assert_eq!(fixture.crash(C), [Action::Finish(ExitCode::Done)]);
}
