//! Tests of the genesis and of configuration changes.

use super::*;
use crate::bft::approvals::Approvals;
use crate::bft::genesis::GenesisBuilder;
use crate::bft_types::config::Change;
use crate::bft_types::genesis::{GenesisMessage, GenesisParams, SignedGenesisMessage};
use crate::members::{InitialCluster, Member};
use mareedb_ipc::wire::{decode, encode};

fn params(node: u64) -> GenesisParams {
    GenesisParams { public_key: public_key(node), settings: settings(), time_ms: NOW_MS + node }
}

/// The initial members of a cluster, each with its last saved record.
struct InitialMembers(Vec<(GenesisBuilder, Bytes)>);

impl InitialMembers {
    fn start(node: u64, saved: &[u8], params: GenesisParams) -> GenesisBuilder {
        let members = (1..=7).map(|node| Member { id: NodeId(node), info: facts(node) }).collect();
        GenesisBuilder::new(
            NodeId(node),
            InitialCluster { cluster: CLUSTER, members },
            secret(node),
            decode(saved).ok(),
            params,
        )
    }

    fn new(params: impl Fn(u64) -> GenesisParams) -> InitialMembers {
        InitialMembers((1..=7).map(|node| (InitialMembers::start(node, &[], params(node)), Bytes::new())).collect())
    }

    /// Lets each member save its record and broadcast its message. `alter` receives the sender, the receiver and the
    /// parameters in transit.
    fn exchange(&mut self, alter: impl Fn(u64, u64, &mut GenesisParams)) {
        for (builder, saved) in &mut self.0 {
            if let Some(record) = builder.save() {
                assert_eq!(builder.message(), None, "FORM-4");
                *saved = record.value;
                builder.on_saved();
            }
        }
        let messages: Vec<_> = self.0.iter().map(|(builder, _)| builder.message()).collect();
        for (from, message) in (1..).zip(messages) {
            let Some(GenesisMessage::Params(params, signatures)) = message else {
                panic!("expected a message after saving")
            };
            for (to, (builder, _)) in (1..).zip(&mut self.0).filter(|(to, _)| *to != from) {
                let mut params = params.clone();
                alter(from, to, &mut params);
                builder.receive(NodeId(from), params, &signatures);
            }
        }
    }
}

/// FORM-4
#[test]
fn members_agree_on_genesis_despite_restarts_and_two_outliers() {
    let mut members =
        InitialMembers::new(
            |node| if node <= 2 { GenesisParams { time_ms: u64::MAX, ..params(node) } } else { params(node) },
        );
    for round in 0..5 {
        members.exchange(|_, _, _| {});
        if round < 2 {
            let (builder, saved) = &mut members.0[3];
            *builder = InitialMembers::start(4, saved, GenesisParams { time_ms: 0, ..params(4) });
        }
    }
    let genesis = members.0[0].0.genesis().unwrap();
    assert_eq!(genesis.time_ms, NOW_MS + 6);
    assert!(members.0.iter().all(|(builder, _)| builder.genesis() == Some(genesis)));
}

/// FORM-4
#[test]
fn equivocating_member_prevents_genesis() {
    let mut members = InitialMembers::new(params);
    for _ in 0..5 {
        members.exchange(|from, to, params| params.settings.block_bytes -= u64::from(from == 7 && to <= 3));
    }
    assert!(members.0.iter().all(|(builder, _)| builder.genesis().is_none()));
    assert!(members.0[0].0.awaited().unwrap().0.contains("disagree on the genesis"));
}

/// Returns the next block, with `change` approved by `nodes`.
fn approved_by(chain: &Chain, change: &Change, nodes: std::ops::RangeInclusive<u64>) -> Block {
    let mut all = Approvals::default();
    for node in nodes {
        let mut own = Approvals::default();
        own.approve(change.clone(), 0);
        for approval in own.due(NodeId(node), &chain.config, &chain.keys_of(node), 0) {
            all.receive(NodeId(node), approval, &chain.config, &chain.keys, 0);
        }
    }
    let mut block = chain.block(Vec::new());
    block.header.change = all.all().pop().map(Box::new);
    block
}

/// BFT-20
#[test]
fn change_needs_a_quorum_for_the_current_configuration() {
    let mut chain = Chain::new(7);
    let guard = |keys| Change::Guard { prefix: "a".into(), keys };
    let (begin, end) = (guard(vec![public_key(20)]), guard(Vec::new()));
    assert!(chain.rejection(&approved_by(&chain, &begin, 1..=4)).contains("no quorum has approved"));
    let first = approved_by(&chain, &begin, 1..=5);
    assert_eq!(chain.rejection(&first), "");
    chain.decide(first.clone());
    chain.decide(approved_by(&chain, &end, 3..=7));
    assert!(chain.config.guards.is_empty());
    let mut again = chain.block(Vec::new());
    again.header.change = first.header.change;
    assert!(chain.rejection(&again).contains("no quorum has approved"));
}

#[test]
fn validator_is_replaced_atomically() {
    let config = Chain::new(7).config;
    assert!(config.with_change(&Change::Remove(NodeId(3))).unwrap_err().contains("needs 7 validators"));
    let add = |node| Change::Add { facts: facts(node), public_key: public_key(node), replaces: Some(NodeId(3)) };
    assert!(config.with_change(&add(4)).unwrap_err().contains("data directory of node4"));
    let joining = config.with_change(&add(8)).unwrap();
    let voters = |config: &ClusterConfig| config.validators().map(|node| node.0).collect::<Vec<_>>();
    assert_eq!(voters(&joining), [1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(voters(&joining.with_change(&Change::Promote(NodeId(8))).unwrap()), [1, 2, 4, 5, 6, 7, 8]);
}

/// BFT-18
#[test]
fn welcome_is_authenticated_by_its_signature() {
    let welcome = |validators| GenesisMessage::Welcome(CLUSTER, Chain::new(validators).config);
    let signed = welcome(7).signed(&secret(2));
    assert_eq!(signed.sender(), facts(2).incarnation);
    let (bytes, message) = (encode(&signed), encode(&welcome(7)));
    assert_eq!(signed.verified(), Some(welcome(7)));
    let forged = [&encode(&welcome(8))[..], &bytes[message.len()..]].concat();
    assert_eq!(decode::<SignedGenesisMessage>(&forged).unwrap().verified(), None);
}

/// BFT-18
#[test]
fn joining_node_trusts_newest_welcome_from_f_plus_one_members() {
    let (me, config) = (facts(8).incarnation, Chain::new(8).config);
    let welcome = |number| (CLUSTER, ClusterConfig { number, ..config.clone() });
    let mut welcomes = crate::bft::join::Welcomes::default();
    for sender in [1, 2] {
        welcomes.receive(me, RandomId(sender), welcome(2));
        // A Byzantine node replays an older welcome from that sender, and one meant for another node.
        welcomes.receive(me, RandomId(sender), welcome(1));
        welcomes.receive(me, RandomId(sender), (CLUSTER, ClusterConfig { number: 3, ..Chain::new(7).config }));
    }
    assert_eq!(welcomes.trusted(7), None);
    welcomes.receive(me, RandomId(3), welcome(2));
    assert_eq!(welcomes.trusted(7), Some(&welcome(2)));
    assert_eq!(welcomes.trusted(9), None, "three of ten nodes may be Byzantine");
}
