//! Tests for the shutdown sequence.

use super::*;

#[test]
fn a_stop_goes_from_the_network_to_the_disk() {
    let mut trial = Trial::started();
    assert_eq!(trial.event(Event::Stop), [Action::Terminate(G)]);
    assert_eq!(trial.crash(G), [Action::Terminate(C)]);
    assert_eq!(trial.crash(C), [Action::Terminate(S)]);
    assert_eq!(trial.crash(S), [Action::Finish(ExitCode::Done)]);
    assert_eq!(trial.event(Event::Tick), []);
}

#[test]
fn leaderships_are_handed_over_while_the_gateway_still_runs() {
    let mut trial = Trial::started();
    trial.event(Event::Serving(C));
    assert_eq!(trial.event(Event::Stop), [Action::HandOver(C)]);
    assert_eq!(trial.event(Event::Tick), []);
    assert_eq!(trial.event(Event::HandedOver(C)), [Action::Terminate(G)]);
    // Without an acknowledgement, the shutdown continues after a tenth of the timeout or when the daemon crashes.
    for dies in [false, true] {
        let mut trial = Trial::started();
        trial.event(Event::Serving(C));
        trial.event(Event::Stop);
        if dies {
            assert_eq!(trial.crash(C), [Action::Terminate(G)]);
        } else {
            assert_eq!(trial.wait(), (1000, vec![Action::Terminate(G)]));
        }
    }
}

/// Returns a serving node that has received a stop request and whose gateway drains for `drain_ms`.
fn draining(drain_ms: Millis) -> Trial {
    let mut trial = Trial::started();
    trial.state.policy.drain_ms = drain_ms;
    for role in START_ORDER {
        trial.event(Event::Serving(role));
    }
    assert_eq!(trial.event(Event::Stop), [Action::HandOver(C), Action::HandOver(G)]);
    trial
}

#[test]
fn the_gateway_serves_on_until_load_balancers_have_seen_the_stop() {
    let mut trial = draining(5000);
    assert_eq!(trial.event(Event::HandedOver(C)), []);
    trial.now += 4000;
    assert_eq!(trial.event(Event::Tick), []);
    trial.now += 1000;
    assert_eq!(trial.event(Event::HandedOver(G)), [Action::Terminate(G)]);
    // gatewayd still gets its full share of the stop timeout.
    let (share, killed) = trial.wait();
    assert_eq!(killed, [Action::Kill(G, KillReason::StopLimit)]);
    assert_eq!(share, 4000);
}

#[test]
fn a_gateway_that_does_not_answer_is_stopped_all_the_same() {
    let mut trial = draining(5000);
    trial.event(Event::HandedOver(C));
    assert_eq!(trial.wait(), (6000, vec![Action::Terminate(G)]));
}

#[test]
fn a_node_that_has_lost_a_daemon_does_not_drain() {
    for role in [S, C] {
        let mut trial = draining(5000);
        trial.event(Event::HandedOver(C));
        assert_eq!(trial.crash(role), [Action::Terminate(G)], "{role}");
    }
}

#[test]
fn a_daemon_that_hangs_ends_draining() {
    let mut trial = draining(600_000);
    trial.event(Event::HandedOver(C));
    let killed = trial.event(Event::Silent(S, 1000));
    assert_eq!(killed, [Action::Kill(S, KillReason::Hung), Action::Terminate(G)]);
}

#[test]
fn a_leadership_that_is_resumed_late_is_handed_over_too() {
    let mut trial = draining(5000);
    trial.event(Event::HandedOver(C));
    assert_eq!(trial.event(Event::Serving(C)), [Action::HandOver(C)]);
    // The policy does not request needless ticks while it waits.
    assert_eq!(trial.wait(), (1000, vec![]));
    assert_eq!(trial.wait(), (5000, vec![Action::Terminate(G)]));
}

#[test]
fn a_second_request_does_not_drain() {
    let mut trial = draining(5000);
    let killed = START_ORDER.map(|role| Action::Kill(role, KillReason::StopLimit));
    let actions = trial.event(Event::Stop);
    assert!(killed.iter().all(|kill| actions.contains(kill)), "{actions:?}");
}

#[test]
fn a_stop_has_an_end_and_each_daemon_its_share() {
    let mut trial = Trial::started();
    trial.event(Event::Stop);
    let mut killed = Vec::new();
    for role in [G, C, S] {
        let (_, actions) = trial.wait();
        assert_eq!(actions, [Action::Kill(role, KillReason::StopLimit)]);
        killed.push(trial.now);
        trial.crash(role);
    }
    assert_eq!(killed, [4000, 7000, 10_000]);
}

#[test]
fn a_process_that_survives_sigkill_does_not_keep_the_node_running() {
    let mut trial = Trial::started();
    trial.event(Event::Stop);
    let mut all = Vec::new();
    while !all.contains(&Action::Finish(ExitCode::Done)) {
        all.extend(trial.wait().1);
        assert!(trial.now < 60_000 && all.len() < 20, "{all:?}");
    }
}

#[test]
fn asking_twice_kills_at_once() {
    let mut trial = Trial::started();
    trial.event(Event::Stop);
    assert_eq!(
        trial.event(Event::Stop),
        [
            Action::Kill(G, KillReason::StopLimit),
            Action::Kill(C, KillReason::StopLimit),
            Action::Kill(S, KillReason::StopLimit),
        ]
    );
    trial.crash(G);
    trial.crash(S);
    assert_eq!(trial.crash(C), [Action::Finish(ExitCode::Done)]);
}
