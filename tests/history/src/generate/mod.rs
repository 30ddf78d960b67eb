//! Generates histories of a correct or faulty store, to test and benchmark the checkers.
//!
//! Concurrent clients use a model store, on one thread and in simulated time. Each operation takes effect atomically
//! between its request and its response. Some operations fail without effect. Others get no response, and take effect
//! later (even after their client has moved on) or never. The same [`Plan`] always produces the same history.

mod anomaly;
mod calls;
mod store;

pub use anomaly::Anomaly;

use crate::Random;
use crate::{Operation, Outcome, Response};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use store::Store;

/// A kind of object that clients use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Keys.
    Register,
    /// Sets.
    Set,
    /// Lists.
    Lists,
    /// Counters.
    Counter,
    /// Banks.
    Bank,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 5] = [Kind::Register, Kind::Set, Kind::Lists, Kind::Counter, Kind::Bank];
}

/// Parameters of a history.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of operations.
    pub operations: u64,
    /// Number of clients. Must be positive.
    pub clients: u32,
    /// The kinds of objects that clients use, with equal probability. Must not be empty.
    pub kinds: Vec<Kind>,
    /// Number of objects of each kind in use at a time. Must be positive. Each object is replaced after a few hundred
    /// operations.
    pub objects: u64,
    /// Number of operations per thousand with an unknown outcome. Another 10 per thousand fail.
    pub unknown_per_mille: u64,
    /// The anomaly to inject. It affects about one in 50 eligible operations.
    pub anomaly: Option<Anomaly>,
}

impl Plan {
    /// Creates a plan for a correct store, with 8 clients and all kinds of objects.
    pub fn new(seed: u64, operations: u64) -> Plan {
        Plan {
            seed,
            operations,
            clients: 8,
            kinds: Kind::ALL.to_vec(),
            objects: 4,
            unknown_per_mille: 20,
            anomaly: None,
        }
    }
}

/// An event in simulated time, with the id of its client or operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Call(u32),
    Effect(usize),
    Respond(usize),
    Duplicate(usize),
}

/// The predetermined outcome of an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlannedOutcome {
    Done,
    Fails,
    Unknown,
    Never,
}

/// An operation whose effect or response is still pending.
struct Running {
    operation: Operation,
    planned: PlannedOutcome,
    /// The store's response, once the operation has taken effect.
    response: Option<Response>,
    /// Whether the client has received the outcome.
    responded: bool,
}

/// Generates the operations of a history, in the order in which their outcome becomes known.
pub struct Generator {
    plan: Plan,
    random: Random,
    store: Store,
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    sequence: u64,
    /// Operations whose effect or response is pending, in id order. `first` is the id of the front element.
    running: VecDeque<Option<Running>>,
    first: usize,
    started: u64,
    ready: VecDeque<Operation>,
    planted: u64,
}

impl Generator {
    /// Creates a generator for the plan.
    pub fn new(plan: Plan) -> Generator {
        let mut generator = Generator {
            random: Random::new(plan.seed),
            store: Store::default(),
            events: BinaryHeap::new(),
            sequence: 0,
            running: VecDeque::new(),
            first: 0,
            started: 0,
            ready: VecDeque::new(),
            planted: 0,
            plan,
        };
        for client in 0..generator.plan.clients {
            generator.schedule(u64::from(client), Event::Call(client));
        }
        generator
    }

    /// Returns the number of operations that the anomaly has affected so far. Not all cases are observable by clients.
    pub fn planted(&self) -> u64 {
        self.planted
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.events.push(Reverse((at, self.sequence, event)));
    }

    fn step(&mut self) -> bool {
        let Some(Reverse((now, _, event))) = self.events.pop() else {
            return false;
        };
        match event {
            Event::Call(client) => self.start_call(now, client),
            Event::Effect(id) => self.effect(id),
            Event::Respond(id) => self.respond(id),
            Event::Duplicate(id) => {
                if let Some(running) = self.remove(id) {
                    self.store.apply(&running.operation.call, &mut self.random);
                }
            }
        }
        true
    }

    fn start_call(&mut self, now: u64, client: u32) {
        if self.started == self.plan.operations {
            return;
        }
        self.started += 1;
        let call = self.next_call();
        let planned = match self.random.below(1000) {
            chance if chance < 10 => PlannedOutcome::Fails,
            chance if chance < 10 + self.plan.unknown_per_mille / 2 => PlannedOutcome::Unknown,
            chance if chance < 10 + self.plan.unknown_per_mille => PlannedOutcome::Never,
            _ => PlannedOutcome::Done,
        };
        let id = self.first + self.running.len();
        let effect = now + 1 + self.random.below(100);
        let end = match planned {
            PlannedOutcome::Done => effect + 1 + self.random.below(100),
            PlannedOutcome::Fails | PlannedOutcome::Unknown | PlannedOutcome::Never => now + 1 + self.random.below(200),
        };
        let effect = match planned {
            PlannedOutcome::Unknown => now + 1 + self.random.below(2000),
            _ => effect,
        };
        let no_response =
            matches!(planned, PlannedOutcome::Unknown | PlannedOutcome::Never) && self.random.below(3) == 0;
        self.running.push_back(Some(Running {
            operation: Operation {
                process: u64::from(client),
                node: format!("node-{}", self.random.below(3) + 1),
                start_ns: now,
                end_ns: (!no_response).then_some(end),
                call,
                outcome: Outcome::Unknown("OUTCOME_UNKNOWN".to_owned()),
            },
            planned,
            response: None,
            responded: false,
        }));
        match planned {
            PlannedOutcome::Done => self.schedule(effect, Event::Effect(id)),
            PlannedOutcome::Unknown => {
                self.schedule(end, Event::Respond(id));
                self.schedule(effect, Event::Effect(id));
            }
            PlannedOutcome::Fails | PlannedOutcome::Never => self.schedule(end, Event::Respond(id)),
        }
        let pause = self.random.below(20);
        let next = if planned == PlannedOutcome::Done { effect.max(end) } else { end };
        self.schedule(next + 1 + pause, Event::Call(client));
        if planned == PlannedOutcome::Fails && self.is_affected(Anomaly::FailedWrite, id) {
            self.copy_later(effect, id);
        }
        if planned == PlannedOutcome::Done {
            self.schedule(end, Event::Respond(id));
            if self.is_affected(Anomaly::Twice, id) {
                let later = effect + 1 + self.random.below(300);
                self.copy_later(later, id);
            }
        }
    }

    /// Schedules a copy of an operation to take effect at `at`, regardless of whether the original does.
    fn copy_later(&mut self, at: u64, id: usize) {
        let copy = self.running[id - self.first].as_ref().map(|running| Running {
            operation: running.operation.clone(),
            planned: PlannedOutcome::Never,
            response: None,
            responded: false,
        });
        let copied = self.first + self.running.len();
        self.running.push_back(copy);
        self.schedule(at, Event::Duplicate(copied));
    }

    /// Decides whether to inject `anomaly` into this operation. Returns `false` unless it is the plan's anomaly.
    fn is_affected(&mut self, anomaly: Anomaly, id: usize) -> bool {
        let can_affect = self.plan.anomaly == Some(anomaly)
            && self.running[id - self.first].as_ref().is_some_and(|running| anomaly.affects(&running.operation.call));
        let is_affected = can_affect && self.random.below(if anomaly == Anomaly::FailedWrite { 2 } else { 50 }) == 0;
        self.planted += u64::from(is_affected);
        is_affected
    }

    fn effect(&mut self, id: usize) {
        let anomaly = self
            .plan
            .anomaly
            .filter(|anomaly| !matches!(anomaly, Anomaly::FailedWrite | Anomaly::Twice))
            .filter(|anomaly| self.is_affected(*anomaly, id));
        let Some(running) = &mut self.running[id - self.first] else {
            return;
        };
        let response = match anomaly {
            Some(anomaly) => self.store.apply_faulty(&running.operation.call, anomaly, &mut self.random),
            None => self.store.apply(&running.operation.call, &mut self.random),
        };
        running.response = Some(response);
        // If the client already has the outcome, the operation is now complete.
        if running.responded && running.planned == PlannedOutcome::Unknown {
            self.remove(id);
        }
    }

    fn respond(&mut self, id: usize) {
        let Some(running) = &mut self.running[id - self.first] else {
            return;
        };
        let mut operation = running.operation.clone();
        let had_effect = running.response.is_some();
        operation.outcome = match (running.planned, running.response.take()) {
            (PlannedOutcome::Done, Some(response)) => {
                // The store returns the balances for a transfer with insufficient funds, which fails without effect.
                match response {
                    Response::Accounts { .. } if !operation.call.accepts(&response) => {
                        Outcome::Failed("PRECONDITION_FAILED".to_owned())
                    }
                    response => Outcome::Ok(response),
                }
            }
            (PlannedOutcome::Fails, _) => Outcome::Failed("NO_QUORUM".to_owned()),
            _ => operation.outcome,
        };
        running.responded = true;
        let waits = running.planned == PlannedOutcome::Unknown && !had_effect;
        self.ready.push_back(operation);
        if !waits {
            self.remove(id);
        }
    }

    /// Removes a completed operation.
    fn remove(&mut self, id: usize) -> Option<Running> {
        let running = self.running.get_mut(id.checked_sub(self.first)?)?.take();
        while matches!(self.running.front(), Some(None)) {
            self.running.pop_front();
            self.first += 1;
        }
        running
    }
}

impl Iterator for Generator {
    type Item = Operation;

    fn next(&mut self) -> Option<Operation> {
        loop {
            if let Some(operation) = self.ready.pop_front() {
                return Some(operation);
            }
            if !self.step() {
                return None;
            }
        }
    }
}
