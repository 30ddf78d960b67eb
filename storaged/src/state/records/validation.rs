//! Validates the pairs of a tree that is verified or received from another node.

use super::holds::Claim;
use super::{ExpiryTarget, IdempotencyRecord, Lease, Session, StateRecord, VersionRef, change_list, read};
use crate::state::keys;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Election, Outcome};
use mareedb_ipc::wire::stable::two_phase::Decision;

/// Whether a raw pair is one that this version could have written.
pub(crate) fn is_valid_record(key: &[u8], value: &[u8]) -> bool {
    let is_version = |may_be_deletion: bool| {
        VersionRef::decode(value).is_ok_and(|version| {
            let mut expiry_puts = version.expiry.iter().filter_map(|it| it.on_expiry.as_ref());
            // A key at the maximum version number could never be written again.
            version.version < u64::MAX
                && expiry_puts.all(|put| keys::is_user_key(&put.key))
                && (may_be_deletion || version.value.is_some())
        })
    };
    match key.first() {
        Some(b'a') => {
            let older = keys::HistorySpace::Retained.parse(key);
            older.is_some_and(|older| older.superseded.is_some()) && is_version(false)
        }
        Some(b'b') => {
            keys::parse_retained_change(key).is_some() && read::<change_list::RetainedChange<'_>>(value).is_ok()
        }
        Some(b'c') => {
            keys::parse_changes(key).is_some() && change_list::decode_changes(value).all(|change| change.is_ok())
        }
        Some(b'd') => is_version(false),
        Some(b'j') => key.get(1 + 8..).is_some_and(keys::is_user_key) && value.is_empty(),
        Some(b'k') => keys::parse_leased(key).is_some() && value.is_empty(),
        Some(b'l') => keys::parse_lease(key).is_some() && read::<Lease>(value).is_ok(),
        Some(b'w') => keys::is_user_key(&key[1..]) && read::<ExpiryTarget>(value).is_ok(),
        Some(b'x') => keys::parse_due(key).is_some() && value.is_empty(),
        Some(b'y') => keys::is_user_key(&key[1..]) && read::<u64>(value).is_ok(),
        // The chunks of a hold are decoded together, when the tree is opened.
        Some(b'p') => keys::parse_hold(key).is_some(),
        Some(b'u') => key == keys::CLAIMS && read::<Vec<Claim>>(value).is_ok(),
        Some(b'q') => keys::parse_decision(key).is_some() && read::<Decision>(value).is_ok(),
        Some(b'n') => keys::parse_delivered(key).is_some() && read::<Revision>(value).is_ok(),
        Some(b'h') => keys::parse_history(key).is_some_and(|older| is_version(older.superseded.is_none())),
        Some(b'g') => {
            let older = keys::parse_garbage(key).and_then(|(_, key)| keys::parse_history(key));
            older.is_some_and(|older| older.superseded.is_none()) && value.is_empty()
        }
        Some(b'f') => key == keys::FLOOR && read::<Revision>(value).is_ok(),
        Some(b'i') => {
            std::str::from_utf8(&key[1..]).is_ok()
                && read::<IdempotencyRecord>(value).is_ok_and(|record| read::<Outcome>(&record.outcome).is_ok())
        }
        Some(b'e') => keys::parse_expiry(key).is_some() && (value.is_empty() || read::<u64>(value).is_ok()),
        Some(b'o') => keys::parse_session(key).is_some() && read::<Session>(value).is_ok(),
        Some(b'r') => keys::parse_result(key).is_some() && read::<Outcome>(value).is_ok(),
        Some(b'v') => keys::parse_election(key).is_some() && read::<Election>(value).is_ok(),
        Some(b's') => key == keys::STATE_RECORD && StateRecord::decode(value).is_ok(),
        Some(b't') => keys::parse_tile(key).is_some(),
        _ => false,
    }
}
