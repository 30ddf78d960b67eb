//! Checks that watches and backups show all of a transfer or none of it, so that every bank keeps its total (TXN-1).

use super::observations::Backup;
use crate::checks::Finding;
use crate::workload::{BANK_TOTAL, bank_of};
use mareedb_history::check::events::Watch;
use std::collections::BTreeMap;

/// The balances of each bank, by the bank's name and the account's key.
#[derive(Default)]
struct Banks<'a>(BTreeMap<&'a [u8], BTreeMap<&'a [u8], i64>>);

impl<'a> Banks<'a> {
    /// Records a key's value if it is an account, and returns its bank.
    fn set(&mut self, key: &'a [u8], value: Option<&[u8]>) -> Option<&'a [u8]> {
        let bank = bank_of(key)?;
        let balance = value.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok());
        self.0.entry(bank).or_default().insert(key, balance.unwrap_or(0));
        Some(bank)
    }

    fn check(&self, bank: &[u8], source: &str, revision: u64) -> Result<(), Finding> {
        let (total, name): (i64, _) = (self.0[bank].values().sum(), bank.escape_ascii());
        if total == BANK_TOTAL {
            return Ok(());
        }
        let evidence = format!("in {source}, '{name}' has a total of {total} at revision {revision}, not {BANK_TOTAL}");
        Err(Finding::new("TXN-1", evidence))
    }
}

pub(super) fn check_backup(backup: &Backup) -> Result<(), Finding> {
    let mut banks = Banks::default();
    for (key, (_, value)) in &backup.contents {
        banks.set(key, Some(value));
    }
    banks.0.keys().try_for_each(|bank| banks.check(bank, "a backup", backup.revision))
}

/// Checks the totals after each revision of a watch. Returns the number of transfers that were checked.
pub(super) fn check_watch(watch: &Watch) -> Result<u64, Finding> {
    let changes: Vec<_> = watch.changes().filter(|change| bank_of(&change.key).is_some()).collect();
    // A watch that started after a bank was opened does not know all of its balances.
    let opened: Vec<_> = changes.iter().filter(|it| it.previous.is_none()).map(|it| bank_of(&it.key)).collect();
    let (mut banks, mut checked, source) = (Banks::default(), 0, format!("watch {}", watch.name));
    for revision in changes.chunk_by(|a, b| a.revision == b.revision) {
        let mut changed: Vec<_> = revision.iter().map(|it| banks.set(&it.key, it.value.as_deref())).collect();
        changed.dedup();
        for bank in changed.into_iter().filter(|bank| opened.contains(bank)).flatten() {
            banks.check(bank, &source, revision[0].revision)?;
            checked += u64::from(revision[0].previous.is_some());
        }
    }
    Ok(checked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_history::check::events::Change;

    fn change(revision: u64, account: u8, balance: i64, previous: Option<u64>) -> Change {
        let (key, value) = (format!("s1/0/b/a{account}").into(), Some(balance.to_string().into()));
        Change { revision, key, value, previous }
    }

    #[test]
    fn half_of_a_transfer_is_detected_in_a_watch_and_in_a_backup() {
        for (credited_at, is_atomic) in [(2, true), (3, false)] {
            let changes = vec![
                change(1, 0, BANK_TOTAL, None),
                change(1, 1, 0, None),
                change(2, 0, BANK_TOTAL - 7, Some(1)),
                change(credited_at, 1, 7, Some(1)),
            ];
            let visible = changes.iter().filter(|it| it.revision <= 2);
            let contents = visible.map(|it| (it.key.clone(), (it.revision, it.value.clone().unwrap()))).collect();
            assert_eq!(check_backup(&Backup { revision: 2, contents, ..Backup::default() }).is_ok(), is_atomic);
            let watch = Watch { messages: vec![(3, changes)], ..Watch::default() };
            assert_eq!(check_watch(&watch).ok(), is_atomic.then_some(1));
        }
    }
}
