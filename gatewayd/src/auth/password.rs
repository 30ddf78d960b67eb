//! Hashes and verifies passwords with Argon2id, one at a time and off the serving thread. Verified passwords are
//! cached.

use crate::limits::rate::{RateLimit, network};
use argon2::{Algorithm, Argon2, Params, Version};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::bounds::USER_BYTES_MAX;
use mareedb_planted::planted;
use parking_lot::Mutex;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::Semaphore;

pub(crate) const PASSWORD_BYTES: RangeInclusive<usize> = 8..=1024;
/// The hash prefix, which specifies 19 MiB and two passes. Other parameters are rejected so that an imported hash
/// cannot set the cost of a login.
const FORMAT: &str = "$argon2id$v=19$m=19456,t=2,p=1$";
/// Maximum number of passwords waiting to be hashed.
const WAITING_MAX: usize = 32;
/// Maximum number of cached wrong passwords. The cache is cleared when it is full.
const WRONG_MAX: usize = 4_096;

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the system random number generator is available");
    bytes
}

/// An HMAC of the user name and password under a per-process key.
type Tag = [u8; 32];

/// A password presented by a request. It does not implement `Debug` and is dropped with the request (SEC-13). The
/// plaintext is retained because a watch must verify it again if an import replaces its hash.
pub(super) struct Password {
    pub(super) user: String,
    tag: Tag,
    text: String,
    /// Whether this request has already verified the password, in which case it does not count as a guess.
    was_verified: AtomicBool,
}

impl Password {
    /// Returns `None` if the user name or the password is too long to be valid.
    pub(super) fn new(user: &str, text: &str) -> Option<Password> {
        static KEY: LazyLock<hmac::Key> = LazyLock::new(|| hmac::Key::new(hmac::HMAC_SHA256, &random::<32>()));
        if user.len() > USER_BYTES_MAX || text.len() > *PASSWORD_BYTES.end() {
            return None;
        }
        planted!(PasswordLogged => tracing::warn!(user, text, "login"));
        // Both parts may contain colons, so the length keeps different pairs apart.
        let tag = hmac::sign(&KEY, format!("{}:{user}:{text}", user.len()).as_bytes());
        Some(Password {
            user: user.into(),
            tag: tag.as_ref().try_into().ok()?,
            text: text.into(),
            was_verified: false.into(),
        })
    }
}

fn hash(text: &str, salt: &[u8; 16]) -> String {
    let params = Params::new(19_456, 2, 1, None).expect("the Argon2 parameters are valid");
    let mut hash = [0; 32];
    let hashed =
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params).hash_password_into(text.as_bytes(), salt, &mut hash);
    // Hashing fails if memory is exhausted. The placeholder matches no stored hash.
    hashed.map_or_else(|_| "failed".into(), |()| format!("{FORMAT}{}${}", BASE64.encode(salt), BASE64.encode(hash)))
}

/// Returns the salt of a stored hash, or `None` if the hash is not in the supported format.
pub(super) fn salt_of(stored: &str) -> Option<[u8; 16]> {
    let (salt, hash) = stored.strip_prefix(FORMAT)?.split_once('$')?;
    BASE64.decode(salt).ok().filter(|_| hash.len() == 43)?.try_into().ok()
}

fn overloaded(reason: &str) -> ApiError {
    ApiError::new(ErrorCode::Overloaded, reason)
        .with_remedy("Retry in a second. Tokens and certificates are not subject to this limit.")
}

/// The verifications in progress, keyed by password tag and stored hash.
type Checks = HashMap<(Tag, String), Shared<BoxFuture<'static, bool>>>;

/// What is known about passwords. One lock covers it and the rate limits, so that concurrent requests can neither
/// exceed a limit nor repeat a verification that has just finished.
#[derive(Default)]
struct Known {
    /// Each user's stored hash and the tag of the password that matched it.
    verified: HashMap<String, (String, Tag)>,
    /// The passwords known not to match a stored hash. Repeating one does not count as a new guess.
    wrong: HashSet<(Tag, String)>,
    checks: Checks,
}

pub(crate) struct Passwords {
    known: Mutex<Known>,
    /// Allows one hash computation at a time, including those for password changes (SEC-9).
    hash_permit: Arc<Semaphore>,
    /// Rate-limits wrong passwords per address and user. Accounts are never locked, because anyone could then lock a
    /// user out. The address alone is not enough, because clients behind a proxy share one.
    by_user: RateLimit<(Option<IpAddr>, String)>,
    by_address: RateLimit<Option<IpAddr>>,
}

impl Default for Passwords {
    fn default() -> Passwords {
        let hash_permit = Arc::new(Semaphore::new(1));
        planted!(HashesInParallel => hash_permit.add_permits(WAITING_MAX - 1));
        Passwords {
            known: Mutex::default(),
            hash_permit,
            by_user: RateLimit::new(10, Duration::from_secs(1)),
            by_address: RateLimit::new(100, Duration::from_millis(200)),
        }
    }
}

impl Passwords {
    async fn hash_serially(&self, text: String, salt: [u8; 16]) -> Option<String> {
        let hash_permit = self.hash_permit.clone().acquire_owned().await.ok()?;
        let hashed = tokio::task::spawn_blocking(move || (hash(&text, &salt), hash_permit));
        hashed.await.ok().map(|(hash, _)| hash)
    }

    /// Hashes a new password for storage.
    pub(crate) async fn hash(&self, text: String) -> Result<String, ApiError> {
        let hash = self.hash_serially(text, random()).await;
        hash.filter(|hash| salt_of(hash).is_some()).ok_or_else(|| overloaded("not enough memory to hash the password"))
    }

    /// Returns `stored` if it is a hash of this password. There is no rate limit, so only admins may cause this call.
    pub(crate) async fn matching(&self, text: &str, stored: &str) -> Option<String> {
        self.hash_serially(text.into(), salt_of(stored)?).await.filter(|hash| hash == stored)
    }

    /// Evicts the cached passwords of removed users.
    pub(super) fn retain(&self, is_user: impl Fn(&str) -> bool) {
        self.known.lock().verified.retain(|user, _| is_user(user));
    }

    /// Checks a password against a stored hash. An empty hash, as used for an unknown user, takes the same time.
    pub(super) async fn verify(
        self: &Arc<Self>,
        password: &Password,
        stored: &str,
        from: Option<IpAddr>,
    ) -> Result<bool, ApiError> {
        let was_verified = password.was_verified.load(Ordering::Relaxed);
        let (id, caller) = ((password.tag, stored.to_owned()), (from.map(network), password.user.clone()));
        let check = {
            let mut known = self.known.lock();
            let is_cached =
                known.verified.get(&password.user).is_some_and(|(hash, tag)| hash == stored && *tag == password.tag);
            if !is_cached && known.wrong.contains(&id) {
                return Ok(false);
            }
            // Apply the rate limit before accepting a cached password. Otherwise it could be guessed without limit.
            if !was_verified && !self.by_user.wait(&caller).is_zero() {
                return Err(overloaded("too many failed login attempts for this user from this address"));
            }
            if is_cached { None } else { Some(self.check(&mut known.checks, password.text.clone(), id, caller)?) }
        };
        let is_correct = match check {
            Some(check) => check.await,
            None => true,
        };
        password.was_verified.store(is_correct, Ordering::Relaxed);
        Ok(is_correct)
    }

    /// Starts verifying a password, or joins the verification that another request has started.
    fn check(
        self: &Arc<Self>,
        checks: &mut Checks,
        text: String,
        id: (Tag, String),
        caller: (Option<IpAddr>, String),
    ) -> Result<Shared<BoxFuture<'static, bool>>, ApiError> {
        if let Some(check) = checks.get(&id) {
            return Ok(check.clone());
        }
        self.by_user.charge(caller.clone());
        if checks.len() >= WAITING_MAX || !self.by_address.wait(&caller.0).is_zero() {
            return Err(overloaded("too many passwords are waiting to be verified"));
        }
        self.by_address.charge(caller.0);
        let (this, check_id) = (self.clone(), id.clone());
        let check = tokio::spawn(async move {
            let (tag, stored) = &check_id;
            let hash = this.hash_serially(text, salt_of(stored).unwrap_or_default()).await;
            let is_correct = hash.as_ref() == Some(stored);
            let mut known = this.known.lock();
            if is_correct {
                this.by_user.refund(&caller);
                this.by_address.refund(&caller.0);
                known.verified.insert(caller.1, (stored.clone(), *tag));
            } else if hash.is_some_and(|hash| salt_of(&hash).is_some()) {
                if known.wrong.len() >= WRONG_MAX {
                    known.wrong.clear();
                }
                known.wrong.insert(check_id.clone());
            }
            known.checks.remove(&check_id);
            is_correct
        });
        let check = check.map(|is_correct| is_correct.unwrap_or(false)).boxed().shared();
        checks.insert(id, check.clone());
        Ok(check)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sec_9_one_hash_runs_on_another_thread_even_if_its_request_is_cancelled() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let (_context, passwords) = (runtime.enter(), Passwords::default());
        // Occupy the only other thread until the test ends, so that the hash cannot finish.
        let (_release, released) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || released.recv());
        assert!(passwords.hash("a password".into()).now_or_never().is_none(), "the serving thread has hashed");
        assert_eq!(passwords.hash_permit.available_permits(), 0, "a second hash could start");
    }

    #[test]
    fn a_colon_in_a_name_does_not_give_two_logins_the_same_tag() {
        let tag = |user: &str, text: &str| Password::new(user, text).unwrap().tag;
        assert_ne!(tag("system", "app:password"), tag("system:app", "password"));
    }
}
