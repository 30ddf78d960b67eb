//! The command `tamperlock verify`: holds today's history against the files that a client has kept.
//!
//! Two things must hold. Hashes show that today's history begins with the kept one. Signatures of the pinned keys show that it is the
//! cluster's history, and not something that the answering node has appended on its own.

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

/// Verifies proofs.
#[derive(Args)]
pub struct Verify {
    /// A checkpoint or receipt of earlier: history must begin with it, and a majority of its keys must sign.
    #[arg(long, value_name = "FILE")]
    since: Option<PathBuf>,
    /// A receipt: its write must be in the history. With --since, that file's keys are the trusted ones.
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,
    /// Saves today's checkpoint and keys once they are verified: to the file of --since, or to a new one.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Asks no node: verifies the receipt in itself.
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
            // The failure that counts is the first one.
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
        return Err(Failure::Usage(format!("{path} is a checkpoint, not a receipt: name it with --since")));
    }
    Ok(kept)
}

/// Only a checkpoint that is verified in this run is replaced: else a rewritten history could take the place of the true one.
fn target(path: PathBuf, since: Option<&Kept>) -> Result<Target, Failure> {
    match since.filter(|kept| kept.evidence.receipt.is_none() && kept.is_at(&path)) {
        Some(kept) => Target::replacing(kept),
        None => Target::new(path, "--save replaces only the checkpoint file of --since"),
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
            // Either may be the later one.
            if !kept.has_cluster_of(shown) || (&kept.origin, kept.size) == (&shown.origin, shown.size) {
                chain.admits(shown).map_err(|why| contradicts(since, &why))?;
            }
        }
        let Some(pinned) = &since.evidence.keys else {
            let path = since.path.display();
            return Err(Failure::Usage(format!("{path} pins no keys, so it is of no use with --offline")));
        };
        check_signers(since, pinned, &receipt.evidence)?;
        report.keys_from = Some(since.path.display().to_string());
    }
    Ok(report)
}

/// The keys of the first file that pins any are the trusted ones.
async fn online(connection: &Connection, files: &[Kept], target: Option<Target>) -> Result<Report, Failure> {
    let first = files.first().map(|kept| &kept.evidence);
    let group = first.map_or(FIRST_PARTITION, group_of);
    let (mut today, mut partitions) = fetch::checkpoint(connection, group).await?;
    // A checkpoint of the keys covers all partitions, also when it is saved from a receipt. One of another group stays alone.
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
    // A proof that cannot be had must not hide another one that is broken.
    let mut failures = fetch::add_others(connection, &mut today, groups).await;
    let mut report = Report::new(Signed::of(&today));
    report.new_partitions = if files.is_empty() { 0 } else { new_partitions };

    let pinned = files.iter().find_map(|kept| Some((kept, kept.evidence.keys.as_ref()?)));
    for kept in files {
        let compared = compare(connection, kept, &today, &mut failures).await;
        report.add(compared, kept.evidence.receipt.as_ref());
        // Anybody can add a leaf to a true anchor. Then only the signatures tell.
        let is_unchecked =
            kept.evidence.receipt.is_some() && report.receipts.last().is_some_and(|it| !it.is_in_checkpoint);
        if let Some((pinning, keys)) = pinned.filter(|_| is_unchecked)
            && keys.verify(&kept.evidence.note).is_err()
        {
            failures.push(Failure::Unproved(format!(
                "the write of {} is among the pruned entries, and no majority of the keys in {} has signed it\nIt is forged, or of members that were replaced since: then give a file that pins those.",
                kept.path.display(), pinning.path.display()
            )));
        }
    }
    if let Some((kept, pinned)) = pinned {
        failures.extend(today.chains().filter_map(|chain| check_signers(kept, pinned, chain).err()));
        report.keys_from = Some(kept.path.display().to_string());
        match today.keys.as_ref().and_then(|keys| pinned.change_to(keys)) {
            Some(change) => report.members = Some(Members::of(&change)),
            // The node may lack a key that is pinned.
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
        // The list of voters is not signed: one node could put its own keys in their place, while a timer sees success.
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

/// Holds each chain of a file against today's, as far as those could be had.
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

/// How many entries of a file's chain today's history is proved to begin with: all, or those up to its anchor if the node has pruned the rest.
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
        "the node says that it has pruned the leaves that {} needs, so none of its {size} entries was checked\n\
         Another node may still have them: name it with --endpoint. storage.proofs_bytes says how many are kept.",
        kept.path.display()
    )))
}

/// Verifies that a majority of the pinned keys has signed a checkpoint that came with keys of its own.
fn check_signers(kept: &Kept, pinned: &Keys, shown: &Evidence) -> Result<(), Failure> {
    let (signed, voters) = match pinned.verify(&shown.note) {
        Ok(_) => return Ok(()),
        Err(Broken::NoMajority { signed, voters }) => (signed, voters),
        Err(other) => return Err(contradicts(kept, &other)),
    };
    let file = kept.path.display();
    let few = format!("only {signed} of the {voters} voters that {file} pins have signed the checkpoint");
    if shown.keys.as_ref().is_some_and(|keys| pinned.has_majority_in(keys)) {
        return Err(Failure::Unproved(format!(
            "{few}\nEnough of them may still be members. Try again when they are back: maree-db-cli cluster status"
        )));
    }
    Err(Failure::Broken(format!(
        "{few}, and too few of them are still members\n\
         Somebody poses as the cluster, unless you have replaced these members yourself.\n\
         If you have, keep {file}, and pin the new keys in another file: maree-db-cli tamperlock checkpoint FILE"
    )))
}

fn contradicts(kept: &Kept, why: &Broken) -> Failure {
    let file = kept.path.display();
    let advice = match why {
        Broken::OtherOrigin { .. } => {
            "Check --endpoint. If that is right, the cluster was recovered, restored or set up anew, each of which \
             gives it a new id (docs/receipts.md), or the file is of another one."
        }
        _ => "Ask each node with --endpoint, and see: maree-db-cli tamperlock status",
    };
    Failure::Broken(format!("{why}\nKeep {file}: it is the evidence.\n{advice}"))
}
