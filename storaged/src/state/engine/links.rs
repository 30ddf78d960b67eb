//! Clones a tree's files with hard links, for a partition split.

use super::{Engine, file_list};
use std::io;
use std::path::Path;

/// Hard-links `file` into `dir`, or copies it durably if the file system does not allow the link.
pub(crate) fn link(file: &Path, dir: &Path) -> io::Result<()> {
    let to = dir.join(file.file_name().unwrap_or_default());
    std::fs::hard_link(file, &to).or_else(|error| {
        tracing::warn!(%error, file = %file.display(), "cannot hard-link the file; copying it instead, which blocks writes");
        let mut copy = std::fs::File::create_new(&to)?;
        io::copy(&mut std::fs::File::open(file)?, &mut copy)?;
        copy.sync_all()
    })
}

impl Engine {
    /// Hard-links the listed tables into another tree's directory, and writes their list there.
    pub(crate) fn link_into(&self, dir: &Path) -> io::Result<()> {
        let levels = self.levels();
        levels.tables().try_for_each(|table| link(&table.path, &dir.join("tables")))?;
        file_list::prepare(dir, &levels)?;
        file_list::activate(dir)
    }
}
