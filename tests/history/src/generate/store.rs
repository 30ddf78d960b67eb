//! The model store, which applies one call at a time and gives each write a new revision.

use super::Anomaly;
use crate::Random;
use crate::{Call, Consistency, MicroOp, Response};
use std::collections::{BTreeMap, HashMap};

/// The versions of an object with their revisions, oldest first. The object is absent or empty at revision 0.
type Versions<T> = Vec<(u64, T)>;

#[derive(Default)]
pub(super) struct Store {
    revision: u64,
    registers: HashMap<String, Versions<Option<String>>>,
    sets: HashMap<String, Versions<Vec<u64>>>,
    lists: HashMap<String, Versions<Vec<u64>>>,
    counters: HashMap<String, Versions<u64>>,
    banks: HashMap<String, Versions<BTreeMap<String, i64>>>,
    /// Banks for which [`Store::opens`] was called.
    opened: HashMap<String, ()>,
    /// The bank, payee and amount of a transfer that has not been credited yet.
    pending_credit: Option<(String, String, i64)>,
}

/// Number of versions of each set, list, counter and bank that are retained for stale reads.
const VERSIONS_KEPT: usize = 6;

fn versions<'a, T: Default>(of: &'a mut HashMap<String, Versions<T>>, name: &str) -> &'a mut Versions<T> {
    if !of.contains_key(name) {
        of.insert(name.to_owned(), vec![(0, T::default())]);
    }
    of.get_mut(name).expect("the entry was just inserted")
}

fn newest<'a, T: Default>(of: &'a mut HashMap<String, Versions<T>>, name: &str) -> &'a (u64, T) {
    versions(of, name).last().expect("every object has an initial version")
}

fn push<T: Default>(of: &mut HashMap<String, Versions<T>>, name: &str, revision: u64, new: T) {
    let versions = versions(of, name);
    versions.push((revision, new));
    if versions.len() > VERSIONS_KEPT {
        versions.remove(0);
    }
}

/// Returns the version that is `back` versions older than the newest.
fn behind<T>(versions: &Versions<T>, back: u64) -> &(u64, T) {
    let back = usize::try_from(back).unwrap_or(usize::MAX);
    &versions[versions.len().saturating_sub(1).saturating_sub(back)]
}

impl Store {
    /// Returns a random recent revision.
    pub(super) fn random_revision(&self, random: &mut Random) -> u64 {
        self.revision.saturating_sub(random.below(200))
    }

    /// Picks the key's current or previous value, for a compare-and-swap to expect.
    pub(super) fn random_value(&mut self, key: &str, random: &mut Random) -> Option<String> {
        let versions = versions(&mut self.registers, key);
        behind(versions, random.below(2)).1.clone()
    }

    /// Returns whether this is the first call for the bank, in which case the client must open it.
    pub(super) fn opens(&mut self, bank: &str) -> bool {
        self.opened.insert(bank.to_owned(), ()).is_none()
    }

    /// Applies a call. A transfer with insufficient funds returns the balances.
    pub(super) fn apply(&mut self, call: &Call, random: &mut Random) -> Response {
        let back = match call {
            Call::Get { consistency, .. }
            | Call::SetRead { consistency, .. }
            | Call::CounterRead { consistency, .. }
            | Call::BankRead { consistency, .. }
                if *consistency == Consistency::Stale =>
            {
                random.below(4)
            }
            _ => 0,
        };
        if call.is_read() {
            return self.read(call, back);
        }
        if let Some((bank, account, amount)) = self.pending_credit.take() {
            let (revision, mut accounts) = newest(&mut self.banks, &bank).clone();
            *accounts.entry(account).or_default() += amount;
            push(&mut self.banks, &bank, revision, accounts);
        }
        self.revision += 1 + random.below(3);
        self.write(call, self.revision)
    }

    fn read(&mut self, call: &Call, back: u64) -> Response {
        match call {
            Call::Get { key, consistency } => {
                let versions = versions(&mut self.registers, key);
                let (revision, value) = match consistency {
                    Consistency::At(at) => {
                        let until = versions.partition_point(|(revision, _)| revision <= at);
                        &versions[until.saturating_sub(1)]
                    }
                    _ => behind(versions, back),
                };
                Response::Value { value: value.clone(), revision: value.is_some().then_some(*revision) }
            }
            Call::SetRead { set, .. } => {
                Response::Set { elements: behind(versions(&mut self.sets, set), back).1.clone() }
            }
            Call::CounterRead { counter, .. } => {
                Response::Count { value: behind(versions(&mut self.counters, counter), back).1 }
            }
            Call::BankRead { bank, .. } => {
                Response::Accounts { balances: behind(versions(&mut self.banks, bank), back).1.clone() }
            }
            Call::Lists(steps) => {
                let results = steps.iter().map(|step| match step {
                    MicroOp::Read { key } => Some(behind(versions(&mut self.lists, key), back).1.clone()),
                    MicroOp::Append { .. } => None,
                });
                Response::Lists { results: results.collect(), revision: None }
            }
            _ => Response::Written { revision: None },
        }
    }

    fn write(&mut self, call: &Call, revision: u64) -> Response {
        let returned = Some(revision);
        match call {
            Call::Put { key, value } => {
                versions(&mut self.registers, key).push((revision, Some(value.clone())));
                Response::Written { revision: returned }
            }
            Call::Delete { key } => {
                let deleted = newest(&mut self.registers, key).1.is_some();
                if deleted {
                    versions(&mut self.registers, key).push((revision, None));
                }
                Response::Deleted { deleted, revision: returned.filter(|_| deleted) }
            }
            Call::CompareAndSwap { key, expected, new } => {
                let succeeded = newest(&mut self.registers, key).1 == *expected;
                if succeeded {
                    versions(&mut self.registers, key).push((revision, Some(new.clone())));
                }
                Response::Swapped { succeeded, revision: returned }
            }
            Call::SetAdd { set, element } => {
                let mut elements = newest(&mut self.sets, set).1.clone();
                elements.push(*element);
                push(&mut self.sets, set, revision, elements);
                Response::Written { revision: returned }
            }
            Call::Increment { counter, amount } => {
                let value = newest(&mut self.counters, counter).1 + amount;
                push(&mut self.counters, counter, revision, value);
                Response::Incremented { value: Some(value), revision: returned }
            }
            Call::BankOpen { bank, accounts } => {
                push(&mut self.banks, bank, revision, accounts.clone());
                Response::Written { revision: returned }
            }
            Call::Transfer { bank, from, to, amount } => {
                let mut accounts = newest(&mut self.banks, bank).1.clone();
                if accounts.get(from).is_none_or(|balance| balance < amount) {
                    return Response::Accounts { balances: accounts };
                }
                *accounts.entry(from.clone()).or_default() -= amount;
                *accounts.entry(to.clone()).or_default() += amount;
                push(&mut self.banks, bank, revision, accounts);
                Response::Written { revision: returned }
            }
            Call::Lists(steps) => Response::Lists { results: self.transact(steps, revision, 0), revision: returned },
            _ => Response::Written { revision: returned },
        }
    }

    /// Applies a list transaction to the lists as they were `back` versions ago.
    fn transact(&mut self, steps: &[MicroOp], revision: u64, back: u64) -> Vec<Option<Vec<u64>>> {
        let mut changed: HashMap<&str, Vec<u64>> = HashMap::new();
        let mut results = Vec::new();
        for step in steps {
            let (MicroOp::Append { key, .. } | MicroOp::Read { key }) = step;
            let now = changed.entry(key).or_insert_with(|| behind(versions(&mut self.lists, key), back).1.clone());
            results.push(match step {
                MicroOp::Append { element, .. } => {
                    now.push(*element);
                    None
                }
                MicroOp::Read { .. } => Some(now.clone()),
            });
        }
        for (key, elements) in changed {
            if *elements != newest(&mut self.lists, key).1 {
                push(&mut self.lists, key, revision, elements);
            }
        }
        results
    }

    /// Applies a call with an anomaly.
    pub(super) fn apply_faulty(&mut self, call: &Call, anomaly: Anomaly, random: &mut Random) -> Response {
        match (anomaly, call) {
            (Anomaly::StaleRead, _) => self.read(call, 1 + random.below(3)),
            (Anomaly::Uncommitted, Call::Get { .. }) => Response::Value {
                value: Some(format!("never-{}", random.below(1 << 30))),
                revision: Some(self.revision),
            },
            (Anomaly::BlindSwap, Call::CompareAndSwap { key, new, .. }) => {
                self.revision += 1;
                let put = Call::Put { key: key.clone(), value: new.clone() };
                self.write(&put, self.revision);
                Response::Swapped { succeeded: true, revision: Some(self.revision) }
            }
            (Anomaly::LostUpdate, Call::Lists(steps)) => {
                self.revision += 1;
                Response::Lists { results: self.transact(steps, self.revision, 1), revision: Some(self.revision) }
            }
            (Anomaly::HalfTransfer, Call::Transfer { bank, to, amount, .. }) => {
                let response = self.apply(call, random);
                if matches!(response, Response::Written { .. }) {
                    let (revision, mut accounts) = newest(&mut self.banks, bank).clone();
                    *accounts.entry(to.clone()).or_default() -= amount;
                    push(&mut self.banks, bank, revision, accounts);
                    self.pending_credit = Some((bank.clone(), to.clone(), *amount));
                }
                response
            }
            (Anomaly::OldRevision, _) => self.write(call, self.revision),
            (Anomaly::LostWrite, _) => {
                let before = self.revision;
                let response = self.apply(call, random);
                self.revert(call, before);
                response
            }
            _ => self.apply(call, random),
        }
    }

    /// Removes all versions of the call's objects that are newer than `revision`.
    fn revert(&mut self, call: &Call, revision: u64) {
        fn truncate<T: Default>(of: &mut HashMap<String, Versions<T>>, name: &str, revision: u64) {
            versions(of, name).retain(|(at, _)| *at <= revision);
        }
        match call {
            Call::Put { key, .. } | Call::Delete { key } | Call::CompareAndSwap { key, .. } => {
                truncate(&mut self.registers, key, revision);
            }
            Call::SetAdd { set, .. } => truncate(&mut self.sets, set, revision),
            Call::Increment { counter, .. } => truncate(&mut self.counters, counter, revision),
            Call::Transfer { bank, .. } => truncate(&mut self.banks, bank, revision),
            Call::Lists(steps) => {
                for step in steps {
                    let (MicroOp::Append { key, .. } | MicroOp::Read { key }) = step;
                    truncate(&mut self.lists, key, revision);
                }
            }
            _ => {}
        }
    }
}
