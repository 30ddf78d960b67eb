//! Tests for the shutdown sequence.

use super::*;

#[test]
fn daemons_stop_in_order_from_gateway_to_storage() {
    let mut fixture = Fixture::started();
    assert_eq!(fixture.event(Event::Stop), [Action::Terminate(G)]);
    assert_eq!(fixture.crash(G), [Action::Terminate(C)]);
    assert_eq!(fixture.crash(C), [Action::Terminate(S)]);
    assert_eq!(fixture.crash(S), [Action::Finish(ExitCode::Done)]);
    assert_eq!(fixture.event(Event::Tick), []);
}

#[test]
fn leaderships_are_transferred_while_the_gateway_still_runs() {
    let mut fixture = Fixture::started();
    fixture.event(Event::Serving(C));
    assert_eq!(fixture.event(Event::Stop), [Action::HandOver(C)]);
    assert_eq!(fixture.event(Event::Tick), []);
    assert_eq!(fixture.event(Event::HandedOver(C)), [Action::Terminate(G)]);
    // Without an acknowledgement, the shutdown continues after a tenth of the timeout or when the daemon crashes.
    for dies in [false, true] {
        let mut fixture = Fixture::started();
        fixture.event(Event::Serving(C));
        fixture.event(Event::Stop);
        if dies {
            assert_eq!(fixture.crash(C), [Action::Terminate(G)]);
        } else {
            assert_eq!(fixture.wait(), (1000, vec![Action::Terminate(G)]));
        }
    }
}

/// Returns a serving node that has received a stop request and whose gateway drains for `drain_ms`.
fn draining(drain_ms: Millis) -> Fixture {
    let mut fixture = Fixture::started();
    fixture.state.policy.drain_ms = drain_ms;
    for role in START_ORDER {
        fixture.event(Event::Serving(role));
    }
    assert_eq!(fixture.event(Event::Stop), [Action::HandOver(C), Action::HandOver(G)]);
    fixture
}

#[test]
fn the_gateway_drains_before_it_is_stopped() {
    let mut fixture = draining(5000);
    assert_eq!(fixture.event(Event::HandedOver(C)), []);
    fixture.now += 4000;
    assert_eq!(fixture.event(Event::Tick), []);
    fixture.now += 1000;
    assert_eq!(fixture.event(Event::HandedOver(G)), [Action::Terminate(G)]);
    // gatewayd still gets its full share of the stop timeout.
    let (share, killed) = fixture.wait();
    assert_eq!(killed, [Action::Kill(G, KillReason::StopTimeout)]);
    assert_eq!(share, 4000);
}

#[test]
fn an_unresponsive_gateway_is_still_stopped() {
    let mut fixture = draining(5000);
    fixture.event(Event::HandedOver(C));
    assert_eq!(fixture.wait(), (6000, vec![Action::Terminate(G)]));
}

#[test]
fn a_node_that_has_lost_a_daemon_does_not_drain() {
    for role in [S, C] {
        let mut fixture = draining(5000);
        fixture.event(Event::HandedOver(C));
        assert_eq!(fixture.crash(role), [Action::Terminate(G)], "{role}");
    }
}

#[test]
fn a_daemon_that_hangs_ends_draining() {
    let mut fixture = draining(600_000);
    fixture.event(Event::HandedOver(C));
    let killed = fixture.event(Event::Hung(S, 1000));
    assert_eq!(killed, [Action::Kill(S, KillReason::Hung), Action::Terminate(G)]);
}

#[test]
fn a_leadership_resumed_during_shutdown_is_transferred() {
    let mut fixture = draining(5000);
    fixture.event(Event::HandedOver(C));
    assert_eq!(fixture.event(Event::Serving(C)), [Action::HandOver(C)]);
    // The policy does not request needless ticks while it waits.
    assert_eq!(fixture.wait(), (1000, vec![]));
    assert_eq!(fixture.wait(), (5000, vec![Action::Terminate(G)]));
}

#[test]
fn a_second_request_does_not_drain() {
    let mut fixture = draining(5000);
    let killed = START_ORDER.map(|role| Action::Kill(role, KillReason::StopTimeout));
    let actions = fixture.event(Event::Stop);
    assert!(killed.iter().all(|kill| actions.contains(kill)), "{actions:?}");
}

#[test]
fn each_daemon_gets_a_share_of_the_stop_timeout() {
    let mut fixture = Fixture::started();
    fixture.event(Event::Stop);
    let mut killed = Vec::new();
    for role in [G, C, S] {
        let (_, actions) = fixture.wait();
        assert_eq!(actions, [Action::Kill(role, KillReason::StopTimeout)]);
        killed.push(fixture.now);
        fixture.crash(role);
    }
    assert_eq!(killed, [4000, 7000, 10_000]);
}

#[test]
fn a_process_that_survives_sigkill_does_not_keep_the_node_running() {
    let mut fixture = Fixture::started();
    fixture.event(Event::Stop);
    let mut all = Vec::new();
    while !all.contains(&Action::Finish(ExitCode::Done)) {
        all.extend(fixture.wait().1);
        assert!(fixture.now < 60_000 && all.len() < 20, "{all:?}");
    }
}

#[test]
fn a_second_stop_request_kills_immediately() {
    let mut fixture = Fixture::started();
    fixture.event(Event::Stop);
    assert_eq!(
        fixture.event(Event::Stop),
        [
            Action::Kill(G, KillReason::StopTimeout),
            Action::Kill(C, KillReason::StopTimeout),
            Action::Kill(S, KillReason::StopTimeout),
        ]
    );
    fixture.crash(G);
    fixture.crash(S);
    assert_eq!(fixture.crash(C), [Action::Finish(ExitCode::Done)]);
}
