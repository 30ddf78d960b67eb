//! Login tokens, which clients of the etcd API receive in exchange for a password (ETCD-10).
//!
//! A token is `mareelogin_USER:EXPIRY:MAC`. The MAC covers the user name, the expiry time and the password hash under
//! the policy's login key. Every node can therefore verify a token without a record of the login, and changing a
//! password invalidates the user's tokens.

use super::{Grant, Policy, unauthenticated};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use mareedb_api::{ApiError, v1};
use mareedb_planted::planted;
use parking_lot::Mutex;
use ring::hmac;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const PREFIX: &str = "mareelogin_";
/// The time after a login for which all nodes accept its token.
const TTL_MS: u64 = 24 * 3_600_000;
/// The time after a request for which the same node accepts its token, even beyond the expiry. Some clients never log
/// in again, because etcd's tokens stay valid while they are in use.
const IDLE_MS: u64 = 3_600_000;
/// Maximum number of extended tokens. Further tokens expire on time.
const EXTENSIONS_MAX: usize = 65_536;

type Mac = [u8; 32];

fn signed_text(user: &v1::User, expires_unix_ms: u64) -> String {
    planted!(LoginOutlivesPassword => return format!("{}:{expires_unix_ms}:", user.name));
    format!("{}:{expires_unix_ms}:{}", user.name, user.password_hash)
}

/// Issues a token to a user whose password was verified against `policy`. Returns `None` if the policy has no login key
/// or no such user.
pub(crate) fn issue(policy: &Policy, name: &str, now_unix_ms: u64) -> Option<String> {
    let ((user, _), expires_unix_ms) = (policy.user(name)?, now_unix_ms + TTL_MS);
    let mac = hmac::sign(policy.login_key.as_ref()?, signed_text(user, expires_unix_ms).as_bytes());
    Some(format!("{PREFIX}{name}:{expires_unix_ms}:{}", BASE64.encode(mac)))
}

/// An unverified token that one request has presented. It does not implement `Debug` (SEC-13).
pub(super) struct LoginToken {
    pub(super) user: String,
    expires_unix_ms: u64,
    mac: Mac,
    /// The start of the request. Expiry is checked as of this time, because a stream cannot replace its token.
    presented_unix_ms: u64,
    /// Whether the request has passed the expiry check. A stream may outlive the extension that admitted it.
    was_accepted: AtomicBool,
    /// Whether the request is accepted even if the token has expired.
    pub(super) may_be_expired: AtomicBool,
}

impl LoginToken {
    pub(super) fn parse(text: &str, now_unix_ms: u64) -> Option<LoginToken> {
        // The user's name may contain colons.
        let (rest, mac) = text.strip_prefix(PREFIX)?.rsplit_once(':')?;
        let (user, expiry) = rest.rsplit_once(':')?;
        Some(LoginToken {
            user: user.into(),
            expires_unix_ms: expiry.parse().ok()?,
            mac: BASE64.decode(mac).ok()?.try_into().ok()?,
            presented_unix_ms: now_unix_ms,
            was_accepted: false.into(),
            may_be_expired: false.into(),
        })
    }
}

/// The tokens that this node accepts beyond their expiry.
#[derive(Default)]
struct Extensions {
    until_unix_ms: HashMap<Mac, u64>,
    pruned_unix_ms: u64,
}

/// Verifies login tokens.
#[derive(Default)]
pub(super) struct Logins(Mutex<Extensions>);

impl Logins {
    /// Returns the current permissions of the token's user.
    pub(super) fn verify<'p>(&self, token: &LoginToken, policy: &'p Policy) -> Result<&'p Arc<Grant>, ApiError> {
        let is_signed = |user: &v1::User| {
            let text = signed_text(user, token.expires_unix_ms);
            policy.login_key.as_ref().is_some_and(|key| hmac::verify(key, text.as_bytes(), &token.mac).is_ok())
        };
        let user = policy.user(&token.user).filter(|(user, _)| !user.password_hash.is_empty() && is_signed(user));
        let (_, grant) = user.ok_or_else(|| unauthenticated("invalid login token"))?;
        let is_current = token.was_accepted.load(Ordering::Relaxed) || self.extend(token);
        if !is_current && !token.may_be_expired.load(Ordering::Relaxed) {
            return Err(unauthenticated("the login token has expired"));
        }
        token.was_accepted.store(true, Ordering::Relaxed);
        Ok(grant)
    }

    /// Keeps an authentic token valid for at least [`IDLE_MS`]. Returns `false` if it has already expired.
    fn extend(&self, token: &LoginToken) -> bool {
        let now = token.presented_unix_ms;
        if now + IDLE_MS <= token.expires_unix_ms {
            return true;
        }
        let Extensions { until_unix_ms, pruned_unix_ms } = &mut *self.0.lock();
        if now >= *pruned_unix_ms + IDLE_MS {
            until_unix_ms.retain(|_, until| now < *until);
            *pruned_unix_ms = now;
        }
        let extension = until_unix_ms.get(&token.mac).copied();
        let until = extension.unwrap_or(token.expires_unix_ms);
        if now < until && (extension.is_some() || until_unix_ms.len() < EXTENSIONS_MAX) {
            until_unix_ms.insert(token.mac, until.max(now + IDLE_MS));
        }
        now < until
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_planted::{Fault, plant};
    use prost::Message;

    /// Returns the successor of `before` in which the given users have the same password hash.
    fn with_users(before: &Policy, names: &[&str], hash: &str) -> Policy {
        let user = |name: &&str| v1::User { name: (*name).into(), password_hash: hash.into(), ..v1::User::default() };
        let document = v1::Policy { users: names.iter().map(user).collect(), ..v1::Policy::default() };
        Policy::decode(Policy::encode(&document, before.private.clone()).into())
    }

    fn logged_in() -> (Policy, String) {
        let policy = with_users(&Policy::decode(bytes::Bytes::new()), &["anna", "ben"], "hash");
        let token = issue(&policy, "anna", 0).unwrap();
        (policy, token)
    }

    fn accepts(node: &Logins, policy: &Policy, token: &str, now_unix_ms: u64) -> bool {
        node.verify(&LoginToken::parse(token, now_unix_ms).unwrap(), policy).is_ok()
    }

    #[test]
    fn etcd_10_a_login_ends_with_its_password_or_user() {
        let ((policy, token), node) = (logged_in(), Logins::default());
        let stream = LoginToken::parse(&token, 0).unwrap();
        let survives = |names, hash| node.verify(&stream, &with_users(&policy, names, hash)).is_ok();
        assert!(survives(&["anna"], "hash"));
        assert!(!survives(&["anna"], "another hash"), "the login outlived its password");
        assert!(!survives(&["anna"], ""));
        assert!(!survives(&["ben"], "hash"));
    }

    #[test]
    #[should_panic(expected = "the login outlived its password")]
    fn a_login_that_outlives_its_password_is_detected() {
        plant(Some(Fault::LoginOutlivesPassword));
        etcd_10_a_login_ends_with_its_password_or_user();
    }

    #[test]
    fn etcd_10_a_token_cannot_be_altered_or_derived_from_an_export() {
        let ((policy, token), node) = (logged_in(), Logins::default());
        let exported = Policy::decode(policy.document.encode_to_vec().into());
        assert_eq!(issue(&exported, "anna", 0), None);
        assert!(!accepts(&node, &exported, &token, 0));
        let imported = Policy::decode(Policy::encode(&exported.document, exported.private.clone()).into());
        let foreign = issue(&imported, "anna", 0).unwrap();
        for forged in [token.replace("anna", "ben"), token.replace("anna:", "anna:1"), foreign] {
            assert!(!accepts(&node, &policy, &forged, 0), "{forged}");
        }
    }

    #[test]
    fn etcd_10_a_token_expires_unless_it_is_in_use() {
        let ((policy, token), node) = (logged_in(), Logins::default());
        assert!(!accepts(&node, &policy, &token, TTL_MS));
        let uses = [0, 1, 2, 3].map(|number| TTL_MS - 1 + number * (IDLE_MS - 1));
        assert!(uses.iter().all(|now| accepts(&node, &policy, &token, *now)));
        let stream = LoginToken::parse(&token, uses[3]).unwrap();
        assert!(node.verify(&stream, &policy).is_ok());
        assert!(!accepts(&node, &policy, &token, uses[3] + IDLE_MS));
        assert!(node.0.lock().until_unix_ms.is_empty());
        assert!(node.verify(&stream, &policy).is_ok());
    }

    #[test]
    fn a_lease_renewal_accepts_an_expired_token_without_reviving_it() {
        let ((policy, token), node) = (logged_in(), Logins::default());
        let renewal = LoginToken { may_be_expired: true.into(), ..LoginToken::parse(&token, TTL_MS).unwrap() };
        assert!(node.verify(&renewal, &policy).is_ok());
        assert!(!accepts(&node, &policy, &token, TTL_MS));
        assert!(node.verify(&renewal, &with_users(&policy, &["anna"], "another hash")).is_err());
    }

    #[test]
    fn the_login_key_is_stored_as_field_7_of_the_policy() {
        let stored = [&b"\x08\x01\x3a\x20"[..], &[9; 32]].concat();
        let document = v1::Policy { number: 1, ..v1::Policy::default() };
        assert_eq!(Policy::encode(&document, Policy::decode(stored.clone().into()).private), stored);
    }
}
