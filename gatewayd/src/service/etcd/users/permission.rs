//! Converts between etcd's permissions on key ranges and the prefixes of the policy.

use crate::service::etcd::EtcdError;
use bytes::Bytes;
use mareedb_api::keys::after_prefix;
use mareedb_api::{etcd as pb, v1};
use mareedb_planted::planted;
use pb::permission::Type;
use std::collections::BTreeMap;
use tonic::Code;

/// No key is empty, so this is the first key. As the end of a range, it stands for the end of the key space.
const ZERO: &[u8] = b"\0";

/// Returns the prefix that selects exactly the keys of a range, if there is one (ACCESS-9).
pub(super) fn prefix_of(key: &[u8], range_end: &[u8]) -> Option<String> {
    if key == ZERO && range_end == ZERO {
        return Some(String::new());
    }
    let is_prefix = !key.is_empty() && after_prefix(key) == range_end;
    planted!(EtcdPermissionWidened => let is_prefix = true);
    String::from_utf8(key.to_vec()).ok().filter(|_| is_prefix)
}

/// Rejects a range that etcd rejects too.
pub(super) fn check_range(pb::Permission { key, range_end, .. }: &pb::Permission) -> Result<(), EtcdError> {
    let is_valid = !key.is_empty() && (range_end.is_empty() || range_end == ZERO || key < range_end);
    if is_valid { Ok(()) } else { Err(EtcdError::InvalidAuthManagement) }
}

/// Returns the prefix of a permission, and whether it may be written.
///
/// ACCESS-9: a permission that the policy cannot represent exactly is rejected, and never widened.
pub(super) fn translate(permission: &pb::Permission) -> Result<(String, bool), EtcdError> {
    let unsupported = |reason: &str| EtcdError::Other(Code::InvalidArgument, format!("nothing was granted: {reason}"));
    let prefix = prefix_of(&permission.key, &permission.range_end).ok_or_else(|| {
        unsupported(
            "Maree-DB grants permissions on UTF-8 prefixes, not on single keys or other ranges; use --prefix if the \
             role may access all keys that start with this one",
        )
    })?;
    match Type::try_from(permission.perm_type) {
        Ok(Type::Read) => Ok((prefix, false)),
        Ok(Type::Readwrite) => Ok((prefix, true)),
        Ok(Type::Write) => {
            Err(unsupported("write access includes read access in Maree-DB; use readwrite if the role may also read"))
        }
        Err(_) => Err(unsupported("the type of a permission must be READ or READWRITE")),
    }
}

/// Returns the permissions on etcd keys, ordered by key.
pub(super) fn list(rights: &v1::Rights) -> Vec<pb::Permission> {
    let mut types: BTreeMap<&str, Type> = rights.etcd_read.iter().map(|it| (it.as_str(), Type::Read)).collect();
    types.extend(rights.etcd_write.iter().map(|it| (it.as_str(), Type::Readwrite)));
    let permission = |(prefix, kind): (&str, Type)| {
        let (key, range_end) = match prefix.as_bytes() {
            [] => (Bytes::from_static(ZERO), Bytes::from_static(ZERO)),
            prefix => (Bytes::copy_from_slice(prefix), after_prefix(prefix)),
        };
        pb::Permission { perm_type: kind.into(), key, range_end }
    };
    types.into_iter().map(permission).collect()
}
