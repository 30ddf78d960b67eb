//! Sends the same random changes to users and roles to both servers, over JSON.
//!
//! They omit the user and the role `root`, because etcd protects them only while authentication is enabled. Fixed
//! scripts cover those, and what the permissions allow.

use super::{start_reference, variable};
use crate::etcd::protocol::post;
use crate::etcd::{bytes, serving_etcd};
use crate::support::{TIMEOUT, test_cluster};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::join;
use http::Method;
use mareedb_history::Random;
use mareedb_testbed::http::Client;
use mareedb_testbed::tls::{Protection, USER};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::SocketAddr;

const CALLS: usize = 400;
const NAMES: [&str; 7] = ["a", "a", "a", "b", "b", "c", ""];
/// In base64: all keys, the prefixes `/a`, `/a/` and `b`, the key `d`, the keys from `e` to `h` and from `x` on, an
/// empty key, and a range that ends before it starts.
const RANGES: [(&str, &str); 9] = [
    ("AA==", "AA=="),
    ("L2E=", "L2I="),
    ("L2Ev", "L2Ew"),
    ("Yg==", "Yw=="),
    ("ZA==", ""),
    ("ZQ==", "aA=="),
    ("eA==", "AA=="),
    ("", "Yg=="),
    ("Yw==", "Yg=="),
];

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[usize::try_from(random.below(choices.len() as u64)).unwrap()]
}

fn generate(random: &mut Random) -> (&'static str, Value) {
    let (user, role, (key, range_end)) = (pick(random, &NAMES), pick(random, &NAMES), pick(random, &RANGES));
    let permission =
        json!({"permType": pick(random, &["READ", "WRITE", "READWRITE"]), "key": key, "range_end": range_end});
    match random.below(24) {
        0..2 => ("user/add", json!({"name": user, "options": {"no_password": true}})),
        2 => ("user/delete", json!({"name": user})),
        3..6 => ("user/grant", json!({"user": user, "role": role})),
        6..8 => ("user/revoke", json!({"name": user, "role": role})),
        8..10 => ("user/get", json!({"name": user})),
        10 => ("user/list", json!({})),
        11..13 => ("role/add", json!({"name": role})),
        13 => ("role/delete", json!({"role": role})),
        14..18 => ("role/grant", json!({"name": role, "perm": permission})),
        18..20 => ("role/revoke", json!({"role": role, "key": key, "range_end": range_end})),
        20..23 => ("role/get", json!({"role": role})),
        _ => ("role/list", json!({})),
    }
}

#[tokio::test]
async fn random_user_and_role_calls_get_the_same_responses_as_from_etcd() {
    let testbed = test_cluster(1, "").protected_by(Protection::Users);
    let (Some((etcd, _)), testbed) = join(start_reference(), serving_etcd(testbed)).await else { return };
    let own_user = json!({"name": USER, "options": {"no_password": true}});
    assert_eq!(post(etcd.addr, "/v3/auth/user/add", &own_user.to_string()).await.0, 200);
    let (mut random, mut errors) = (Random::new(variable("ETCD_SEED")), BTreeSet::new());
    for _ in 0..CALLS {
        let (route, request) = generate(&mut random);
        let (path, body) = (format!("/v3/auth/{route}"), request.to_string());
        let ours = testbed.cluster.nodes[0].etcd();
        let ((status, mut expected), actual) = join(post(etcd.addr, &path, &body), post(ours, &path, &body)).await;
        if status != 200 {
            // etcd 3.7 and Debian's build of 3.5 omit this field.
            expected["error"] = expected["message"].clone();
            errors.insert(expected["error"].to_string());
        }
        assert_eq!(actual, (status, expected), "{path} {body}");
    }
    assert!(errors.len() >= 8, "the calls should reach most errors: {errors:?}");
}

/// A route, whether to send the token of the last login, and the request.
type Step = (&'static str, bool, Value);

/// Runs a script on etcd and on a new cluster, and compares the status and the error of each call.
async fn compare(script: &[Step]) {
    let run = async |addr: SocketAddr| {
        let (mut token, mut outcomes) = (String::new(), Vec::new());
        for (route, is_logged_in, request) in script {
            let headers = Vec::from_iter(is_logged_in.then_some(("authorization", token.as_str())));
            let (path, body) = (format!("/v3/{route}"), bytes(&request.to_string()));
            let response = Client::new(addr).request(Method::POST, &path, &headers, body, TIMEOUT).await.unwrap();
            let document = response.json();
            if let Some(issued) = document["token"].as_str() {
                token = issued.into();
            }
            outcomes.push((response.status.as_u16(), document["message"].clone()));
        }
        outcomes
    };
    let testbed = test_cluster(1, "").protected_by(Protection::Open);
    let (Some((etcd, _)), testbed) = join(start_reference(), serving_etcd(testbed)).await else { return };
    let (expected, actual) = join(run(etcd.addr), run(testbed.cluster.nodes[0].etcd())).await;
    let differing =
        script.iter().zip(expected.iter().zip(&actual)).filter(|(_, (expected, actual))| expected != actual);
    let differing = Vec::from_iter(differing.map(|difference| format!("{difference:?}")));
    assert!(differing.is_empty(), "{}", differing.join("\n"));
}

#[tokio::test]
async fn a_new_cluster_enables_and_disables_authentication_as_etcd_does() {
    let (root, key) = (json!({"name": "root", "password": "pw"}), json!({"key": "aw=="}));
    let script = vec![
        ("auth/disable", false, json!({})),
        ("auth/enable", false, json!({})),
        ("auth/user/add", false, root.clone()),
        ("auth/enable", false, json!({})),
        ("auth/authenticate", false, root.clone()),
        ("auth/role/add", false, json!({"name": "root"})),
        ("auth/user/grant", false, json!({"user": "root", "role": "root"})),
        ("auth/enable", false, json!({})),
        ("kv/put", false, key.clone()),
        ("auth/user/list", false, json!({})),
        ("auth/disable", false, json!({})),
        ("auth/authenticate", false, json!({"name": "root", "password": "wrong"})),
        ("auth/authenticate", false, root),
        ("kv/put", true, key.clone()),
        ("auth/enable", true, json!({})),
        ("auth/user/delete", true, json!({"name": "root"})),
        ("auth/disable", true, json!({})),
        ("kv/put", false, key),
        ("auth/user/delete", false, json!({"name": "root"})),
    ];
    compare(&script).await;
}

/// ACCESS-9
#[tokio::test]
async fn permissions_on_keys_and_ranges_allow_what_they_do_in_etcd() {
    let (app, encode) = (json!({"name": "app", "password": "pw"}), |text: &str| STANDARD.encode(text));
    let mut script = vec![
        ("lease/grant", false, json!({"ID": 1, "TTL": 3_600})),
        ("lease/grant", false, json!({"ID": 2, "TTL": 3_600})),
        ("kv/put", false, json!({"key": encode("b"), "lease": 2})),
        ("kv/put", false, json!({"key": encode("b0"), "lease": 2})),
        ("auth/user/add", false, json!({"name": "root", "password": "pw"})),
        ("auth/user/grant", false, json!({"user": "root", "role": "root"})),
        ("auth/user/add", false, app.clone()),
        ("auth/role/add", false, json!({"name": "app"})),
        ("auth/user/grant", false, json!({"user": "app", "role": "app"})),
    ];
    for (kind, key, end) in [("READWRITE", "b", ""), ("READ", "c", "e"), ("READWRITE", "e", "f"), ("WRITE", "g", "\0")]
    {
        let permission = json!({"permType": kind, "key": encode(key), "range_end": encode(end)});
        script.push(("auth/role/grant", false, json!({"name": "app", "perm": permission})));
    }
    script.extend([("auth/enable", false, json!({})), ("auth/authenticate", false, app)]);
    for key in ["a", "b", "b0", "d", "e0", "f", "z"].map(encode) {
        for prev_kv in [false, true] {
            script.push(("kv/put", true, json!({"key": key, "lease": 1, "prev_kv": prev_kv})));
        }
        script.push(("kv/range", true, json!({"key": key})));
    }
    script.extend([1, 2].map(|id| ("lease/revoke", true, json!({"ID": id}))));
    for (key, end) in [("b", "c"), ("c", "f"), ("c", "f0"), ("e", "f"), ("g", "h"), ("h", "\0")] {
        let (key, end) = (encode(key), encode(end));
        script.push(("kv/range", true, json!({"key": key, "range_end": end})));
        for prev_kv in [false, true] {
            script.push(("kv/deleterange", true, json!({"key": key, "range_end": end, "prev_kv": prev_kv})));
        }
    }
    compare(&script).await;
}
