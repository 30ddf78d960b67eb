//! Tests `tamperlock checkpoint` and `tamperlock verify --since`.

use super::Fixture;
use super::ledger::Ledger;
use mareedb_api::ErrorCode;
use serde_json::json;

const VERIFY: &str = "tamperlock verify --since c";
const VERIFY_AND_SAVE: &str = "tamperlock verify --since c --save c";

/// Creates a fixture with 600 entries and a checkpoint file `c` that covers the first 300.
fn pinned() -> Fixture {
    let fixture = Fixture::new(300);
    let saved = ["300 entries", "trusted without verification", "Saved: c"];
    fixture.assert_output("tamperlock checkpoint c", 0, &saved);
    fixture.ledger().grow(300);
    fixture
}

#[test]
fn extended_history_is_verified_and_saved() {
    let fixture = pinned();
    let expected = "Checkpoint: maree-db/c1/1, 600 entries\n\
        Signed by: node1, node2, node3 (3 of 3 voters)\n\
        Keys: signed by a majority of the keys pinned in c\n\
        History begins with the 300 entries of c.\n\
        Saved: c\n\
        VERIFIED\n";
    assert_eq!(fixture.run(VERIFY_AND_SAVE, 0).0, expected);
    let report = fixture.json(VERIFY, 0);
    assert_eq!(report["verdict"], "ok");
    let files = json!([{"file": "c", "size": 600, "unchecked_entries": 0}]);
    assert_eq!(report["files"], files);
    assert_eq!(fixture.files(), ["c"]);
    assert_eq!(fixture.run("tamperlock checkpoint", 0).0, fixture.read("c"));
    fixture.assert_output("tamperlock verify", 0, &["Nothing was compared"]);
}

#[test]
fn verify_uses_group_from_checkpoint_file() {
    let fixture = Fixture::new(5);
    fixture.run("tamperlock checkpoint c --group 0", 0);
    fixture.assert_output(VERIFY, 0, &["maree-db/c1/0"]);
}

#[test]
fn new_partitions_are_saved_and_verified() {
    let fixture = pinned();
    fixture.ledger().second_size = Some(400);
    fixture.assert_output(VERIFY, 0, &["New partitions: 1."]);
    fixture.assert_output(VERIFY_AND_SAVE, 0, &["600 entries, and 1 more with 400 entries"]);
    fixture.ledger().second_size = Some(500);
    fixture.assert_output(VERIFY, 0, &["History begins with the 1,000 entries of c."]);
    fixture.ledger().second_size = Some(399);
    fixture.assert_output(VERIFY_AND_SAVE, 12, &["partition 2: ", "had 400 entries, and now has 399"]);
    // Roll the cluster back to before the split.
    fixture.ledger().second_size = None;
    fixture.assert_output(VERIFY_AND_SAVE, 1, &["there is no group 2"]);
    fixture.ledger().entries.truncate(350);
    fixture.assert_output(VERIFY_AND_SAVE, 12, &["partition 1: "]);
}

#[test]
fn tampering_breaks_proof_and_leaves_file_unchanged() {
    type Tamper = fn(&mut Ledger);
    let cases: [(Tamper, &str); 9] = [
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
        (|node| node.corrupts_proofs = true, "a different root"),
        (|node| node.signers = vec![1, 1], "1 of 3 voters"),
        (|node| (node.signers, node.voters) = (vec![1], 1), "1 of 3 voters"),
        // One node claims to be the whole cluster, or invents the other members.
        (|node| node.set_members(&[1]), "the cluster is being impersonated"),
        (|node| node.set_members(&[1, 8, 9]), "the cluster is being impersonated"),
    ];
    for (tamper, expected) in cases {
        let fixture = pinned();
        let before = fixture.read("c");
        tamper(&mut fixture.ledger());
        fixture.assert_output(VERIFY_AND_SAVE, 12, &["BROKEN PROOF", expected]);
        assert_eq!(fixture.json(VERIFY, 12)["verdict"], "broken");
        assert_eq!(fixture.read("c"), before, "{expected}");
    }
}

#[test]
fn unavailable_proof_is_neither_broken_nor_verified() {
    let mut fixture = pinned();
    fixture.ledger().rejection = Some(ErrorCode::NoQuorum);
    fixture.assert_output(VERIFY, 11, &["NO_QUORUM"]);
    assert_eq!(fixture.json(VERIFY, 11)["verdict"], "unproved");
    // Nothing listens on port 1.
    fixture.endpoint = "127.0.0.1:1".into();
    fixture.assert_output(VERIFY, 2, &["no node responded"]);
}

#[test]
fn new_members_are_reported_and_pinned_once_old_majority_signs() {
    let fixture = pinned();
    fixture.write("old", &fixture.read("c"));
    fixture.ledger().set_members(&[1, 2, 4]);
    fixture.ledger().signers = vec![1, 4];
    fixture.assert_output(VERIFY_AND_SAVE, 13, &["only 1 of the 3 voters", "Retry when"]);
    assert_eq!(fixture.read("c"), fixture.read("old"));

    fixture.ledger().signers = vec![1, 2];
    let change = ["Members have changed", "added:   node4+", "removed: node3+"];
    fixture.assert_output(VERIFY, 0, &[&change[..], &["--save to a new file"]].concat());
    // A single node could fake a membership change, so a scheduled job must not pin the new keys.
    fixture.assert_output(VERIFY_AND_SAVE, 10, &["the keys pinned in c were not replaced"]);
    assert_eq!(fixture.read("c"), fixture.read("old"));
    fixture.assert_output("tamperlock verify --since c --save new", 0, &change);
    fixture.write("c", &fixture.read("new"));
    fixture.assert_output(VERIFY, 0, &["Nothing was added since c"]);
    assert_eq!(fixture.json(VERIFY, 0)["members"], json!(null));

    fixture.ledger().set_members(&[1, 4, 5]);
    fixture.run(VERIFY, 0);
    fixture.assert_output("tamperlock verify --since old", 12, &["pin the new keys"]);
}

#[test]
fn a_key_stays_pinned_while_the_node_does_not_know_it() {
    let fixture = pinned();
    fixture.ledger().set_members(&[1, 2]);
    fixture.ledger().voters = 3;
    assert_eq!(fixture.json(VERIFY_AND_SAVE, 0)["members"], json!(null));
    assert!(fixture.read("c").contains("node3+"));
}

#[test]
fn entries_unchecked_due_to_pruning_are_reported() {
    let fixture = pinned();
    let before = fixture.read("c");
    fixture.ledger().oldest_leaf = 512;
    // A node can hide this rewrite by claiming to have pruned the entry.
    fixture.ledger().rewrite(256);
    let partly = ["256 of the 300", "NOT CHECKED: the newest 44", "Not saved", "PARTLY"];
    fixture.assert_output(VERIFY_AND_SAVE, 10, &partly);
    assert_eq!(fixture.read("c"), before);
    let report = fixture.json("tamperlock verify --since c --save next", 10);
    assert_eq!(report["verdict"], "partial");
    assert_eq!(report["files"][0]["unchecked_entries"], 44);
    fixture.run("tamperlock verify --since next", 0);

    fixture.ledger().rewrite(255);
    fixture.assert_output(VERIFY, 12, &["its first 256 entries"]);
}

#[test]
fn a_pruned_checkpoint_without_an_anchor_is_unproved() {
    let fixture = Fixture::new(10);
    fixture.run("tamperlock checkpoint c", 0);
    fixture.ledger().grow(300);
    fixture.ledger().oldest_leaf = 256;
    fixture.assert_output(VERIFY, 13, &["none of its 10 entries was checked"]);
    // Pruning does not hide other violations.
    fixture.ledger().set_members(&[7, 8, 9]);
    fixture.run(VERIFY, 12);
}

#[test]
fn rest_response_is_valid_checkpoint_file() {
    let fixture = Fixture::new(10);
    let response = fixture.ledger().checkpoint(None).unwrap();
    fixture.write("c", &serde_json::to_string(&response).unwrap());
    fixture.write("note", &response.checkpoint);
    fixture.ledger().grow(1);
    fixture.assert_output(VERIFY, 0, &["a majority of the keys pinned in c"]);
    fixture.assert_output("tamperlock verify --since note", 0, &["trusted without verification"]);
    fixture.ledger().rewrite(3);
    fixture.run("tamperlock verify --since note", 12);
}

#[test]
fn only_the_verified_file_can_be_overwritten() {
    let fixture = pinned();
    let before = fixture.read("c");
    fixture.write("other", &before);
    for line in ["tamperlock checkpoint c", "tamperlock verify --save c", "tamperlock verify --since other --save c"] {
        fixture.assert_output(line, 64, &["c already exists"]);
    }
    assert_eq!(fixture.read("c"), before);
    std::os::unix::fs::symlink("c", fixture.path("link")).unwrap();
    fixture.run("tamperlock verify --since link --save ./link", 0);
    assert!(fixture.path("link").is_symlink() && fixture.read("c") != before);
}

#[test]
fn error_names_unusable_file() {
    let fixture = pinned();
    fixture.assert_output("tamperlock verify --since gone", 1, &["gone: No such file"]);
    fixture.assert_output("tamperlock verify --receipt c", 64, &["with --since"]);
    fixture.assert_output("tamperlock verify --since /dev/zero", 64, &["larger than"]);
    fixture.write("c", &fixture.read("c").replace("\\n300\\n", "\\n299\\n"));
    fixture.assert_output(VERIFY, 12, &["c is not self-consistent", "signature"]);
}
