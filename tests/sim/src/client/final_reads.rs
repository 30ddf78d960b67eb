//! Reads all keys at the end of a run, after the replicas have converged. This exposes writes that were lost or applied
//! twice late in the run.

use super::{COUNTER, Client, Clients, FINAL_READER, ONCE, PROBE_SUFFIX, STRAY, get, value_and_revision};
use crate::cluster::Cluster;
use mareedb_consensusd::bft::byzantine::FORGED_KEY;
use mareedb_history::{Call, Consistency, Object, Outcome, Response};
use mareedb_ipc::wire::stable::command::Item;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Reads every key that appears in the history.
pub async fn read_all(cluster: Rc<Cluster>, clients: Rc<Clients>, seed: u64) {
    let mut client = Client::new(cluster, clients.clone(), seed, FINAL_READER);
    let mut keys: BTreeSet<String> = BTreeSet::from([STRAY.to_owned(), COUNTER.to_owned()]);
    keys.extend(client.cluster.plan.bft.as_ref().map(|_| FORGED_KEY.to_owned()));
    for operation in client.cluster.history.borrow().iter() {
        if let Object::Register(key) = operation.call.object() {
            keys.insert(key.to_owned());
        }
    }
    for key in keys {
        client.final_read(&key).await;
    }
    if client.is_partitioned() {
        client.refresh_routes();
    }
    client.read_all_lists().await;
    if clients.opened.get() {
        client.accounts(Consistency::Linearizable).await;
    }
    clients.final_reads_done.set(true);
}

/// Returns the violation that a key's final state proves, regardless of the responses that clients received.
fn violation(key: &str, item: &Item) -> Option<(&'static str, String)> {
    if key == STRAY {
        let message = "a write with the wrong range epoch took effect".to_owned();
        return Some(("EPOCH", message));
    }
    if key == FORGED_KEY {
        return Some(("INVENTED", "a Byzantine node forged a write from another node".into()));
    }
    // These keys are written once and never deleted.
    if key.starts_with(ONCE) && !key.ends_with(PROBE_SUFFIX) && item.version != 1 {
        let message = format!("the write of {key} with an idempotency key took effect {} times", item.version);
        return Some(("ONCE-1", message));
    }
    None
}

impl Client {
    async fn final_read(&mut self, key: &str) {
        let start_ns = self.cluster.world.now_ns();
        let items = loop {
            // No timeout is needed here, because the run has a deadline for all final reads.
            if let Ok(items) = self.read(&get(key, None)).await {
                break items;
            }
        };
        if let Some((id, message)) = items.first().and_then(|item| violation(key, item)) {
            self.cluster.report_violation(id, message);
        }
        let (value, revision) = value_and_revision(items);
        let consistency = Consistency::Linearizable;
        let (call, response) = if key == COUNTER {
            let value = value.map_or(0, |text| text.parse().unwrap_or(0));
            let counter = key.to_owned();
            let call = Call::CounterRead { counter, consistency };
            (call, Response::Count { value })
        } else {
            let key = key.to_owned();
            (Call::Get { key, consistency }, Response::Value { value, revision })
        };
        self.record(start_ns, call, Outcome::Ok(response));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::Revision;

    #[test]
    fn final_state_reveals_duplicate_and_forbidden_writes() {
        let item = |version| Item {
            key: "any".into(),
            value: "any".into(),
            create_revision: Revision(3),
            mod_revision: Revision(3),
            version,
            expiry: None,
            by: String::new(),
        };
        let id = |key, version| violation(key, &item(version)).map(|(id, _)| id);
        assert_eq!(id("once.1.4", 1), None);
        assert_eq!(id("once.1.4", 2), Some("ONCE-1"));
        assert_eq!(id("stray", 1), Some("EPOCH"));
        assert_eq!(id("k1", 7), None);
    }
}
