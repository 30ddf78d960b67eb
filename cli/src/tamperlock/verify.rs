//! The `tamperlock verify` command, which checks the current history against files that a client has saved.
//!
//! Verification has two parts. Hashes prove that the saved history is a prefix of the current one. Signatures by the
//! pinned keys prove that the current history is the cluster's, and was not extended by the responding node alone.

use super::fetch::{self, FIRST_PARTITION, group_of};
use super::files::{Kept, Target};
use super::report::{Claim, Compared, Members, Report, Signed, Verdict};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use clap::Args;
use mareedb_api::ErrorCode;
use mareedb_client::Connection;
use mareedb_trust::Broken;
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
                Failure::Broken(_) => Verdict::Broken,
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
        let since = self.since.map(Kept::load).transpose()?;
        let receipt = self.receipt.map(load_receipt).transpose()?;
        if let (true, Some(receipt)) = (self.offline, &receipt) {
            return offline(receipt, since.as_ref());
        }
        let target = self.save.map(|path| target(path, since.as_ref())).transpose()?;
        let files: Vec<Kept> = since.into_iter().chain(receipt).collect();
        online(&connect()?, &files, target).await
    }
}

fn load_receipt(path: PathBuf) -> Result<Kept, Failure> {
    let kept = Kept::load(path)?;
    if kept.evidence.receipt.is_none() {
        let path = kept.path.display();
        return Err(Failure::Usage(format!("{path} is a checkpoint, not a receipt: pass it with --since")));
    }
    Ok(kept)
}

/// Prepares the `--save` file. Only a checkpoint that this run verifies may be overwritten. Otherwise a rewritten
/// history could replace the genuine one.
fn target(path: PathBuf, since: Option<&Kept>) -> Result<Target, Failure> {
    match since.filter(|kept| kept.evidence.receipt.is_none() && kept.is_at(&path)) {
        Some(kept) => Target::replacing(kept),
        None => Target::new(path, "--save overwrites only the checkpoint file passed with --since"),
    }
}

fn offline(receipt: &Kept, since: Option<&Kept>) -> Result<Report, Failure> {
    let mut report = Report::new(Signed::of(&receipt.evidence));
    report.is_offline = true;
    report.receipts = Vec::from_iter(receipt.evidence.receipt.as_ref().map(Claim::of));
    if let Some(since) = since {
        let shown = receipt.evidence.checkpoint();
        for chain in since.evidence.chains() {
            let kept = chain.checkpoint();
            // Either checkpoint may be the newer one, so different sizes are not an error.
            if !kept.has_cluster_of(shown) || (&kept.origin, kept.size) == (&shown.origin, shown.size) {
                chain.admits(shown).map_err(|why| contradicts(since, &why))?;
            }
        }
        let Some(pinned) = &since.evidence.keys else {
            let path = since.path.display();
            return Err(Failure::Usage(format!("{path} pins no keys, so it cannot be used with --offline")));
        };
        check_signers(since, pinned, &receipt.evidence)?;
        report.keys_from = Some(since.path.display().to_string());
    }
    Ok(report)
}

/// Verifies `files` against the cluster. The trusted keys come from the first file that pins any.
async fn online(connection: &Connection, files: &[Kept], target: Option<Target>) -> Result<Report, Failure> {
    let first = files.first().map(|kept| &kept.evidence);
    let group = first.map_or(FIRST_PARTITION, group_of);
    let (mut today, mut partitions) = fetch::checkpoint(connection, group).await?;
    // A checkpoint of the keyspace covers all partitions, even when it is saved from a receipt. A checkpoint of another
    // group covers only that group.
    let is_receipt = first.is_some_and(|first| first.receipt.is_some());
    let is_of_keys = first.is_none_or(|first| first.chains().any(|chain| group_of(chain) == FIRST_PARTITION));
    let covers_all = if is_receipt { target.is_some() } else { is_of_keys };
    if !covers_all {
        partitions.clear();
    }
    let chains = files.iter().flat_map(|kept| kept.evidence.chains());
    let mut groups: BTreeSet<u32> = chains.map(group_of).collect();
    let new_partitions = partitions.difference(&groups).count();
    groups.append(&mut partitions);
    // Collect all failures, so that an unavailable proof cannot hide a broken one.
    let mut failures = fetch::add_others(connection, &mut today, groups).await;
    let mut report = Report::new(Signed::of(&today));
    report.new_partitions = if files.is_empty() { 0 } else { new_partitions };

    let pinned = files.iter().find_map(|kept| Some((kept, kept.evidence.keys.as_ref()?)));
    for kept in files {
        let compared = compare(connection, kept, &today, &mut failures).await;
        report.add(compared, kept.evidence.receipt.as_ref());
        // Anyone can append a leaf to a genuine anchor. For an unchecked entry, only the signatures reveal a forgery.
        let is_unchecked =
            kept.evidence.receipt.is_some() && report.receipts.last().is_some_and(|it| !it.is_in_checkpoint);
        if let Some((pinning, keys)) = pinned.filter(|_| is_unchecked)
            && keys.verify(&kept.evidence.note).is_err()
        {
            failures.push(Failure::Unproved(format!(
                "the write in {} is among the pruned entries, and is not signed by a majority of the keys in {}\nThe receipt is forged, or its signers have since been replaced. In that case, use a file that pins their keys.",
                kept.path.display(), pinning.path.display()
            )));
        }
    }
    if let Some((kept, pinned)) = pinned {
        failures.extend(today.chains().filter_map(|chain| check_signers(kept, pinned, chain).err()));
        report.keys_from = Some(kept.path.display().to_string());
        match today.keys.as_ref().and_then(|keys| pinned.change_to(keys)) {
            Some(change) => report.members = Some(Members::of(&change)),
            // Keep the pinned keys, because the node may not know all of them.
            None => {
                today.keys = Some(pinned.clone());
                for other in &mut today.others {
                    other.keys = Some(pinned.clone());
                }
            }
        }
    }
    let is_broken = |failure: &Failure| matches!(failure, Failure::Broken(_));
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
            fetch::add_anchors(connection, &mut today).await?;
            target.write(&today)?;
            report.saved = Some(target.path().display().to_string());
        }
        None => {}
    }
    Ok(report)
}

/// Compares each chain in a file with its current checkpoint, skipping those that could not be fetched.
async fn compare(connection: &Connection, kept: &Kept, today: &Evidence, failures: &mut Vec<Failure>) -> Compared {
    let pairs = kept.evidence.chains().filter_map(|chain| {
        let today = today.chains().find(|today| group_of(today) == group_of(chain))?;
        Some((chain, today.checkpoint()))
    });
    let proofs =
        fetch::each(pairs, async |(chain, today)| (proved_entries(connection, kept, chain, today).await, today.size));
    let (mut proved, mut today_size) = (0u64, 0u64);
    for (proof, size) in proofs.await {
        today_size = today_size.saturating_add(size);
        match proof {
            Ok(entries) => proved = proved.saturating_add(entries),
            Err(failure) => failures.push(failure),
        }
    }
    Compared::of(kept, proved, today_size)
}

/// Returns how many entries of a saved chain are proved to be a prefix of the current history: all of them, or those up
/// to the anchor if the node has pruned the rest.
async fn proved_entries(
    connection: &Connection,
    kept: &Kept,
    chain: &Evidence,
    today: &Checkpoint,
) -> Result<u64, Failure> {
    let broken = |why| match contradicts(kept, &why) {
        Failure::Broken(why) if !kept.evidence.others.is_empty() => {
            Failure::Broken(format!("partition {}: {why}", group_of(chain)))
        }
        failure => failure,
    };
    chain.admits(today).map_err(broken)?;
    let Checkpoint { size, root, .. } = chain.checkpoint();
    if *size == today.size {
        return Ok(*size);
    }
    let anchor = chain.anchor.as_ref().filter(|anchor| anchor.size > 0);
    let anchor = anchor.map(|anchor| (anchor.size, &anchor.root));
    for (size, root) in [(*size, root)].into_iter().chain(anchor) {
        match fetch::prefix(connection, size, today).await {
            Ok(prefix) => {
                return prefix.verify_root(root, today).map(|()| size).map_err(broken);
            }
            Err(Failure::Api(error)) if error.code == ErrorCode::RevisionCompacted => {}
            Err(other) => return Err(other),
        }
    }
    Err(Failure::Unproved(format!(
        "the node reports that it has pruned the leaves that {} needs, so none of its {size} entries was checked\n\
         Another node may still have them: try it with --endpoint. storage.proofs_bytes sets how many are retained.",
        kept.path.display()
    )))
}

/// Verifies that a majority of the pinned keys signed a checkpoint, regardless of the keys presented with it.
fn check_signers(kept: &Kept, pinned: &Keys, shown: &Evidence) -> Result<(), Failure> {
    let (signed, voters) = match pinned.verify(&shown.note) {
        Ok(_) => return Ok(()),
        Err(Broken::NoMajority { signed, voters }) => (signed, voters),
        Err(other) => return Err(contradicts(kept, &other)),
    };
    let file = kept.path.display();
    let few = format!("only {signed} of the {voters} voters pinned in {file} have signed the checkpoint");
    if shown.keys.as_ref().is_some_and(|keys| pinned.has_majority_in(keys)) {
        return Err(Failure::Unproved(format!(
            "{few}\nEnough of them may still be members. Retry when they are back online: maree-db-cli cluster status"
        )));
    }
    Err(Failure::Broken(format!(
        "{few}, and too few of them are still members\n\
         Unless you replaced these members yourself, the cluster is being impersonated.\n\
         If you did, keep {file} and pin the new keys in another file: maree-db-cli tamperlock checkpoint FILE"
    )))
}

fn contradicts(kept: &Kept, why: &Broken) -> Failure {
    let file = kept.path.display();
    let advice = match why {
        Broken::OtherOrigin { .. } => {
            "Check --endpoint. If it is correct, the cluster was recovered, restored or recreated, each of which \
             gives it a new id (docs/receipts.md), or the file is from another cluster."
        }
        _ => "Verify against each node with --endpoint, and check: maree-db-cli tamperlock status",
    };
    Failure::Broken(format!("{why}\nKeep {file} as evidence.\n{advice}"))
}
