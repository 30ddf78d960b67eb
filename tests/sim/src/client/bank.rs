//! A bank workload for multi-key transactions (TXN-1), in which each account is a key. A transfer writes two accounts
//! if they are unchanged since it read them. A read fetches all accounts at one revision.

use super::request::WriteResult;
use super::routes::range;
use super::{Client, EPOCH};
use bytes::Bytes;
use mareedb_history::{Call, Consistency, Outcome, Response};
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget, Item, Op, OpResult, Txn, TxnResult};
use std::collections::BTreeMap;

/// Name of the bank in the history.
const BANK: &str = "bank";
/// The prefix of the account keys, and the exclusive end of their range.
const KEYS: (&str, &str) = ("bank.", "bank/");
const ACCOUNTS: [&str; 4] = ["a", "b", "c", "d"];
/// The initial balance of each account.
const OPENING_BALANCE: i64 = 100;
/// Maximum number of attempts for a transfer whose accounts are modified concurrently.
const ATTEMPTS: usize = 3;

fn key(account: &str) -> Bytes {
    Bytes::from(format!("{}{account}", KEYS.0))
}

fn put(account: &str, balance: i64) -> Op {
    Op::Put { key: key(account), value: Bytes::from(balance.to_string()) }
}

fn compare(account: &str, target: CompareTarget) -> Compare {
    Compare { key: key(account), target, op: CompareOp::Equal }
}

fn balance(item: &Item) -> i64 {
    let text = std::str::from_utf8(&item.value).ok();
    text.and_then(|text| text.parse().ok()).expect("an account should contain a number")
}

/// Returns the key range of the accounts.
fn bounds() -> (Bytes, Bytes) {
    (KEYS.0.into(), KEYS.1.into())
}

/// A transfer, with the state in which its two accounts were read.
struct Transfer<'a> {
    from: &'a Item,
    to: &'a Item,
    names: (&'a str, &'a str),
    amount: i64,
}

impl Transfer<'_> {
    /// Builds a transaction that writes only if both accounts are unchanged, and then reads the payer's account.
    fn txn(&self) -> Txn {
        let (from, to) = self.names;
        let unchanged = |item: &Item| CompareTarget::ModRevision(item.mod_revision.0);
        let read_payer = Op::Get { key: key(from) };
        Txn {
            compare: vec![compare(from, unchanged(self.from)), compare(to, unchanged(self.to))],
            success: vec![
                put(from, balance(self.from) - self.amount),
                put(to, balance(self.to) + self.amount),
                read_payer.clone(),
            ],
            failure: vec![read_payer],
        }
    }

    /// Returns whether the result is valid. A transaction must read its own writes, at its own revision.
    fn is_valid_result(&self, result: &TxnResult) -> bool {
        match &result.results[..] {
            [OpResult::Put, OpResult::Put, OpResult::Get { item: Some(item) }] if result.succeeded => {
                item.mod_revision == result.revision && balance(item) == balance(self.from) - self.amount
            }
            [OpResult::Get { item: Some(_) }] => !result.succeeded,
            _ => false,
        }
    }
}

impl Client {
    pub(super) async fn bank(&mut self) {
        if self.rng.chance(500) {
            return self.transfer().await;
        }
        let stale = self.rng.chance(300);
        let consistency = if stale { Consistency::Stale } else { Consistency::Linearizable };
        self.accounts(consistency).await;
    }

    /// Opens the accounts. Only one client does this, and it retries only if the attempt definitely had no effect.
    pub(super) async fn open(&mut self) {
        let txn = Txn {
            compare: vec![compare(ACCOUNTS[0], CompareTarget::Version(0))],
            success: ACCOUNTS.map(|name| put(name, OPENING_BALANCE)).into(),
            failure: Vec::new(),
        };
        let start_ns = self.cluster.world.now_ns();
        let result = self.send(txn, EPOCH, None).await;
        let outcome = match result {
            WriteResult::Done(result) => Outcome::Ok(Response::Written { revision: Some(result.revision.0) }),
            WriteResult::Rejected(reason) => Outcome::Failed(reason),
            WriteResult::Unknown(reason) => Outcome::Unknown(reason),
        };
        let has_failed = matches!(outcome, Outcome::Failed(_));
        self.clients.opened.set(!has_failed);
        let accounts = ACCOUNTS.map(|name| (name.to_owned(), OPENING_BALANCE));
        let call = Call::BankOpen { bank: BANK.into(), accounts: accounts.into() };
        self.record(start_ns, call, outcome);
    }

    async fn transfer(&mut self) {
        let from = self.rng.index(ACCOUNTS.len());
        let to = (from + 1 + self.rng.index(ACCOUNTS.len() - 1)) % ACCOUNTS.len();
        let names = (ACCOUNTS[from], ACCOUNTS[to]);
        let amount = self.rng.within(1..40).cast_signed();
        let start_ns = self.cluster.world.now_ns();
        let call = Call::Transfer { bank: BANK.into(), from: names.0.into(), to: names.1.into(), amount };
        let mut outcome = Outcome::Failed("too many conflicts".into());
        for _ in 0..ATTEMPTS {
            let (result, retry) = self.try_transfer(names, amount).await;
            outcome = result;
            if !retry {
                break;
            }
        }
        self.record(start_ns, call, outcome);
    }

    /// Makes one attempt. Returns the outcome, and whether to try again.
    async fn try_transfer(&mut self, names: (&str, &str), amount: i64) -> (Outcome, bool) {
        let (start, end) = bounds();
        let items = match self.scan(start, end).await {
            Ok(items) => items,
            // Nothing was written.
            Err(reason) => return (Outcome::Failed(reason), false),
        };
        let find = |name| items.iter().find(|item| item.key == key(name));
        let (Some(from), Some(to)) = (find(names.0), find(names.1)) else {
            return (Outcome::Failed("the bank is not open".into()), false);
        };
        if balance(from) < amount {
            return (Outcome::Failed("insufficient funds".into()), false);
        }
        let transfer = Transfer { from, to, names, amount };
        let result = match self.send(transfer.txn(), EPOCH, None).await {
            WriteResult::Done(result) => result,
            WriteResult::Rejected(reason) => return (Outcome::Failed(reason), false),
            WriteResult::Unknown(reason) => return (Outcome::Unknown(reason), false),
        };
        if !transfer.is_valid_result(&result) {
            let message = format!("client{}: a transfer returned an invalid result: {result:?}", self.number);
            self.cluster.report_violation("TXN-1", message);
        }
        if !result.succeeded {
            return (Outcome::Failed("the accounts were modified concurrently".into()), true);
        }
        let revision = Some(result.revision.0);
        (Outcome::Ok(Response::Written { revision }), false)
    }

    /// Reads all accounts at one revision.
    pub(super) async fn accounts(&mut self, consistency: Consistency) {
        let start_ns = self.cluster.world.now_ns();
        let (start, end) = bounds();
        let read = if consistency == Consistency::Stale {
            self.read_anywhere(&range(start, end, None))
        } else {
            self.scan(start, end).await
        };
        let outcome = match read {
            Ok(items) => {
                let named = |item: &Item| {
                    let name = String::from_utf8_lossy(&item.key[KEYS.0.len()..]).into_owned();
                    (name, balance(item))
                };
                // A probe may have written a key between the accounts.
                let is_account = |item: &&Item| ACCOUNTS.iter().any(|name| item.key == key(name));
                let balances: BTreeMap<String, i64> = items.iter().filter(is_account).map(named).collect();
                Outcome::Ok(Response::Accounts { balances })
            }
            Err(reason) => Outcome::Unknown(reason),
        };
        let call = Call::BankRead { bank: BANK.into(), consistency };
        self.record(start_ns, call, outcome);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::Revision;

    fn item(account: &str, balance: i64, revision: u64) -> Item {
        Item {
            key: key(account),
            value: Bytes::from(balance.to_string()),
            create_revision: Revision(1),
            mod_revision: Revision(revision),
            version: 2,
            expiry: None,
            by: String::new(),
        }
    }

    #[test]
    fn txn_1_a_transaction_reads_what_it_wrote_at_its_revision() {
        let (from, to) = (item("a", 100, 5), item("b", 50, 7));
        let transfer = Transfer { from: &from, to: &to, names: ("a", "b"), amount: 30 };
        let response = |succeeded, results| TxnResult { succeeded, revision: Revision(9), results };
        let read = |item| OpResult::Get { item: Some(item) };
        let wrote = |item| response(true, vec![OpResult::Put, OpResult::Put, read(item)]);
        assert!(transfer.is_valid_result(&wrote(item("a", 70, 9))));
        assert!(!transfer.is_valid_result(&wrote(item("a", 100, 9))), "the transaction must read its own write");
        assert!(
            !transfer.is_valid_result(&wrote(item("a", 70, 8))),
            "the read and the write must have the same revision"
        );
        assert!(transfer.is_valid_result(&response(false, vec![read(item("a", 100, 6))])));
        let both = vec![OpResult::Put, OpResult::Put, read(item("a", 70, 9))];
        assert!(!transfer.is_valid_result(&response(false, both)), "a failed transaction must not write");
    }
}
