//! What was verified or saved, for people and for programs (docs/receipts.md).

use super::files::Kept;
use crate::failure::{Exit, Failure};
use crate::kv::base64;
use crate::output::{self, Format, readable};
use crate::table::{size, thousands};
use mareedb_api::rest::Decimal;
use mareedb_trust::evidence::Evidence;
use mareedb_trust::keys::{KeyChange, Keys};
use mareedb_trust::note::VerifierKey;
use mareedb_trust::receipt::{Receipt, Written};
use serde::{Serialize, Serializer};
use serde_json::json;
use std::path::Path;

/// Of a longer value the table has only the size.
const VALUE_BYTES_SHOWN: usize = 64;

/// How a verification ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// All that was asked for is proved.
    Ok,
    /// The newest entries of a file were not checked, or other keys were to replace the pinned ones. All else is proved.
    Partial,
    /// A proof does not hold.
    Broken,
    /// A proof cannot be had.
    Unproved,
}

/// The outcome of a command whose proofs hold.
#[derive(Serialize)]
pub struct Report {
    pub verdict: Verdict,
    /// Whether no node was asked.
    pub is_offline: bool,
    /// Today's; offline the receipt's.
    checkpoint: Signed,
    /// The file of whose keys a majority has signed it. `None`: its keys are taken on trust.
    pub keys_from: Option<String>,
    /// `None`: the voters are the pinned ones.
    pub members: Option<Members>,
    files: Vec<Compared>,
    pub receipts: Vec<Claim>,
    /// How many partitions were split off since the files were saved: their later writes were compared with nothing.
    pub new_partitions: usize,
    /// The file that was written.
    pub saved: Option<String>,
    /// The file that was to be replaced, and is kept.
    pub not_replaced: Option<String>,
}

/// A checkpoint, and who has signed it.
#[derive(Serialize)]
pub struct Signed {
    origin: String,
    size: u64,
    root: String,
    signed_by: Vec<String>,
    voters: usize,
    /// Those of the other partitions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    others: Vec<Signed>,
}

/// How the voters differ from the pinned ones.
#[derive(Serialize)]
pub struct Members {
    added: Vec<String>,
    removed: Vec<String>,
    voters: usize,
}

/// A file that was held against today's history.
#[derive(Serialize)]
pub struct Compared {
    file: String,
    size: u64,
    /// How many of its newest entries are not proved to be in today's history.
    unchecked_entries: u64,
    /// Whether its chains have not grown since.
    #[serde(skip)]
    is_newest: bool,
}

/// What a receipt proves.
#[derive(Serialize)]
pub struct Claim {
    revision: Decimal,
    leaf: u64,
    #[serde(serialize_with = "in_base64")]
    writes: Option<Vec<Written>>,
    /// Whether its leaf is proved to be in the report's checkpoint.
    pub is_in_checkpoint: bool,
}

impl Signed {
    /// Of evidence that was verified.
    pub fn of(evidence: &Evidence) -> Signed {
        let checkpoint = evidence.checkpoint();
        let signers = evidence.verify().unwrap_or_default();
        Signed {
            origin: checkpoint.origin.clone(),
            size: checkpoint.size,
            root: base64(&checkpoint.root),
            signed_by: signers.iter().map(|key| key.name().to_owned()).collect(),
            voters: evidence.keys.as_ref().map_or(0, Keys::voters),
            others: evidence.others.iter().map(Signed::of).collect(),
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

impl Members {
    pub fn of(change: &KeyChange) -> Members {
        let texts = |keys: &[VerifierKey]| keys.iter().map(ToString::to_string).collect();
        Members { added: texts(&change.added), removed: texts(&change.removed), voters: change.voters }
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("Members have changed. Voters now: {}", self.voters)];
        lines.extend(self.added.iter().map(|key| format!("  new:  {key}")));
        lines.extend(self.removed.iter().map(|key| format!("  gone: {key}")));
        lines
    }
}

impl Compared {
    /// `proved`: how many of its entries today's history begins with. `today`: how many its chains have now.
    pub fn of(kept: &Kept, proved: u64, today: u64) -> Compared {
        let sizes = kept.evidence.chains().map(|chain| chain.checkpoint().size);
        let size = sizes.fold(0, u64::saturating_add);
        Compared {
            file: kept.path.display().to_string(),
            size,
            unchecked_entries: size - proved,
            is_newest: size == today,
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
             The node says that it has pruned their leaves. A rewrite of just these would not be seen.",
            thousands(self.proved()),
            self.unchecked_entries
        )
    }
}

impl Claim {
    /// Of a receipt that was verified against the report's checkpoint.
    pub fn of(receipt: &Receipt) -> Claim {
        Claim {
            revision: Decimal(receipt.revision),
            leaf: receipt.leaf,
            writes: receipt.writes.clone(),
            is_in_checkpoint: true,
        }
    }

    fn lines(&self) -> Vec<String> {
        let mut first = format!("Revision {} is entry {}", self.revision, self.leaf);
        if !self.is_in_checkpoint {
            first.push_str(" of the receipt's own checkpoint, and among those NOT CHECKED today");
        }
        let Some(writes) = &self.writes else {
            return vec![first + ". The receipt does not say what it wrote."];
        };
        let write = |Written { key, value }: &Written| match value {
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
    /// Of a checkpoint alone.
    pub fn new(checkpoint: Signed) -> Report {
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

    /// Of a new file.
    pub fn of_saved(checkpoint: Signed, receipt: Option<Claim>, file: &Path) -> Report {
        Report { receipts: Vec::from_iter(receipt), saved: Some(file.display().to_string()), ..Report::new(checkpoint) }
    }

    /// Adds a file, with its receipt if it has one.
    pub fn add(&mut self, file: Compared, receipt: Option<&Receipt>) {
        if file.unchecked_entries > 0 {
            self.verdict = Verdict::Partial;
        }
        self.receipts.extend(
            receipt.map(|receipt| Claim { is_in_checkpoint: receipt.leaf < file.proved(), ..Claim::of(receipt) }),
        );
        self.files.push(file);
    }

    /// Prints it, and returns the exit code of its verdict.
    pub fn show(&self, format: Format) -> Result<Exit, Failure> {
        let shown = match format {
            Format::Table => output::line(&self.lines().join("\n")),
            Format::Json => output::json(self),
        };
        let exit = match self.verdict {
            Verdict::Ok => Exit::Done,
            Verdict::Partial => Exit::Degraded,
            Verdict::Broken => Exit::Unwell,
            Verdict::Unproved => Exit::Unproved,
        };
        output::verdict(shown, exit)
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::from(self.checkpoint.lines());
        lines.push(match &self.keys_from {
            Some(file) => format!("Keys: a majority of those in {file} has signed"),
            None if self.is_offline => "Keys: the receipt's own; --since FILE holds them against yours".into(),
            None => "Keys: as the node tells them, taken on trust".into(),
        });
        if let Some(members) = &self.members {
            lines.extend(members.lines());
            if self.saved.is_none() {
                lines.push("  If that was you, pin the new keys: --save to a new file, and go on with that.".into());
            }
        }
        lines.extend(self.files.iter().map(Compared::line));
        if self.new_partitions > 0 && self.saved.is_none() {
            lines.push(format!(
                "Partitions that are new since: {}. --save FILE keeps their checkpoints, too.",
                self.new_partitions
            ));
        }
        lines.extend(self.files.iter().find(|file| file.is_newest).map(|file| {
            format!("Nothing was added since {}. If something was written, this node hides it.", file.file)
        }));
        lines.extend(self.receipts.iter().flat_map(Claim::lines));
        lines.extend(self.saved.iter().map(|file| format!("Saved: {file}")));
        lines.extend(self.not_replaced.iter().map(|file| {
            if self.members.is_some() {
                return format!("Not saved: {file} keeps its keys.");
            }
            format!("Not saved: {file} is the only evidence of those entries. Keep it, and --save to another file.")
        }));
        lines.extend(self.last_line().map(str::to_owned));
        lines
    }

    fn last_line(&self) -> Option<&'static str> {
        if self.verdict == Verdict::Partial {
            Some("PARTLY VERIFIED")
        } else if self.is_offline {
            Some("VERIFIED offline: today's history was not looked at")
        } else if !self.files.is_empty() {
            Some("VERIFIED")
        } else if self.saved.is_none() {
            Some("Nothing was compared. Keep a checkpoint with --save FILE, and name it later with --since FILE.")
        } else {
            None
        }
    }
}

fn entries(count: u64) -> String {
    let noun = if count == 1 { "entry" } else { "entries" };
    format!("{} {noun}", thousands(count))
}

fn in_base64<S: Serializer>(writes: &Option<Vec<Written>>, serializer: S) -> Result<S::Ok, S::Error> {
    let write = |Written { key, value }: &Written| json!({"key": base64(key), "value": value.as_deref().map(base64)});
    let writes = writes.as_ref().map(|all| Vec::from_iter(all.iter().map(write)));
    writes.serialize(serializer)
}
