//! Tests how partitions take revisions from tickets.

use super::*;

#[test]
fn part_6_a_write_needs_a_ticket_of_its_term_that_has_room_for_its_revision() {
    let mut node = Node::at_level(LEVEL);
    node.split();
    let (old, write) = (node.ticket().unwrap(), node.command(CHILD, put("x", "v")));
    node.term = 2;
    let last_of_old = Ticket { revision: Revision(ticket_after(old.revision).0 - 1), term: 2, ..old };
    let overtaken = Ticket { revision: Revision(0), term: 2, ..old };
    for ticket in [None, Some(old), Some(last_of_old), Some(overtaken)] {
        let entry = [node.entry(CHILD, ticket, &write)];
        // The second outcome is that of an entry which was applied before storaged restarted.
        for _ in 0..2 {
            let outcome = decode(&node.store.apply(CHILD, &entry, 0).unwrap()[0].1).unwrap();
            assert!(matches!(outcome, Outcome::NeedsTicket { .. }), "{ticket:?}: {outcome:?}");
        }
        assert_eq!(node.store.verify_leaves(CHILD, &entry).unwrap(), 1);
    }
    assert_eq!(node.get("x"), None);
    let ticket = node.ticket();
    let Outcome::Done(done) = node.apply(CHILD, ticket, &write) else { panic!("the retry should succeed") };
    assert_eq!(done.revision, node.last_ticket.next());

    // A leader's own entries create no revision, but each election is recorded.
    for term in 3..6 {
        node.term = term;
        node.apply(CHILD, None, &Command::Lead { node: NodeId(1), cause: Cause::NoLeader, rules: Rules::default() });
    }
    node.apply(CHILD, None, &RECOVERY);
    let page = node.read(CHILD, Query::Elections);
    assert_eq!(page.revision, done.revision);
    assert_eq!(Vec::from_iter(page.elections.iter().map(|(_, election)| election.term)), [5, 4, 3]);
}

#[test]
fn part_6_a_split_waits_until_the_tickets_have_overtaken_the_clock() {
    let mut node = Node::at_level(LEVEL);
    let ahead = Revision::from_unix_ms(200);
    node.apply(PARENT, None, &Command::Advance { to: ahead });
    let (split, ticket) = (Split { at: "m".into(), child: CHILD, members: "m".into() }, node.ticket());
    let outcome = node.apply(PARENT, ticket, &Command::BeginSplit(Box::new(split)));
    assert_eq!((outcome, node.store.partitions()[0].last_split), (Outcome::NeedsTicket { above: ahead.next() }, None));
    node.last_ticket = ahead;
    node.split();
    assert!(node.store.partitions().iter().all(|it| it.ticket_clock > Some(ahead)));
}
