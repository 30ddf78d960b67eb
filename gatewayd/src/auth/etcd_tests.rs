//! Tests the permissions and credentials of the etcd API.

use super::*;
use mareedb_api::v1;
use mareedb_api::values::Power;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Op;
use mareedb_ipc::wire::stable::etcd::{Condition, EtcdRequest, Operand, Selection, SortBy, Span, Step};
use mareedb_planted::{Fault, plant};
use serde_json::{Value, json};

fn grant(permissions: Value) -> Grant {
    Grant::new("anna", &[&serde_json::from_value(permissions).unwrap()])
}

fn meets(grant: &Grant, need: Requirement<'_>) -> bool {
    grant.missing_permission(need).is_none()
}

fn may_send(grant: &Grant, request: EtcdRequest) -> bool {
    meets(grant, Requirement::Txn(&Op::Etcd(Box::new(request)).into()))
}

fn put(key: &'static str, lease: u64) -> Step {
    Step::Put { key: key.into(), value: None, lease: Some(lease), previous: false }
}

/// Returns each kind of step that reads a span.
fn reads(span: &Span) -> [Step; 3] {
    let condition = Condition { span: span.clone(), operand: Operand::Version(0), accepts: [true; 3] };
    let selection = Box::new(Selection {
        span: span.clone(),
        candidates: 1,
        created: (0, 0),
        modified: (0, 0),
        sort: SortBy::Key,
        is_descending: false,
        limit: 1,
        keys_only: true,
    });
    [
        Step::If { conditions: vec![condition], skip: 0 },
        Step::Range(selection.clone()),
        Step::Historical { selection, revision: Ok(Revision(1)) },
    ]
}

#[test]
fn etcd_9_every_step_requires_etcd_permissions_for_all_of_its_keys() {
    let anna = grant(json!({"write": [""], "etcd_read": ["r/"], "etcd_write": ["w/", "\0"]}));
    let check = |step: Step, expected| {
        let steps = vec![put("w/k", 0), Step::Skip(1), step];
        assert_eq!(meets(&anna, Requirement::EtcdSteps(&steps)), expected, "wrong decision on {steps:?}");
        assert_eq!(may_send(&anna, EtcdRequest::Steps { steps, restriction: None }), expected);
    };
    for (key, range_end, is_readable, is_writable) in [
        ("w/k", "", true, true),
        ("w/", "w0", true, true),
        ("r/k", "", true, false),
        ("r/", "r0", true, false),
        ("w", "", false, false),
        ("w/", "w0\0", false, false),
        ("w/", "\0", false, false),
        ("r/", "w0", false, false),
        ("\0", "\0", false, false),
    ] {
        let span = Span::new(key.into(), range_end.into());
        reads(&span).into_iter().for_each(|step| check(step, is_readable));
        assert_eq!(meets(&anna, Requirement::EtcdRead(Keys::from(&span))), is_readable, "{span:?}");
        check(Step::Delete { span, previous: false }, is_writable);
        if range_end.is_empty() {
            check(put(key, 0), is_writable);
        }
    }
}

#[test]
#[should_panic(expected = "wrong decision")]
fn native_permissions_that_apply_to_etcd_keys_are_detected() {
    plant(Some(Fault::KeySpacesConfused));
    etcd_9_every_step_requires_etcd_permissions_for_all_of_its_keys();
}

#[test]
fn etcd_9_access_to_one_key_space_grants_nothing_in_the_other() {
    use Requirement::{AnyKey, AnyPermission, EtcdAnyKey, EtcdAnyWrite, EtcdProofs, EtcdRead, Privilege, Read};
    let (native, etcd) = (grant(json!({"write": [""]})), grant(json!({"etcd_write": [""]})));
    for need in [AnyKey, Read(Keys::ALL), Privilege(Power::Proofs)] {
        assert!(meets(&native, need) && !meets(&etcd, need), "{need:?}");
    }
    for need in [EtcdAnyKey, EtcdAnyWrite, EtcdRead(Keys::ALL), Requirement::EtcdSteps(&[])] {
        assert!(!meets(&native, need) && meets(&etcd, need), "{need:?}");
    }
    assert!(meets(&etcd, AnyPermission) && !meets(&native, EtcdProofs));
    assert!(meets(&grant(json!({"read": [""], "powers": ["proofs"]})), EtcdProofs));
    assert!(meets(&Policy::decode(bytes::Bytes::new()).anonymous, EtcdProofs));
}

#[test]
fn leases_and_compaction_require_current_write_permissions() {
    let grants = [json!({"etcd_read": [""]}), json!({"etcd_write": ["w/"]}), json!({"etcd_write": [""]})].map(grant);
    let decisions = |request: EtcdRequest| grants.each_ref().map(|grant| may_send(grant, request.clone()));
    assert_eq!(decisions(EtcdRequest::Grant { lease: 1, ttl_ms: 2_000 }), [false, true, true]);
    assert_eq!(decisions(EtcdRequest::Compact(Revision(1))), [false, false, true]);
    assert_eq!(decisions(EtcdRequest::Renew(Vec::new())), [false; 3]);
    assert_eq!(decisions(EtcdRequest::ExpireWithin { history_bytes_max: 1 }), [false; 3]);
    for (earlier, is_covered) in [(&[][..], true), (&["w/"], true), (&["w/", "x/"], false), (&[""], false)] {
        let restriction = grant(json!({"etcd_write": earlier})).etcd_restriction();
        let attach = EtcdRequest::Steps { steps: vec![put("w/k", 1)], restriction: restriction.clone() };
        let within = EtcdRequest::RevokeWithin { lease: 1, restriction: restriction.clone(), history_bytes_max: 1 };
        for request in [attach, within, EtcdRequest::Revoke { lease: 1, restriction }] {
            assert_eq!(decisions(request), [false, is_covered, true], "{earlier:?}");
        }
    }
}

#[test]
fn permissions_without_etcd_prefixes_keep_their_released_json() {
    assert_eq!(json!(v1::Rights::default()), json!({"roles": [], "powers": [], "read": [], "write": []}));
}

#[test]
fn only_the_etcd_api_accepts_login_tokens_and_tokens_without_a_scheme() {
    let login = format!("mareelogin_anna:1:{}", "A".repeat(43));
    let describe = |credential| Caller::new(Arc::new(Client::local(Transport::Tls)), credential).describe_credentials();
    for (name, value, etcd, native) in [
        ("token", &*login, "login token", "nothing"),
        ("token", "", "nothing", "nothing"),
        ("token", "issuedByEtcd.17", "a malformed header", "nothing"),
        ("authorization", &format!("Bearer {login}"), "login token", "a malformed header"),
        ("authorization", "maree_0123456789ab_c", "token 0123456789ab", "a malformed header"),
        ("authorization", "Basic YTpi", "password", "password"),
    ] {
        let headers = http::HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
        assert_eq!(describe(Credential::from_etcd_headers(&headers)), etcd, "{value}");
        assert_eq!(describe(Credential::from_headers(&headers)), native, "{value}");
    }
}
