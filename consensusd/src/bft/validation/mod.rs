//! Validates blocks, bundles and commands. Nothing from a proposer or an author reaches the state machine unchecked.

pub(super) mod guards;
pub(super) mod signed_write;

use crate::bft_types::block::{
    BUNDLE_COMMANDS_MAX, BUNDLES_MAX, Block, Body, BundleHead, COMMANDS_MAX, Header, SignedBundleHead, block_capacity,
};
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::keys::{Keys, Purpose};
use crate::bft_types::tip::{ELAPSED_MS_MAX, Tip};
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{ClientSignature, Command, Op, SessionRef, Txn};
use mareedb_ipc::wire::{NodeId, RandomId, decode_record};
use mareedb_planted::planted;
use std::ops::RangeInclusive;

/// Maximum number of outcomes that the state machine must retain for one session. It is twice a gateway's own limit.
const OUTSTANDING_REQUESTS_MAX: u64 = 32 << 10;
/// Minimum interval between two seals.
pub const SEAL_GAP_MS: u64 = 1_000;

/// The reason why a command, bundle or block is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValidationError {
    /// No honest node produces this input.
    #[error("{0}")]
    Malformed(&'static str),
    /// The write violates a guard, or its client signature is invalid.
    #[error("{0}")]
    Forbidden(String),
}

/// The state against which blocks and bundles are validated.
#[derive(Clone, Copy)]
pub struct ValidationContext<'a> {
    /// The cluster id, which client signatures cover.
    pub cluster: RandomId,
    /// The configuration of the next block.
    pub config: &'a ClusterConfig,
    /// The keys of that configuration.
    pub keys: &'a Keys,
    /// The parent of the next block.
    pub tip: &'a Tip,
}

fn require(condition: bool, violation: &'static str) -> Result<(), ValidationError> {
    condition.then_some(()).ok_or(ValidationError::Malformed(violation))
}

/// BFT-10: checks that `author` owns the session. Otherwise a Byzantine node could use the session's next sequence
/// number, and the owner would receive that outcome.
fn check_session(session: RandomId, author: NodeId) -> Result<(), ValidationError> {
    planted!(SessionsShared => return Ok(()));
    require(session.owner() == author, "a command in a session owned by another node")
}

fn check_origin(origin: SessionRef, author: NodeId) -> Result<(), ValidationError> {
    check_session(origin.session, author)?;
    require(
        origin.sequence.saturating_sub(origin.low_water) <= OUTSTANDING_REQUESTS_MAX,
        "a command in a session with too many outstanding requests",
    )
}

/// BFT-9: returns whether BFT mode has this operation. Validators of all releases must agree on that, so a new
/// operation may be accepted only from a new format level on.
fn is_supported(op: &Op) -> bool {
    planted!(AnyOperation => return true);
    match op {
        Op::Put { .. }
        | Op::Delete { .. }
        | Op::Get { .. }
        | Op::Range { .. }
        | Op::PutExpiring { .. }
        | Op::Sorted { .. }
        | Op::Count { .. }
        | Op::DeleteRange { .. }
        | Op::Take(_)
        | Op::Grant { .. }
        | Op::Renew { .. }
        | Op::Revoke { .. }
        | Op::ExpireDue
        | Op::Retain { .. }
        | Op::Restore(_)
        | Op::AbandonRestore => true,
        // BFT mode has neither partitions nor the etcd API, and release 0.2.0 cannot decode these operations.
        Op::AdoptLease { .. }
        | Op::ExpireLeases { .. }
        | Op::Etcd(_)
        | Op::SharedLease(_)
        | Op::CopyRetention { .. } => false,
        // One Byzantine node could delete all data with it.
        Op::Replace(_) => false,
    }
}

impl ValidationContext<'_> {
    /// Validates a command from `author` for any block time in `times`.
    ///
    /// # Errors
    /// Returns the reason why no block may include the command.
    pub fn check_command(
        &self,
        command: &Bytes,
        author: NodeId,
        times: RangeInclusive<u64>,
    ) -> Result<(), ValidationError> {
        match decode_record(command) {
            Ok(Command::OpenSession { session, node }) => {
                check_session(session, author)?;
                require(node == author, "a command that opens a session for another node")
            }
            Ok(Command::Write { origin, txn, .. } | Command::WriteBy { origin, txn, .. }) => {
                check_origin(origin, author)?;
                require(txn.ops().all(is_supported), "an operation that no gateway sends")?;
                guards::check(self.config, &txn, None)
            }
            Ok(Command::Signed { origin, idempotency_key, txn, signature, .. }) => {
                check_origin(origin, author)?;
                self.check_client_signature(&idempotency_key, &txn, &signature, times)?;
                guards::check(self.config, &txn, Some(&signature.public_key))
            }
            Ok(_) => Err(ValidationError::Malformed("a command that no gateway sends")),
            // BFT-9: once in the log, this command would put storaged in a crash loop on every node.
            Err(_) => {
                planted!(CommandsUnread => return Ok(()));
                Err(ValidationError::Malformed("a command that cannot be decoded"))
            }
        }
    }

    /// BFT-19: verifies a client's signature and bounds its lifetime. A signed write is valid until its signature
    /// expires, so the state machine must remember it for that long.
    fn check_client_signature(
        &self,
        key: &str,
        txn: &Txn,
        signature: &ClientSignature,
        times: RangeInclusive<u64>,
    ) -> Result<(), ValidationError> {
        let (expires, ttl_ms) = (signature.expires_unix_ms, self.config.settings.rules.idempotency_ttl_ms);
        let reason = if expires < *times.end() {
            "the signature has expired or expires within two seconds. An earlier attempt may have taken effect: \
             sign the write again with the same idempotency key"
                .to_owned()
        } else if expires > times.start().saturating_add(ttl_ms) {
            format!(
                "the signature expires more than {ttl_ms} ms from now (limits.idempotency_ttl_ms): check the \
                 client's clock"
            )
        } else if !signed_write::is_signed(self.cluster, key, txn, signature) {
            "the signature is not valid for this write and this cluster".to_owned()
        } else {
            return Ok(());
        };
        Err(ValidationError::Forbidden(reason))
    }

    /// Validates a bundle. The caller must have checked its body against the hash in its head.
    ///
    /// # Errors
    /// Returns the reason why no block may include the bundle.
    pub fn check_bundle(&self, signed: &SignedBundleHead, body: &Body) -> Result<(), ValidationError> {
        let head = &signed.head;
        require(self.config.is_validator(head.author), "a bundle from a node that is not a validator")?;
        let is_small = head.commands as usize <= BUNDLE_COMMANDS_MAX && head.bytes(body) <= block_capacity(self.config);
        require(is_small && head.commands > 0, "a bundle that is empty or too large")?;
        let is_signed = self.keys.is_signed(head.author, Purpose::Bundle, head, &signed.signature);
        planted!(BundlesUnsigned => let is_signed = true);
        require(is_signed, "a bundle that its author has not signed")?;
        let mut commands = body.commands();
        for _ in 0..head.commands {
            let command =
                commands.next().flatten().ok_or(ValidationError::Malformed("a bundle with too few commands"))?;
            self.check_command(&command, head.author, head.from_ms..=head.until_ms)?;
        }
        require(commands.next().is_none(), "a bundle with too many commands")
    }

    /// Validates a [complete](Block::is_complete) block. The result depends only on the preceding blocks, so all honest
    /// validators agree. `is_known` returns whether a bundle was already validated under this configuration.
    ///
    /// # Errors
    /// Returns the reason why the block is invalid.
    pub fn check_block(
        &self,
        block: &Block,
        is_known: impl Fn(&SignedBundleHead, &Body) -> bool,
    ) -> Result<(), ValidationError> {
        let header = &block.header;
        self.check_header(header)?;
        let bytes: usize = block.bundles().map(|(signed, body)| signed.head.bytes(body)).sum();
        let is_small = header.bundles.len() <= BUNDLES_MAX && header.commands() <= COMMANDS_MAX as u64;
        require(is_small && bytes <= block_capacity(self.config), "a block that is too large")?;
        let mut numbers = self.tip.numbers.clone();
        for (signed, body) in block.bundles() {
            let last = numbers.entry(signed.head.author).or_default();
            let is_eligible = is_eligible(&signed.head, *last, header.time_ms);
            planted!(BundlesRepeated => let is_eligible = true);
            require(is_eligible, "a bundle that is repeated or outside its validity period")?;
            *last = signed.head.number;
            if !is_known(signed, body) {
                self.check_bundle(signed, body)?;
            }
        }
        Ok(())
    }

    fn check_header(&self, header: &Header) -> Result<(), ValidationError> {
        let (tip, config) = (self.tip, self.config);
        require(header.height == tip.height + 1 && header.parent == tip.hash(), "a block with the wrong parent")?;
        require(header.time_ms >= tip.time_ms, "a block that is older than its parent")?;
        let is_in_range = match (tip.monotonic_ms, header.monotonic_ms) {
            (Some(parent_ms), Some(ms)) => (parent_ms..=parent_ms + ELAPSED_MS_MAX).contains(&ms),
            (parent, own) => parent == own,
        };
        require(is_in_range, "a block whose monotonic time does not follow its parent's")?;
        require(
            !header.seals || header.clock_ms() >= tip.sealed_ms + SEAL_GAP_MS,
            "a seal too soon after the last one",
        )?;
        if let Some(evidence) = &header.evidence {
            let is_new = config.is_validator(evidence.slot().validator) && tip.is_new_evidence(evidence);
            require(is_new && evidence.is_valid(self.keys), "invalid or outdated evidence")?;
        }
        if let Some(approved) = &header.change {
            // BFT-20
            let content = (config.number, &approved.change);
            let is_valid = |node, signature| self.keys.is_signed(node, Purpose::Approval, &content, &signature);
            let is_approved = approved.approvals.are_quorum(config, is_valid);
            planted!(ApprovalsUnchecked => let is_approved = true);
            require(is_approved, "a configuration change that no quorum has approved")?;
            require(config.with_change(&approved.change).is_ok(), "an invalid configuration change")?;
            require(header.bundles.is_empty(), "a block that has both a configuration change and commands")?;
        }
        Ok(())
    }

    /// BFT-8: returns whether a block's time is ahead of this node's clock. Such a block is deferred, not rejected,
    /// because the clock may catch up.
    pub fn is_early(&self, header: &Header, clock_ms: u64) -> bool {
        planted!(TimeBelieved => return false);
        let latest = clock_ms.saturating_add(self.config.settings.clock_offset_ms);
        header.time_ms > latest.max(self.tip.time_ms)
    }
}

/// BFT-12: returns whether a block with time `time_ms` may include the bundle. `last` is the number of its author's
/// previous bundle.
pub fn is_eligible(head: &BundleHead, last: u64, time_ms: u64) -> bool {
    head.number > last && (head.from_ms..=head.until_ms).contains(&time_ms)
}
