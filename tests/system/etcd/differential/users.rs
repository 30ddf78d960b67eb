//! Sends the same random changes to users and roles to both servers, over JSON.
//!
//! It generates only permissions that Maree-DB can represent, and omits the user and the role `root`, because etcd
//! protects them only while authentication is enabled.

use super::{start_reference, variable};
use crate::etcd::protocol::post;
use crate::etcd::serving_etcd;
use crate::support::test_cluster;
use futures::future::join;
use mareedb_history::Random;
use mareedb_testbed::tls::{Protection, USER};
use serde_json::{Value, json};
use std::collections::BTreeSet;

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
