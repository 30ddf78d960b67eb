//! The register workload: put, get, delete and compare-and-swap on single keys.

use super::{DEFAULT_CLIENTS, Object, REGISTERS, Worker, malformed};
use crate::client::{Compare, Condition, Failure, Item, Reply, Request, Step};
use mareedb_api::ErrorCode;
use mareedb_history::{Call, Consistency, Response};

impl Worker {
    pub(super) async fn register(&mut self) -> bool {
        let key = self.name("r", REGISTERS);
        self.workload.add_object(Object::Register(key.clone()));
        match self.random.below(100) {
            0..=29 => self.get(&key, Consistency::Linearizable).await,
            30..=39 => {
                let limit = self.pick_staleness();
                self.get(&key, limit).await
            }
            40..=44 => self.get(&key, Consistency::Stale).await,
            45..=47 => match self.seen.get(&key).map(|(_, revision)| *revision) {
                Some(revision) => self.get(&key, Consistency::At(revision)).await,
                None => self.get(&key, Consistency::Linearizable).await,
            },
            48..=70 => self.put(&key).await,
            // Each truncated upload opens a connection.
            71..=74 if self.is_among(DEFAULT_CLIENTS) => self.put_truncated(&key).await,
            75..=79 => self.delete(&key).await,
            _ => self.swap(&key).await,
        }
    }

    pub(super) async fn get(&mut self, key: &str, consistency: Consistency) -> bool {
        let call = Call::Get { key: key.to_owned(), consistency };
        let request = Request::Get { key: key.to_owned(), consistency };
        let name = key.to_owned();
        self.record(call, &request, false, move |worker, reply| {
            let Reply::Items(items) = reply else {
                return None;
            };
            let item = items.first();
            if consistency == Consistency::Linearizable {
                worker.remember(&name, item);
            }
            let revision = item.map(|item| item.revision);
            let value = worker.workload.hide_lost(&name, item.map(|item| item.value.clone()));
            Some(Response::Value { revision: revision.filter(|_| value.is_some()), value })
        })
        .await
    }

    fn remember(&mut self, key: &str, item: Option<&Item>) {
        match item {
            Some(item) => {
                let known = (item.value.clone(), item.revision);
                self.seen.insert(key.to_owned(), known);
            }
            None => {
                self.seen.remove(key);
            }
        }
    }

    async fn put(&mut self, key: &str) -> bool {
        let value = self.unique().to_string();
        let call = Call::Put { key: key.to_owned(), value: value.clone() };
        let request = Request::Put(key.to_owned(), value.clone(), Condition::None);
        let keyed = self.pick_keyed();
        let (name, mut planted) = (key.to_owned(), false);
        let result = self
            .record(call, &request, keyed, |worker, reply| {
                let Reply::Written(revision) = *reply else {
                    return None;
                };
                planted = worker.workload.plant_loss(&name, &value);
                worker.seen.insert(name, (value, revision));
                Some(Response::Written { revision: Some(revision) })
            })
            .await;
        if planted {
            self.get(key, Consistency::Linearizable).await;
            self.workload.plant_again_if_unseen();
        }
        result
    }

    /// Sends a truncated put, which must have no effect.
    async fn put_truncated(&mut self, key: &str) -> bool {
        let value = self.unique().to_string();
        let pending = self.start(Call::Put { key: key.to_owned(), value: value.clone() });
        self.client.put_truncated(key, &value).await;
        let cut = Failure::NoEffect("the upload was truncated".to_owned());
        self.finish(pending, Err(cut))
    }

    async fn delete(&mut self, key: &str) -> bool {
        let call = Call::Delete { key: key.to_owned() };
        let keyed = self.pick_keyed();
        let name = key.to_owned();
        self.record(call, &Request::Delete(name), keyed, |_, reply| match *reply {
            Reply::Deleted(deleted, revision) => Some(Response::Deleted { deleted, revision }),
            _ => None,
        })
        .await
    }

    /// Performs a compare-and-swap by value or by revision. The two are equivalent, because no value is written twice.
    async fn swap(&mut self, key: &str) -> bool {
        let seen = self.seen.get(key).cloned();
        let new = self.unique().to_string();
        let by_value = self.random.percent(50);
        let keyed = self.pick_keyed();
        let name = key.to_owned();
        let (expected, request) = match seen {
            Some((value, _)) if by_value => {
                let compare = Compare::Value(name.clone(), value.clone());
                let steps = vec![Step::Put(name, new.clone())];
                (Some(value), Request::Txn(vec![compare], steps))
            }
            Some((value, revision)) => {
                let condition = Condition::Revision(revision);
                (Some(value), Request::Put(name, new.clone(), condition))
            }
            None if by_value => {
                let compare = Compare::Revision(name.clone(), 0);
                let steps = vec![Step::Put(name, new.clone())];
                (None, Request::Txn(vec![compare], steps))
            }
            None => (None, Request::Put(name, new.clone(), Condition::Absent)),
        };
        let pending = self.start(Call::CompareAndSwap { key: key.to_owned(), expected, new: new.clone() });
        let swapped = match self.client.send(&request, keyed).await {
            Ok(Reply::Written(revision)) => Ok((true, Some(revision))),
            Ok(Reply::Txn { succeeded, revision, .. }) => Ok((succeeded, succeeded.then_some(revision))),
            Ok(other) => Err(malformed(&other)),
            Err(Failure::NoEffect(code)) if code == ErrorCode::PreconditionFailed.as_str() => Ok((false, None)),
            Err(failure) => Err(failure),
        };
        if let Ok((_, revision)) = swapped {
            match revision {
                Some(revision) => self.seen.insert(key.to_owned(), (new, revision)),
                // The cached value is stale.
                None => self.seen.remove(key),
            };
        }
        let result = swapped.map(|(succeeded, revision)| Response::Swapped { succeeded, revision });
        self.finish(pending, result)
    }
}
