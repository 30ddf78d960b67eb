//! Sends the same random changes to users and roles to both servers, over JSON.
//!
//! They have only permissions that Maree-DB can represent, and omit the user and the role `root`, because etcd protects
//! them only while authentication is enabled. A fixed script covers those.

use super::{start_reference, variable};
use crate::etcd::protocol::post;
use crate::etcd::{bytes, serving_etcd};
use crate::support::{TIMEOUT, test_cluster};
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
/// In base64: all keys, the prefixes `/a`, `/a/` and `b`, an empty key, and a range that ends before it starts.
const RANGES: [(&str, &str); 6] =
    [("AA==", "AA=="), ("L2E=", "L2I="), ("L2Ev", "L2Ew"), ("Yg==", "Yw=="), ("", "Yg=="), ("Yw==", "Yg==")];

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[usize::try_from(random.below(choices.len() as u64)).unwrap()]
}

fn generate(random: &mut Random) -> (&'static str, Value) {
    let (user, role, (key, range_end)) = (pick(random, &NAMES), pick(random, &NAMES), pick(random, &RANGES));
    let permission = json!({"permType": pick(random, &["READ", "READWRITE"]), "key": key, "range_end": range_end});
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
    let (Some(etcd), testbed) = join(start_reference(), serving_etcd(testbed)).await else { return };
    let own_user = json!({"name": USER, "options": {"no_password": true}});
    assert_eq!(post(etcd.addr, "/v3/auth/user/add", &own_user.to_string()).await.0, 200);
    let (mut random, mut errors) = (Random::new(variable("ETCD_SEED")), BTreeSet::new());
    for _ in 0..CALLS {
        let (route, request) = generate(&mut random);
        let (path, body) = (format!("/v3/auth/{route}"), request.to_string());
        let ours = testbed.cluster.nodes[0].etcd();
        let ((status, mut expected), actual) = join(post(etcd.addr, &path, &body), post(ours, &path, &body)).await;
        if status != 200 {
            // Debian's build of etcd 3.5 omits this field.
            expected["error"] = expected["message"].clone();
            errors.insert(expected["error"].to_string());
        }
        assert_eq!(actual, (status, expected), "{path} {body}");
    }
    assert!(errors.len() >= 8, "the calls should reach most errors: {errors:?}");
}

/// Runs a script that enables and disables authentication. Returns the status and the error of each call.
async fn first_steps(addr: SocketAddr) -> Vec<(&'static str, u16, Value)> {
    let (root, key) = (json!({"name": "root", "password": "pw"}), json!({"key": "aw=="}));
    let (mut token, mut outcomes) = (String::new(), Vec::new());
    for (route, is_logged_in, request) in [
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
    ] {
        let headers = Vec::from_iter(is_logged_in.then_some(("authorization", token.as_str())));
        let (path, body) = (format!("/v3/{route}"), bytes(&request.to_string()));
        let response = Client::new(addr).request(Method::POST, &path, &headers, body, TIMEOUT).await.unwrap();
        let document = response.json();
        if let Some(issued) = document["token"].as_str() {
            token = issued.into();
        }
        outcomes.push((route, response.status.as_u16(), document["message"].clone()));
    }
    outcomes
}

#[tokio::test]
async fn a_new_cluster_enables_and_disables_authentication_as_etcd_does() {
    let testbed = test_cluster(1, "").protected_by(Protection::Open);
    let (Some(etcd), testbed) = join(start_reference(), serving_etcd(testbed)).await else { return };
    let (expected, actual) = join(first_steps(etcd.addr), first_steps(testbed.cluster.nodes[0].etcd())).await;
    assert_eq!(actual, expected);
}
