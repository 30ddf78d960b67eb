//! Converts between etcd's permissions on key ranges and those of the policy.

use crate::auth::etcd_ranges;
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
fn prefix_of(key: &[u8], range_end: &[u8]) -> Option<String> {
    if key == ZERO && range_end == ZERO {
        return Some(String::new());
    }
    let is_prefix = !key.is_empty() && after_prefix(key) == range_end;
    planted!(EtcdPermissionWidened => let is_prefix = true);
    String::from_utf8(key.to_vec()).ok().filter(|_| is_prefix)
}

/// Returns the permissions that allow exactly what etcd's does (ACCESS-9). Write access to a prefix includes reading.
pub(super) fn translate(permission: &pb::Permission) -> Result<v1::Rights, EtcdError> {
    let mut rights = v1::Rights::default();
    match (prefix_of(&permission.key, &permission.range_end), Type::try_from(permission.perm_type)) {
        (Some(prefix), Ok(Type::Read)) => rights.etcd_read.push(prefix),
        (Some(prefix), Ok(Type::Readwrite)) => rights.etcd_write.push(prefix),
        _ => rights.etcd_ranges.push(etcd_ranges::format(permission).ok_or_else(|| {
            let message = "nothing was granted: the type of a permission must be READ, WRITE or READWRITE";
            EtcdError::Other(Code::InvalidArgument, message.into())
        })?),
    }
    Ok(rights)
}

/// Returns those of `rights` that are on exactly this range of the etcd keys.
pub(super) fn on_range(rights: &v1::Rights, key: &[u8], range_end: &[u8]) -> v1::Rights {
    let prefix = prefix_of(key, range_end);
    let select = |all: &[String]| all.iter().filter(|it| Some(*it) == prefix.as_ref()).cloned().collect();
    let is_match =
        |text: &&String| etcd_ranges::parse(text).is_some_and(|it| it.key == key && it.range_end == range_end);
    v1::Rights {
        etcd_read: select(&rights.etcd_read),
        etcd_write: select(&rights.etcd_write),
        etcd_ranges: rights.etcd_ranges.iter().filter(is_match).cloned().collect(),
        ..Default::default()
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
    let ranges = rights.etcd_ranges.iter().filter_map(|text| etcd_ranges::parse(text));
    let mut all = Vec::from_iter(types.into_iter().map(permission).chain(ranges));
    all.sort_by(|one, other| one.key.cmp(&other.key));
    all
}
