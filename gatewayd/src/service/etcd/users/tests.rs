use super::*;
use crate::auth::Keys;
use bytes::Bytes;
use pb::permission::Type;
use prost::Message;

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn policy(users: Vec<(&str, v1::Rights)>, roles: Vec<(&str, v1::Rights)>) -> v1::Policy {
    let user = |(name, rights): (&str, _)| v1::User { name: name.into(), rights: Some(rights), ..Default::default() };
    let role = |(name, rights): (&str, _)| v1::Role { name: name.into(), rights: Some(rights) };
    let (users, roles) = (users.into_iter().map(user).collect(), roles.into_iter().map(role).collect());
    v1::Policy { mode: "closed".into(), users, roles, ..Default::default() }
}

fn with_roles(roles: &[&str]) -> v1::Rights {
    v1::Rights { roles: names(roles), ..Default::default() }
}

fn edited(policy: &v1::Policy, edit: &Edit) -> Result<Policy, EtcdError> {
    Ok(Policy::decode(edit.apply(policy, &Secrets::default())?.0.encode_to_vec().into()))
}

/// Returns all strings of up to `length` bytes over an alphabet with the smallest byte, neighbours and invalid UTF-8.
fn strings(length: usize) -> Vec<Bytes> {
    let mut all = vec![Bytes::new()];
    for shorter in if length > 0 { strings(length - 1) } else { Vec::new() } {
        all.extend([0, 1, b'a', b'b', 0xff].map(|byte| Bytes::from([&shorter[..], &[byte]].concat())));
    }
    all
}

/// Returns whether a permission includes a key, by etcd's rules.
fn includes(permission: &pb::Permission, key: &Bytes) -> bool {
    match &permission.range_end[..] {
        [] => *key == permission.key,
        [0] => *key >= permission.key,
        _ => permission.key <= *key && *key < permission.range_end,
    }
}

#[test]
fn access_9_a_permission_is_granted_exactly() {
    let before = policy(vec![("anna", with_roles(&["app"]))], vec![("app", v1::Rights::default())]);
    let (bounds, keys, mut granted) = (strings(2), strings(3), 0);
    for (key, range_end) in bounds.iter().flat_map(|key| bounds.iter().map(move |end| (key, end))) {
        for perm_type in 0..4 {
            let permission = pb::Permission { perm_type, key: key.clone(), range_end: range_end.clone() };
            let edit = Edit::GrantPermission { role: "app".into(), permission: permission.clone() };
            let Ok(after) = edited(&before, &edit) else { continue };
            let grant = after.user("anna").unwrap().1;
            let may_read = [Type::Read, Type::Readwrite].map(i32::from).contains(&perm_type);
            let may_write = [Type::Write, Type::Readwrite].map(i32::from).contains(&perm_type);
            for key in keys.iter().filter(|key| !key.is_empty()) {
                let is_included = includes(&permission, key);
                assert_eq!(
                    (grant.can_read_etcd(Keys::One(key)), grant.can_write_etcd(Keys::One(key))),
                    (is_included && may_read, is_included && may_write),
                    "ACCESS-9: {permission:?} and {key:?}"
                );
            }
            assert_eq!(permission::list(&role_rights(&after.document, "app").unwrap()), [permission]);
            granted += 1;
        }
    }
    // Each of 30 keys is granted alone, without an end, and up to each later key, with three types.
    assert_eq!(granted, (30 + 30 + 30 * 29 / 2) * 3);
}

#[test]
fn access_10_no_edit_changes_a_native_permission_or_a_privilege() {
    let native = v1::Rights { read: names(&["n/"]), etcd_write: names(&["a"]), ..Default::default() };
    let monitor = v1::Rights { powers: names(&["monitor"]), ..Default::default() };
    let writer = v1::Rights { write: names(&["w/"]), ..Default::default() };
    let app = v1::Rights { etcd_read: names(&["a"]), ..Default::default() };
    let users =
        vec![("direct", writer.clone()), ("holder", with_roles(&["app", "native"])), ("plain", with_roles(&["app"]))];
    let before = policy(users, vec![("app", app), ("monitor", monitor), ("native", native), ("root", writer)]);
    // A user or role that does not exist has no permissions.
    let native_rights = |policy: &v1::Policy| {
        let decoded = Policy::decode(policy.encode_to_vec().into());
        let of_user = |user: &v1::User| decoded.user(&user.name).map(|(_, grant)| grant.permissions());
        let all =
            before.users.iter().map(of_user).chain(before.roles.iter().map(|it| role_rights(policy, &it.name).ok()));
        Vec::from_iter(all.map(Option::unwrap_or_default).map(|rights| (rights.powers, rights.read, rights.write)))
    };
    let (key, range_end) = (Bytes::from("a"), Bytes::from("b"));
    let permission = pb::Permission { perm_type: Type::Read.into(), key: key.clone(), range_end: range_end.clone() };
    let mut edits = Vec::from_iter(before.users.iter().map(|user| Edit::DeleteUser(user.name.clone())));
    for role in before.roles.iter().map(|role| &role.name) {
        edits.push(Edit::AddRole(role.clone()));
        edits.push(Edit::DeleteRole(role.clone()));
        edits.push(Edit::GrantPermission { role: role.clone(), permission: permission.clone() });
        edits.push(Edit::RevokePermission { role: role.clone(), key: key.clone(), range_end: range_end.clone() });
        for user in before.users.iter().map(|user| &user.name) {
            edits.push(Edit::GrantRole { user: user.clone(), role: role.clone() });
            edits.push(Edit::RevokeRole { user: user.clone(), role: role.clone() });
        }
    }
    let mut applied = 0;
    for edit in edits {
        let Ok(after) = edited(&before, &edit) else { continue };
        assert_eq!(native_rights(&after.document), native_rights(&before), "ACCESS-10: {edit:?}");
        applied += 1;
    }
    // `plain` and `app` are deleted, `app` is granted three times and revoked twice, and prefixes change six times.
    assert_eq!(applied, 13);
}

#[test]
fn granting_root_creates_the_role_and_records_its_permissions() {
    let before = policy(vec![("root", v1::Rights::default())], Vec::new());
    let grant = Edit::GrantRole { user: "root".into(), role: "root".into() };
    let (after, description) = grant.apply(&before, &Secrets::default()).unwrap();
    assert_eq!(
        description,
        "add the role root; grant power 'admin', power 'backup', etcd-write ''; change the user root; grant role 'root'"
    );
    let narrower = pb::Permission { perm_type: Type::Read.into(), key: "\0".into(), range_end: "\0".into() };
    for edit in [Edit::AddRole("root".into()), Edit::GrantPermission { role: "root".into(), permission: narrower }] {
        assert_eq!(edited(&after, &edit).unwrap().document, after, "{edit:?}");
    }
}
