//! What holders of a lock did: no two were sure to hold it at once, tokens grow, and nothing was written under an older token after a newer one.
//! And no key ended before its TTL.

use crate::Report;

/// The name of this checker.
pub const NAME: &str = "locks";

/// One time that a client held the lock. Times are in ns, by one clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// Its fencing token.
    pub token: u64,
    /// When it learnt that it holds the lock.
    pub from_ns: u64,
    /// The last time at which it was sure of that; `None`: never.
    pub sure_ns: Option<u64>,
    /// The revisions of its writes that the lock has fenced, and that took effect.
    pub writes: Vec<u64>,
}

/// A key that was seen to have expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    /// The key.
    pub key: String,
    /// When its put was sent, with its TTL added.
    pub not_before_ns: u64,
    /// When somebody learnt of its end.
    pub seen_ns: u64,
}

/// Checks the holds of one lock, and ends of keys.
pub fn check(holds: &[Hold], ends: &[End]) -> Report {
    let mut report = Report::new(NAME);
    (report.objects, report.operations) = (1 + ends.len() as u64, (holds.len() + ends.len()) as u64);
    let mut holds: Vec<&Hold> = holds.iter().collect();
    holds.sort_by_key(|hold| hold.token);
    // The last of all that holders with smaller tokens did.
    let (mut token, mut sure_ns, mut written) = (None, None, None);
    for hold in holds {
        let object = format!("token {}", hold.token);
        if token == Some(hold.token) {
            report.violate("token twice", &object, "LEASE-5: two holders have it", &[]);
        }
        if hold.sure_ns.is_some() && sure_ns > Some(hold.from_ns) {
            let why = format!("LEASE-4: it was held from {} ns, and a smaller one until {sure_ns:?}", hold.from_ns);
            report.violate("two holders", &object, why, &[]);
        }
        if let Some(first) = hold.writes.iter().min().filter(|first| written > Some(**first)) {
            let why = format!("it has written at revision {first}, and a smaller one at {written:?}");
            report.violate("write under an old token", &object, why, &[]);
        }
        (token, sure_ns, written) =
            (Some(hold.token), sure_ns.max(hold.sure_ns), written.max(hold.writes.iter().copied().max()));
    }
    for end in ends.iter().filter(|end| end.seen_ns < end.not_before_ns) {
        let why = format!("LEASE-1: it had ended at {} ns, and was to live until {}", end.seen_ns, end.not_before_ns);
        report.violate("early end", &end.key, why, &[]);
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_planted_anomaly_is_named() {
        let hold = |token: u64| Hold { token, from_ns: 10 * token, sure_ns: Some(10 * token + 5), writes: vec![token] };
        let found = |first: Hold, ends: &[End]| {
            check(&[hold(2), first], ends).violations.first().map(|it| it.anomaly.clone()).unwrap_or_default()
        };
        assert_eq!(found(hold(1), &[]), "");
        assert_eq!(found(Hold { sure_ns: Some(21), ..hold(1) }, &[]), "two holders");
        assert_eq!(found(Hold { token: 3, ..hold(1) }, &[]), "two holders", "a token that does not grow");
        assert_eq!(found(Hold { writes: vec![1, 3], ..hold(1) }, &[]), "write under an old token");
        assert_eq!(found(hold(2), &[]), "token twice");
        assert_eq!(found(hold(1), &[End { key: "k".into(), not_before_ns: 2, seen_ns: 1 }]), "early end");
    }
}
