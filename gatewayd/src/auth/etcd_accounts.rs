//! The users and roles that etcd clients create on a cluster that has no users (ADR 72).
//!
//! **Invariant.** ACCESS-11: these accounts are a policy of their own, against which only requests on the etcd port are
//! checked. Anyone may create them on an open cluster, so they give no more control over it than their caller has without.

use super::Locality;
use super::change::POLICY_BYTES_MAX;
use super::policy::{is_used, mode_of};
use mareedb_api::values::AuthMode;
use mareedb_api::{ApiError, v1};
use prost::Message;

/// Anonymous clients must not be able to fill the policy, because an admin could then no longer change it.
const ACCOUNTS_BYTES_MAX: usize = POLICY_BYTES_MAX / 2;

/// Whether the etcd port requires these accounts.
pub(crate) fn are_enabled(policy: &v1::Policy) -> bool {
    policy.etcd.as_ref().is_some_and(|accounts| accounts.enabled)
}

/// Whether the etcd port uses these accounts instead of the cluster's users. On a closed cluster, only an admin may set
/// them up.
pub(super) fn are_in_effect(policy: &v1::Policy, locality: Locality) -> bool {
    are_enabled(policy) || (!is_used(policy) && (mode_of(policy) == AuthMode::Off || locality == Locality::Owner))
}

/// Returns the accounts as a policy, which is closed if they are enabled.
pub(super) fn extract(policy: &v1::Policy) -> v1::Policy {
    let v1::EtcdAccounts { enabled, users, roles } = policy.etcd.clone().unwrap_or_default();
    let mode = if enabled { AuthMode::Closed } else { AuthMode::Off };
    v1::Policy { number: policy.number, mode: mode.into(), users, roles, ..v1::Policy::default() }
}

/// Returns `policy` with other accounts, which are given in the form of [`extract`].
pub(crate) fn replace(policy: &v1::Policy, accounts: v1::Policy) -> Result<v1::Policy, ApiError> {
    let enabled = mode_of(&accounts) != AuthMode::Off;
    let accounts = v1::EtcdAccounts { enabled, users: accounts.users, roles: accounts.roles };
    let bytes = accounts.encoded_len();
    let next = v1::Policy { etcd: (bytes > 0).then_some(accounts), ..policy.clone() };
    if bytes > ACCOUNTS_BYTES_MAX || next.encoded_len() > POLICY_BYTES_MAX {
        return Err(ApiError::bad_request(format!(
            "the etcd accounts would exceed their limit of {ACCOUNTS_BYTES_MAX} bytes, or that of all users; remove \
             unused ones first"
        )));
    }
    Ok(next)
}

/// Whether `policy` has no users, and the encoded policy `next` differs from it only in these accounts.
pub(crate) fn are_only_change(policy: &v1::Policy, next: &[u8]) -> bool {
    let is_same = |next| *policy == v1::Policy { number: policy.number, etcd: policy.etcd.clone(), ..next };
    !is_used(policy) && v1::Policy::decode(next).is_ok_and(is_same)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{Caller, Client, Grant, Keys, Policy, Requirement, Transport};
    use mareedb_api::values::Power;
    use std::sync::Arc;

    fn has(grant: &Grant, power: Power) -> bool {
        grant.missing_permission(Requirement::Privilege(power)).is_none()
    }

    #[test]
    fn access_11_etcd_accounts_apply_only_to_their_port_and_control_no_more_than_anonymous_clients() {
        let rights = v1::Rights { powers: vec!["admin".into()], etcd_write: vec![String::new()], ..Default::default() };
        let root = v1::User { name: "root".into(), rights: Some(rights), ..Default::default() };
        let native = Caller::new(Arc::new(Client::local(Transport::Tls)), None);
        let etcd = native.clone().on_etcd_port();
        for mode in [AuthMode::Off, AuthMode::On, AuthMode::Closed] {
            for enabled in [false, true] {
                let accounts = v1::EtcdAccounts { enabled, users: vec![root.clone()], roles: Vec::new() };
                let document = v1::Policy { mode: mode.into(), etcd: Some(accounts), ..Default::default() };
                let policy = Policy::decode(document.encode_to_vec().into());
                let (outside, inside) = (policy.for_caller(&native), policy.for_caller(&etcd));
                assert!(outside.user("root").is_none() && !outside.has_anonymous_admin(), "ACCESS-11");
                assert_eq!(inside.has_anonymous_admin(), mode == AuthMode::Off && !enabled);
                assert_eq!(inside.user("root").is_some(), mode == AuthMode::Off || enabled);
                if let Some((_, grant)) = inside.user("root") {
                    assert_eq!(has(grant, Power::Operator), mode != AuthMode::Closed, "ACCESS-11");
                }
                let is_open = mode != AuthMode::Closed && !enabled;
                for anonymous in [&outside.anonymous, &inside.anonymous] {
                    let has_proofs = anonymous.missing_permission(Requirement::EtcdProofs).is_none();
                    let ways = [anonymous.can_read_etcd(Keys::ALL), has(anonymous, Power::Backup), has_proofs];
                    assert_eq!(ways, [is_open; 3], "{mode:?}, {enabled}");
                }
                assert_eq!(outside.anonymous.can_write(Keys::ALL), mode != AuthMode::Closed);
            }
        }
    }

    #[test]
    fn the_accounts_leave_half_of_the_policy_to_admins() {
        let with_role = |bytes| {
            let role = v1::Role { name: "r".repeat(bytes), rights: None };
            replace(&v1::Policy::default(), v1::Policy { roles: vec![role], ..Default::default() })
        };
        assert!(with_role(ACCOUNTS_BYTES_MAX - 10).is_ok() && with_role(ACCOUNTS_BYTES_MAX).is_err());
    }

    #[test]
    fn access_3_a_change_of_the_accounts_may_contain_nothing_else() {
        let (users, etcd) = (vec![v1::User::default()], Some(v1::EtcdAccounts::default()));
        let (open, protected) = (v1::Policy::default(), v1::Policy { users: users.clone(), ..Default::default() });
        let next = v1::Policy { number: 1, etcd, ..Default::default() };
        let with_user = v1::Policy { users, ..next.clone() }.encode_to_vec();
        assert!(are_only_change(&open, &next.encode_to_vec()));
        assert!(!are_only_change(&open, &with_user));
        assert!(!are_only_change(&protected, &with_user));
        assert!(!are_only_change(&open, b"\xff"));
    }
}
