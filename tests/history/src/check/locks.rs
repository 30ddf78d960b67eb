//! Lock checker: no two clients are certain to hold a lock at the same time, fencing tokens increase, and no write with
//! an older token follows a write with a newer one. It also checks that no key expires before its TTL.

use crate::Report;

/// The name of this checker.
pub const NAME: &str = "locks";

/// A period in which a client held the lock. All times are in ns on the same clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The fencing token.
    pub token: u64,
    /// The time at which the client learnt that it had acquired the lock.
    pub from_ns: u64,
    /// The last time at which the client was certain that it held the lock, or `None` if it never was.
    pub held_until_ns: Option<u64>,
    /// The revisions of the client's fenced writes that took effect.
    pub writes: Vec<u64>,
}

/// An observed expiry of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The key.
    pub key: String,
    /// The time at which the put was sent, plus the TTL.
    pub not_before_ns: u64,
    /// The time at which a client observed the expiry.
    pub seen_ns: u64,
}

/// Checks the holding periods of one lock, and key expiries.
pub fn check(holds: &[Hold], expiries: &[Expiry]) -> Report {
    let mut report = Report::new(NAME);
    (report.objects, report.operations) = (1 + expiries.len() as u64, (holds.len() + expiries.len()) as u64);
    let mut holds: Vec<&Hold> = holds.iter().collect();
    holds.sort_by_key(|hold| hold.token);
    // The latest token, holding time and write revision among the holders with smaller tokens.
    let (mut token, mut held_until_ns, mut written) = (None, None, None);
    for hold in holds {
        let object = format!("token {}", hold.token);
        if token == Some(hold.token) {
            report.add_violation("token twice", &object, "LEASE-5: two holders have the same token", &[]);
        }
        if hold.held_until_ns.is_some() && held_until_ns > Some(hold.from_ns) {
            let explanation = format!(
                "LEASE-4: the token was held from {} ns, but a smaller token was held until {held_until_ns:?}",
                hold.from_ns
            );
            report.add_violation("two holders", &object, explanation, &[]);
        }
        if let Some(first) = hold.writes.iter().min().filter(|first| written > Some(**first)) {
            let explanation =
                format!("the token was used to write at revision {first}, but a smaller token at {written:?}");
            report.add_violation("write under an old token", &object, explanation, &[]);
        }
        (token, held_until_ns, written) =
            (Some(hold.token), held_until_ns.max(hold.held_until_ns), written.max(hold.writes.iter().copied().max()));
    }
    for expiry in expiries.iter().filter(|expiry| expiry.seen_ns < expiry.not_before_ns) {
        let explanation = format!(
            "LEASE-1: the key had expired by {} ns, but should have lived until {}",
            expiry.seen_ns, expiry.not_before_ns
        );
        report.add_violation("early end", &expiry.key, explanation, &[]);
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_each_planted_anomaly() {
        let hold =
            |token: u64| Hold { token, from_ns: 10 * token, held_until_ns: Some(10 * token + 5), writes: vec![token] };
        let found = |first: Hold, expiries: &[Expiry]| {
            check(&[hold(2), first], expiries).violations.first().map(|it| it.anomaly.clone()).unwrap_or_default()
        };
        assert_eq!(found(hold(1), &[]), "");
        assert_eq!(found(Hold { held_until_ns: Some(21), ..hold(1) }, &[]), "two holders");
        assert_eq!(found(Hold { token: 3, ..hold(1) }, &[]), "two holders", "a token that does not increase");
        assert_eq!(found(Hold { writes: vec![1, 3], ..hold(1) }, &[]), "write under an old token");
        assert_eq!(found(hold(2), &[]), "token twice");
        assert_eq!(found(hold(1), &[Expiry { key: "k".into(), not_before_ns: 2, seen_ns: 1 }]), "early end");
    }
}
