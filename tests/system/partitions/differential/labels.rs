//! Makes the responses of two clusters comparable, although their revisions and lease ids differ.
//!
//! The revision that a write returns is labelled with the number of its call. Responses are compared with labels in
//! place of revisions, so an item that was written at any other revision shows as a difference.

use bytes::Bytes;
use mareedb_api::keys::lease_in_name;
use mareedb_api::v1;
use std::collections::BTreeMap;

/// The name of the only lock.
pub(super) const LOCK: &str = "lock";
/// The label of a revision that no response has returned.
const UNKNOWN: u64 = u64::MAX;

/// Replaces the numbers that `put_back` has appended to a key.
fn map_suffixes(key: &[u8], map: impl Fn(u64) -> u64) -> Bytes {
    let mapped = |part: &[u8]| Some(map(str::from_utf8(part).ok()?.parse().ok()?).to_string().into_bytes());
    let mut parts = key.split(|byte| *byte == b'~');
    let name = parts.next().map(<[u8]>::to_vec);
    let parts = name.into_iter().chain(parts.map(|part| mapped(part).unwrap_or_else(|| part.to_vec())));
    Vec::from_iter(parts).join(&b'~').into()
}

/// The labels of one cluster's revisions.
#[derive(Default)]
pub(super) struct Labels(BTreeMap<u64, u64>);

impl Labels {
    /// Labels the revision of a write, unless it is a retry. Returns the revision's label.
    pub(super) fn add(&mut self, revision: u64, label: u64) -> u64 {
        let is_newest = self.0.last_key_value().is_none_or(|(newest, _)| revision > *newest);
        assert!(is_newest || self.0.contains_key(&revision), "a write has got the old revision {revision}");
        *self.0.entry(revision).or_insert(label)
    }

    pub(super) fn label(&self, revision: u64) -> u64 {
        if revision == 0 { 0 } else { self.0.get(&revision).copied().unwrap_or(UNKNOWN) }
    }

    /// Returns the revision with this label, or 0 if there is none.
    pub(super) fn revision(&self, label: u64) -> u64 {
        self.0.iter().find(|(_, own)| **own == label).map_or(0, |(revision, _)| *revision)
    }

    /// Returns the key that a lease has in the lock's queue.
    pub(super) fn lock_key(&self, lease_label: u64) -> Bytes {
        format!("{LOCK}/{}", self.revision(lease_label)).into()
    }

    /// Returns the real key of a labelled item.
    pub(super) fn key_of(&self, item: &v1::Item) -> Bytes {
        if item.key.starts_with(LOCK.as_bytes()) {
            self.lock_key(item.lease)
        } else {
            map_suffixes(&item.key, |label| self.revision(label))
        }
    }

    pub(super) fn label_key(&self, key: &mut Bytes) {
        if let Some(lease) = lease_in_name(key) {
            *key = format!("{LOCK}/#{}", self.label(lease)).into();
        }
        *key = map_suffixes(key, |revision| self.label(revision));
    }

    pub(super) fn label_items<'a>(&self, items: impl IntoIterator<Item = &'a mut v1::Item>) {
        for item in items {
            self.label_key(&mut item.key);
            item.on_expiry.iter_mut().for_each(|put| self.label_key(&mut put.key));
            item.expires_unix_ms = u64::from(item.expires_unix_ms != 0);
            for revision in [&mut item.create_revision, &mut item.mod_revision, &mut item.lease] {
                *revision = self.label(*revision);
            }
        }
    }
}
