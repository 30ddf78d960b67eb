//! The bank workload, with one bank per generation. Clients transfer money between accounts, and the total must remain
//! constant.

use super::{Object, Worker, lock, malformed, no_effect_yet};
use crate::client::{Compare, Failure, Reply, Request, Step};
use mareedb_history::{Call, Consistency, Response};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const ACCOUNTS: u64 = 5;
const FIRST_BALANCE: i64 = 100;
/// The sum of the balances of every bank.
pub(crate) const BANK_TOTAL: i64 = ACCOUNTS.cast_signed() * FIRST_BALANCE;
const ATTEMPTS: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// State of a bank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// A client is creating the accounts.
    Opening,
    /// The accounts exist.
    Open,
}

fn account(number: u64) -> String {
    format!("a{number}")
}

/// Returns the name of the bank if the key is that of an account.
pub(crate) fn bank_of(key: &[u8]) -> Option<&[u8]> {
    let bank = &key[..key.iter().rposition(|byte| *byte == b'/')?];
    bank.ends_with(b"/b").then_some(bank)
}

impl Worker {
    fn bank_name(&self, generation: u64) -> String {
        format!("{}/{generation}/b", self.workload.label)
    }

    pub(super) async fn bank(&mut self) -> bool {
        let generation = if self.workload.has_partitions { 0 } else { self.generation };
        let state = {
            let mut banks = lock(&self.workload.banks);
            let state = banks.get(&generation).copied();
            if state.is_none() {
                banks.insert(generation, State::Opening);
            }
            state
        };
        match state {
            None => self.open_bank(generation).await,
            // The bank stays in this state if the outcome of creating its accounts is unknown.
            Some(State::Opening) => self.counter().await,
            Some(State::Open) => match self.random.below(100) {
                0..=64 => self.transfer(generation).await,
                65..=84 => self.read_bank(generation, Consistency::Linearizable).await,
                85..=92 => {
                    let limit = self.pick_staleness();
                    self.read_bank(generation, limit).await
                }
                _ => self.read_bank(generation, Consistency::Stale).await,
            },
        }
    }

    /// Returns the call that opens a bank, and the puts that create its accounts.
    fn prepare_opening(&self, generation: u64) -> (Call, Vec<Step>) {
        // Register the bank first, so that it is read at the end even if the request's outcome is unknown.
        self.workload.add_object(Object::Bank(generation));
        let bank = self.bank_name(generation);
        let accounts: BTreeMap<String, i64> = (0..ACCOUNTS).map(|number| (account(number), FIRST_BALANCE)).collect();
        let steps = accounts.iter().map(|(name, money)| Step::Put(format!("{bank}/{name}"), money.to_string()));
        let steps: Vec<Step> = steps.collect();
        (Call::BankOpen { bank, accounts }, steps)
    }

    /// Opens the first bank, and retries until `limit` has passed. A comparison lets only one attempt take effect,
    /// because the etcd API has no idempotency keys.
    pub(super) async fn open_first_bank(&mut self, limit: Duration) -> Result<(), String> {
        let (call, steps) = self.prepare_opening(0);
        let is_absent = Compare::Revision(format!("{}/{}", self.bank_name(0), account(0)), 0);
        let request = Request::Txn(vec![is_absent], steps);
        let (pending, started) = (self.start(call), Instant::now());
        loop {
            match self.client.send(&request, false).await {
                Ok(Reply::Txn { succeeded, revision, .. }) => {
                    lock(&self.workload.banks).insert(0, State::Open);
                    self.finish(pending, Ok(Response::Written { revision: succeeded.then_some(revision) }));
                    return Ok(());
                }
                other if started.elapsed() > limit => {
                    let reason = format!("cannot open the bank on a healthy cluster: {other:?}");
                    lock(&self.workload.banks).insert(0, State::Opening);
                    self.finish(pending, Err(Failure::Unknown(reason.clone())));
                    return Err(reason);
                }
                _ => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn open_bank(&mut self, generation: u64) -> bool {
        let (call, steps) = self.prepare_opening(generation);
        let request = Request::Txn(Vec::new(), steps);
        self.record(call, &request, true, |worker, reply| match reply {
            Reply::Txn { revision, .. } => {
                lock(&worker.workload.banks).insert(generation, State::Open);
                Some(Response::Written { revision: Some(*revision) })
            }
            _ => None,
        })
        .await
    }

    pub(super) async fn read_bank(&mut self, generation: u64, consistency: Consistency) -> bool {
        let bank = self.bank_name(generation);
        let request = Request::Range { prefix: format!("{bank}/"), consistency };
        let call = Call::BankRead { bank, consistency };
        self.record(call, &request, false, |_, reply| match reply {
            Reply::Items(items) => {
                let balances = items.iter().map(|item| {
                    let name = item.key.rsplit_once('/')?.1.to_owned();
                    Some((name, item.value.parse().ok()?))
                });
                Some(Response::Accounts { balances: balances.collect::<Option<_>>()? })
            }
            _ => None,
        })
        .await
    }

    async fn transfer(&mut self, generation: u64) -> bool {
        let bank = self.bank_name(generation);
        let from = self.random.below(ACCOUNTS);
        let to = (from + 1 + self.random.below(ACCOUNTS - 1)) % ACCOUNTS;
        let (from, to) = (account(from), account(to));
        let amount = 1 + self.random.below(30).cast_signed();
        let pending = self.start(Call::Transfer { bank: bank.clone(), from: from.clone(), to: to.clone(), amount });
        let keys = [from, to].map(|name| format!("{bank}/{name}"));
        let result = self.move_money(&keys, amount).await;
        self.finish(pending, result)
    }

    async fn move_money(&mut self, keys: &[String; 2], amount: i64) -> Result<Response, Failure> {
        for _ in 0..ATTEMPTS {
            let gets = keys.iter().cloned().map(Step::Get);
            let read = Request::Txn(Vec::new(), gets.collect());
            // Nothing was written yet, so a failure here has no effect.
            let reply = self.client.send(&read, false).await;
            let read = match reply.map_err(no_effect_yet)? {
                Reply::Txn { read, .. } => read,
                other => return Err(malformed(&other)),
            };
            let [Some(payer), Some(payee)] = &read[..] else {
                return Err(Failure::Malformed(format!("an account of an open bank is missing: {keys:?}: {read:?}")));
            };
            let money = |text: &str| text.parse::<i64>().map_err(|_| malformed(&read));
            let (has, gets) = (money(&payer.value)?, money(&payee.value)?);
            if has < amount {
                return Err(Failure::NoEffect("NO_MONEY".to_owned()));
            }
            let compare = [payer, payee].map(|item| Compare::Revision(item.key.clone(), item.revision)).to_vec();
            let steps = vec![
                Step::Put(payer.key.clone(), (has - amount).to_string()),
                Step::Put(payee.key.clone(), (gets + amount).to_string()),
            ];
            let keyed = self.pick_keyed();
            match self.client.send(&Request::Txn(compare, steps), keyed).await? {
                Reply::Txn { succeeded: true, revision, .. } => {
                    return Ok(Response::Written { revision: Some(revision) });
                }
                Reply::Txn { .. } => {}
                other => return Err(malformed(&other)),
            }
        }
        Err(Failure::NoEffect("CONFLICT".to_owned()))
    }
}
