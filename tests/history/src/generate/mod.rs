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
use crate::{Answer, Operation, Outcome};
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
    Answer(usize),
    Repeat(usize),
}

/// The predetermined outcome of an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Done,
    Fails,
    Unknown,
    Never,
}

/// An operation whose effect or response is still pending.
struct Running {
    operation: Operation,
    fate: Fate,
    /// The store's response, once the operation has taken effect.
    answer: Option<Answer>,
    /// Whether the client has received the outcome.
    answered: bool,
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
            Event::Answer(id) => self.answer(id),
            Event::Repeat(id) => {
                if let Some(running) = self.forget(id) {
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
        let fate = match self.random.below(1000) {
            chance if chance < 10 => Fate::Fails,
            chance if chance < 10 + self.plan.unknown_per_mille / 2 => Fate::Unknown,
            chance if chance < 10 + self.plan.unknown_per_mille => Fate::Never,
            _ => Fate::Done,
        };
        let id = self.first + self.running.len();
        let effect = now + 1 + self.random.below(100);
        let end = match fate {
            Fate::Done => effect + 1 + self.random.below(100),
            Fate::Fails | Fate::Unknown | Fate::Never => now + 1 + self.random.below(200),
        };
        let effect = match fate {
            Fate::Unknown => now + 1 + self.random.below(2000),
            _ => effect,
        };
        let unanswered = matches!(fate, Fate::Unknown | Fate::Never) && self.random.below(3) == 0;
        self.running.push_back(Some(Running {
            operation: Operation {
                process: u64::from(client),
                node: format!("node-{}", self.random.below(3) + 1),
                start_ns: now,
                end_ns: (!unanswered).then_some(end),
                call,
                outcome: Outcome::Unknown("OUTCOME_UNKNOWN".to_owned()),
            },
            fate,
            answer: None,
            answered: false,
        }));
        match fate {
            Fate::Done => self.schedule(effect, Event::Effect(id)),
            Fate::Unknown => {
                self.schedule(end, Event::Answer(id));
                self.schedule(effect, Event::Effect(id));
            }
            Fate::Fails | Fate::Never => self.schedule(end, Event::Answer(id)),
        }
        let pause = self.random.below(20);
        let next = if fate == Fate::Done { effect.max(end) } else { end };
        self.schedule(next + 1 + pause, Event::Call(client));
        if fate == Fate::Fails && self.is_affected(Anomaly::FailedWrite, id) {
            self.copy_later(effect, id);
        }
        if fate == Fate::Done {
            self.schedule(end, Event::Answer(id));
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
            fate: Fate::Never,
            answer: None,
            answered: false,
        });
        let copied = self.first + self.running.len();
        self.running.push_back(copy);
        self.schedule(at, Event::Repeat(copied));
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
        let answer = match anomaly {
            Some(anomaly) => self.store.apply_faulty(&running.operation.call, anomaly, &mut self.random),
            None => self.store.apply(&running.operation.call, &mut self.random),
        };
        running.answer = Some(answer);
        // If the client already has the outcome, the operation is now complete.
        if running.answered && running.fate == Fate::Unknown {
            self.forget(id);
        }
    }

    fn answer(&mut self, id: usize) {
        let Some(running) = &mut self.running[id - self.first] else {
            return;
        };
        let mut operation = running.operation.clone();
        let had_effect = running.answer.is_some();
        operation.outcome = match (running.fate, running.answer.take()) {
            (Fate::Done, Some(answer)) => {
                // The store returns the balances for a transfer with insufficient funds, which fails without effect.
                match answer {
                    Answer::Accounts { .. } if !operation.call.takes(&answer) => {
                        Outcome::Failed("PRECONDITION_FAILED".to_owned())
                    }
                    answer => Outcome::Ok(answer),
                }
            }
            (Fate::Fails, _) => Outcome::Failed("NO_QUORUM".to_owned()),
            _ => operation.outcome,
        };
        running.answered = true;
        let waits = running.fate == Fate::Unknown && !had_effect;
        self.ready.push_back(operation);
        if !waits {
            self.forget(id);
        }
    }

    /// Removes a completed operation.
    fn forget(&mut self, id: usize) -> Option<Running> {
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
