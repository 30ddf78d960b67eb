//! Tests `tamperlock checkpoint` and `tamperlock verify --since`.

use super::Bed;
use super::ledger::Ledger;
use mareedb_api::ErrorCode;
use serde_json::json;

const VERIFY: &str = "tamperlock verify --since c";
const MOVE_ON: &str = "tamperlock verify --since c --save c";

/// Creates a fixture with 600 entries and a checkpoint file `c` that covers the first 300.
fn pinned() -> Bed {
    let bed = Bed::new(300);
    let saved = ["300 entries", "trusted without verification", "Saved: c"];
    bed.says("tamperlock checkpoint c", 0, &saved);
    bed.ledger().grow(300);
    bed
}

#[test]
fn a_history_that_was_added_to_is_verified_and_saved() {
    let bed = pinned();
    let expected = "Checkpoint: maree-db/c1/1, 600 entries\n\
        Signed by: node1, node2, node3 (3 of 3 voters)\n\
        Keys: signed by a majority of the keys pinned in c\n\
        History begins with the 300 entries of c.\n\
        Saved: c\n\
        VERIFIED\n";
    assert_eq!(bed.run(MOVE_ON, 0).0, expected);
    let report = bed.json(VERIFY, 0);
    assert_eq!(report["verdict"], "ok");
    let files = json!([{"file": "c", "size": 600, "unchecked_entries": 0}]);
    assert_eq!(report["files"], files);
    assert_eq!(bed.files(), ["c"]);
    assert_eq!(bed.run("tamperlock checkpoint", 0).0, bed.read("c"));
    bed.says("tamperlock verify", 0, &["Nothing was compared"]);
}

#[test]
fn the_group_is_that_of_the_file() {
    let bed = Bed::new(5);
    bed.run("tamperlock checkpoint c --group 0", 0);
    bed.says(VERIFY, 0, &["maree-db/c1/0"]);
}

#[test]
fn a_file_grows_with_the_partitions_and_each_one_is_compared() {
    let bed = pinned();
    bed.ledger().second_size = Some(400);
    bed.says(VERIFY, 0, &["New partitions: 1."]);
    bed.says(MOVE_ON, 0, &["600 entries, and 1 more with 400 entries"]);
    bed.ledger().second_size = Some(500);
    bed.says(VERIFY, 0, &["History begins with the 1,000 entries of c."]);
    bed.ledger().second_size = Some(399);
    bed.says(MOVE_ON, 12, &["partition 2: ", "had 400 entries, and now has 399"]);
    // Roll the cluster back to before the split.
    bed.ledger().second_size = None;
    bed.says(MOVE_ON, 1, &["there is no group 2"]);
    bed.ledger().entries.truncate(350);
    bed.says(MOVE_ON, 12, &["partition 1: "]);
}

#[test]
fn each_lie_is_a_broken_proof_and_leaves_the_file() {
    type Lie = fn(&mut Ledger);
    let lies: [(Lie, &str); 9] = [
        (|node| node.rewrite(299), "history was rewritten"),
        (|node| node.entries.truncate(299), "had 300 entries, and now has 299"),
        (
            |node| {
                node.entries.truncate(300);
                node.rewrite(0);
            },
            "history was rewritten",
        ),
        (|node| node.cluster = "c2", "for maree-db/c2/1, not for maree-db/c1/1"),
        (|node| node.garbles = true, "a different root"),
        (|node| node.signers = vec![1, 1], "1 of 3 voters"),
        (|node| (node.signers, node.voters) = (vec![1], 1), "1 of 3 voters"),
        // One node claims to be the whole cluster, or invents the other members.
        (|node| node.set_members(&[1]), "the cluster is being impersonated"),
        (|node| node.set_members(&[1, 8, 9]), "the cluster is being impersonated"),
    ];
    for (lie, expected) in lies {
        let bed = pinned();
        let before = bed.read("c");
        lie(&mut bed.ledger());
        bed.says(MOVE_ON, 12, &["BROKEN PROOF", expected]);
        assert_eq!(bed.json(VERIFY, 12)["verdict"], "broken");
        assert_eq!(bed.read("c"), before, "{expected}");
    }
}

#[test]
fn a_proof_that_cannot_be_had_is_neither_broken_nor_verified() {
    let mut bed = pinned();
    bed.ledger().refusal = Some(ErrorCode::NoQuorum);
    bed.says(VERIFY, 11, &["NO_QUORUM"]);
    assert_eq!(bed.json(VERIFY, 11)["verdict"], "unproved");
    // Nothing listens on port 1.
    bed.endpoint = "127.0.0.1:1".into();
    bed.says(VERIFY, 2, &["no node responded"]);
}

#[test]
fn new_members_are_told_and_pinned_once_a_majority_of_the_old_has_signed() {
    let bed = pinned();
    bed.write("old", &bed.read("c"));
    bed.ledger().set_members(&[1, 2, 4]);
    bed.ledger().signers = vec![1, 4];
    bed.says(MOVE_ON, 13, &["only 1 of the 3 voters", "Retry when"]);
    assert_eq!(bed.read("c"), bed.read("old"));

    bed.ledger().signers = vec![1, 2];
    let change = ["Members have changed", "added:   node4+", "removed: node3+"];
    bed.says(VERIFY, 0, &[&change[..], &["--save to a new file"]].concat());
    // A single node could fake a membership change, so a scheduled job must not pin the new keys.
    bed.says(MOVE_ON, 10, &["the keys pinned in c were not replaced"]);
    assert_eq!(bed.read("c"), bed.read("old"));
    bed.says("tamperlock verify --since c --save new", 0, &change);
    bed.write("c", &bed.read("new"));
    bed.says(VERIFY, 0, &["Nothing was added since c"]);
    assert_eq!(bed.json(VERIFY, 0)["members"], json!(null));

    bed.ledger().set_members(&[1, 4, 5]);
    bed.run(VERIFY, 0);
    bed.says("tamperlock verify --since old", 12, &["pin the new keys"]);
}

#[test]
fn a_key_stays_pinned_while_the_node_does_not_know_it() {
    let bed = pinned();
    bed.ledger().set_members(&[1, 2]);
    bed.ledger().voters = 3;
    assert_eq!(bed.json(MOVE_ON, 0)["members"], json!(null));
    assert!(bed.read("c").contains("node3+"));
}

#[test]
fn pruning_leaves_the_newest_entries_unchecked_and_says_so() {
    let bed = pinned();
    let before = bed.read("c");
    bed.ledger().oldest_leaf = 512;
    // A node can hide this rewrite by claiming to have pruned the entry.
    bed.ledger().rewrite(256);
    let partly = ["256 of the 300", "NOT CHECKED: the newest 44", "Not saved", "PARTLY"];
    bed.says(MOVE_ON, 10, &partly);
    assert_eq!(bed.read("c"), before);
    let report = bed.json("tamperlock verify --since c --save next", 10);
    assert_eq!(report["verdict"], "partial");
    assert_eq!(report["files"][0]["unchecked_entries"], 44);
    bed.run("tamperlock verify --since next", 0);

    bed.ledger().rewrite(255);
    bed.says(VERIFY, 12, &["its first 256 entries"]);
}

#[test]
fn a_pruned_checkpoint_without_an_anchor_is_unproved() {
    let bed = Bed::new(10);
    bed.run("tamperlock checkpoint c", 0);
    bed.ledger().grow(300);
    bed.ledger().oldest_leaf = 256;
    bed.says(VERIFY, 13, &["none of its 10 entries was checked"]);
    // Pruning does not hide other violations.
    bed.ledger().set_members(&[7, 8, 9]);
    bed.run(VERIFY, 12);
}

#[test]
fn what_rest_answers_is_a_checkpoint_file() {
    let bed = Bed::new(10);
    let answer = bed.ledger().checkpoint(None).unwrap();
    bed.write("c", &serde_json::to_string(&answer).unwrap());
    bed.write("note", &answer.checkpoint);
    bed.ledger().grow(1);
    bed.says(VERIFY, 0, &["a majority of the keys pinned in c"]);
    bed.says("tamperlock verify --since note", 0, &["trusted without verification"]);
    bed.ledger().rewrite(3);
    bed.run("tamperlock verify --since note", 12);
}

#[test]
fn no_file_is_replaced_but_the_verified_one() {
    let bed = pinned();
    let before = bed.read("c");
    bed.write("other", &before);
    for line in ["tamperlock checkpoint c", "tamperlock verify --save c", "tamperlock verify --since other --save c"] {
        bed.says(line, 64, &["c already exists"]);
    }
    assert_eq!(bed.read("c"), before);
    std::os::unix::fs::symlink("c", bed.path("link")).unwrap();
    bed.run("tamperlock verify --since link --save ./link", 0);
    assert!(bed.path("link").is_symlink() && bed.read("c") != before);
}

#[test]
fn a_file_that_is_unusable_is_named() {
    let bed = pinned();
    bed.says("tamperlock verify --since gone", 1, &["gone: No such file"]);
    bed.says("tamperlock verify --receipt c", 64, &["with --since"]);
    bed.says("tamperlock verify --since /dev/zero", 64, &["larger than"]);
    bed.write("c", &bed.read("c").replace("\\n300\\n", "\\n299\\n"));
    bed.says(VERIFY, 12, &["c is not self-consistent", "signature"]);
}
