//! The set workload. Each element is a key, and the set is read as a range.

use super::{DEFAULT_CLIENTS, Object, SETS, Worker};
use crate::client::{Condition, Reply, Request};
use mareedb_history::{Call, Consistency, Response};

fn prefix(set: &str) -> String {
    format!("{set}/")
}

impl Worker {
    pub(super) async fn set(&mut self) -> bool {
        // Each read returns the whole set, so the cost of the long-lived one grows with the square of its rate.
        let set = if self.workload.has_partitions && self.random.percent(60) && self.is_among(DEFAULT_CLIENTS) {
            self.workload.long_set(self.generation)
        } else {
            self.name("s", SETS)
        };
        self.workload.add_object(Object::Set(set.clone()));
        match self.random.below(100) {
            0..=69 => self.add(&set).await,
            70..=84 => self.read_set(&set, Consistency::Linearizable).await,
            85..=94 => {
                let limit = self.pick_staleness();
                self.read_set(&set, limit).await
            }
            _ => self.read_set(&set, Consistency::Stale).await,
        }
    }

    /// Adds an element to the set that spans a partition boundary, and then reads the set.
    pub(super) async fn add_and_read_long_set(&mut self) -> bool {
        let set = self.workload.long_set(self.generation);
        self.workload.add_object(Object::Set(set.clone()));
        self.add(&set).await && self.read_set(&set, Consistency::Linearizable).await
    }

    async fn add(&mut self, set: &str) -> bool {
        let element = self.unique();
        let call = Call::SetAdd { set: set.to_owned(), element };
        let key = format!("{}{element}", prefix(set));
        let request = Request::Put(key, element.to_string(), Condition::None);
        let keyed = self.pick_keyed();
        self.record(call, &request, keyed, |_, reply| match reply {
            Reply::Written(revision) => Some(Response::Written { revision: Some(*revision) }),
            _ => None,
        })
        .await
    }

    pub(super) async fn read_set(&mut self, set: &str, consistency: Consistency) -> bool {
        let call = Call::SetRead { set: set.to_owned(), consistency };
        let request = Request::Range { prefix: prefix(set), consistency };
        self.record(call, &request, false, |_, reply| match reply {
            Reply::Items(items) => {
                let elements = items.iter().map(|item| item.value.parse().ok());
                Some(Response::Set { elements: elements.collect::<Option<_>>()? })
            }
            _ => None,
        })
        .await
    }
}
