//! Applies a change to the auth policy, as a pure function.

use super::password::salt_of;
use super::{Policy, etcd_accounts, etcd_ranges};
use crate::text::sanitize;
use mareedb_api::values::{AuthMode, Power};
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_config::bounds::USER_BYTES_MAX;
use mareedb_planted::planted;
use prost::Message;
use std::collections::BTreeSet;

/// Maximum size of the policy, enough for about 1,500 users with passwords. Every cluster view includes the policy.
pub(super) const POLICY_BYTES_MAX: usize = 256 << 10;
/// The name under which the permissions of a machine's login users are changed, unless a user has it.
const LOCAL: &str = "local";
const PREFIX_BYTES_MAX: usize = 1024;
/// Maximum size of a change's audit record, which is written in the same transaction as the policy.
const RECORD_BYTES_MAX: usize = 192 << 10;

/// The secrets of a change, which are generated or hashed once and reused across retries.
#[derive(Default)]
pub struct Secrets {
    /// The hash of the new password. An empty string removes the user's password.
    pub(crate) password_hash: Option<String>,
    /// The user's stored hash, if the new password matches it.
    pub(crate) matching_hash: Option<String>,
    pub(crate) token: v1::Token,
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

pub(super) fn is_token_id(text: &str) -> bool {
    is_hex(text, super::caller::TOKEN_ID_DIGITS)
}

fn not_found(kind: &str, name: &str) -> ApiError {
    let list = if kind == "role" { "role" } else { "user" };
    ApiError::new(ErrorCode::NotFound, format!("{kind} '{}' does not exist", sanitize(name)))
        .with_remedy(format!("To see which ones exist, run: maree-db-cli {list} list"))
}

fn already_exists(kind: &str, name: &str) -> ApiError {
    ApiError::new(ErrorCode::PreconditionFailed, format!("{kind} '{name}' already exists"))
        .with_remedy(format!("To add permissions to it, use: maree-db-cli {kind} grant"))
}

fn lists(permissions: &mut v1::Rights) -> [(&'static str, &mut Vec<String>); 7] {
    [
        ("role", &mut permissions.roles),
        ("power", &mut permissions.powers),
        ("read", &mut permissions.read),
        ("write", &mut permissions.write),
        ("etcd-read", &mut permissions.etcd_read),
        ("etcd-write", &mut permissions.etcd_write),
        ("etcd-range", &mut permissions.etcd_ranges),
    ]
}

/// Formats permissions with the names that the command line uses.
fn format_permissions(permissions: Option<&v1::Rights>) -> String {
    let mut permissions = permissions.cloned().unwrap_or_default();
    let all = lists(&mut permissions)
        .into_iter()
        .flat_map(|(kind, list)| list.iter().map(move |one| format!("{kind} '{}'", one.escape_debug())));
    Some(all.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty()).unwrap_or("nothing".into())
}

/// Grants and revokes permissions. Returns a human-readable description of the change.
fn edit_permissions(
    current: &mut Option<v1::Rights>,
    grant: Option<&v1::Rights>,
    revoke: Option<&v1::Rights>,
) -> Result<String, ApiError> {
    let [mut granted, mut revoked] = [grant, revoke].map(|permissions| permissions.cloned().unwrap_or_default());
    let changes = lists(&mut granted).into_iter().zip(lists(&mut revoked));
    for ((kind, current), ((_, granted), (_, revoked))) in
        lists(current.get_or_insert_default()).into_iter().zip(changes)
    {
        // Ignoring a misspelled name would make the operator believe that the permission was revoked.
        if let Some(one) = revoked.iter().find(|one| !current.contains(one)) {
            let message = format!(
                "cannot revoke {kind} '{}': it was not granted under this exact name; nothing was changed",
                sanitize(one)
            );
            return Err(ApiError::new(ErrorCode::NotFound, message)
                .with_remedy("Check the granted permissions with maree-db-cli user list or maree-db-cli role list."));
        }
        current.retain(|one| !revoked.contains(one));
        current.append(granted);
        current.sort_unstable();
        current.dedup();
    }
    let actions = [("grant", grant), ("revoke", revoke)]
        .into_iter()
        .filter(|(_, permissions)| permissions.is_some_and(|it| it.encoded_len() > 0));
    Ok(actions
        .map(|(verb, permissions)| format!("; {verb} {}", format_permissions(permissions)))
        .collect::<Vec<_>>()
        .concat())
}

fn user<'a>(policy: &'a mut v1::Policy, name: &str) -> Result<&'a mut v1::User, ApiError> {
    policy.users.iter_mut().find(|user| user.name == name).ok_or_else(|| not_found("user", name))
}

fn change_user(policy: &mut v1::Policy, change: &v1::UserChange, secrets: &Secrets) -> Result<String, ApiError> {
    if let (None, false) = (&secrets.password_hash, policy.users.iter().any(|user| user.name == change.name))
        && change.name == LOCAL
        && policy.local.is_some()
    {
        let permissions = edit_permissions(&mut policy.local, change.grant.as_ref(), change.revoke.as_ref())?;
        return Ok(format!("the local users{permissions}"));
    }
    let user = user(policy, &change.name)?;
    // ETCD-10: a new hash of the same password would end the user's logins.
    let is_unchanged = secrets.matching_hash.as_ref() == Some(&user.password_hash);
    let password = secrets.password_hash.as_ref().filter(|_| !is_unchanged).map_or("", |hash| {
        user.password_hash.clone_from(hash);
        if hash.is_empty() { "; no password" } else { "; a password" }
    });
    let permissions = edit_permissions(&mut user.rights, change.grant.as_ref(), change.revoke.as_ref())?;
    Ok(format!("the user {}{password}{permissions}", change.name))
}

fn change_role(policy: &mut v1::Policy, change: &v1::RoleChange) -> Result<String, ApiError> {
    let role = policy.roles.iter_mut().find(|role| role.name == change.name);
    let role = role.ok_or_else(|| not_found("role", &change.name))?;
    let permissions = edit_permissions(&mut role.rights, change.grant.as_ref(), change.revoke.as_ref())?;
    Ok(format!("the role {}{permissions}", change.name))
}

fn remove<T>(all: &mut Vec<T>, is_match: impl Fn(&T) -> bool) -> bool {
    all.extract_if(.., |one| is_match(one)).count() > 0
}

fn remove_role(policy: &mut v1::Policy, name: &str) -> Result<String, ApiError> {
    let users = policy.users.iter().map(|user| (user.name.as_str(), &user.rights));
    let mut holders = users.chain([("anonymous", &policy.anonymous), (LOCAL, &policy.local)]);
    if let Some((user, _)) =
        holders.find(|(_, permissions)| permissions.as_ref().is_some_and(|it| it.roles.iter().any(|role| role == name)))
    {
        let error = ApiError::new(ErrorCode::PreconditionFailed, format!("role {name} is still granted to {user}"));
        return Err(error.with_remedy(
            "Revoke it first with maree-db-cli user revoke. For anonymous, run maree-db-cli auth close without \
             the role.",
        ));
    }
    remove(&mut policy.roles, |role| role.name == name)
        .then(|| format!("remove the role {name}"))
        .ok_or_else(|| not_found("role", name))
}

/// Describes an import, including the permissions of each user and role that it adds or changes.
fn describe_import(before: &v1::Policy, after: &v1::Policy) -> String {
    let summary =
        format!("import {} users and {} roles; the mode is {}", after.users.len(), after.roles.len(), after.mode);
    let users = after.users.iter().filter(|user| !before.users.contains(user));
    let users = users.map(|user| (format!("the user {}", user.name), &user.rights));
    let roles = after.roles.iter().filter(|role| !before.roles.contains(role));
    let roles = roles.map(|role| (format!("the role {}", role.name), &role.rights));
    let anonymous = (after.anonymous != before.anonymous).then(|| ("anonymous".to_owned(), &after.anonymous));
    let local = (after.local != before.local).then(|| (LOCAL.to_owned(), &after.local));
    let changed = users.chain(roles).chain(anonymous).chain(local);
    let mut details: Vec<String> = changed
        .map(|(name, permissions)| format!("; {name} has {}", format_permissions(permissions.as_ref())))
        .collect();
    if after.etcd != before.etcd {
        let accounts = describe_import(&etcd_accounts::extract(before), &etcd_accounts::extract(after));
        details.push(format!("; in the etcd accounts, {accounts}"));
    }
    let full = summary.clone() + &details.concat();
    // Shorten the record instead of failing, because an import cannot be split and restores depend on it.
    if full.len() > RECORD_BYTES_MAX {
        return format!("{summary}; it changes too many rights to list them: see maree-db-cli auth export");
    }
    full
}

/// Applies each field that is set in `change`, and returns a human-readable description of each.
fn apply_fields(policy: &mut v1::Policy, change: &v1::AuthChange, secrets: &Secrets) -> Result<Vec<String>, ApiError> {
    let mut descriptions = Vec::new();
    if let Some(new) = &change.add_user {
        if user(policy, &new.name).is_ok() || (new.name == LOCAL && policy.local.is_some()) {
            return Err(already_exists("user", &new.name));
        }
        policy.users.push(v1::User { name: new.name.clone(), ..v1::User::default() });
        descriptions.push(format!("add {}", change_user(policy, new, secrets)?));
    }
    if let Some(change) = &change.change_user {
        descriptions.push(format!("change {}", change_user(policy, change, secrets)?));
    }
    if let Some(name) = &change.remove_user {
        remove(&mut policy.users, |user| user.name == *name).then_some(()).ok_or_else(|| not_found("user", name))?;
        descriptions.push(format!("remove the user {name}"));
    }
    if let Some(new) = &change.add_role {
        if policy.roles.iter().any(|role| role.name == new.name) {
            return Err(already_exists("role", &new.name));
        }
        policy.roles.push(v1::Role { name: new.name.clone(), rights: None });
        descriptions.push(format!("add {}", change_role(policy, new)?));
    }
    if let Some(change) = &change.change_role {
        descriptions.push(format!("change {}", change_role(policy, change)?));
    }
    if let Some(name) = &change.remove_role {
        descriptions.push(remove_role(policy, name)?);
    }
    if let Some(new) = &change.add_token {
        user(policy, &new.user)?.tokens.push(secrets.token.clone());
        descriptions.push(format!("add the token {} of {}", secrets.token.id, new.user));
    }
    if let Some(id) = &change.remove_token {
        // The caller may have passed the whole token, which must not appear in any message.
        let id = id.split('_').nth(1).unwrap_or(id);
        let user = policy
            .users
            .iter_mut()
            .find_map(|user| remove(&mut user.tokens, |token| token.id == id).then_some(&user.name));
        descriptions.push(format!("remove the token {id} of {}", user.ok_or_else(|| not_found("token", id))?));
    }
    if let Some(is_on) = change.turn_on {
        (policy.mode, policy.anonymous, policy.local) =
            (if is_on { AuthMode::On } else { AuthMode::Off }.into(), None, None);
        if let Some(accounts) = policy.etcd.as_mut().filter(|_| !is_on) {
            accounts.enabled = false;
        }
        descriptions.push(format!("turn users {}", policy.mode));
    }
    if let Some(permissions) = &change.close {
        (policy.mode, policy.anonymous, policy.local) = (AuthMode::Closed.into(), Some(permissions.clone()), None);
        descriptions.push(format!("close the cluster; anonymous keeps {}", format_permissions(Some(permissions))));
    }
    if change.close_with_defaults == Some(true) {
        let v1::Policy { mode, anonymous, local, .. } = Policy::initial().document.clone();
        // A restriction of the login users stays.
        let local = policy.local.take().or(local);
        let [kept, local_kept] = [&anonymous, &local].map(|permissions| format_permissions(permissions.as_ref()));
        (policy.mode, policy.anonymous, policy.local) = (mode, anonymous, local);
        descriptions.push(format!("close the cluster; anonymous keeps {kept}; local users keep {local_kept}"));
    }
    if let Some(starts) = change.rotate_authority {
        descriptions.push(if starts { "add a second CA" } else { "drop the old CA, if there is one" }.into());
    }
    if let Some(fingerprint) = &change.refuse_certificate {
        policy.refused_certificates.push(fingerprint.clone());
        descriptions.push(format!("refuse the certificate {fingerprint}"));
    }
    if let Some(fingerprint) = &change.allow_certificate {
        if !remove(&mut policy.refused_certificates, |one| one == fingerprint) {
            return Err(ApiError::new(ErrorCode::NotFound, "the certificate is not on the revocation list")
                .with_remedy("To list the denied certificates, run: maree-db-cli auth show"));
        }
        descriptions.push(format!("allow the certificate {fingerprint}"));
    }
    if let Some(other) = &change.import {
        let mut next = v1::Policy { number: policy.number, ..other.clone() };
        // Only `auth off` and `auth on` open a closed cluster.
        if super::policy::mode_of(policy) == AuthMode::Closed && ["", "off", "on"].contains(&other.mode.as_str()) {
            (next.mode, next.anonymous, next.local) =
                (policy.mode.clone(), policy.anonymous.clone(), policy.local.clone());
        }
        descriptions.push(describe_import(policy, &next));
        *policy = next;
    }
    Ok(descriptions)
}

fn check_names<'a>(kind: &str, names: impl Iterator<Item = &'a String>) -> Result<(), ApiError> {
    let mut seen = BTreeSet::new();
    for name in names {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@:".contains(&byte);
        if !(1..=USER_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) || name == "anonymous" {
            let rule = format!(
                "it must consist of 1 to {USER_BYTES_MAX} letters, digits or the characters - _ . @ : and must not \
                 be 'anonymous'"
            );
            return Err(ApiError::bad_request(format!("invalid {kind} name '{}': {rule}", sanitize(name))));
        }
        if !seen.insert(name) {
            return Err(ApiError::bad_request(format!("{kind} {name} is listed more than once")));
        }
    }
    Ok(())
}

fn check_permissions(policy: &v1::Policy, permissions: &v1::Rights) -> Result<(), ApiError> {
    if let Some(role) = permissions.roles.iter().find(|name| policy.roles.iter().all(|role| role.name != **name)) {
        return Err(not_found("role", role));
    }
    if let Some(privilege) = permissions.powers.iter().find(|name| name.parse::<Power>().is_err()) {
        return Err(ApiError::bad_request(format!(
            "unknown privilege '{}': expected status, monitor, operator, proofs, backup or admin",
            sanitize(privilege)
        )));
    }
    let is_range = |text: &str| {
        etcd_ranges::parse(text).is_some_and(|it| it.key.len().max(it.range_end.len()) <= PREFIX_BYTES_MAX)
    };
    if let Some(text) = permissions.etcd_ranges.iter().find(|text| !is_range(text)) {
        return Err(ApiError::bad_request(format!(
            "invalid etcd range '{}': expected read, write or readwrite, followed by :KEY:RANGE_END, with \
             percent-encoded bounds of up to {PREFIX_BYTES_MAX} bytes",
            sanitize(text)
        )));
    }
    let prefixes = [&permissions.read, &permissions.write, &permissions.etcd_read, &permissions.etcd_write];
    if prefixes.into_iter().flatten().any(|prefix| prefix.len() > PREFIX_BYTES_MAX) {
        return Err(ApiError::bad_request(format!("a prefix exceeds the limit of {PREFIX_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Validates the whole policy, regardless of which change produced it.
fn check(policy: &v1::Policy) -> Result<(), ApiError> {
    let require = |condition: bool, message: &str| {
        if condition { Ok(()) } else { Err(ApiError::bad_request(message)) }
    };
    require(
        policy.encoded_len() <= POLICY_BYTES_MAX,
        &format!(
            "users, roles and tokens would exceed the limit of {POLICY_BYTES_MAX} bytes; remove unused ones first"
        ),
    )?;
    require(policy.mode.parse::<AuthMode>().is_ok(), "invalid auth mode: expected off, on or closed")?;
    if policy.etcd.is_some() {
        check(&etcd_accounts::extract(policy))?;
    }
    check_names("user", policy.users.iter().map(|user| &user.name))?;
    check_names("role", policy.roles.iter().map(|role| &role.name))?;
    let role_permissions = policy.roles.iter().filter_map(|role| role.rights.as_ref());
    require(
        role_permissions.clone().all(|permissions| permissions.roles.is_empty()),
        "a role cannot contain other roles",
    )?;
    let user_permissions = policy.users.iter().filter_map(|user| user.rights.as_ref());
    role_permissions
        .chain(user_permissions)
        .chain(&policy.anonymous)
        .chain(&policy.local)
        .try_for_each(|permissions| check_permissions(policy, permissions))?;
    // ACCESS-3
    let is_open = Policy::decode(policy.encode_to_vec().into()).has_anonymous_admin();
    planted!(AnonymousAdmin => let is_open = false);
    require(
        !is_open,
        "anonymous clients and local users cannot have the admin privilege, either directly or through a role",
    )?;
    let mut ids = BTreeSet::new();
    for user in &policy.users {
        let has_hash = user.password_hash.is_empty() || salt_of(&user.password_hash).is_some();
        let has_tokens =
            user.tokens.iter().all(|token| is_token_id(&token.id) && is_hex(&token.hash, 64) && ids.insert(&token.id));
        require(
            has_hash && has_tokens,
            &format!(
                "user {} has an invalid password hash or token; use the output of maree-db-cli auth export",
                user.name
            ),
        )?;
    }
    require(
        policy.refused_certificates.iter().all(|it| is_hex(it, 64)),
        "invalid certificate fingerprint: expected a SHA-256 hash of 64 lowercase hexadecimal digits",
    )
}

/// Applies a change. Returns the new policy, whose number is not yet incremented, and a human-readable description.
///
/// # Errors
/// Returns an error if the request does not contain exactly one change, or if the resulting policy is invalid.
pub fn apply(
    before: &v1::Policy,
    change: &v1::AuthChange,
    secrets: &Secrets,
) -> Result<(v1::Policy, String), ApiError> {
    let mut policy = before.clone();
    let Ok([description]) = <[String; 1]>::try_from(apply_fields(&mut policy, change, secrets)?) else {
        return Err(ApiError::bad_request("a request must contain exactly one change"));
    };
    policy.users.sort_by(|one, other| one.name.cmp(&other.name));
    policy.roles.sort_by(|one, other| one.name.cmp(&other.name));
    policy.refused_certificates.sort_unstable();
    policy.refused_certificates.dedup();
    check(&policy)?;
    planted!(AuditRecordUnbounded => return Ok((policy, description)));
    // ACCESS-6: the audit record must list every permission that is granted.
    if description.len() > RECORD_BYTES_MAX {
        let reason =
            format!("the change lists too many permissions: its audit record would exceed {RECORD_BYTES_MAX} bytes");
        return Err(ApiError::bad_request(reason).with_remedy("Grant or revoke them in several requests."));
    }
    Ok((policy, description))
}
