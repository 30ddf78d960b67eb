//! The auth policy, decoded and indexed for lookups.

use super::private::Private;
use super::{Caller, Client, Grant, Keys, Locality, etcd_accounts, unauthenticated};
use bytes::Bytes;
use mareedb_api::values::{AuthMode, Power};
use mareedb_api::{ApiError, v1};
use mareedb_ipc::wire::stable::members::INITIAL_POLICY;
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use prost::Message;
use ring::hmac;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

/// All users and their permissions.
pub struct Policy {
    /// The stored encoding, which includes the secrets. It is empty if no policy was ever set.
    pub(crate) encoded: Bytes,
    pub(crate) document: v1::Policy,
    pub(crate) mode: AuthMode,
    /// The permissions of remote callers without credentials.
    pub(crate) anonymous: Arc<Grant>,
    /// Those of a login user, and of root or the node's user.
    local: [Arc<Grant>; 2],
    pub(crate) private: Private,
    /// The key that signs login tokens.
    pub(super) login_key: Option<hmac::Key>,
    /// Each user's index in the document and effective permissions, by name.
    users: HashMap<String, (usize, Arc<Grant>)>,
    /// The index of each token's user and its index among that user's tokens, by token id.
    tokens: HashMap<String, (usize, usize)>,
    /// The policy of the etcd port for each [`Locality`] for which that uses its [own accounts](etcd_accounts).
    etcd: [Option<Box<Policy>>; 3],
    /// Whether this is that policy.
    pub(crate) is_etcd_accounts: bool,
}

const LOCALITIES: [Locality; 3] = [Locality::Remote, Locality::Login, Locality::Owner];

/// Whether an admin has set up users or revocations, or has chosen a mode other than that of a new cluster.
pub(crate) fn is_used(policy: &v1::Policy) -> bool {
    let has_own_mode = mode_of(policy) != AuthMode::Off && policy.local.is_none();
    has_own_mode || !policy.users.is_empty() || !policy.refused_certificates.is_empty()
}

/// Returns the auth mode. An unknown mode from a later release is treated as the strictest one.
pub(crate) fn mode_of(policy: &v1::Policy) -> AuthMode {
    match policy.mode.as_str() {
        "" => AuthMode::Off,
        mode => mode.parse().unwrap_or(AuthMode::Closed),
    }
}

fn grant<'a>(policy: &'a v1::Policy, user: &str, direct: impl Iterator<Item = &'a v1::Rights> + Clone) -> Grant {
    let has = |role: &&v1::Role| direct.clone().any(|direct| direct.roles.contains(&role.name));
    let role_permissions = policy.roles.iter().filter(has).filter_map(|role| role.rights.as_ref());
    Grant::new(user, &direct.clone().chain(role_permissions).collect::<Vec<_>>())
}

/// Returns the permissions of a caller without credentials, apart from the effect of the etcd accounts.
fn unnamed_grant(policy: &v1::Policy, locality: Locality) -> Grant {
    match (mode_of(policy), &policy.local, locality) {
        (AuthMode::Closed, Some(_), Locality::Owner) => Grant::of_all_keys(Power::ALL),
        (AuthMode::Closed, Some(local), Locality::Login) => {
            grant(policy, "", [local].into_iter().chain(&policy.anonymous))
        }
        (AuthMode::Closed, ..) => grant(policy, "", policy.anonymous.iter()),
        // ACCESS-3: never grant admin, or an anonymous client could create a user for itself and keep its access.
        _ => {
            let mut all =
                Grant::of_all_keys(&[Power::Status, Power::Monitor, Power::Operator, Power::Proofs, Power::Backup]);
            all.is_counted = true;
            all
        }
    }
}

impl Policy {
    /// Decodes a policy. Invalid bytes yield a policy that denies all access.
    pub fn decode(encoded: Bytes) -> Policy {
        let mut document = v1::Policy::decode(encoded.clone()).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot decode the auth policy, so only admin.sock is served; replace the policy with: \
                 maree-db-cli auth import FILE");
            v1::Policy { number: 1, mode: AuthMode::Closed.into(), ..v1::Policy::default() }
        });
        document.mode = mode_of(&document).into();
        let (has_accounts, is_closed) = (etcd_accounts::are_enabled(&document), mode_of(&document) == AuthMode::Closed);
        let grants = LOCALITIES.map(|locality| {
            let own = unnamed_grant(&document, locality);
            // ACCESS-11: the native API must offer no way around the accounts, unless an admin has granted it.
            Arc::new(match locality {
                Locality::Remote if has_accounts && !is_closed => own.without_etcd_keys().without_operator(),
                Locality::Login if has_accounts => own.without_etcd_keys(),
                Locality::Owner if has_accounts && !is_closed => own.without_etcd_keys(),
                _ => own,
            })
        });
        let etcd = LOCALITIES.map(|locality| {
            etcd_accounts::are_in_effect(&document, locality).then(|| {
                let outsider = unnamed_grant(&document, locality);
                let anonymous = Arc::new(match has_accounts {
                    // As in etcd, the metrics stay public.
                    true => Grant::of_privileges(&[Power::Status]).confined_to(&outsider),
                    false => {
                        let mut all = Grant::of_all_keys(Power::ALL);
                        all.is_counted = !is_closed;
                        all
                    }
                });
                let (accounts, grants) = (etcd_accounts::extract(&document), [(); 3].map(|()| anonymous.clone()));
                Box::new(Policy::index(encoded.clone(), accounts, grants, Some(&outsider)))
            })
        });
        Policy { etcd, ..Policy::index(encoded, document, grants, None) }
    }

    /// Indexes a document. For the etcd accounts, `outsider` is what their callers may do without them.
    fn index(encoded: Bytes, document: v1::Policy, grants: [Arc<Grant>; 3], outsider: Option<&Grant>) -> Policy {
        let (mut users, mut tokens) = (HashMap::new(), HashMap::new());
        for (index, user) in document.users.iter().enumerate() {
            let granted = grant(&document, &user.name, user.rights.iter());
            let granted = if let Some(outsider) = outsider { granted.confined_to(outsider) } else { granted };
            users.insert(user.name.clone(), (index, Arc::new(granted)));
            tokens.extend(
                user.tokens.iter().enumerate().map(|(token_index, token)| (token.id.clone(), (index, token_index))),
            );
        }
        let private = Private::decode(encoded.clone()).unwrap_or_default();
        let login_key = private.login_key.as_ref().map(|key| hmac::Key::new(hmac::HMAC_SHA256, key));
        let (mode, [anonymous, local @ ..], is_etcd_accounts) = (mode_of(&document), grants, outsider.is_some());
        let etcd = Default::default();
        Policy { encoded, document, mode, anonymous, local, private, login_key, users, tokens, etcd, is_etcd_accounts }
    }

    /// Returns the policy against which a caller is checked (ACCESS-11).
    pub(crate) fn for_caller(&self, caller: &Caller) -> &Policy {
        let accounts = self.etcd[caller.locality as usize].as_deref();
        planted!(EtcdAccountsShared => return accounts.unwrap_or(self));
        accounts.filter(|_| caller.is_on_etcd_port).unwrap_or(self)
    }

    /// Returns the permissions of a caller who names no user.
    pub(crate) fn without_credentials(&self, caller: &Caller) -> &Arc<Grant> {
        match caller.locality {
            Locality::Remote => &self.anonymous,
            Locality::Login => &self.local[0],
            Locality::Owner => &self.local[1],
        }
    }

    /// Whether the policy trusts the users of a node's machine, and the CAs of its etcd clients.
    pub(crate) fn trusts_machine(&self) -> bool {
        self.mode == AuthMode::Closed && self.document.local.is_some()
    }

    /// Whether a connection may carry credentials. As in etcd, the etcd accounts do not need TLS.
    pub(crate) fn accepts_credentials_from(&self, client: &Client) -> bool {
        self.is_etcd_accounts || client.is_confidential()
    }

    /// Whether a user of this name exists on any port.
    pub(super) fn knows(&self, name: &str) -> bool {
        self.users.contains_key(name) || self.etcd.iter().flatten().any(|etcd| etcd.knows(name))
    }

    /// Returns the stored encoding of a policy.
    pub(crate) fn encode(document: &v1::Policy, mut private: Private) -> Vec<u8> {
        private.complete();
        [document.encode_to_vec(), private.encode_to_vec()].concat()
    }

    /// Returns the policy of a new cluster.
    pub(crate) fn initial() -> &'static Policy {
        static INITIAL: LazyLock<Policy> = LazyLock::new(|| Policy::decode(INITIAL_POLICY.into()));
        &INITIAL
    }

    pub(crate) fn is_used(&self) -> bool {
        is_used(&self.document)
    }

    /// Whether anonymous clients or login users may manage users.
    pub fn has_anonymous_admin(&self) -> bool {
        [&self.anonymous, &self.local[0]].iter().any(|grant| grant.allows(super::Requirement::Privilege(Power::Admin)))
    }

    /// Whether anonymous clients may write all keys of either key space.
    pub(crate) fn is_open(&self) -> bool {
        self.anonymous.can_write(Keys::ALL) || self.anonymous.can_write_etcd(Keys::ALL)
    }

    pub(crate) fn user(&self, name: &str) -> Option<(&v1::User, &Arc<Grant>)> {
        self.users.get(name).map(|(index, grant)| (&self.document.users[*index], grant))
    }

    /// Verifies a token or a client certificate, as `kind` says, and returns the permissions of its user.
    pub(crate) fn grant_of_token(&self, id: &str, hash: &str, kind: &str) -> Result<&Arc<Grant>, ApiError> {
        match self.token(id).filter(|(token, _)| token.hash == hash) {
            None => Err(unauthenticated(format!("invalid {kind}"))),
            Some((token, _)) if (1..=wall_ms()).contains(&token.expires_unix_ms) => {
                Err(unauthenticated(format!("the {kind} has expired")))
            }
            Some((_, grant)) => Ok(grant),
        }
    }

    /// Looks up a token and the permissions of its user.
    pub(super) fn token(&self, id: &str) -> Option<(&v1::Token, &Arc<Grant>)> {
        let (user, index) = self.tokens.get(id)?;
        let (user, grant) = self.user(&self.document.users[*user].name)?;
        Some((user.tokens.get(*index)?, grant))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_initial_policy_is_encoded_as_documented() {
        let powers =
            |names: &[&str]| v1::Rights { powers: names.iter().map(|it| (*it).into()).collect(), ..Default::default() };
        let all_keys = vec![String::new()];
        let local =
            v1::Rights { write: all_keys.clone(), etcd_write: all_keys, ..powers(&["backup", "operator", "proofs"]) };
        let (anonymous, local) = (Some(powers(&["status"])), Some(local));
        let expected = v1::Policy { number: 1, mode: "closed".into(), anonymous, local, ..Default::default() };
        assert_eq!(expected.encode_to_vec(), INITIAL_POLICY);
    }
}
