//! Keeps the last backup or export before the data shrank drastically, as it does after a mistaken delete (ADR 84).
//!
//! RESTORE-9: whoever replaces or deletes such a file calls [`keep_before_shrink`] first.

use super::Counts;
use mareedb_planted::planted;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Follows the name of a kept file, and precedes its number.
const SUFFIX: &str = ".before-shrink-";

/// The number of keys and their total size, in each key space.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size([u64; 4]);

impl From<Counts> for Size {
    fn from(counts: Counts) -> Size {
        Size([counts.keys, counts.data_bytes, counts.etcd_keys, counts.etcd_data_bytes])
    }
}

impl Size {
    /// Returns the least by each measure in the `later` files, for as long as each loses more than a tenth. A delete
    /// that spans several runs of a job thus counts as one shrink.
    #[must_use]
    pub fn after_decline(self, later: impl IntoIterator<Item = Size>) -> Size {
        let mut least = self.0;
        for Size(next) in later {
            let declines = least.into_iter().zip(next).any(|(before, after)| after < before - before / 10);
            least = std::array::from_fn(|by| least[by].min(next[by]));
            if !declines {
                break;
            }
        }
        Size(least)
    }

    /// Returns whether `later` has at least half as much by every measure.
    #[must_use]
    pub fn may_be_replaced_by(self, later: Size) -> bool {
        self.0.into_iter().zip(later.0).all(|(before, after)| after >= before.div_ceil(2))
    }
}

/// The files that one job writes: a single file that it replaces, or those that it rotates in a directory.
pub struct Series<'a> {
    /// Returns whether a path in the directory is one that the job writes.
    pub contains: &'a dyn Fn(&Path) -> bool,
    /// Reads the size of a file. Returns `None` if it is unknown, and such a file is never deleted.
    pub measure: &'a dyn Fn(&Path) -> Option<Size>,
}

impl Series<'_> {
    /// Lists the kept files beside `path` with their former paths and their numbers, oldest first.
    fn kept_beside(&self, path: &Path) -> io::Result<Vec<(PathBuf, u64, PathBuf)>> {
        let mut kept = Vec::new();
        for entry in std::fs::read_dir(path.with_file_name("."))? {
            let file = path.with_file_name(entry?.file_name());
            let number = file.extension().and_then(|it| it.to_str()?.strip_prefix(&SUFFIX[1..])?.parse().ok());
            let former = file.with_extension("");
            kept.extend(number.filter(|_| (self.contains)(&former)).map(|number| (former, number, file)));
        }
        kept.sort();
        Ok(kept)
    }
}

/// Returns the positions of the kept files that can go, so that data which often shrinks and grows again does not fill
/// the disk. A file stays if no later one could have replaced it, or if it is the first to be the largest by a measure.
fn redundant(sizes: &[Size]) -> impl Iterator<Item = usize> {
    (0..sizes.len()).filter(|&at| {
        let (earlier, own, later) = (&sizes[..at], sizes[at], &sizes[at + 1..]);
        let is_largest = |by: usize| {
            own.0[by] > 0
                && earlier.iter().all(|it| it.0[by] < own.0[by])
                && later.iter().all(|it| it.0[by] <= own.0[by])
        };
        later.iter().any(|it| own.may_be_replaced_by(*it)) && !(0..own.0.len()).any(is_largest)
    })
}

/// Renames the file at `path` to `PATH.before-shrink-N` if its `successor` has less than half of its keys or bytes in a
/// key space, or if its size is unknown. Returns the new path, or `None` if the file may be replaced or deleted.
///
/// # Errors
/// Returns an error if the file has to be kept and cannot be renamed.
pub fn keep_before_shrink(path: &Path, successor: Size, series: &Series<'_>) -> io::Result<Option<PathBuf>> {
    planted!(ShrinkIgnored => return Ok(None));
    if !path.try_exists()? || (series.measure)(path).is_some_and(|size| size.may_be_replaced_by(successor)) {
        return Ok(None);
    }
    let numbers = series.kept_beside(path)?.into_iter().map(|(_, number, _)| number);
    let mut name = path.as_os_str().to_owned();
    name.push(format!("{SUFFIX}{}", numbers.max().unwrap_or(0).saturating_add(1)));
    // Claim the name first, because a rename would overwrite what an overlapping run has kept.
    File::create_new(&name)?;
    if let Err(error) = std::fs::rename(path, &name) {
        std::fs::remove_file(&name)?;
        return if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) };
    }
    // The caller must get to publish its file, so a failure to clean up is left to the next shrink.
    let kept = series.kept_beside(path).unwrap_or_default().into_iter();
    let (sizes, files): (Vec<_>, Vec<_>) = kept.filter_map(|(.., file)| Some(((series.measure)(&file)?, file))).unzip();
    for at in redundant(&sizes) {
        let _ = std::fs::remove_file(&files[at]);
    }
    Ok(Some(name.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a job once for each size, and returns the contents of the kept files, oldest first.
    fn kept_after(sizes: impl IntoIterator<Item = [u64; 4]>) -> Vec<[u64; 4]> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nightly.backup");
        let read = |path: &Path| {
            let text = std::fs::read_to_string(path).ok()?;
            Some(Size(Vec::from_iter(text.split(' ').map(|it| it.parse().unwrap())).try_into().unwrap()))
        };
        let series = Series { contains: &|it| it == path, measure: &read };
        for size in sizes {
            keep_before_shrink(&path, Size(size), &series).unwrap();
            std::fs::write(&path, size.map(|it| it.to_string()).join(" ")).unwrap();
        }
        series.kept_beside(&path).unwrap().iter().map(|(.., file)| read(file).unwrap().0).collect()
    }

    fn kept_keys(keys: impl IntoIterator<Item = u64>) -> Vec<u64> {
        kept_after(keys.into_iter().map(|keys| [keys, 0, 0, 0])).into_iter().map(|size| size[0]).collect()
    }

    #[test]
    fn restore_9_the_last_file_before_a_shrink_survives_further_jobs() {
        assert_eq!(kept_keys([900, 1_000, 10, 10, 0, 0, 2_000, 2_000]), [1_000, 10], "RESTORE-9");
        assert_eq!(kept_keys([0, 1, 1_000, 500, 250]), [0; 0]);
        for measure in 0..4 {
            let mut shrunk = [1_000_000; 4];
            shrunk[measure] = 49;
            assert_eq!(kept_after([[100; 4], shrunk]), [[100; 4]], "{measure}");
        }
    }

    #[test]
    fn a_decline_over_several_files_is_one_shrink() {
        let after = |later: [u64; 3]| Size([1_000; 4]).after_decline(later.map(|it| Size([2_000, 2_000, it, it]))).0;
        assert_eq!(after([700, 400, 900]), [1_000, 1_000, 400, 400]);
        assert_eq!(after([990, 0, 0]), [1_000, 1_000, 990, 990]);
    }

    #[test]
    fn repeated_shrinks_keep_few_files() {
        let cycles = |peaks: Vec<u64>| kept_keys(peaks.into_iter().flat_map(|peak| [peak, 0]));
        assert_eq!(cycles(vec![500; 30]), [500, 500]);
        assert_eq!(cycles((970..1_000).collect()), [999]);
        assert_eq!(cycles((970..1_000).rev().collect()), [999, 970]);
        assert_eq!(cycles(vec![9_000, 1_000, 30, 20, 25]), [9_000, 1_000, 25]);
    }

    #[test]
    fn a_file_of_unknown_size_is_kept_for_good() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        for number in 1..=3 {
            std::fs::write(&path, "unreadable").unwrap();
            let series = Series { contains: &|it| it == path, measure: &|_| None };
            let kept = keep_before_shrink(&path, Size([9; 4]), &series).unwrap();
            assert_eq!(kept, Some(dir.path().join(format!("keys.before-shrink-{number}"))));
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), number);
        }
    }
}
