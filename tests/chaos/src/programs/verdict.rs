//! Checks what the programs have observed, once they have all stopped.

use super::compactions::Causes;
use super::observations::Shared;
use super::{Checked, backups, etcd, totals};
use crate::checks::{Finding, violations};
use mareedb_history::check::{events, locks};

/// Takes the observations and checks them. A corrupt replica may end a watch, but excuses no wrong event or backup.
pub(super) fn check(shared: &Shared, causes: &Causes) -> Checked {
    let mut seen = std::mem::take(&mut *shared.seen());
    let watches = seen.take_watches();
    let mut findings = seen.findings;
    findings.extend(seen.compactions.iter().filter_map(|it| it.check(&seen.timed_writes, causes)));
    let unexplained = seen.cancellations.iter().filter(|(at_ns, _)| !causes.was_tampered_before(*at_ns));
    findings.extend(unexplained.map(|(_, evidence)| Finding::new("ETCD-3", evidence)));
    findings.extend(watches.iter().filter_map(etcd::check_dense));
    let (mut backups, mut transfers) = (0, 0);
    for watch in &watches {
        match totals::check_watch(watch) {
            Ok(count) => transfers += count,
            Err(finding) => findings.push(finding),
        }
    }
    for backup in &seen.backups {
        findings.extend(totals::check_backup(backup).err());
        if let Some(result) = backups::check(shared, backup, &watches) {
            backups += 1;
            findings.extend(result.err());
        }
    }
    let reports = vec![events::check(&watches, &seen.writes), locks::check(&seen.holds, &seen.expirations)];
    findings.extend(violations(&reports));
    let checked = reports.iter().map(|it| (it.checker.into(), it.operations));
    let own = [
        ("backups", backups),
        ("failed-backups", seen.backup_errors.len() as u64),
        ("retried-watches", seen.open_errors.len() as u64),
        ("compacted-watches", (seen.compactions.len() + seen.cancellations.len()) as u64),
        ("watched-transfers", transfers),
    ];
    let counts = checked.chain(own.map(|(kind, count)| (kind.to_owned(), count))).collect();
    let errors = seen.open_errors.into_iter().chain(seen.backup_errors).chain(seen.errors);
    let responses = seen.compactions.iter().map(|it| format!("{it:?}")).chain(errors).collect();
    Checked { findings, counts, responses }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::programs::compactions::Compaction;
    use crate::programs::observations::{Backup, Observations};
    use crate::workload::BANK_TOTAL;
    use std::time::Duration;

    fn change(revision: u64, account: u8, balance: i64, previous: Option<u64>) -> events::Change {
        let (key, value) = (format!("s1/0/b/a{account}").into(), Some(balance.to_string().into()));
        events::Change { revision, key, value, previous }
    }

    /// Records the opening of a bank and a transfer in a watch and in a backup, and lets `falsify` change that. Returns
    /// the violated ids. A replica is corrupted after a second.
    fn violated(falsify: impl FnOnce(&mut Observations)) -> Vec<String> {
        let shared = Shared::new("s1", false);
        let transfer = vec![change(2, 0, BANK_TOTAL - 7, Some(1)), change(2, 1, 7, Some(1))];
        let contents = transfer.iter().map(|it| (it.key.clone(), (2, it.value.clone().unwrap()))).collect();
        shared.seen().backups.push(Backup { revision: 2, contents, ..Backup::default() });
        shared.add_watch(0, &shared.prefixes, 0);
        shared.record_message(0, 1, vec![change(1, 0, BANK_TOTAL, None), change(1, 1, 0, None)]);
        shared.record_message(0, 2, transfer);
        falsify(&mut shared.seen());
        let causes = Causes { tampered: Some(Duration::from_secs(1)), ..Causes::default() };
        check(&shared, &causes).findings.into_iter().map(|finding| finding.invariant).collect()
    }

    #[test]
    fn correct_observations_pass() {
        assert_eq!(violated(|_| ()), [""; 0]);
        assert_eq!(violated(|seen| seen.cancellations.push((2_000_000_000, String::new()))), [""; 0]);
    }

    #[test]
    fn a_backup_with_an_additional_or_a_lost_key_fails_the_round() {
        let add = |seen: &mut Observations| drop(seen.backups[0].contents.insert(b"s1/r".into(), (2, Vec::new())));
        assert_eq!(violated(add), ["BACKUP"]);
        assert_eq!(violated(|seen| drop(seen.backups[0].contents.pop_last())), ["TXN-1", "BACKUP"]);
    }

    #[test]
    fn half_of_a_transfer_in_a_watch_fails_the_round() {
        let halve = |seen: &mut Observations| {
            seen.backups.clear();
            seen.watches.get_mut(&0).unwrap().messages[1].1.pop();
        };
        assert_eq!(violated(halve), ["TXN-1"]);
    }

    #[test]
    fn a_watch_that_ends_without_a_cause_fails_the_round() {
        let response = "the revision has been compacted".into();
        let early = Compaction { watch: 0, node: 0, opened_ns: 0, failed_ns: 2_000_000_000, progress: 2, response };
        assert_eq!(violated(|seen| seen.compactions.push(early)), ["WATCH-1"]);
        assert_eq!(violated(|seen| seen.cancellations.push((0, String::new()))), ["ETCD-3"]);
    }
}
