//! The `tamperlock verify` command, which checks the current history against files that a client has saved.
//!
//! Verification has two parts. Hashes prove that the saved history is a prefix of the current one. Signatures by the
//! pinned keys prove that the current history is the cluster's, and was not extended by the responding node alone.

use super::fetch::{self, FIRST_PARTITION, group_of};
use super::files::{EvidenceFile, OutputFile};
use super::report::{Claim, Comparison, MembershipChange, Report, SignedCheckpoint, Verdict};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::partition::label;
use clap::Args;
use mareedb_api::ErrorCode;
use mareedb_client::Connection;
use mareedb_trust::VerifyError;
use mareedb_trust::checkpoint::Checkpoint;
use mareedb_trust::evidence::Evidence;
use mareedb_trust::keys::Keys;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Verify proofs.
#[derive(Args)]
pub struct Verify {
    /// Earlier checkpoint or receipt. The current history must extend it and be signed by a majority of its keys.
    #[arg(long, value_name = "FILE")]
    since: Option<PathBuf>,
    /// Receipt whose write must be in the history. With --since, the keys in that file are trusted instead.
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,
    /// Save the current checkpoint and keys after verification, to the --since file or to a new file.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Verify only the receipt itself, without contacting a node.
    #[arg(long, requires = "receipt", conflicts_with = "save")]
    offline: bool,
}

impl Verify {
    pub async fn run(
        self,
        connect: impl FnOnce() -> Result<Connection, Failure>,
        format: Format,
    ) -> Result<Exit, Failure> {
        let failure = match self.report(connect).await {
            Ok(report) => return report.show(format),
            Err(failure) => failure,
        };
        if format == Format::Json {
            let verdict = match failure {
                Failure::InvalidProof(_) => Verdict::Broken,
                _ => Verdict::Unproved,
            };
            let text = failure.text();
            let problem = text.trim_start_matches("error: ").trim_end();
            // Ignore output errors, so that the verification failure is the one returned.
            let _ = output::json(&json!({"verdict": verdict, "problem": problem}));
        }
        Err(failure)
    }

    async fn report(self, connect: impl FnOnce() -> Result<Connection, Failure>) -> Result<Report, Failure> {
        let since = self.since.map(EvidenceFile::load).transpose()?;
        let receipt = self.receipt.map(load_receipt).transpose()?;
        if let (true, Some(receipt)) = (self.offline, &receipt) {
            return offline(receipt, since.as_ref());
        }
        let target = self.save.map(|path| target(path, since.as_ref())).transpose()?;
        let files: Vec<EvidenceFile> = since.into_iter().chain(receipt).collect();
        online(&connect()?, &files, target).await
    }
}

fn load_receipt(path: PathBuf) -> Result<EvidenceFile, Failure> {
    let saved = EvidenceFile::load(path)?;
    if saved.evidence.receipt.is_none() {
        let path = saved.path.display();
        return Err(Failure::Usage(format!("{path} is a checkpoint, not a receipt: pass it with --since")));
    }
    Ok(saved)
}

/// Prepares the `--save` file. Only a checkpoint that this run verifies may be overwritten. Otherwise a rewritten
/// history could replace the genuine one.
fn target(path: PathBuf, since: Option<&EvidenceFile>) -> Result<OutputFile, Failure> {
    match since.filter(|saved| saved.evidence.receipt.is_none() && saved.is_at(&path)) {
        Some(saved) => OutputFile::replacing(saved),
        None => OutputFile::new(path, "--save overwrites only the checkpoint file passed with --since"),
    }
}

fn offline(receipt: &EvidenceFile, since: Option<&EvidenceFile>) -> Result<Report, Failure> {
    let mut report = Report::new(SignedCheckpoint::new(&receipt.evidence));
    report.is_offline = true;
    report.receipts = Vec::from_iter(Claim::new(&receipt.evidence));
    if let Some(since) = since {
        let parts = || receipt.evidence.chains();
        for (chain, part) in since.evidence.chains().flat_map(|chain| parts().map(move |part| (chain, part))) {
            let (saved, presented) = (chain.checkpoint(), part.checkpoint());
            // Either checkpoint may be the newer one, so different sizes are not an error.
            if !saved.is_same_cluster(presented) || (&saved.origin, saved.size) == (&presented.origin, presented.size) {
                chain.check_successor(presented).map_err(|reason| contradiction(since, &reason))?;
            }
        }
        let Some(pinned) = &since.evidence.keys else {
            let path = since.path.display();
            return Err(Failure::Usage(format!(
                "{path} pins no keys, so it cannot be used with --offline\n       \
                 Omit --offline, or use a file from maree-db-cli tamperlock checkpoint FILE."
            )));
        };
        parts().try_for_each(|part| check_signers(since, pinned, part))?;
        report.keys_from = Some(since.path.display().to_string());
    }
    Ok(report)
}

/// Verifies `files` against the cluster. The trusted keys come from the first file that pins any.
async fn online(
    connection: &Connection,
    files: &[EvidenceFile],
    target: Option<OutputFile>,
) -> Result<Report, Failure> {
    let first = files.first().map(|saved| &saved.evidence);
    let group = first.map_or(FIRST_PARTITION, group_of);
    let (mut current, mut partitions) = fetch::checkpoint(connection, group).await?;
    // A checkpoint of the keyspace covers all partitions, even when it is saved from a receipt. A checkpoint of another
    // group covers only that group.
    let is_receipt = first.is_some_and(|first| first.receipt.is_some());
    let is_keyspace = first.is_none_or(|first| first.chains().any(|chain| group_of(chain) == FIRST_PARTITION));
    let covers_all = if is_receipt { target.is_some() } else { is_keyspace };
    if !covers_all {
        partitions.clear();
    }
    let chains = files.iter().flat_map(|saved| saved.evidence.chains());
    let mut groups: BTreeSet<u32> = chains.map(group_of).collect();
    let new_partitions = partitions.difference(&groups).count();
    groups.append(&mut partitions);
    // Collect all failures, so that an unavailable proof cannot hide a broken one.
    let mut failures = fetch::add_others(connection, &mut current, groups).await;
    let mut report = Report::new(SignedCheckpoint::new(&current));
    report.new_partitions = if files.is_empty() { 0 } else { new_partitions };

    let pinned = files.iter().find_map(|saved| Some((saved, saved.evidence.keys.as_ref()?)));
    for saved in files {
        let compared = compare(connection, saved, &current, &mut failures).await;
        report.add(compared, &saved.evidence);
        // Anyone can append a leaf to a genuine anchor. For an unchecked entry, only the signatures reveal a forgery.
        let is_unchecked =
            saved.evidence.receipt.is_some() && report.receipts.last().is_some_and(|it| !it.is_in_checkpoint);
        if let Some((pinning, keys)) = pinned.filter(|_| is_unchecked)
            && saved.evidence.chains().any(|chain| keys.verify(&chain.note).is_err())
        {
            failures.push(Failure::ProofUnavailable(format!(
                "the write in {} is among the pruned entries, and is not signed by a majority of the keys in \
                 {}\nThe receipt is forged, or its signers have since been replaced. In that case, use a file that \
                 pins their keys.",
                saved.path.display(),
                pinning.path.display()
            )));
        }
    }
    if let Some((saved, pinned)) = pinned {
        failures.extend(current.chains().filter_map(|chain| check_signers(saved, pinned, chain).err()));
        report.keys_from = Some(saved.path.display().to_string());
        match current.keys.as_ref().and_then(|keys| pinned.change_to(keys)) {
            Some(change) => report.members = Some(MembershipChange::new(&change)),
            // Keep the pinned keys, because the node may not know all of them.
            None => {
                current.keys = Some(pinned.clone());
                for other in &mut current.others {
                    other.keys = Some(pinned.clone());
                }
            }
        }
    }
    let is_broken = |failure: &Failure| matches!(failure, Failure::InvalidProof(_));
    if let Some(worst) = failures.into_iter().min_by_key(|failure| !is_broken(failure)) {
        return Err(worst);
    }
    match target {
        // The voter list is not signed. A single node could substitute its own keys while a scheduled job reports
        // success.
        Some(target) if target.replaces() && report.members.is_some() => {
            report.verdict = Verdict::Partial;
            report.not_replaced = Some(target.path().display().to_string());
        }
        // The old file is the only evidence of the entries that were not checked.
        Some(target) if target.replaces() && report.verdict == Verdict::Partial => {
            report.not_replaced = Some(target.path().display().to_string());
        }
        Some(target) => {
            fetch::add_anchors(connection, &mut current).await?;
            target.write(&current)?;
            report.saved = Some(target.path().display().to_string());
        }
        None => {}
    }
    Ok(report)
}

/// Compares each chain in a file with its current checkpoint, skipping those that could not be fetched.
async fn compare(
    connection: &Connection,
    saved: &EvidenceFile,
    current: &Evidence,
    failures: &mut Vec<Failure>,
) -> Comparison {
    let pairs = saved.evidence.chains().filter_map(|chain| {
        let current = current.chains().find(|current| group_of(current) == group_of(chain))?;
        Some((chain, current.checkpoint()))
    });
    let proofs = fetch::concurrently(pairs, async |(chain, current)| {
        (
            proved_entries(connection, saved, chain, current).await,
            current.size,
            chain.receipt.as_ref().map(|it| it.leaf),
        )
    });
    let (mut proved, mut current_size) = (0u64, 0u64);
    let mut unproved_leaves = saved.evidence.chains().filter(|chain| chain.receipt.is_some()).count();
    for (proof, size, leaf) in proofs.await {
        current_size = current_size.saturating_add(size);
        match proof {
            Ok(entries) => {
                proved = proved.saturating_add(entries);
                unproved_leaves -= usize::from(leaf.is_some_and(|leaf| leaf < entries));
            }
            Err(failure) => failures.push(failure),
        }
    }
    Comparison::new(saved, proved, current_size, unproved_leaves == 0)
}

/// Returns how many entries of a saved chain are proved to be a prefix of the current history: all of them, or those up
/// to the anchor if the node has pruned the rest.
async fn proved_entries(
    connection: &Connection,
    saved: &EvidenceFile,
    chain: &Evidence,
    current: &Checkpoint,
) -> Result<u64, Failure> {
    let broken = |reason| match contradiction(saved, &reason) {
        Failure::InvalidProof(reason) if !saved.evidence.others.is_empty() => {
            Failure::InvalidProof(format!("partition {}: {reason}", label(group_of(chain).into())))
        }
        failure => failure,
    };
    chain.check_successor(current).map_err(broken)?;
    let Checkpoint { size, root, .. } = chain.checkpoint();
    if *size == current.size {
        return Ok(*size);
    }
    let anchor = chain.anchor.as_ref().filter(|anchor| anchor.size > 0);
    let anchor = anchor.map(|anchor| (anchor.size, &anchor.root));
    for (size, root) in [(*size, root)].into_iter().chain(anchor) {
        match fetch::prefix(connection, size, current).await {
            Ok(prefix) => {
                return prefix.verify_root(root, current).map(|()| size).map_err(broken);
            }
            Err(Failure::Api(error)) if error.code == ErrorCode::RevisionCompacted => {}
            Err(other) => return Err(other),
        }
    }
    Err(Failure::ProofUnavailable(format!(
        "the node reports that it has pruned the leaves that {} needs, so none of its {size} entries was checked\n\
         Another node may still have them: try it with --endpoint. storage.proofs_bytes sets how many are retained.",
        saved.path.display()
    )))
}

/// Verifies that a majority of the pinned keys signed a checkpoint, regardless of the keys presented with it.
fn check_signers(saved: &EvidenceFile, pinned: &Keys, presented: &Evidence) -> Result<(), Failure> {
    let (signed, voters) = match pinned.verify(&presented.note) {
        Ok(_) => return Ok(()),
        Err(VerifyError::NoMajority { signed, voters }) => (signed, voters),
        Err(other) => return Err(contradiction(saved, &other)),
    };
    let file = saved.path.display();
    let summary = format!("only {signed} of the {voters} voters pinned in {file} have signed the checkpoint");
    if presented.keys.as_ref().is_some_and(|keys| pinned.has_majority_in(keys)) {
        return Err(Failure::ProofUnavailable(format!(
            "{summary}\nEnough of them may still be members. Retry when they are back online: maree-db-cli cluster \
             status"
        )));
    }
    Err(Failure::InvalidProof(format!(
        "{summary}, and too few of them are still members\n\
         Unless you replaced these members yourself, the cluster is being impersonated.\n\
         If you did, keep {file} and pin the new keys in another file: maree-db-cli tamperlock checkpoint FILE"
    )))
}

fn contradiction(saved: &EvidenceFile, reason: &VerifyError) -> Failure {
    let file = saved.path.display();
    let remedy = match reason {
        VerifyError::OtherOrigin { .. } => {
            "Check --endpoint. If it is correct, the cluster was recovered, restored or recreated, each of which \
             gives it a new id (docs/receipts.md), or the file is from another cluster."
        }
        _ => "Verify against each node with --endpoint, and check: maree-db-cli tamperlock status",
    };
    Failure::InvalidProof(format!("{reason}\nKeep {file} as evidence.\n{remedy}"))
}
