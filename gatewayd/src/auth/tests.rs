//! Tests permission checks against a key-by-key reference model, as well as policy changes and passwords.

use super::password::{Password, Passwords};
use super::*;
use bytes::Bytes;
use mareedb_api::v1;
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget, Move, Op, Order, Take, Txn};
use mareedb_ipc::wire::stable::expiry::{ExpiryValue, KeyLifetime, OnExpiry};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::net::IpAddr;

/// Returns all strings over `letters` of at most `length` bytes.
fn words(letters: &[u8], length: usize) -> Vec<Bytes> {
    let mut all = vec![Bytes::new()];
    for _ in 0..length {
        let longer =
            all.iter().flat_map(|word| letters.iter().map(move |letter| [word, &[*letter][..]].concat().into()));
        all = [Bytes::new()].into_iter().chain(longer).collect();
    }
    all
}

/// Returns the matching keys of the reference model. Its keys extend beyond the bounds and prefixes in both length and
/// alphabet.
fn keys(has: impl Fn(&Bytes) -> bool) -> Vec<Bytes> {
    words(b"abc\xff", 3).into_iter().filter(has).collect()
}

fn between(start: &Bytes, end: &Bytes) -> Vec<Bytes> {
    keys(|key| key >= start && (end.is_empty() || key < end))
}

fn one_prefix_covers(prefixes: &[String], keys: &[Bytes]) -> bool {
    prefixes.iter().any(|prefix| keys.iter().all(|key| key.starts_with(prefix.as_bytes())))
}

fn prefixes() -> Vec<String> {
    words(b"ab", 2).iter().map(|word| String::from_utf8_lossy(word).into()).collect()
}

/// Returns all non-empty ranges, including those with an open start or end.
fn ranges() -> Vec<(Bytes, Bytes)> {
    let bounds = words(b"abc\xff", 2);
    let all = bounds.iter().flat_map(|start| bounds.iter().map(move |end| (start.clone(), end.clone())));
    all.filter(|(start, end)| end.is_empty() || start < end).collect()
}

#[test]
fn sec_2_a_range_is_allowed_if_one_prefix_has_all_its_keys() {
    for (start, end) in ranges() {
        let keys = between(&start, &end);
        for (one, other) in
            prefixes().iter().flat_map(|one| prefixes().into_iter().map(move |other| (one.clone(), other)))
        {
            let permissions = v1::Rights { read: vec![one, other], ..v1::Rights::default() };
            let (grant, range) = (Grant::new("anna", &[&permissions]), Keys::Range(&start, &end));
            assert_eq!(
                grant.can_read(range),
                one_prefix_covers(&permissions.read, &keys),
                "{range:?} of {permissions:?}"
            );
            assert!(!grant.can_write(range));
        }
    }
}

/// Generates an operation and the sets of keys that it reads (`false`) and writes (`true`).
fn operation() -> impl Strategy<Value = (Op, Vec<(Vec<Bytes>, bool)>)> {
    let key = || prop::sample::select(words(b"ab", 2));
    (0..9, key(), key(), prop::sample::select(ranges())).prop_map(|(kind, key, second, (start, end))| {
        let (one, range, order, value) = (vec![key.clone()], between(&start, &end), Order::Key, Bytes::new());
        let below = keys(|it| it.starts_with(&second));
        match kind {
            0 => (Op::Get { key }, vec![(one, false)]),
            1 => (Op::Put { key, value }, vec![(one, true)]),
            2 => (Op::Delete { key }, vec![(one, true)]),
            3 => {
                let on_expiry = Some(Box::new(OnExpiry { key: second.clone(), value: ExpiryValue::Own }));
                (
                    Op::PutExpiring { key, value, lifetime: KeyLifetime::Ttl(1), on_expiry },
                    vec![(one, true), (vec![second], true)],
                )
            }
            4 => (Op::Range { start, end, limit: 1 }, vec![(range, false)]),
            5 => (Op::Sorted { start, end, limit: 1, order }, vec![(range, false)]),
            6 => (Op::Count { start, end }, vec![(range, false)]),
            7 => (Op::DeleteRange { start, end, in_parts: false }, vec![(range, true)]),
            _ => {
                let to = Some(Move { prefix: second, lifetime: None, puts_back: false });
                (Op::Take(Box::new(Take { start, end, order, to })), vec![(range, true), (below, true)])
            }
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3_000, rng_seed: RngSeed::Fixed(26), failure_persistence: None, ..ProptestConfig::default() })]

    /// ACCESS-1
    #[test]
    fn sec_1_a_transaction_requires_access_to_all_keys_in_its_branches_and_comparisons(
        read in prop::sample::subsequence(prefixes(), 1..3),
        write in prop::sample::subsequence(prefixes(), 0..4),
        compared in prop::sample::subsequence(words(b"ab", 2), 0..2),
        success in prop::collection::vec(operation(), 0..3),
        failure in prop::collection::vec(operation(), 0..2),
    ) {
        let readable = [&read[..], &write].concat();
        let mut touched = success.iter().chain(&failure).flat_map(|(_, keys)| keys);
        let is_allowed = touched.all(|(keys, writes)| one_prefix_covers(if *writes { &write } else { &readable }, keys))
            && compared.chunks(1).all(|key| one_prefix_covers(&readable, key));
        let compare = |key| Compare { key, target: CompareTarget::Version(0), op: CompareOp::Equal };
        let [success, failure] = [success, failure].map(|ops| ops.into_iter().map(|(op, _)| op).collect());
        let txn = Txn { compare: compared.into_iter().map(compare).collect(), success, failure };
        let grant = Grant::new("anna", &[&v1::Rights { read, write, ..v1::Rights::default() }]);
        prop_assert_eq!(grant.missing_permission(Requirement::Txn(&txn)).is_none(), is_allowed);
    }
}

fn changed(before: &v1::Policy, change: &str) -> Result<v1::Policy, String> {
    let change = serde_json::from_str(change).map_err(|error| error.to_string())?;
    let changed = apply(before, &change, &Secrets::default());
    changed.map(|(policy, _)| policy).map_err(|error| error.message)
}

/// ACCESS-3
#[test]
fn invalid_or_misleading_policy_changes_are_rejected() {
    let mut policy = Policy::decode(bytes::Bytes::new()).document.clone();
    for change in [
        r#"{"add_role": {"name": "all", "grant": {"write": ["a/"]}}}"#,
        r#"{"close": {"roles": ["all"]}}"#,
        r#"{"add_user": {"name": "anna", "grant": {"read": ["b/"]}}}"#,
    ] {
        policy = changed(&policy, change).unwrap();
    }
    for (change, reason) in [
        (r#"{"close": {"powers": ["admin"]}}"#, "cannot have the admin privilege"),
        (r#"{"change_role": {"name": "all", "grant": {"powers": ["admin"]}}}"#, "cannot have the admin privilege"),
        (r#"{"change_user": {"name": "anna", "revoke": {"read": ["b"]}}}"#, "was not granted"),
        (r#"{"change_user": {"name": "anna", "revoke": {"reads": ["b/"]}}}"#, "unknown field"),
        (r#"{"change_user": {"name": "anna", "grant": {"roles": ["none"]}}}"#, "role 'none' does not exist"),
        (r#"{"add_user": {"name": "anna"}}"#, "already"),
        (r#"{"add_user": {"name": "a,b"}}"#, "invalid user name"),
        (r#"{"remove_role": "all"}"#, "still granted to anonymous"),
        (r#"{"remove_user": "anna", "turn_on": true}"#, "exactly one"),
        (
            r#"{"import": {"mode": "closed", "users": [{"name": "a", "password_hash": "hidden"}]}}"#,
            "user a has an invalid password hash",
        ),
    ] {
        let rejected = changed(&policy, change).unwrap_err();
        assert!(rejected.contains(reason), "{change}: {rejected}");
    }
}

#[test]
fn an_undecodable_policy_denies_all_access() {
    let policy = Policy::decode(Bytes::from_static(b"\xff\xff"));
    assert!(policy.is_used() && policy.anonymous.missing_permission(Requirement::AnyPermission).is_some());
    let backup = Requirement::Privilege(mareedb_api::values::Power::Backup);
    assert!(policy.anonymous.missing_permission(backup).unwrap().contains("--power backup"));
}

#[tokio::test]
async fn wrong_passwords_are_rate_limited_per_user_and_address() {
    let passwords = Arc::new(Passwords::default());
    let stored = passwords.hash("the right one".into()).await.unwrap();
    let verify = async |user, text: String, from: u8| {
        let from = Some(IpAddr::from([192, 0, 2, from]));
        let verified = passwords.verify(&Password::new(user, &text).unwrap(), &stored, from).await;
        verified.map_err(|error| error.code)
    };
    assert_eq!(verify("anna", "the right one".into(), 1).await, Ok(true));
    let guesses = (0..30).map(|number| verify("anna", format!("guess {number}"), 1));
    let guesses = futures::future::join_all(guesses).await;
    assert_eq!(guesses[..10], [Ok(false); 10]);
    assert_eq!(guesses[29], Err(ErrorCode::Overloaded));
    assert_eq!(verify("anna", "the right one".into(), 2).await, Ok(true));
    assert_eq!(verify("ben", "the right one".into(), 1).await, Ok(true));
}

#[tokio::test]
async fn a_repeated_wrong_password_counts_once_and_a_rehashed_password_stays_valid() {
    let passwords = Arc::new(Passwords::default());
    let stored = passwords.hash("the new one".into()).await.unwrap();
    for _ in 0..30 {
        assert_eq!(passwords.verify(&Password::new("anna", "the old one").unwrap(), &stored, None).await, Ok(false));
    }
    let watch_password = Password::new("anna", "the new one").unwrap();
    assert_eq!(passwords.verify(&watch_password, &stored, None).await, Ok(true));
    for (text, is_correct) in [("the new one", true), ("another one", false)] {
        let stored = passwords.hash(text.into()).await.unwrap();
        assert_eq!(passwords.verify(&watch_password, &stored, None).await, Ok(is_correct));
    }
}

#[test]
fn access_6_the_audit_record_lists_each_permission_or_the_change_is_rejected() {
    let record = |change: v1::AuthChange| {
        apply(&Policy::decode(bytes::Bytes::new()).document, &change, &Secrets::default())
            .map(|(_, message)| message)
            .map_err(|error| error.code)
    };
    let permissions = |count: usize| {
        let read = (0..count).map(|number| format!("team-{number}/")).collect();
        Some(v1::Rights { read, write: vec!["pay/".into()], ..v1::Rights::default() })
    };
    let add = |count| {
        let user = v1::UserChange { name: "anna".into(), grant: permissions(count), ..v1::UserChange::default() };
        v1::AuthChange { add_user: Some(user), ..v1::AuthChange::default() }
    };
    assert!(record(add(1_000)).unwrap().ends_with("read 'team-999/', write 'pay/'"));
    assert_eq!(record(add(15_000)), Err(ErrorCode::BadRequest));
    let users = vec![v1::User { name: "anna".into(), rights: permissions(0), ..v1::User::default() }];
    let import = Some(v1::Policy { mode: "on".into(), users, ..v1::Policy::default() });
    assert!(record(v1::AuthChange { import, ..v1::AuthChange::default() }).unwrap().ends_with("anna has write 'pay/'"));
}
