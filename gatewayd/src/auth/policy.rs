//! The auth policy, decoded and indexed for lookups.

use super::password::random;
use super::{Caller, Client, Grant, Keys, etcd_accounts};
use bytes::Bytes;
use mareedb_api::v1;
use mareedb_api::values::{AuthMode, Power};
use mareedb_planted::planted;
use prost::Message;
use ring::hmac;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

/// The part of the stored policy that never leaves the cluster. [`v1::Policy`] has no such field, so no export, backup
/// or response can contain it, and no import can set it (ETCD-10).
#[derive(Message)]
#[prost(skip_debug)]
struct PrivateFields {
    #[prost(bytes = "vec", optional, tag = "7")]
    login_key: Option<Vec<u8>>,
}

fn stored_login_key(encoded: &[u8]) -> Option<Vec<u8>> {
    PrivateFields::decode(encoded).ok()?.login_key
}

/// All users and their permissions.
pub struct Policy {
    /// The stored encoding, which includes the login key. It is empty if no policy was ever set.
    pub(crate) encoded: Bytes,
    pub(crate) document: v1::Policy,
    pub(crate) mode: AuthMode,
    pub(crate) anonymous: Arc<Grant>,
    /// The key that signs login tokens. A policy that was written by release 0.2.0 has none.
    pub(super) login_key: Option<hmac::Key>,
    /// Each user's index in the document and effective permissions, by name.
    users: HashMap<String, (usize, Arc<Grant>)>,
    /// The index of each token's user and its index among that user's tokens, by token id.
    tokens: HashMap<String, (usize, usize)>,
    /// The policy of the etcd port, while that uses its [own accounts](etcd_accounts).
    etcd: Option<Box<Policy>>,
    /// Whether this is that policy.
    pub(crate) is_etcd_accounts: bool,
}

/// Whether a policy protects the native API in any way.
pub(crate) fn is_used(policy: &v1::Policy) -> bool {
    mode_of(policy) != AuthMode::Off || !policy.users.is_empty() || !policy.refused_certificates.is_empty()
}

/// Returns the auth mode. An unknown mode from a later release is treated as the strictest one.
pub(crate) fn mode_of(policy: &v1::Policy) -> AuthMode {
    match policy.mode.as_str() {
        "" => AuthMode::Off,
        mode => mode.parse().unwrap_or(AuthMode::Closed),
    }
}

fn grant(policy: &v1::Policy, user: &str, direct: Option<&v1::Rights>) -> Grant {
    let has = |role: &&v1::Role| direct.is_some_and(|direct| direct.roles.contains(&role.name));
    let role_permissions = policy.roles.iter().filter(has).filter_map(|role| role.rights.as_ref());
    Grant::new(user, &direct.into_iter().chain(role_permissions).collect::<Vec<_>>())
}

impl Policy {
    /// Decodes a policy. Invalid bytes yield a policy that denies all access.
    pub fn decode(encoded: Bytes) -> Policy {
        let mut document = v1::Policy::decode(encoded.clone()).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot decode the auth policy, so only admin.sock is served; replace the policy with: \
                 maree-db-cli auth import FILE");
            v1::Policy { number: 1, mode: AuthMode::Closed.into(), ..v1::Policy::default() }
        });
        let mode = mode_of(&document);
        document.mode = mode.into();
        let anonymous = match mode {
            AuthMode::Closed => grant(&document, "", document.anonymous.as_ref()),
            // ACCESS-3: never grant admin, or an anonymous client could create a user for itself and keep its access.
            _ => {
                let mut all = Grant::of_all_keys(&[Power::Monitor, Power::Operator, Power::Proofs, Power::Backup]);
                all.is_counted = mode == AuthMode::On;
                if etcd_accounts::are_enabled(&document) { all.without_etcd_keys() } else { all }
            }
        };
        let etcd = etcd_accounts::are_in_effect(&document).then(|| {
            let own_anonymous = match etcd_accounts::are_enabled(&document) {
                // As in etcd, the metrics stay public.
                true => Grant::of_privileges(&[Power::Monitor]).confined_to(&anonymous),
                false => Grant::of_all_keys(Power::ALL),
            };
            let accounts = etcd_accounts::extract(&document);
            Box::new(Policy::index(encoded.clone(), accounts, own_anonymous, Some(&anonymous)))
        });
        Policy { etcd, ..Policy::index(encoded, document, anonymous, None) }
    }

    /// Indexes a document. For the etcd accounts, `outsider` is the grant of the cluster's anonymous clients.
    fn index(encoded: Bytes, document: v1::Policy, anonymous: Grant, outsider: Option<&Grant>) -> Policy {
        let (mut users, mut tokens) = (HashMap::new(), HashMap::new());
        for (index, user) in document.users.iter().enumerate() {
            let granted = grant(&document, &user.name, user.rights.as_ref());
            let granted = if let Some(outsider) = outsider { granted.confined_to(outsider) } else { granted };
            users.insert(user.name.clone(), (index, Arc::new(granted)));
            tokens.extend(
                user.tokens.iter().enumerate().map(|(token_index, token)| (token.id.clone(), (index, token_index))),
            );
        }
        let login_key = stored_login_key(&encoded).map(|key| hmac::Key::new(hmac::HMAC_SHA256, &key));
        let (mode, anonymous, is_etcd_accounts) = (mode_of(&document), Arc::new(anonymous), outsider.is_some());
        Policy { encoded, document, mode, anonymous, login_key, users, tokens, etcd: None, is_etcd_accounts }
    }

    /// Returns the policy against which a caller is checked (ACCESS-11).
    pub(crate) fn for_caller(&self, caller: &Caller) -> &Policy {
        planted!(EtcdAccountsShared => return self.etcd.as_deref().unwrap_or(self));
        self.etcd.as_deref().filter(|_| caller.is_on_etcd_port).unwrap_or(self)
    }

    /// Whether a connection may carry credentials. As in etcd, the etcd accounts do not need TLS.
    pub(crate) fn accepts_credentials_from(&self, client: &Client) -> bool {
        self.is_etcd_accounts || client.is_confidential()
    }

    /// Whether a user of this name exists on any port.
    pub(super) fn knows(&self, name: &str) -> bool {
        self.users.contains_key(name) || self.etcd.as_ref().is_some_and(|etcd| etcd.knows(name))
    }

    /// Returns the stored encoding of the policy that replaces this one. It keeps the login key or generates the first.
    pub(crate) fn encode_successor(&self, next: &v1::Policy) -> Vec<u8> {
        let login_key = stored_login_key(&self.encoded).or_else(|| Some(random::<32>().into()));
        [next.encode_to_vec(), PrivateFields { login_key }.encode_to_vec()].concat()
    }

    /// Returns the policy of a cluster in which none was ever set.
    pub(crate) fn none() -> Arc<Policy> {
        static NONE: LazyLock<Arc<Policy>> = LazyLock::new(|| Arc::new(Policy::decode(Bytes::new())));
        NONE.clone()
    }

    pub(crate) fn is_used(&self) -> bool {
        is_used(&self.document)
    }

    /// Whether anonymous clients may manage users.
    pub fn has_anonymous_admin(&self) -> bool {
        self.anonymous.missing_permission(super::Requirement::Privilege(Power::Admin)).is_none()
    }

    /// Whether anonymous clients may write all keys of either key space.
    pub(crate) fn is_open(&self) -> bool {
        self.anonymous.can_write(Keys::ALL) || self.anonymous.can_write_etcd(Keys::ALL)
    }

    pub(crate) fn user(&self, name: &str) -> Option<(&v1::User, &Arc<Grant>)> {
        self.users.get(name).map(|(index, grant)| (&self.document.users[*index], grant))
    }

    /// Looks up a token and the permissions of its user.
    pub(super) fn token(&self, id: &str) -> Option<(&v1::Token, &Arc<Grant>)> {
        let (user, index) = self.tokens.get(id)?;
        let (user, grant) = self.user(&self.document.users[*user].name)?;
        Some((user.tokens.get(*index)?, grant))
    }
}
