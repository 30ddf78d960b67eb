//! Tests of link authentication, read indexes, the last-vote check, memory bounds and snapshot requests.

use super::*;
use crate::bft::future_messages::{Early, MESSAGES_MAX};
use crate::bft::last_vote_check::Doubt;
use crate::bft::mempool::pool::{AUTHOR_BUNDLES_MAX, Pool};
use crate::bft::read_index::Reads;
use crate::bft::sync::snapshot_transfer::{Transfer, time_allowed};
use crate::bft_types::link_keys::LinkKeys;
use crate::bft_types::messages::{Message, Offered};
use mareedb_trust::hash::sha256;
use std::sync::mpsc;

/// BFT-3
#[test]
fn a_node_that_starts_votes_when_a_quorum_has_answered_this_run() {
    let config = Chain::new(7).config;
    let mut doubt = Doubt::new(NodeId(1), 0);
    let number = doubt.question_for(NodeId(2)).unwrap();
    for (node, number) in [(2, number), (2, number), (3, number), (4, number), (5, number ^ 1), (8, number)] {
        doubt.answered(NodeId(node), number);
        doubt.count(&config);
    }
    assert!(!doubt.is_cleared());
    doubt.answered(NodeId(5), number);
    doubt.count(&config);
    assert!(doubt.is_cleared());
}

/// BFT-14
#[test]
fn a_flood_takes_only_the_room_of_its_sender() {
    let chain = Chain::new(7);
    let (mut early, mut pool) = (Early::default(), Pool::default());
    let vote = chain.vote(2, Step::Prevote, None);
    early.push(NodeId(2), Message::Vote(vote));
    let flooded = chain.bundle(3, 1, &[write(3, "k")]);
    for number in 1..1_000 {
        let (mut far, mut bundle) = (vote, flooded.clone());
        (far.vote.slot.height, bundle.signed.head.number) = (2 + number, number);
        early.push(NodeId(3), Message::Vote(far));
        if pool.wants(&bundle.signed, &chain.tip) {
            pool.add(bundle, 0);
        }
    }
    assert_eq!((early.longest(), pool.bundles().count()), (MESSAGES_MAX, AUTHOR_BUNDLES_MAX));
    assert_eq!(early.take(2), [(NodeId(2), Message::Vote(vote))]);
    assert!(pool.wants(&chain.bundle(2, 1, &[write(2, "k")]).signed, &chain.tip));
}

/// BFT-15, LIN-1
#[test]
fn a_read_waits_for_a_block_that_one_honest_node_of_a_quorum_names() {
    let (mut chain, mut reads) = (Chain::new(7), Reads::new());
    let (reply, indexes) = mpsc::channel();
    let add = |reads: &mut Reads| {
        let reply = reply.clone();
        reads.add(Box::new(move |index| reply.send(index).unwrap()));
    };
    add(&mut reads);
    let number = reads.next_question(&chain.config, 0).unwrap();
    add(&mut reads);
    // Two nodes under-report, two have missed the block, and one claims a height that does not exist.
    for (node, height) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2), (6, u64::MAX)] {
        reads.answered(NodeId(node), number, height);
    }
    reads.serve(&chain.config, &chain.tip, 0);
    assert!(indexes.try_recv().is_err());
    chain.decide(chain.block(Vec::new()));
    reads.serve(&chain.config, &chain.tip, 0);
    assert_eq!(indexes.try_iter().collect::<Vec<_>>(), [Ok(chain.tip.entries - 1)], "the later read needs a new query");
    assert_eq!(reads.next_question(&chain.config, 0), Some(number + 1));
}

/// BFT-18
#[test]
fn a_code_proves_one_frame_of_one_sender_to_one_receiver() {
    let chain = Chain::new(7);
    let links = |node| LinkKeys::new(NodeId(node), &chain.keys_of(node));
    let code = links(1).code(NodeId(2), &sha256(&[b"frame"])).unwrap();
    assert!(links(2).is_from(NodeId(1), b"frame", &code));
    assert!(!links(2).is_from(NodeId(1), b"other", &code));
    for (to, from) in [(2, 3), (3, 1), (1, 2), (2, 8)] {
        assert!(!links(to).is_from(NodeId(from), b"frame", &code), "from {from} to {to}");
    }
}

/// BFT-14
#[test]
fn liars_that_fill_their_room_keep_no_other_author_out_of_a_block() {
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
    assert_eq!(chain.refusal(&chain.block(chosen.into_iter().cloned().collect())), "");
}

#[test]
fn a_wish_for_a_snapshot_stands_while_slow_blocks_come_closer_to_it() {
    let (config, mut transfer) = (Chain::new(7).config, Transfer::default());
    for second in 1..=8 {
        assert_eq!(transfer.wish(99 + second, true, &config, second * 1_000), Some(108));
    }
    // No more blocks are decided, although votes still arrive.
    assert_eq!(transfer.wish(107, true, &config, 11_000), Some(107));
}

#[test]
fn a_wish_that_came_too_late_is_followed_by_one_further_ahead_also_if_liars_do_not_say_so() {
    for refusing in [3, 4] {
        let (config, mut transfer) = (Chain::new(7).config, Transfer::default());
        assert_eq!(transfer.wish(100, true, &config, 1_000), Some(108));
        transfer.wish(110, true, &config, 1_500);
        for node in 1..=refusing {
            transfer.offered(NodeId(node), 108, Offered::No, 3_000);
        }
        assert_eq!(transfer.wish(120, true, &config, 4_000), Some(136));
    }
}

#[test]
fn after_a_long_halt_a_newer_height_is_wished_within_seconds() {
    let (config, mut transfer) = (Chain::new(7).config, Transfer::default());
    let mut wishes = |height, seconds: std::ops::Range<u64>| {
        seconds.filter_map(|second| transfer.wish(height, false, &config, second * 1_000)).last()
    };
    assert_eq!(wishes(100, 1..3_600), Some(100));
    assert_eq!(wishes(101, 3_600..3_610), Some(101));
}

#[test]
fn a_sender_may_be_slow_only_after_it_has_failed() {
    assert!(time_allowed(1 << 30, 0).as_secs() < 180);
    // A 1 Mbit/s link.
    assert!(time_allowed(1 << 30, 3).as_secs() > (1 << 30) / 125_000);
}
