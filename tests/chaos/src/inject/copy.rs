//! Copies a node's data as an operator would when moving it to another disk: in two passes, the first while the node is
//! running.

use super::ActiveFault;
use crate::cluster::files::{copy_dir, empty, move_all};
use mareedb_testbed::cluster::Node;
use nix::sys::signal::Signal;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

const REJECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// A segment with at least this many log batches contains acknowledged batches.
const BATCHES_MIN: usize = 16;
/// The magic bytes that start a log batch at a multiple of [`BLOCK`]. The segment number follows (docs/formats/log.md).
const MAGIC: &[u8; 8] = b"MAREEUNT";
const BLOCK: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Missing {
    Nothing,
    EndOfLog,
    State,
}

impl ActiveFault<'_> {
    pub(super) async fn copy_data(&mut self) -> Option<u64> {
        let (cluster, at) = (self.cluster, self.node);
        let _operator = cluster.operator.try_lock().ok()?;
        let files = cluster.try_lock_files(at)?;
        let data = cluster.node(at).data.clone();
        let copy = data.with_extension("copy");
        block_in_place(|| first_pass(&data.join("log"), &copy.join("log")));
        self.wait_for_end().await;
        self.stop_and_hold_down(Signal::SIGKILL).await;
        let missing = *self.random.pick(&[Missing::Nothing, Missing::EndOfLog, Missing::State]);
        let result = match block_in_place(|| copy_dir(&data, &copy).and_then(|()| remove_part(&copy, missing))) {
            Ok(Missing::Nothing) => {
                let moved = block_in_place(|| empty(&data).and_then(|()| move_all(&copy, &data, &files)));
                moved.map_err(|error| format!("cannot move the copy into the data directory: {error}"))
            }
            Ok(missing) => {
                let node = cluster.node(at).isolated_copy(&copy);
                match node {
                    Ok(node) => {
                        if let Err(reason) = check_rejected(node, missing).await {
                            cluster.report_violation("DUR-2", reason);
                        }
                        Ok(())
                    }
                    Err(error) => Err(error.to_string()),
                }
            }
            Err(error) => Err(error.to_string()),
        };
        if let Err(reason) = result {
            cluster.report_violation("RUNNER", format!("{}: {reason}", copy.display()));
        }
        // Removal can fail if the copy was moved.
        let _ = block_in_place(|| fs::remove_dir_all(&copy));
        cluster.release(at);
        self.await_verified().await;
        Some(Self::node_bit(at))
    }
}

/// Copies a directory while the running node creates and deletes files in it.
fn first_pass(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            first_pass(&path, &target);
        } else if fs::create_dir_all(to).is_ok() {
            // The node may delete the file concurrently. The second pass copies everything that is needed.
            let _ = fs::copy(path, target);
        }
    }
}

/// Removes a part of a copy and returns which part was removed. Returns [`Missing::Nothing`] if the last segment has
/// too few batches.
fn remove_part(copy: &Path, missing: Missing) -> io::Result<Missing> {
    match missing {
        Missing::Nothing => {}
        Missing::State => fs::remove_dir_all(copy.join("state"))?,
        Missing::EndOfLog => {
            // The nodes that have only one log cover the first.
            let logs = fs::read_dir(copy.join("log"))?.flatten().map(|entry| entry.path());
            let mut segments: Vec<PathBuf> = fs::read_dir(logs.max().ok_or(io::ErrorKind::NotFound)?)?
                .map(|entry| Ok(entry?.path()))
                .collect::<io::Result<_>>()?;
            segments.retain(|path| number(path).is_some());
            segments.sort();
            let mut batches = 0;
            while batches == 0 {
                let Some(last) = segments.pop() else {
                    return Ok(Missing::Nothing);
                };
                batches = count_batches(&last)?;
                if batches < BATCHES_MIN && batches > 0 {
                    return Ok(Missing::Nothing);
                }
                if batches > 0 {
                    fs::remove_file(last)?;
                }
            }
        }
    }
    Ok(missing)
}

fn number(segment: &Path) -> Option<u64> {
    let name = segment.file_name()?.to_str()?;
    name.strip_prefix("segment-")?.parse().ok()
}

/// Counts the log batches of a segment, ignoring those left over from an earlier use of the file.
fn count_batches(segment: &Path) -> io::Result<usize> {
    let number = number(segment).unwrap_or_default().to_le_bytes();
    let bytes = fs::read(segment)?;
    let is_batch = |block: &&[u8; BLOCK]| block.starts_with(MAGIC) && block[8..16] == number;
    Ok(bytes.as_chunks::<BLOCK>().0.iter().filter(is_batch).count())
}

/// Starts a node on an incomplete copy. The node must either reject the copy with the expected exit code, or rebuild
/// its state from a complete log.
async fn check_rejected(mut node: Node, missing: Missing) -> Result<(), String> {
    let code = match missing {
        Missing::State => 82,
        _ => 81,
    };
    node.start().map_err(|error| error.to_string())?;
    let deadline = Instant::now() + REJECTION_TIMEOUT;
    let mut complete = false;
    while node.is_running() && !complete && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let log = fs::read_to_string(&node.log).unwrap_or_default();
        complete = missing == Missing::State && log.contains("the log, which has all entries");
    }
    let log = fs::read_to_string(&node.log).unwrap_or_default();
    let _ = node.kill9();
    if complete || log.contains(&format!("exit code {code}")) {
        return Ok(());
    }
    Err(format!("{} did not reject a copy without {missing:?} with exit code {code}: {}", node.name, node.log_tail()))
}
