//! The auth policy, decoded and indexed for lookups.

use super::Grant;
use bytes::Bytes;
use mareedb_api::v1;
use mareedb_api::values::{AuthMode, Power};
use prost::Message;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

/// All users and their permissions.
pub struct Policy {
    /// The stored encoding. It is empty if no policy was ever set.
    pub(crate) encoded: Bytes,
    pub(crate) document: v1::Policy,
    pub(crate) mode: AuthMode,
    pub(crate) anonymous: Arc<Grant>,
    /// Each user's index in the document and effective permissions, by name.
    users: HashMap<String, (usize, Arc<Grant>)>,
    /// The index of each token's user and its index among that user's tokens, by token id.
    tokens: HashMap<String, (usize, usize)>,
}

/// Whether a policy protects anything.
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
                all
            }
        };
        let (mut users, mut tokens) = (HashMap::new(), HashMap::new());
        for (index, user) in document.users.iter().enumerate() {
            users.insert(user.name.clone(), (index, Arc::new(grant(&document, &user.name, user.rights.as_ref()))));
            tokens.extend(
                user.tokens.iter().enumerate().map(|(token_index, token)| (token.id.clone(), (index, token_index))),
            );
        }
        Policy { encoded, document, mode, anonymous: Arc::new(anonymous), users, tokens }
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

    /// Whether anonymous clients may write all keys.
    pub(crate) fn is_open(&self) -> bool {
        self.anonymous.can_write(super::Keys::Prefix(b""))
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
