//! Tests of the genesis and of configuration changes.

use super::*;
use crate::bft::approvals::Approvals;
use crate::bft::genesis::Founder;
use crate::bft_types::config::Change;
use crate::bft_types::genesis::{Founding, SignedFounding, Terms};
use crate::members::{InitialCluster, Member};
use mareedb_ipc::wire::{decode, encode};

fn terms(node: u64) -> Terms {
    Terms { public_key: public_key(node), settings: settings(), time_ms: NOW_MS + node }
}

/// The initial members of a cluster, each with its last saved record.
struct Founders(Vec<(Founder, Bytes)>);

impl Founders {
    fn start(node: u64, saved: &[u8], terms: Terms) -> Founder {
        let members = (1..=7).map(|node| Member { id: NodeId(node), facts: facts(node) }).collect();
        Founder::new(
            NodeId(node),
            InitialCluster { cluster: CLUSTER, members },
            secret(node),
            decode(saved).ok(),
            terms,
        )
    }

    fn new(terms: impl Fn(u64) -> Terms) -> Founders {
        Founders((1..=7).map(|node| (Founders::start(node, &[], terms(node)), Bytes::new())).collect())
    }

    /// Lets each member save its record and broadcast its message. `alter` receives the sender, the receiver and the
    /// parameters in transit.
    fn exchange(&mut self, alter: impl Fn(u64, u64, &mut Terms)) {
        for (founder, saved) in &mut self.0 {
            if let Some(record) = founder.save() {
                assert_eq!(founder.message(), None, "FORM-4");
                *saved = record.value;
                founder.saved();
            }
        }
        let messages: Vec<_> = self.0.iter().map(|(founder, _)| founder.message()).collect();
        for (from, message) in (1..).zip(messages) {
            let Some(Founding::Terms(terms, signatures)) = message else { panic!("expected a message after saving") };
            for (to, (founder, _)) in (1..).zip(&mut self.0).filter(|(to, _)| *to != from) {
                let mut terms = terms.clone();
                alter(from, to, &mut terms);
                founder.take(NodeId(from), terms, &signatures);
            }
        }
    }
}

/// FORM-4
#[test]
fn all_sign_one_genesis_whoever_restarts_and_whatever_two_ask_for() {
    let mut founders =
        Founders::new(|node| if node <= 2 { Terms { time_ms: u64::MAX, ..terms(node) } } else { terms(node) });
    for round in 0..5 {
        founders.exchange(|_, _, _| {});
        if round < 2 {
            let (founder, saved) = &mut founders.0[3];
            *founder = Founders::start(4, saved, Terms { time_ms: 0, ..terms(4) });
        }
    }
    let genesis = founders.0[0].0.genesis().unwrap();
    assert_eq!(genesis.time_ms, NOW_MS + 6);
    assert!(founders.0.iter().all(|(founder, _)| founder.genesis() == Some(genesis)));
}

/// FORM-4
#[test]
fn a_member_that_tells_two_things_starts_no_cluster() {
    let mut founders = Founders::new(terms);
    for _ in 0..5 {
        founders.exchange(|from, to, terms| terms.settings.block_bytes -= u64::from(from == 7 && to <= 3));
    }
    assert!(founders.0.iter().all(|(founder, _)| founder.genesis().is_none()));
    assert!(founders.0[0].0.awaited().unwrap().0.contains("disagree on the genesis"));
}

/// Returns the next block, with `change` approved by `nodes`.
fn approved_by(chain: &Chain, change: &Change, nodes: std::ops::RangeInclusive<u64>) -> Block {
    let mut all = Approvals::default();
    for node in nodes {
        let mut own = Approvals::default();
        own.approve(change.clone(), 0);
        for approval in own.due(NodeId(node), &chain.config, &chain.keys_of(node), 0) {
            all.take(NodeId(node), approval, &chain.config, &chain.keys, 0);
        }
    }
    let mut block = chain.block(Vec::new());
    block.header.change = all.all().pop().map(Box::new);
    block
}

/// BFT-20
#[test]
fn a_change_needs_a_quorum_of_the_present_configuration() {
    let mut chain = Chain::new(7);
    let guard = |keys| Change::Guard { prefix: "a".into(), keys };
    let (begin, end) = (guard(vec![public_key(20)]), guard(Vec::new()));
    assert!(chain.refusal(&approved_by(&chain, &begin, 1..=4)).contains("no quorum has approved"));
    let first = approved_by(&chain, &begin, 1..=5);
    assert_eq!(chain.refusal(&first), "");
    chain.decide(first.clone());
    chain.decide(approved_by(&chain, &end, 3..=7));
    assert!(chain.config.guards.is_empty());
    let mut again = chain.block(Vec::new());
    again.header.change = first.header.change;
    assert!(chain.refusal(&again).contains("no quorum has approved"));
}

#[test]
fn a_new_node_takes_the_place_of_an_old_one_in_one_step() {
    let config = Chain::new(7).config;
    assert!(config.changed(&Change::Remove(NodeId(3))).unwrap_err().contains("needs 7 validators"));
    let add = |node| Change::Add { facts: facts(node), public_key: public_key(node), replaces: Some(NodeId(3)) };
    assert!(config.changed(&add(4)).unwrap_err().contains("data directory of node4"));
    let joining = config.changed(&add(8)).unwrap();
    let voters = |config: &ClusterConfig| config.validators().map(|node| node.0).collect::<Vec<_>>();
    assert_eq!(voters(&joining), [1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(voters(&joining.changed(&Change::Promote(NodeId(8))).unwrap()), [1, 2, 4, 5, 6, 7, 8]);
}

/// BFT-18
#[test]
fn a_welcome_is_of_the_node_that_has_signed_it() {
    let welcome = |validators| Founding::Welcome(CLUSTER, Chain::new(validators).config);
    let signed = welcome(7).signed(&secret(2));
    assert_eq!(signed.sender(), facts(2).incarnation);
    let (bytes, message) = (encode(&signed), encode(&welcome(7)));
    assert_eq!(signed.verified(), Some(welcome(7)));
    let forged = [&encode(&welcome(8))[..], &bytes[message.len()..]].concat();
    assert_eq!(decode::<SignedFounding>(&forged).unwrap().verified(), None);
}

/// BFT-18
#[test]
fn a_node_that_joins_believes_the_newest_welcomes_of_more_than_can_lie() {
    let (me, config) = (facts(8).incarnation, Chain::new(8).config);
    let welcome = |number| (CLUSTER, ClusterConfig { number, ..config.clone() });
    let mut welcomes = crate::bft::join::Welcomes::default();
    for sender in [1, 2] {
        welcomes.take(me, RandomId(sender), welcome(2));
        // A Byzantine node replays an older welcome from that sender, and one meant for another node.
        welcomes.take(me, RandomId(sender), welcome(1));
        welcomes.take(me, RandomId(sender), (CLUSTER, ClusterConfig { number: 3, ..Chain::new(7).config }));
    }
    assert_eq!(welcomes.believed(7), None);
    welcomes.take(me, RandomId(3), welcome(2));
    assert_eq!(welcomes.believed(7), Some(&welcome(2)));
    assert_eq!(welcomes.believed(9), None, "three of ten nodes may be Byzantine");
}
