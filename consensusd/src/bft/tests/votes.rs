//! Tests of the consensus engine, signatures, evidence and commit certificates.

use super::*;
use crate::bft::core::{Core, Input, Output, Signer};
use crate::bft::vote_history::{VoteHistory, VoteSigner};
use crate::bft_types::config::{Change, strong_key};
use crate::bft_types::keys::{Purpose, Signature};

const BLOCK: Hash = [7; 32];
/// The validator under test. It is not the proposer of any early round.
const ME: u64 = 7;

fn signer<'a>(keys: &'a Keys, history: &'a mut VoteHistory) -> VoteSigner<'a> {
    VoteSigner::new(NodeId(ME), keys, history)
}

/// Replays `journal` and feeds `inputs` to an engine. Returns the resulting journal, votes and decision.
fn run(chain: &Chain, journal: Vec<Input>, inputs: Vec<Input>) -> (Vec<Input>, Vec<Vote>, Option<(Hash, Certificate)>) {
    let (keys, mut history) = (chain.keys_of(ME), VoteHistory::default());
    for input in &journal {
        if let Input::Vote(signed) = input {
            history.insert_verified(*signed, &keys);
        }
    }
    let mut signer = signer(&keys, &mut history);
    let proposers: Vec<NodeId> = chain.config.validators().collect();
    let mut core = Core::start((chain.tip.height + 1, NodeId(ME)), &proposers, 250, journal, &mut signer, 0);
    for input in inputs {
        core.feed(input, &mut signer, 0);
    }
    let (mut journal, mut votes, mut decided) = (Vec::new(), Vec::new(), None);
    for output in core.take_outputs() {
        match output {
            Output::Journal(input) => journal.push(input),
            Output::Vote(signed) => {
                assert!(journal.contains(&Input::Vote(signed)), "BFT-2: a vote was emitted before its journal entry");
                votes.push(signed.vote);
            }
            Output::Decided(id, certificate) => decided = Some((id, certificate)),
            Output::Proof(_) => {}
        }
    }
    (journal, votes, decided)
}

fn proposal(chain: &Chain, id: Hash, is_valid: bool) -> Vec<Input> {
    vec![Input::Block { round: 0, id, is_valid }, Input::Vote(chain.vote(1, Step::Propose, Some(id)))]
}

fn votes(chain: &Chain, step: Step, nodes: &[u64]) -> Vec<Input> {
    nodes.iter().map(|node| Input::Vote(chain.vote(*node, step, Some(BLOCK)))).collect()
}

#[test]
fn decision_needs_more_than_two_thirds() {
    for (validators, quorum, tolerance) in [(7, 5, 2), (8, 6, 2), (9, 7, 2), (10, 7, 3)] {
        let chain = Chain::new(validators);
        assert_eq!((chain.config.quorum(), chain.config.tolerance()), (quorum, tolerance));
        let others: Vec<u64> = chain.config.validators().map(|node| node.0).filter(|node| *node != ME).collect();
        let with = |precommits: usize| {
            let inputs = [
                proposal(&chain, BLOCK, true),
                votes(&chain, Step::Prevote, &others),
                votes(&chain, Step::Precommit, &others[..precommits - 1]),
            ];
            run(&chain, Vec::new(), inputs.concat()).2
        };
        assert_eq!(with(quorum - 1), None);
        let (id, certificate) = with(quorum).unwrap();
        assert!(certificate.proves((2, id), &chain.config, |vote| vote.is_signed(&chain.keys)));
    }
}

/// BFT-5
#[test]
fn missing_or_invalid_block_gets_no_vote() {
    let chain = Chain::new(7);
    let prevotes = votes(&chain, Step::Prevote, &[1, 2, 3, 4, 5]);
    for proposal in [proposal(&chain, BLOCK, true).split_off(1), proposal(&chain, BLOCK, false)] {
        let (_, votes, _) = run(&chain, Vec::new(), [proposal, prevotes.clone()].concat());
        assert!(votes.iter().all(|vote| vote.block.is_none()), "{votes:?}");
    }
}

/// BFT-1, BFT-2
#[test]
fn after_a_crash_at_any_record_a_second_proposal_gets_no_second_vote() {
    let chain = Chain::new(7);
    let inputs = [proposal(&chain, BLOCK, true), votes(&chain, Step::Prevote, &[1, 2, 3, 4])].concat();
    let (journal, sent, _) = run(&chain, Vec::new(), inputs);
    assert_eq!(sent.len(), 2);
    let other = proposal(&chain, [8; 32], true);
    assert_eq!(run(&chain, Vec::new(), other.clone()).1[0].block, Some([8; 32]));
    let first = journal.iter().position(|input| input.slot() == Some(sent[0].slot)).unwrap();
    for end in first + 1..=journal.len() {
        let (_, again, _) = run(&chain, journal[..end].to_vec(), other.clone());
        assert!(!again.is_empty() && sent.starts_with(&again), "{again:?} after {end} records");
    }
}

#[test]
#[should_panic(expected = "BFT-1")]
fn a_second_vote_for_a_slot_is_never_signed() {
    let chain = Chain::new(7);
    let (keys, mut history) = (chain.keys_of(ME), VoteHistory::default());
    for block in [Some(BLOCK), None] {
        signer(&keys, &mut history).sign(chain.vote(ME, Step::Prevote, block).vote);
    }
}

/// BFT-1
#[test]
fn equivocation_is_recorded_once_and_forgery_is_not_evidence() {
    let (mut chain, mut history) = (Chain::new(7), VoteHistory::default());
    let [one, other] = [Some(BLOCK), None].map(|block| chain.vote(3, Step::Prevote, block));
    assert!(history.insert_unverified(one, &chain.tip, &chain.keys));
    assert!(!history.compare(&other.vote.signed(&chain.keys_of(4)), &chain.keys));
    assert_eq!(history.evidence().count(), 0);
    assert!(history.compare(&other, &chain.keys));
    let with_evidence = |chain: &Chain| {
        let mut block = chain.block(Vec::new());
        block.header.evidence = history.evidence().next().cloned().map(Box::new);
        block
    };
    chain.decide(chain.block(Vec::new()));
    assert_eq!(chain.rejection(&with_evidence(&chain)), "");
    chain.decide(with_evidence(&chain));
    assert_eq!(chain.tip.offences[&NodeId(3)].count, 1);
    assert!(chain.rejection(&with_evidence(&chain)).contains("invalid or outdated evidence"));
}

/// BFT-4
#[test]
fn vote_from_a_clone_is_detected_and_not_counted() {
    let chain = Chain::new(7);
    let (keys, mut history) = (chain.keys_of(ME), VoteHistory::default());
    let mut signer = signer(&keys, &mut history);
    let own = signer.sign(chain.vote(ME, Step::Prevote, None).vote);
    assert!(signer.is_signed(&own));
    let clone_vote = chain.vote(ME, Step::Precommit, Some(BLOCK));
    assert!(!signer.is_signed(&clone_vote.vote.signed(&chain.keys_of(1))));
    assert!(!signer.has_foreign_vote, "an invalid signature does not prove that a clone exists");
    assert!(!signer.is_signed(&clone_vote) && signer.has_foreign_vote);
}

/// BFT-7
#[test]
fn certificate_is_bound_to_block_height_cluster_and_validator_set() {
    let chain = Chain::new(12);
    let proves = |certificate: &Certificate, of, chain: &Chain| {
        certificate.proves(of, &chain.config, |vote| vote.is_signed(&chain.keys))
    };
    let certificate = chain.certificate(BLOCK, &[1, 2, 3, 4, 5, 6, 7, 8, 9]);
    assert!(proves(&certificate, (2, BLOCK), &chain));
    assert!(!proves(&certificate, (3, BLOCK), &chain) && !proves(&certificate, (2, [8; 32]), &chain));
    assert!(!proves(&chain.certificate(BLOCK, &[1, 2, 3, 4, 5, 6, 7, 8, 8]), (2, BLOCK), &chain));

    let mut elsewhere = chain.clone();
    elsewhere.config.genesis = [2; 32];
    elsewhere.keys = elsewhere.keys_of(1);
    assert!(!proves(&certificate, (2, BLOCK), &elsewhere));

    let mut smaller = chain.clone();
    for node in 1..=5 {
        smaller.config = smaller.config.with_change(&Change::Remove(NodeId(node))).unwrap();
    }
    assert!(!proves(&chain.certificate(BLOCK, &[1, 2, 3, 4, 5]), (2, BLOCK), &smaller));
    assert!(proves(&chain.certificate(BLOCK, &[6, 7, 8, 9, 10]), (2, BLOCK), &smaller));
}

/// BFT-13
#[test]
fn malleated_signatures_wrong_purposes_and_weak_keys_are_rejected() {
    // The order of the base point, from RFC 8032. Adding it to `s` gives a signature that lax verifiers accept.
    const ORDER: [u128; 2] = [27_742_317_777_372_353_535_851_937_790_883_648_493, 1 << 124];
    let chain = Chain::new(7);
    let is_signed = |purpose, signature: &Signature| chain.keys.is_signed(NodeId(1), purpose, &5_u8, signature);
    let signature @ Signature([r, s]) = chain.keys.sign(Purpose::Vote, &5_u8);
    assert!(is_signed(Purpose::Vote, &signature) && !is_signed(Purpose::Bundle, &signature));
    let [low, high] = [&s[..16], &s[16..]].map(|half| u128::from_le_bytes(half.try_into().unwrap()));
    let (low, carry) = low.overflowing_add(ORDER[0]);
    let larger = [low.to_le_bytes(), (high + ORDER[1] + u128::from(carry)).to_le_bytes()].concat();
    assert!(!is_signed(Purpose::Vote, &Signature([r, larger.try_into().unwrap()])));

    let mut neutral = [0; 32];
    neutral[0] = 1;
    assert!(strong_key(&neutral).is_none() && strong_key(&[0; 32]).is_none());
    let add = Change::Add { facts: facts(8), public_key: neutral, replaces: None };
    assert_eq!(chain.config.with_change(&add), Err("the new node's public key is invalid".into()));
}

/// BFT-13: the owner of a key can make a signature whose `r` has small order. RFC 8032 allows it, and libraries differ
/// on it.
#[test]
fn signature_with_small_order_r_is_rejected() {
    use curve25519_dalek::Scalar;
    use ed25519_dalek::Verifier;
    let (keys, key) = (Chain::new(7).keys, secret(1));
    let (text, mut neutral) = (keys.text(Purpose::Vote, &5_u8), [0; 32]);
    neutral[0] = 1;
    let hash = ring::digest::digest(&ring::digest::SHA512, &[&neutral, &public_key(1), &text[..]].concat());
    let s = (Scalar::from_bytes_mod_order_wide(hash.as_ref().try_into().unwrap()) * key.to_scalar()).to_bytes();
    let lax = ed25519_dalek::Signature::from_components(neutral, s);
    assert!(key.verifying_key().verify(&text, &lax).is_ok());
    assert!(!keys.is_signed(NodeId(1), Purpose::Vote, &5_u8, &Signature([neutral, s])));
}
