//! Broadcasts this node's bundles and validates those of its peers.

use super::Validator;
use crate::bft::io::To;
use crate::bft::validation::{ValidationContext, ValidationError};
use crate::bft_types::block::Bundle;
use crate::bft_types::messages::Message;
use mareedb_ipc::wire::NodeId;

impl Validator {
    pub(super) fn on_bundle(&mut self, from: NodeId, bundle: Bundle) {
        let Bundle { signed, body } = &bundle;
        let (clock_ms, offset_ms) =
            (self.io.clock.time_ms().max(self.tip.time_ms), self.config.settings.clock_offset_ms);
        if signed.head.author != from {
            return self.mark_faulty(from, "another node's bundle");
        }
        if signed.head.from_ms > clock_ms + offset_ms || !self.pool.wants(signed, &self.tip) {
            return;
        }
        if body.hash() != signed.head.body {
            return self.mark_faulty(from, "a bundle whose commands do not match its hash");
        }
        match self.validation_context().check_bundle(signed, body) {
            Ok(()) => self.pool.add(bundle, self.now),
            Err(ValidationError::Malformed(violation)) if self.peers.entry(from).height == self.tip.height => {
                self.mark_faulty(from, violation)
            }
            // The sender may be using a different configuration.
            Err(reason) => tracing::debug!(%from, %reason, "dropped a bundle"),
        }
    }

    /// Bundles the queued commands and broadcasts the bundle.
    pub(super) fn send_bundle(&mut self) {
        // A block timed by a slow clock would start TTLs in the past. The commands stay queued and are rejected at
        // their deadline.
        if self.author.waiting_since().is_none() || self.host_state.is_clock_behind {
            return;
        }
        let context =
            ValidationContext { cluster: self.io.cluster, config: &self.config, keys: &self.keys, tip: &self.tip };
        if let Some(bundle) = self.author.bundle(context, self.io.clock.time_ms(), self.now) {
            self.offer_bundle(bundle);
        }
    }

    pub(super) fn offer_bundle(&mut self, bundle: Bundle) {
        if self.pool.wants(&bundle.signed, &self.tip) {
            self.pool.add(bundle.clone(), self.now);
        }
        self.send(To::All, Message::Bundle(Box::new(bundle)));
    }
}
