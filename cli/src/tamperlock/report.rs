//! Text and JSON reports of verified or saved evidence (docs/receipts.md).

use super::files::EvidenceFile;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, base64, readable};
use crate::table::{size, thousands};
use mareedb_api::rest::Decimal;
use mareedb_trust::evidence::Evidence;
use mareedb_trust::keys::{KeyChange, Keys};
use mareedb_trust::note::VerifierKey;
use mareedb_trust::receipt::OwnedWrite;
use serde::{Serialize, Serializer};
use serde_json::json;
use std::path::Path;

/// For longer values, the text report shows only the size.
const VALUE_BYTES_SHOWN: usize = 64;

/// The result of a verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Everything that was requested is proved.
    Ok,
    /// The newest entries of a file were not checked, or saving would have replaced the pinned keys. Everything else is
    /// proved.
    Partial,
    /// A proof is invalid.
    Broken,
    /// A proof could not be obtained.
    Unproved,
}

/// The outcome of a command whose proofs are valid.
#[derive(Serialize)]
pub struct Report {
    pub verdict: Verdict,
    /// Whether the verification ran without contacting a node.
    pub is_offline: bool,
    /// The current checkpoint, or the receipt's checkpoint when offline.
    checkpoint: SignedCheckpoint,
    /// The file that pins the keys, a majority of which signed the checkpoint. `None` if the checkpoint's own keys were
    /// trusted.
    pub keys_from: Option<String>,
    /// The membership change, or `None` if the voters match the pinned keys.
    pub members: Option<MembershipChange>,
    files: Vec<Comparison>,
    pub receipts: Vec<Claim>,
    /// Number of partitions split off since the files were saved. Their writes after the split were not verified.
    pub new_partitions: usize,
    /// The file that was written.
    pub saved: Option<String>,
    /// The file that was left unchanged even though `--save` named it.
    pub not_replaced: Option<String>,
}

/// A checkpoint and its signers.
#[derive(Serialize)]
pub struct SignedCheckpoint {
    origin: String,
    size: u64,
    root: String,
    signed_by: Vec<String>,
    voters: usize,
    /// The checkpoints of the other partitions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    others: Vec<SignedCheckpoint>,
}

/// The difference between the current and the pinned voters.
#[derive(Serialize)]
pub struct MembershipChange {
    added: Vec<String>,
    removed: Vec<String>,
    voters: usize,
}

/// The result of comparing a file with the current history.
#[derive(Serialize)]
pub struct Comparison {
    file: String,
    size: u64,
    /// Number of the file's newest entries that are not proved to be in the current history.
    unchecked_entries: u64,
    /// Whether the chains have not grown since the file was saved.
    #[serde(skip)]
    is_newest: bool,
    /// Whether the leaves of the file's receipt are among the proved entries.
    #[serde(skip)]
    has_leaves: bool,
}

/// The write that a receipt proves.
#[derive(Serialize)]
pub struct Claim {
    revision: Decimal,
    leaf: u64,
    #[serde(serialize_with = "in_base64")]
    writes: Option<Vec<OwnedWrite>>,
    /// The number of partitions that it wrote to, if there are several. `leaf` is in the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    partitions: Option<usize>,
    /// Its leaves in the other partitions.
    #[serde(skip)]
    other_leaves: Vec<u64>,
    /// Whether the write's leaf is proved to be in the report's checkpoint.
    pub is_in_checkpoint: bool,
}

impl SignedCheckpoint {
    /// Summarises evidence that has already been verified.
    pub fn new(evidence: &Evidence) -> SignedCheckpoint {
        let checkpoint = evidence.checkpoint();
        let signers = evidence.verify().unwrap_or_default();
        SignedCheckpoint {
            origin: checkpoint.origin.clone(),
            size: checkpoint.size,
            root: base64(&checkpoint.root),
            signed_by: signers.iter().map(|key| key.name().to_owned()).collect(),
            voters: evidence.keys.as_ref().map_or(0, Keys::voters),
            others: evidence.others.iter().map(SignedCheckpoint::new).collect(),
        }
    }

    fn lines(&self) -> [String; 2] {
        let sizes = self.others.iter().map(|other| other.size);
        let others = match self.others.len() {
            0 => String::new(),
            count => format!(", and {count} more with {}", entries(sizes.fold(0, u64::saturating_add))),
        };
        [
            format!("Checkpoint: {}, {}{others}", self.origin, entries(self.size)),
            format!("Signed by: {} ({} of {} voters)", self.signed_by.join(", "), self.signed_by.len(), self.voters),
        ]
    }
}

impl MembershipChange {
    pub fn new(change: &KeyChange) -> MembershipChange {
        let texts = |keys: &[VerifierKey]| keys.iter().map(ToString::to_string).collect();
        MembershipChange { added: texts(&change.added), removed: texts(&change.removed), voters: change.voters }
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("Members have changed. Voters now: {}", self.voters)];
        lines.extend(self.added.iter().map(|key| format!("  added:   {key}")));
        lines.extend(self.removed.iter().map(|key| format!("  removed: {key}")));
        lines
    }
}

impl Comparison {
    /// Creates the result for a file. `proved` is the number of its entries proved to be a prefix of the current
    /// history, and `current` is the total size of its chains now. `has_leaves` is whether the proved entries include
    /// every leaf of its receipt.
    pub fn new(saved: &EvidenceFile, proved: u64, current: u64, has_leaves: bool) -> Comparison {
        let sizes = saved.evidence.chains().map(|chain| chain.checkpoint().size);
        let size = sizes.fold(0, u64::saturating_add);
        Comparison {
            file: saved.path.display().to_string(),
            size,
            unchecked_entries: size - proved,
            is_newest: size == current,
            has_leaves,
        }
    }

    fn proved(&self) -> u64 {
        self.size - self.unchecked_entries
    }

    fn line(&self) -> String {
        let (file, all) = (&self.file, entries(self.size));
        if self.unchecked_entries == 0 {
            return format!("History begins with the {all} of {file}.");
        }
        format!(
            "History begins with {} of the {all} of {file}. NOT CHECKED: the newest {}.\n  \
             The node reports that it has pruned their leaves. A rewrite of only these entries would go undetected.",
            thousands(self.proved()),
            self.unchecked_entries
        )
    }
}

impl Claim {
    /// Summarises the receipt, if there is one, of evidence that has been verified against the report's checkpoint.
    pub fn new(evidence: &Evidence) -> Option<Claim> {
        let receipt = evidence.receipt.as_ref()?;
        let parts = || evidence.chains().filter_map(|chain| chain.receipt.as_ref());
        let writes: Option<Vec<_>> = parts().map(|part| part.writes.clone()).collect();
        Some(Claim {
            revision: Decimal(receipt.revision),
            leaf: receipt.leaf,
            writes: writes.map(|parts| parts.concat()),
            partitions: Some(parts().count()).filter(|count| *count > 1),
            other_leaves: parts().skip(1).map(|part| part.leaf).collect(),
            is_in_checkpoint: true,
        })
    }

    fn lines(&self) -> Vec<String> {
        let (mut first, own) = match self.other_leaves.split_last() {
            None => (format!("Revision {} is entry {}", self.revision, self.leaf), "of the receipt's own checkpoint"),
            Some((last, others)) => {
                let leaves = Vec::from_iter([&self.leaf].into_iter().chain(others).map(u64::to_string));
                let (revision, count, leaves) = (&self.revision, leaves.len() + 1, leaves.join(", "));
                let text =
                    format!("Revision {revision} is entries {leaves} and {last} in the chains of {count} partitions");
                (text, "according to the receipt's own checkpoints")
            }
        };
        if !self.is_in_checkpoint {
            first.push_str(&format!(" {own}, and was NOT CHECKED against the current history"));
        }
        let Some(writes) = &self.writes else {
            return vec![first + ". The receipt does not include the written data."];
        };
        let write = |OwnedWrite { key, value }: &OwnedWrite| match value {
            None => format!("  del {}", readable(key)),
            Some(value) if value.len() > VALUE_BYTES_SHOWN => {
                format!("  put {} ({})", readable(key), size(value.len() as u64))
            }
            Some(value) => format!("  put {} = {}", readable(key), readable(value)),
        };
        [first + ":"].into_iter().chain(writes.iter().map(write)).collect()
    }
}

impl Report {
    /// Creates a report that contains only a checkpoint.
    pub fn new(checkpoint: SignedCheckpoint) -> Report {
        Report {
            verdict: Verdict::Ok,
            is_offline: false,
            checkpoint,
            keys_from: None,
            members: None,
            files: Vec::new(),
            new_partitions: 0,
            receipts: Vec::new(),
            saved: None,
            not_replaced: None,
        }
    }

    /// Creates the report for a newly saved file.
    pub fn for_saved_file(checkpoint: SignedCheckpoint, receipt: Option<Claim>, file: &Path) -> Report {
        Report { receipts: Vec::from_iter(receipt), saved: Some(file.display().to_string()), ..Report::new(checkpoint) }
    }

    /// Adds a file, with its receipt if it has one.
    pub fn add(&mut self, file: Comparison, evidence: &Evidence) {
        if file.unchecked_entries > 0 {
            self.verdict = Verdict::Partial;
        }
        self.receipts.extend(Claim::new(evidence).map(|claim| Claim { is_in_checkpoint: file.has_leaves, ..claim }));
        self.files.push(file);
    }

    /// Prints the report and returns the exit code for its verdict.
    pub fn show(&self, format: Format) -> Result<Exit, Failure> {
        let printed = match format {
            Format::Table => output::line(&self.lines().join("\n")),
            Format::Json => output::json(self),
        };
        let exit = match self.verdict {
            Verdict::Ok => Exit::Success,
            Verdict::Partial => Exit::Degraded,
            Verdict::Broken => Exit::CheckFailed,
            Verdict::Unproved => Exit::ProofUnavailable,
        };
        output::verdict(printed, exit)
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::from(self.checkpoint.lines());
        lines.push(match &self.keys_from {
            Some(file) => format!("Keys: signed by a majority of the keys pinned in {file}"),
            None if self.is_offline => {
                "Keys: from the receipt itself; use --since FILE to check them against your pinned keys".into()
            }
            None => "Keys: reported by the node and trusted without verification".into(),
        });
        if let Some(members) = &self.members {
            lines.extend(members.lines());
            if self.saved.is_none() {
                lines.push(
                    "  If you made this change, pin the new keys: --save to a new file, and use that file from now on."
                        .into(),
                );
            }
        }
        lines.extend(self.files.iter().map(Comparison::line));
        if self.new_partitions > 0 && self.saved.is_none() {
            lines.push(format!(
                "New partitions: {}. Use --save FILE to save their checkpoints too.",
                self.new_partitions
            ));
        }
        lines.extend(self.files.iter().find(|file| file.is_newest).map(|file| {
            format!("Nothing was added since {}. If you know of later writes, this node is hiding them.", file.file)
        }));
        lines.extend(self.receipts.iter().flat_map(Claim::lines));
        lines.extend(self.saved.iter().map(|file| format!("Saved: {file}")));
        lines.extend(self.not_replaced.iter().map(|file| {
            if self.members.is_some() {
                return format!("Not saved: the keys pinned in {file} were not replaced.");
            }
            format!(
                "Not saved: {file} is the only evidence of the unchecked entries. Keep it, and --save to another file."
            )
        }));
        lines.extend(self.last_line().map(str::to_owned));
        lines
    }

    fn last_line(&self) -> Option<&'static str> {
        if self.verdict == Verdict::Partial {
            Some("PARTLY VERIFIED")
        } else if self.is_offline {
            Some("VERIFIED offline: the current history was not checked")
        } else if !self.files.is_empty() {
            Some("VERIFIED")
        } else if self.saved.is_none() {
            Some("Nothing was compared. Save a checkpoint with --save FILE, and verify it later with --since FILE.")
        } else {
            None
        }
    }
}

fn entries(count: u64) -> String {
    let noun = if count == 1 { "entry" } else { "entries" };
    format!("{} {noun}", thousands(count))
}

fn in_base64<S: Serializer>(writes: &Option<Vec<OwnedWrite>>, serializer: S) -> Result<S::Ok, S::Error> {
    let write =
        |OwnedWrite { key, value }: &OwnedWrite| json!({"key": base64(key), "value": value.as_deref().map(base64)});
    let writes = writes.as_ref().map(|all| Vec::from_iter(all.iter().map(write)));
    writes.serialize(serializer)
}
