//! Human-readable output of the `auth`, `user` and `role` commands.

use crate::output::{counted, readable};
use crate::table::{ago, aligned, thousands};
use mareedb_api::values::AuthMode;
use mareedb_api::{time, v1};

fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows = [header.map(str::to_owned)].into_iter().chain(rows);
    aligned(&rows.map(Vec::from).collect::<Vec<_>>())
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.to_owned()
}

pub(super) fn permissions(permissions: Option<&v1::Rights>) -> String {
    let v1::Rights { roles, powers, read, write, etcd_read, etcd_write, etcd_ranges } =
        permissions.cloned().unwrap_or_default();
    let keys = |verb: &'static str| {
        move |prefix: &String| match prefix.as_str() {
            "" => format!("{verb} all keys"),
            prefix => format!("{verb} '{}'", readable(prefix.as_bytes())),
        }
    };
    let named =
        roles.iter().map(|role| format!("role {role}")).chain(powers.iter().map(|power| format!("power {power}")));
    let lists = [
        ("read", read),
        ("write", write),
        ("etcd-read", etcd_read),
        ("etcd-write", etcd_write),
        ("etcd-range", etcd_ranges),
    ];
    let all: Vec<String> = named.chain(lists.iter().flat_map(|(verb, list)| list.iter().map(keys(verb)))).collect();
    if all.is_empty() { "no permissions".into() } else { all.join(", ") }
}

pub(super) fn users(users: &[v1::User]) -> String {
    if users.is_empty() {
        return "There are no users. To add the first one: maree-db-cli user credentials NAME --write PREFIX\n".into();
    }
    let token = |token: &v1::Token| match token.expires_unix_ms {
        0 => token.id.clone(),
        at => format!("{} (until {:.10})", token.id, time::show(at)),
    };
    let row = |user: &v1::User| {
        let password = if user.password_hash.is_empty() { "no" } else { "yes" };
        let tokens: Vec<String> = user.tokens.iter().map(token).collect();
        [user.name.clone(), password.into(), or_dash(&tokens.join(", ")), permissions(user.rights.as_ref())]
    };
    table(["USER", "PASSWORD", "TOKENS", "PERMISSIONS"], users.iter().map(row))
}

/// Returns a line about the etcd accounts, which are separate from the cluster's users, or nothing if there are none.
pub(super) fn etcd_accounts(policy: &v1::Policy) -> String {
    policy.etcd.as_ref().filter(|accounts| !accounts.users.is_empty()).map_or_default(|accounts| {
        let count = counted(accounts.users.len() as u64, "etcd account");
        format!("The etcd port also has {count}. To list them: etcdctl user list\n")
    })
}

pub(super) fn roles(policy: &v1::Policy) -> String {
    if policy.roles.is_empty() {
        return "There are no roles. To add one, for example: maree-db-cli role add shop --write shop/\n".into();
    }
    let row = |role: &v1::Role| {
        let has_role = |user: &&v1::User| user.rights.as_ref().is_some_and(|it| it.roles.contains(&role.name));
        let users: Vec<&str> = policy.users.iter().filter(has_role).map(|user| &*user.name).collect();
        [role.name.clone(), permissions(role.rights.as_ref()), or_dash(&users.join(", "))]
    };
    table(["ROLE", "PERMISSIONS", "USERS"], policy.roles.iter().map(row))
}

pub(super) fn status(status: &v1::AuthStatus) -> String {
    let policy = status.policy.clone().unwrap_or_default();
    let mode = policy.mode.parse().unwrap_or(AuthMode::Closed);
    let anonymous = match mode {
        AuthMode::Closed => permissions(policy.anonymous.as_ref()),
        AuthMode::Off | AuthMode::On if policy.etcd.as_ref().is_some_and(|accounts| accounts.enabled) => {
            "all native keys, and all privileges except admin, backup and, on other machines, operator".into()
        }
        AuthMode::Off | AuthMode::On => "all keys, and all privileges except admin".into(),
    };
    let mut out = format!(
        "Mode: {}\nUsers: {}, roles: {}\nWithout credentials: {anonymous}\n",
        policy.mode,
        policy.users.len(),
        policy.roles.len()
    );
    if let Some(local) = policy.local.as_ref().filter(|_| mode == AuthMode::Closed) {
        out += &format!("Login users of a node: {}\nRoot and the node's user: everything\n", permissions(Some(local)));
    }
    if let Some(v1::EtcdAccounts { enabled, users, roles }) = &policy.etcd {
        let state = if *enabled { "required on the etcd port" } else { "disabled" };
        out += &format!("etcd accounts: {state}; users: {}, roles: {}\n", users.len(), roles.len());
    }
    for fingerprint in &policy.refused_certificates {
        out += &format!("Revoked certificate: {fingerprint}\n");
    }
    let member = |it: &v1::MemberAuth| {
        let number = if it.tls_mode.is_empty() { "no response".into() } else { it.number.to_string() };
        [
            it.node.clone(),
            or_dash(if it.tls_mode == "off" { "automatic" } else { &it.tls_mode }),
            or_dash(&it.mode),
            number,
        ]
    };
    out += &format!("\n{}", table(["NODE", "TLS", "MODE", "CHANGES"], status.members.iter().map(member)));
    let caller = |it: &v1::AnonymousCaller| {
        let since = ago(crate::now_ms().saturating_sub(it.at_unix_ms));
        [it.address.clone(), it.node.clone(), it.call.clone(), thousands(it.count), format!("{since} ago")]
    };
    match &status.anonymous_callers[..] {
        _ if mode == AuthMode::Closed => out,
        [] => out + "\nNo anonymous clients in the last hour. Next: maree-db-cli auth close --defaults\n",
        callers => {
            out + "\nAnonymous clients in the last hour:\n"
                + &table(["ADDRESS", "NODE", "CALL", "COUNT", "LAST"], callers.iter().map(caller))
        }
    }
}

pub(super) fn caller(caller: &v1::Caller) -> String {
    let (user, by) = (if caller.user.is_empty() { "none" } else { &caller.user }, &caller.by);
    let note =
        if caller.mode == AuthMode::Off.as_str() { "; credentials apply only to the admin privilege" } else { "" };
    format!(
        "User: {user}\nAuthenticated by: {by}\nPermissions: {}\nMode: {}{note}\n",
        permissions(caller.rights.as_ref()),
        or_dash(&caller.mode)
    )
}

pub(super) fn audit_events(audit_events: &v1::Acts) -> String {
    let row = |event: &v1::Act| [time::show(event.at_unix_ms), or_dash(&event.by), readable(event.what.as_bytes())];
    table(["TIME", "CALLER", "EVENT"], audit_events.acts.iter().map(row))
}
