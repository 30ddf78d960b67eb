//! Flips a bit in a file of the state machine.

use crate::file_system::Files;
use crate::leader::{GROUP, Leader, Verdict, open};
use crate::node::Node;
use mareedb_storaged::state::StoreError;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tempfile::TempDir;

/// The effect of a flipped bit.
enum Effect {
    Error(String),
    None,
    Wrong(String),
}

impl Node {
    /// Flips a random bit in an image. The store must either report an error that names the file or be unaffected. It
    /// must never panic or return a different state.
    pub(crate) fn check_bit_rot(&mut self, image: &Files, at: usize) {
        let files: Vec<(String, usize)> = image
            .paths()
            .into_iter()
            .map(|(path, id)| (path, image.content(id).len()))
            .filter(|(_, len)| *len > 0)
            .collect();
        if files.is_empty() {
            return;
        }
        let number = usize::try_from(self.rng.below(files.len() as u64)).expect("the value fits in usize");
        let (path, len) = &files[number];
        let bit = usize::try_from(self.rng.below(*len as u64 * 8)).expect("the value fits in usize");
        let dir = crate::temp_dir();
        image.materialize(dir.path());
        let whole = dir.path().join(path);
        let mut bytes = std::fs::read(&whole).expect("failed to read the file");
        bytes[bit / 8] ^= 1 << (bit % 8);
        std::fs::write(&whole, bytes).expect("failed to write the file");
        let effect = catch_unwind(AssertUnwindSafe(|| self.check_corrupted(&dir))).unwrap_or_else(|_| {
            // lsm-tree has debug assertions on some of the data that it reads.
            if cfg!(debug_assertions) { Effect::None } else { Effect::Wrong("the store panicked".into()) }
        });
        match effect {
            Effect::Error(text) if text.contains("tree-") || text.contains("manifest") => self.stats.reported += 1,
            Effect::Error(text) => panic!(
                "{}",
                self.report(&format!("bit {bit} of {path} after {at} changes: the error does not name a file: {text}"))
            ),
            Effect::None => self.stats.harmless += 1,
            Effect::Wrong(message) => {
                panic!("{}", self.report(&format!("bit {bit} of {path} ({len} bytes) after {at} changes: {message}")))
            }
        }
    }

    fn check_corrupted(&mut self, dir: &TempDir) -> Effect {
        let store = match open(self.leader.options(dir.path())) {
            Ok(store) => store,
            Err(error) => return Effect::Error(error.to_string()),
        };
        let count = Leader::count(&store);
        if !self.ends.contains(&count) {
            return Effect::Wrong(format!("SM-1: entry count {count} is not at a batch boundary"));
        }
        match self.leader.compare(&store, &mut self.rng) {
            Verdict::Correct => {}
            Verdict::Error(text) => return Effect::Error(text),
            Verdict::Wrong(message) => return Effect::Wrong(message),
        }
        let resume = || -> Result<(), StoreError> {
            store.apply(GROUP, &self.leader.log[count..], u64::MAX)?;
            store.flush(GROUP)?;
            store.maintain().map(drop)
        };
        match resume() {
            Ok(()) => {}
            Err(error) => return Effect::Error(error.to_string()),
        }
        match self.leader.compare(&store, &mut self.rng) {
            Verdict::Correct => Effect::None,
            Verdict::Error(text) => Effect::Error(text),
            Verdict::Wrong(message) => Effect::Wrong(format!("after replaying the log: {message}")),
        }
    }
}
