//! Tracks the clients that still connect without credentials while the cluster is open.

use mareedb_api::v1;
use mareedb_ipc::world::wall_ms;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Maximum number of tracked addresses. A new address evicts the least recently seen one.
const ADDRESSES_MAX: usize = 128;
const HOUR_MS: u64 = 3_600_000;

/// The request count and the time of the last request, by call name.
type Calls = BTreeMap<String, (u64, u64)>;

#[derive(Default)]
pub(crate) struct AnonymousCallers(Mutex<BTreeMap<IpAddr, Calls>>);

impl AnonymousCallers {
    /// Counts an anonymous request. `call` must come from a small, fixed set of names.
    pub(crate) fn count(&self, address: IpAddr, call: &str) {
        let mut all = self.0.lock();
        if all.len() >= ADDRESSES_MAX && !all.contains_key(&address) {
            let oldest = all.iter().min_by_key(|(_, calls)| calls.values().map(|(_, at)| *at).max());
            let oldest = oldest.map_or(address, |(address, _)| *address);
            all.remove(&oldest);
        }
        let calls = all.entry(address).or_default();
        match calls.get_mut(call) {
            Some(known) => *known = (known.0 + 1, wall_ms()),
            None => drop(calls.insert(call.into(), (1, wall_ms()))),
        }
    }

    /// Returns the anonymous callers seen in the last hour.
    pub(crate) fn recent(&self, node: &str) -> Vec<v1::AnonymousCaller> {
        let (since, all) = (wall_ms().saturating_sub(HOUR_MS), self.0.lock());
        let calls = all.iter().flat_map(|(address, calls)| calls.iter().map(move |call| (address, call)));
        calls
            .filter(|(_, (_, (_, at)))| *at >= since)
            .map(|(address, (call, &(count, at_unix_ms)))| v1::AnonymousCaller {
                node: node.into(),
                address: address.to_string(),
                call: call.clone(),
                count,
                at_unix_ms,
            })
            .collect()
    }
}
