//! The counter workload. A counter is a key's version, so a write that is applied twice increments it twice.

use super::{COUNTERS, Object, Worker};
use crate::client::{Condition, Reply, Request};
use mareedb_history::{Call, Consistency, Response};

impl Worker {
    pub(super) async fn counter(&mut self) -> bool {
        let counter = self.name("c", COUNTERS);
        self.workload.add_object(Object::Counter(counter.clone()));
        if self.random.percent(30) {
            return self.read_counter(&counter).await;
        }
        let call = Call::Increment { counter: counter.clone(), amount: 1 };
        let value = self.unique().to_string();
        let request = Request::Put(counter, value, Condition::None);
        // Usually use an idempotency key, because this workload is meant to detect retries that are applied twice.
        let keyed = self.random.percent(80);
        self.record(call, &request, keyed, |_, reply| match reply {
            Reply::Written(revision) => Some(Response::Incremented { value: None, revision: Some(*revision) }),
            _ => None,
        })
        .await
    }

    pub(super) async fn read_counter(&mut self, counter: &str) -> bool {
        let call = Call::CounterRead { counter: counter.to_owned(), consistency: Consistency::Linearizable };
        // Use a range read, which returns the version in both APIs. No name is a prefix of another.
        let request = Request::Range { prefix: counter.to_owned(), consistency: Consistency::Linearizable };
        self.record(call, &request, false, |_, reply| match reply {
            Reply::Items(items) => Some(Response::Count { value: items.first().map_or(0, |item| item.version) }),
            _ => None,
        })
        .await
    }
}
