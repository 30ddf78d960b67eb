use super::*;
use crate::state::tree::Tree;
use lsm_tree::Cache;
use mareedb_ipc::wire::NodeId;
use proptest::prelude::*;
use std::sync::Arc;

#[derive(Clone, Debug)]
enum Step {
    Session { id: u8, used: u64 },
    RemoveSession { id: u8 },
    Outcome { id: u8, number: u64, bytes: usize },
    RemoveOutcomes { id: u8, from: u64, to: Option<u64> },
    EndBatch { committed: bool },
    WriteBack,
}

fn step() -> impl Strategy<Value = Step> {
    let id = 0..3u8;
    let number = 0..6u64;
    prop_oneof![
        (id.clone(), any::<u64>()).prop_map(|(id, used)| Step::Session { id, used }),
        id.clone().prop_map(|id| Step::RemoveSession { id }),
        (id.clone(), number.clone(), 0..40usize).prop_map(|(id, number, bytes)| Step::Outcome { id, number, bytes }),
        (id, number.clone(), prop::option::of(number))
            .prop_map(|(id, from, more)| { Step::RemoveOutcomes { id, from, to: more.map(|more| from + more) } }),
        any::<bool>().prop_map(|committed| Step::EndBatch { committed }),
        Just(Step::WriteBack),
    ]
}

/// The pairs that the tree is expected to contain.
type Model = BTreeMap<Vec<u8>, Bytes>;

fn digest(model: &Model) -> u128 {
    let hashes = model.iter().map(|(key, value)| pair_hash(key, value));
    hashes.fold(0, u128::wrapping_add)
}

/// Applies a step to both the sessions and the model. Returns the digest delta.
fn change(session_batch: &mut SessionBatch, model: &mut Model, step: &Step) -> u128 {
    match *step {
        Step::Session { id, used } => {
            let session = Session { node: NodeId(1), low_water: 0, used };
            let id = RandomId(id.into());
            model.insert(keys::session(id), encode(&session).into());
            session_batch.set_session(id, Some(session))
        }
        Step::RemoveSession { id } => {
            let id = RandomId(id.into());
            model.remove(&keys::session(id));
            session_batch.set_session(id, None)
        }
        Step::Outcome { id, number, bytes } => {
            let id = RandomId(id.into());
            let outcome = Bytes::from(vec![7; bytes]);
            model.insert(keys::result(id, number), outcome.clone());
            session_batch.store_outcome(id, number, &outcome)
        }
        Step::RemoveOutcomes { id, from, to } => {
            let id = RandomId(id.into());
            model.retain(|key, _| {
                keys::parse_result(key)
                    .is_none_or(|(of, number)| of != id || number < from || to.is_some_and(|to| number >= to))
            });
            session_batch.remove_outcomes(id, from, to)
        }
        Step::EndBatch { .. } | Step::WriteBack => 0,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// SM-8, DET-1: after any sequence of changes, rollbacks and write-backs, the tree and the digest match the model.
    #[test]
    fn written_back_sessions_match_the_model(steps in prop::collection::vec(step(), 1..60)) {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
        let tree = Tree::create(&dir.path().join("tree"), cache).unwrap();
        let mut sessions = Sessions::default();
        let mut model = Model::new();
        let mut steps = steps.as_slice();
        loop {
            let mut after = model.clone();
            let mut delta = 0u128;
            let mut session_batch = SessionBatch::new(&mut sessions);
            let mut last = None;
            while let Some((step, rest)) = steps.split_first() {
                steps = rest;
                last = Some(step);
                if matches!(step, Step::EndBatch { .. } | Step::WriteBack) {
                    break;
                }
                delta = delta.wrapping_add(change(&mut session_batch, &mut after, step));
                let pin = tree.pin();
                for id in 0..3 {
                    for number in 0..6 {
                        let id = RandomId(id);
                        let known = session_batch.outcome(id, number, &pin).unwrap();
                        prop_assert_eq!(known.as_ref(), after.get(&keys::result(id, number)));
                    }
                }
            }
            if let Some(Step::EndBatch { committed: false }) = last {
                drop(session_batch);
            } else {
                tree.write(session_batch.commit()).publish();
                prop_assert_eq!(digest(&model).wrapping_add(delta), digest(&after));
                model = after;
            }
            if last.is_none() || matches!(last, Some(Step::WriteBack)) {
                tree.write(sessions.write_back()).publish();
                let pin = tree.pin();
                let pairs = pin.range(Bound::Unbounded, Bound::Unbounded);
                let pairs: Model = pairs.map(Result::unwrap).collect();
                prop_assert_eq!(&pairs, &model);
                if last.is_none() {
                    break;
                }
                if model.len().is_multiple_of(2) {
                    sessions = Sessions::read(&pin).unwrap();
                }
            }
        }
    }
}
