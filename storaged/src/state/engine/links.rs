//! Clones a tree's files with hard links, for a partition split.

use super::Lsm;
use crate::state::error::StoreError;
use lsm_tree::AbstractTree;
use std::io;
use std::path::Path;

/// Hard-links `file` into `dir`, or copies it durably if the file system does not allow the link.
pub(crate) fn link(file: &Path, dir: &Path) -> io::Result<()> {
    let to = dir.join(file.file_name().unwrap_or_default());
    std::fs::hard_link(file, &to).or_else(|error| {
        tracing::warn!(%error, file = %file.display(), "cannot hard-link the file; copying it instead, which blocks writes");
        write_file(&to, &mut std::fs::File::open(file)?)
    })
}

fn write_file(path: &Path, content: &mut impl io::Read) -> io::Result<()> {
    let mut file = std::fs::File::create_new(path)?;
    io::copy(content, &mut file)?;
    file.sync_all()
}

impl Lsm {
    /// Implements [`super::Engine::link_into`].
    pub(super) fn link_tables(&self, dir: &Path) -> Result<(), StoreError> {
        // Avoid waiting for a compaction, which can take minutes. It swaps the file list quickly, and no table is
        // deleted while `version` refers to it.
        let read = || -> Result<_, StoreError> {
            let version = self.tree.current_version();
            let name = format!("v{}", version.id());
            let (current, list) = (std::fs::read(self.dir.join("current"))?, std::fs::read(self.dir.join(&name)).ok());
            Ok(list
                .filter(|_| current.starts_with(&version.id().to_le_bytes()))
                .map(|list| (version, [(name, list), ("current".into(), current)])))
        };
        let (version, lists) = match read()? {
            Some(read) => read,
            None => {
                let _no_compaction = self.compaction_lock.lock();
                read()?.ok_or_else(|| {
                    StoreError::Rejected(format!(
                        "{}: the file list on disk is not the current one",
                        self.dir.display()
                    ))
                })?
            }
        };
        for table in version.iter_tables() {
            link(&table.path, &dir.join("tables"))?;
        }
        for (name, bytes) in lists {
            write_file(&dir.join(name), &mut &bytes[..])?;
        }
        Ok(())
    }
}
