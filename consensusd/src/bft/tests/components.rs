//! Tests of link authentication, read indexes, the last-vote check, memory bounds and snapshot requests.

use super::*;
use crate::bft::future_messages::{FutureMessages, MESSAGES_MAX};
use crate::bft::last_vote_check::LastVoteCheck;
use crate::bft::mempool::pool::{AUTHOR_BUNDLES_MAX, Pool};
use crate::bft::read_index::Reads;
use crate::bft::sync::snapshot_transfer::{Transfer, time_allowed};
use crate::bft_types::link_keys::LinkKeys;
use crate::bft_types::messages::{Message, OfferStatus};
use mareedb_trust::hash::sha256;
use std::sync::mpsc;

/// BFT-3
#[test]
fn last_vote_check_needs_a_quorum_for_the_current_query() {
    let config = Chain::new(7).config;
    let mut check = LastVoteCheck::new(NodeId(1), 0);
    let number = check.query_for(NodeId(2)).unwrap();
    for (node, number) in [(2, number), (2, number), (3, number), (4, number), (5, number ^ 1), (8, number)] {
        check.on_response(NodeId(node), number);
        check.check_quorum(&config);
    }
    assert!(!check.is_complete());
    check.on_response(NodeId(5), number);
    check.check_quorum(&config);
    assert!(check.is_complete());
}

/// BFT-14
#[test]
fn flood_fills_only_the_senders_buffers() {
    let chain = Chain::new(7);
    let (mut future_messages, mut pool) = (FutureMessages::default(), Pool::default());
    let vote = chain.vote(2, Step::Prevote, None);
    future_messages.push(NodeId(2), Message::Vote(vote));
    let flooded = chain.bundle(3, 1, &[write(3, "k")]);
    for number in 1..1_000 {
        let (mut far, mut bundle) = (vote, flooded.clone());
        (far.vote.slot.height, bundle.signed.head.number) = (2 + number, number);
        future_messages.push(NodeId(3), Message::Vote(far));
        if pool.wants(&bundle.signed, &chain.tip) {
            pool.add(bundle, 0);
        }
    }
    assert_eq!((future_messages.longest(), pool.bundles().count()), (MESSAGES_MAX, AUTHOR_BUNDLES_MAX));
    assert_eq!(future_messages.take(2), [(NodeId(2), Message::Vote(vote))]);
    assert!(pool.wants(&chain.bundle(2, 1, &[write(2, "k")]).signed, &chain.tip));
}

/// BFT-15, LIN-1
#[test]
fn read_waits_for_block_reported_by_one_honest_quorum_member() {
    let (mut chain, mut reads) = (Chain::new(7), Reads::new());
    let (reply, indexes) = mpsc::channel();
    let add = |reads: &mut Reads| {
        let reply = reply.clone();
        reads.add(Box::new(move |index| reply.send(index).unwrap()));
    };
    add(&mut reads);
    let number = reads.next_query(&chain.config, 0).unwrap();
    add(&mut reads);
    // Two nodes under-report, two have missed the block, and one claims a height that does not exist.
    for (node, height) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2), (6, u64::MAX)] {
        reads.on_response(NodeId(node), number, height);
    }
    reads.serve(&chain.config, &chain.tip, 0);
    assert!(indexes.try_recv().is_err());
    chain.decide(chain.block(Vec::new()));
    reads.serve(&chain.config, &chain.tip, 0);
    assert_eq!(indexes.try_iter().collect::<Vec<_>>(), [Ok(chain.tip.entries - 1)], "the later read needs a new query");
    assert_eq!(reads.next_query(&chain.config, 0), Some(number + 1));
}

/// BFT-18
#[test]
fn mac_is_bound_to_frame_sender_and_receiver() {
    let chain = Chain::new(7);
    let links = |node| LinkKeys::new(NodeId(node), &chain.keys_of(node));
    let mac = links(1).mac(NodeId(2), &sha256(&[b"frame"])).unwrap();
    assert!(links(2).is_from(NodeId(1), b"frame", &mac));
    assert!(!links(2).is_from(NodeId(1), b"other", &mac));
    for (to, from) in [(2, 3), (3, 1), (1, 2), (2, 8)] {
        assert!(!links(to).is_from(NodeId(from), b"frame", &mac), "from {from} to {to}");
    }
}

/// BFT-14
#[test]
fn byzantine_authors_cannot_starve_others() {
    let (chain, mut pool) = (Chain::new(7), Pool::default());
    for (author, number) in [1, 2].into_iter().flat_map(|author| (1..=8).map(move |number| (author, number))) {
        pool.add(chain.bundle(author, number, &vec![write(author, "k"); 1024]), 0);
    }
    for (author, number) in [(3, 2), (3, 1), (6, 1)] {
        pool.add(chain.bundle(author, number, &[write(author, "k")]), 0);
    }
    let chosen = pool.choose(NodeId(5), &chain.tip, NOW_MS + 1, 1 << 20);
    let heads: Vec<_> = chosen.iter().map(|it| (it.signed.head.author.0, it.signed.head.number)).collect();
    assert_eq!(heads, [(6, 1), (1, 1), (2, 1), (3, 1), (1, 2), (3, 2)]);
    assert_eq!(chain.rejection(&chain.block(chosen.into_iter().cloned().collect())), "");
}

#[test]
fn snapshot_request_persists_while_blocks_approach_its_height() {
    let (config, mut transfer) = (Chain::new(7).config, Transfer::default());
    for second in 1..=8 {
        assert_eq!(transfer.next_request(99 + second, true, &config, second * 1_000), Some(108));
    }
    // No more blocks are decided, although votes still arrive.
    assert_eq!(transfer.next_request(107, true, &config, 11_000), Some(107));
}

#[test]
fn late_snapshot_request_is_retried_further_ahead_despite_silent_peers() {
    for rejecting in [3, 4] {
        let (config, mut transfer) = (Chain::new(7).config, Transfer::default());
        assert_eq!(transfer.next_request(100, true, &config, 1_000), Some(108));
        transfer.next_request(110, true, &config, 1_500);
        for node in 1..=rejecting {
            transfer.on_offer(NodeId(node), 108, OfferStatus::Unavailable, 3_000);
        }
        assert_eq!(transfer.next_request(120, true, &config, 4_000), Some(136));
    }
}

/// BFT-24: three of ten validators are silent, so the offer of one of the three slower honest ones is needed.
#[test]
fn snapshot_request_waits_for_slower_validators_in_proportion_to_the_faster_ones() {
    let (chain, mut transfer, mut second) = (Chain::new(10), Transfer::default(), 1);
    let ready = OfferStatus::Ready(RandomId(1), Box::new(chain.offer()));
    let mut requested = transfer.next_request(second, false, &chain.config, second * 1_000).unwrap();
    // The faster validators need 20 s. The others never finish, as Byzantine ones would not.
    for expected_wait in [40, 160] {
        let (started, height) = (second, requested);
        while requested == height {
            second += 1;
            for node in 1..=6 {
                let status = if node <= 3 && second > started + 20 { ready.clone() } else { OfferStatus::Hashing };
                transfer.on_offer(NodeId(node), height, status, second * 1_000);
            }
            requested = transfer.next_request(second, false, &chain.config, second * 1_000).unwrap();
        }
        assert_eq!(second - started, 20 + expected_wait + 1, "BFT-24");
    }
}

#[test]
fn newer_height_is_requested_within_seconds_after_a_long_halt() {
    let (config, mut transfer) = (Chain::new(7).config, Transfer::default());
    let mut last_request = |height, seconds: std::ops::Range<u64>| {
        seconds.filter_map(|second| transfer.next_request(height, false, &config, second * 1_000)).last()
    };
    assert_eq!(last_request(100, 1..3_600), Some(100));
    assert_eq!(last_request(101, 3_600..3_610), Some(101));
}

#[test]
fn a_sender_may_be_slow_only_after_it_has_failed() {
    assert!(time_allowed(1 << 30, 0).as_secs() < 180);
    // A 1 Mbit/s link.
    assert!(time_allowed(1 << 30, 3).as_secs() > (1 << 30) / 125_000);
}
