//! A property test that checks the policy's rules against random event sequences.

use super::tests::Fixture;
use super::*;
use proptest::prelude::*;
use std::collections::HashMap;

/// One step of a generated sequence.
#[derive(Clone, Debug)]
enum Step {
    Crash(usize),
    Corrupt(usize, usize),
    NeedsOperator(usize),
    DiskFault(usize),
    Hung(usize),
    Serve(usize),
    HandedOver(usize),
    SpawnFails(usize),
    Pass(Millis),
    Stop,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let role = 0usize..3;
    let one = prop_oneof![
        8 => role.clone().prop_map(Step::Crash),
        2 => (role.clone(), role.clone()).prop_map(|(a, b)| Step::Corrupt(a, b)),
        1 => role.clone().prop_map(Step::NeedsOperator),
        1 => role.clone().prop_map(Step::DiskFault),
        3 => role.clone().prop_map(Step::Hung),
        4 => role.clone().prop_map(Step::Serve),
        2 => role.clone().prop_map(Step::HandedOver),
        1 => role.prop_map(Step::SpawnFails),
        6 => (0u64..3000).prop_map(Step::Pass),
    ];
    let stop = prop::option::weighted(0.3, 0usize..120);
    (prop::collection::vec(one, 0..120), stop).prop_map(|(mut steps, stop)| {
        if let Some(at) = stop {
            let at = at.min(steps.len());
            steps.insert(at, Step::Stop);
        }
        steps
    })
}

/// A model of which processes are running and which of them have been killed.
#[derive(Default)]
struct Processes {
    running: HashMap<usize, bool>,
    finished: Option<ExitCode>,
    stopped: bool,
    has_disk_fault: bool,
    renewals: u64,
}

impl Processes {
    /// Performs the policy's actions, and checks that each is allowed.
    fn perform(&mut self, actions: &[Action]) -> Result<(), TestCaseError> {
        for action in actions {
            prop_assert!(self.finished.is_none(), "action after the node exited: {action:?}");
            match *action {
                Action::Spawn(role) => {
                    prop_assert!(!self.stopped, "started {role:?} after a stop");
                    prop_assert!(!self.has_disk_fault, "STO-FAULT: started {role:?} after a disk fault");
                    let old = self.running.insert(index_of(role), false);
                    prop_assert!(old.is_none(), "RING-8: {role:?} is already running");
                }
                Action::Kill(role, _) => {
                    let killed = self.running.get_mut(&index_of(role));
                    prop_assert!(killed.is_some(), "killed {role:?}, which is not running");
                    *killed.unwrap() = true;
                }
                Action::Terminate(role) | Action::HandOver(role) => {
                    prop_assert!(self.running.contains_key(&index_of(role)));
                }
                Action::RenewLinks(a, b) => {
                    prop_assert!(!self.running.contains_key(&index_of(a)), "{a:?} is up");
                    prop_assert!(!self.running.contains_key(&index_of(b)), "{b:?} is up");
                    self.renewals += 1;
                }
                Action::Escalate(_) => {}
                Action::Finish(code) => {
                    self.finished = Some(code);
                    let reports_disk_fault = code == ExitCode::DiskFault;
                    prop_assert_eq!(reports_disk_fault, self.has_disk_fault, "STO-FAULT");
                    // Only processes that did not exit in time after SIGKILL may remain.
                    let healthy = self.running.values().any(|killed| !killed);
                    prop_assert!(!healthy, "processes were left running: {:?}", self.running);
                }
            }
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn no_sequence_of_events_breaks_a_rule(steps in steps(), drains in any::<bool>()) {
        let policy = RestartPolicy { drain_ms: if drains { 5000 } else { 0 }, ..RestartPolicy::default() };
        let mut fixture = Fixture { state: State::new(policy), now: 0 };
        let mut processes = Processes::default();
        let actions = fixture.event(Event::Tick);
        processes.perform(&actions)?;
        for step in steps {
            let event = match step {
                Step::Pass(ms) => { fixture.now += ms; Event::Tick }
                Step::Stop => { processes.stopped = true; Event::Stop }
                Step::Serve(i) => Event::Serving(START_ORDER[i]),
                Step::HandedOver(i) => Event::HandedOver(START_ORDER[i]),
                Step::Hung(i) => Event::Hung(START_ORDER[i], 1000),
                Step::Crash(i) => Event::Exited(START_ORDER[i], ExitCause::Crash),
                Step::NeedsOperator(i) => Event::Exited(START_ORDER[i], ExitCause::NeedsOperator(ExitCode::LogDamaged)),
                Step::DiskFault(i) => Event::Exited(START_ORDER[i], ExitCause::NeedsOperator(ExitCode::DiskFault)),
                Step::SpawnFails(i) => Event::SpawnFailed(START_ORDER[i]),
                Step::Corrupt(i, j) => {
                    let cause = ExitCause::CorruptLink { blamed: START_ORDER[j], other: START_ORDER[(j + 1) % 3] };
                    Event::Exited(START_ORDER[i], cause)
                }
            };
            if let Event::Exited(role, _) | Event::SpawnFailed(role) = event
                && processes.running.remove(&index_of(role)).is_none() {
                    continue;
            }
            if matches!(step, Step::DiskFault(_)) && processes.finished.is_none() {
                processes.has_disk_fault = true;
            }
            let actions = fixture.event(event);
            processes.perform(&actions)?;
        }
        // Stop injecting failures, let killed processes exit, and advance time. Eventually all three daemons must be
        // running, or the node must have exited.
        for _ in 0..40 {
            if processes.finished.is_some() {
                break;
            }
            let killed: Vec<usize> = processes.running.iter().filter(|(_, d)| **d || fixture.state.is_shutting_down()).map(|(i, _)| *i).collect();
            for index in killed {
                processes.running.remove(&index);
                let actions = fixture.event(Event::Exited(START_ORDER[index], ExitCause::Crash));
                processes.perform(&actions)?;
            }
            fixture.now += 1000;
            let actions = fixture.event(Event::Tick);
            processes.perform(&actions)?;
        }
        prop_assert!(processes.finished.is_some() || processes.running.len() == 3, "stuck: {:?}", fixture.state);
        prop_assert!(!processes.stopped || processes.finished.is_some(), "the shutdown did not finish");
    }
}
