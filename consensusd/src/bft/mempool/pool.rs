//! The mempool: validated bundles that wait for a block. Each author broadcasts its bundles, so that every proposer has
//! them.

use crate::bft::validation::is_eligible;
use crate::bft_types::block::{BUNDLES_MAX, Body, Bundle, BundleHead, COMMANDS_MAX, SignedBundleHead, transfer_ms};
use crate::bft_types::tip::Tip;
use mareedb_ipc::wire::NodeId;
use mareedb_planted::planted;

/// Block size at which a proposer stops adding bundles.
const BLOCK_BYTES: usize = 1 << 20;
/// BFT-14: maximum number of bundles per author. An honest author has at most half as many pending.
pub(crate) const AUTHOR_BUNDLES_MAX: usize = 8;
/// Total size of an author's bundles at which no more are accepted.
pub(crate) const AUTHOR_BYTES_MAX: usize = 2 << 20;
/// Time after which a bundle is evicted, regardless of wall clocks. Its author resends it if it is still pending.
const RETENTION_MS: u64 = 3_000;

/// The bundles in arrival order, each with its arrival time.
#[derive(Default)]
pub(crate) struct Pool(Vec<(Bundle, u64)>);

impl Pool {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn bundles(&self) -> impl Iterator<Item = &Bundle> + Clone {
        self.0.iter().map(|(bundle, _)| bundle)
    }

    /// Returns how long the largest bundle that is eligible at `time_ms` takes to cross a slow link.
    pub(crate) fn transfer_ms(&self, tip: &Tip, time_ms: u64) -> u64 {
        let eligible = self
            .bundles()
            .filter(|it| is_eligible(&it.signed.head, tip.last_bundle_number(it.signed.head.author), time_ms));
        transfer_ms(eligible.map(|bundle| bundle.body.0.len()).max().unwrap_or(0))
    }

    fn by_author(&self, author: NodeId) -> impl Iterator<Item = &Bundle> + Clone {
        self.bundles().filter(move |bundle| bundle.signed.head.author == author)
    }

    /// Returns whether the pool contains this bundle.
    pub(crate) fn contains(&self, signed: &SignedBundleHead, body: &Body) -> bool {
        self.bundles().any(|bundle| bundle.signed == *signed && bundle.body == *body)
    }

    /// Returns whether a bundle is worth validating: it is new, and its author is within its limits.
    pub(crate) fn wants(&self, signed: &SignedBundleHead, tip: &Tip) -> bool {
        let (head, own) = (&signed.head, self.by_author(signed.head.author));
        let bytes: usize = own.clone().map(|bundle| bundle.body.0.len()).sum();
        let has_capacity = own.clone().count() < AUTHOR_BUNDLES_MAX && bytes < AUTHOR_BYTES_MAX;
        planted!(FloodKept => let has_capacity = true);
        let is_pending = head.number > tip.last_bundle_number(head.author) && head.until_ms >= tip.time_ms;
        is_pending && has_capacity && own.into_iter().all(|bundle| bundle.signed.head.number != head.number)
    }

    pub(crate) fn add(&mut self, bundle: Bundle, now: u64) {
        self.0.push((bundle, now));
    }

    /// Selects up to `capacity` bytes of bundles for a block with time `time_ms`. Authors are served round-robin,
    /// starting with the proposer, so that none can starve another (BFT-14).
    pub(crate) fn choose(&self, proposer: NodeId, tip: &Tip, time_ms: u64, capacity: usize) -> Vec<&Bundle> {
        let is_eligible = |bundle: &&Bundle| {
            is_eligible(&bundle.signed.head, tip.last_bundle_number(bundle.signed.head.author), time_ms)
        };
        let mut eligible: Vec<&Bundle> = self.bundles().filter(is_eligible).collect();
        eligible.sort_by_cached_key(|bundle| {
            let BundleHead { author, number, .. } = bundle.signed.head;
            let earlier = self.by_author(author).filter(|other| other.signed.head.number < number);
            (earlier.count(), author < proposer, author)
        });
        let (mut bytes, mut commands, mut skipped) = (0, 0, Vec::new());
        eligible.retain(|bundle| {
            let head = &bundle.signed.head;
            let totals = (bytes + head.bytes(&bundle.body), commands + head.commands as usize);
            // Once a bundle is skipped, skip its author's later ones too: including one would invalidate it.
            if bytes >= BLOCK_BYTES || totals.0 > capacity || totals.1 > COMMANDS_MAX || skipped.contains(&head.author)
            {
                skipped.push(head.author);
                return false;
            }
            (bytes, commands) = totals;
            true
        });
        eligible.truncate(BUNDLES_MAX);
        eligible
    }

    /// Evicts the bundles that no later block can include, and those past their retention time.
    pub(crate) fn advance(&mut self, tip: &Tip, now: u64) {
        self.0.retain(|(Bundle { signed, body }, at)| {
            let (head, retention_ms) = (&signed.head, RETENTION_MS + transfer_ms(body.0.len()));
            head.number > tip.last_bundle_number(head.author) && head.until_ms >= tip.time_ms && now < at + retention_ms
        });
    }

    /// Evicts the bundles that are no longer valid after a configuration change.
    pub(crate) fn retain(&mut self, is_valid: impl Fn(&Bundle) -> bool) {
        self.0.retain(|(bundle, _)| is_valid(bundle));
    }
}
