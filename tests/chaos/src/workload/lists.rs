//! The list-append workload, whose transactions atomically read and append to several lists.
//!
//! The database has no append operation, so a client reads the lists and writes the extended lists if none has changed.
//!
//! Lists are also read with gets and ranges, so that the checker orders those with the transactions (LIN-5).
//!
//! A transaction stays within a group of lists, and more clients get more groups. A linearizability checker has to
//! search a whole group at once, which is feasible only with few concurrent transactions.

use super::{LISTS, Object, Worker, malformed, no_effect_yet};
use crate::client::{Compare, Failure, Reply, Request, Step};
use mareedb_history::{Call, Consistency, MicroOp, Response};
use std::collections::BTreeMap;

/// Maximum number of attempts per transaction. An attempt fails if a list has changed.
const ATTEMPTS: u32 = 4;

/// The elements and revision of each list that was read, by key.
type ListStates = BTreeMap<String, (Vec<u64>, u64)>;

fn parse(value: &str) -> Option<Vec<u64>> {
    value.split(',').map(|word| word.parse().ok()).collect()
}

fn text(list: &[u64]) -> String {
    let words: Vec<String> = list.iter().map(u64::to_string).collect();
    words.join(",")
}

impl Worker {
    pub(super) async fn lists(&mut self) -> bool {
        let mut steps = Vec::new();
        let groups = self.workload.list_groups();
        let group = self.random.below(groups);
        for _ in 0..=self.random.below(3) {
            // The groups are interleaved, so that one boundary divides all of them.
            let number = self.random.below(LISTS) * groups + group;
            let key = self.numbered("l", number);
            // A database transaction can write each key only once.
            let appended = |step: &MicroOp| matches!(step, MicroOp::Append { key: of, .. } if *of == key);
            if self.random.percent(55) && !steps.iter().any(appended) {
                self.workload.add_object(Object::List(key.clone()));
                let element = self.unique();
                steps.push(MicroOp::Append { key, element });
            } else {
                steps.push(MicroOp::Read { key });
            }
        }
        let (has_succeeded, number) = (self.transact(steps).await, self.random.below(LISTS) * groups + group);
        // A get is most likely to miss a write right after its client has seen a new revision.
        has_succeeded && self.read_list(&self.numbered("l", number)).await
    }

    pub(super) async fn read_list(&mut self, list: &str) -> bool {
        self.transact(vec![MicroOp::Read { key: list.to_owned() }]).await
    }

    async fn transact(&mut self, steps: Vec<MicroOp>) -> bool {
        let call = Call::Lists(steps.clone());
        let reads_only = call.is_read();
        let pending = self.start(call);
        let result = if reads_only { self.read_only(&steps).await } else { self.append(&steps).await };
        self.finish(pending, result)
    }

    async fn read_only(&mut self, steps: &[MicroOp]) -> Result<Response, Failure> {
        let consistency = Consistency::Linearizable;
        let request = match steps {
            [step] => Request::Get { key: key_of(step).to_owned(), consistency },
            _ if self.random.percent(50) => Request::Range { prefix: common_prefix(steps).to_owned(), consistency },
            _ => return self.read_in_txn(steps).await,
        };
        let items = match self.client.send(&request, false).await? {
            Reply::Items(items) => items,
            other => return Err(malformed(&other)),
        };
        let read = steps.iter().map(|step| items.iter().find(|item| item.key == key_of(step)).cloned());
        to_response(steps, &Vec::from_iter(read), None)
    }

    async fn read_in_txn(&mut self, steps: &[MicroOp]) -> Result<Response, Failure> {
        let gets = steps.iter().map(|step| Step::Get(key_of(step).to_owned()));
        let request = Request::Txn(Vec::new(), gets.collect());
        match self.client.send(&request, false).await? {
            Reply::Txn { read, revision, .. } => to_response(steps, &read, Some(revision)),
            other => Err(malformed(&other)),
        }
    }

    async fn append(&mut self, steps: &[MicroOp]) -> Result<Response, Failure> {
        for _ in 0..ATTEMPTS {
            let known = self.read_lists(steps).await?;
            let (compare, operations) = plan(steps, &known);
            let keyed = self.pick_keyed();
            let request = Request::Txn(compare, operations);
            match self.client.send(&request, keyed).await? {
                Reply::Txn { succeeded: true, revision, read } => return to_response(steps, &read, Some(revision)),
                Reply::Txn { .. } => {}
                other => return Err(malformed(&other)),
            }
        }
        Err(Failure::NoEffect("CONFLICT".to_owned()))
    }

    /// Reads the lists that the steps use. A failure here has no effect, since nothing was written yet.
    async fn read_lists(&mut self, steps: &[MicroOp]) -> Result<ListStates, Failure> {
        let mut keys: Vec<&str> = steps.iter().map(key_of).collect();
        keys.sort_unstable();
        keys.dedup();
        let gets = keys.iter().map(|key| Step::Get((*key).to_owned()));
        let request = Request::Txn(Vec::new(), gets.collect());
        let reply = self.client.send(&request, false).await;
        let read = match reply.map_err(no_effect_yet)? {
            Reply::Txn { read, .. } => read,
            other => return Err(malformed(&other)),
        };
        let mut known = ListStates::new();
        for (key, item) in keys.into_iter().zip(read) {
            let state = match item {
                Some(item) => (parse(&item.value).ok_or_else(|| malformed(&item))?, item.revision),
                None => (Vec::new(), 0),
            };
            known.insert(key.to_owned(), state);
        }
        Ok(known)
    }
}

/// Builds a transaction that performs the steps if no list has changed since `known` was read.
fn plan(steps: &[MicroOp], known: &ListStates) -> (Vec<Compare>, Vec<Step>) {
    let compare = known.iter().map(|(key, (_, revision))| Compare::Revision(key.clone(), *revision));
    let operations = steps.iter().map(|step| match step {
        MicroOp::Append { key, element } => {
            let mut list = known.get(key).map_or(Vec::new(), |(list, _)| list.clone());
            list.push(*element);
            Step::Put(key.clone(), text(&list))
        }
        MicroOp::Read { key } => Step::Get(key.clone()),
    });
    (compare.collect(), operations.collect())
}

fn to_response(
    steps: &[MicroOp],
    read: &[Option<crate::client::Item>],
    revision: Option<u64>,
) -> Result<Response, Failure> {
    let mut results = Vec::new();
    for (step, read) in steps.iter().zip(read) {
        results.push(match (step, read) {
            (MicroOp::Append { .. }, _) => None,
            (MicroOp::Read { .. }, None) => Some(Vec::new()),
            (MicroOp::Read { .. }, Some(item)) => Some(parse(&item.value).ok_or_else(|| malformed(&item))?),
        });
    }
    if results.len() != steps.len() {
        return Err(malformed(&read));
    }
    Ok(Response::Lists { results, revision })
}

/// Returns the longest prefix of the keys of all steps.
fn common_prefix(steps: &[MicroOp]) -> &str {
    let first = key_of(&steps[0]);
    let shared = |step| first.bytes().zip(key_of(step).bytes()).take_while(|(a, b)| a == b).count();
    &first[..steps.iter().map(shared).min().unwrap_or(0)]
}

fn key_of(step: &MicroOp) -> &str {
    match step {
        MicroOp::Append { key, .. } | MicroOp::Read { key } => key,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_parsed_as_they_were_written() {
        assert_eq!(parse(&text(&[3, 1, 2])), Some(vec![3, 1, 2]));
        assert_eq!(parse("1,x"), None);
    }

    #[test]
    fn a_plan_compares_the_revisions_of_all_lists() {
        let append = MicroOp::Append { key: "a".into(), element: 7 };
        let read = MicroOp::Read { key: "b".into() };
        let known = ListStates::from([("a".to_owned(), (vec![5], 11)), ("b".to_owned(), (Vec::new(), 0))]);
        let (compare, operations) = plan(&[append, read], &known);
        assert_eq!(compare.len(), 2);
        assert!(matches!(&operations[0], Step::Put(key, value) if key == "a" && value == "5,7"));
        assert!(matches!(&operations[1], Step::Get(key) if key == "b"));
    }
}
