//! Hangs that system tests inject through a file. Compiled only with the `faults` feature.
//!
//! The file `hang` in the data directory holds the start of a thread's name, a space, and what the next job of such a
//! thread does. The file is removed once it has been read.
//!
//! - `deadlock`: the job waits for a lock that it holds.
//! - `spin`: the job loops forever.
//! - `disk`: the job reads the FIFO `disk` in the data directory, which blocks it in the kernel as a stalled disk would.
//!
//! The file `stuck` holds a group's id or `all`, a space, and a Unix time in milliseconds. The applies of that group
//! sleep until then, or until the file is removed. The watchdog does not consider that a hang.

use mareedb_ipc::wire::GroupId;
use mareedb_ipc::world::wall_ms;
use parking_lot::Mutex;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Replaces the watchdog's limit once a hang has been requested.
pub(super) const LIMIT: Duration = Duration::from_secs(1);

struct Request {
    thread: String,
    action: String,
    fifo: PathBuf,
}

static REQUEST: Mutex<Option<Request>> = Mutex::new(None);

/// The groups whose applies are stuck.
static STUCK: Mutex<Option<RangeInclusive<GroupId>>> = Mutex::new(None);

/// Reads the file `stuck`.
pub(super) fn read_stuck(data_dir: &Path) {
    let text = fs::read_to_string(data_dir.join("stuck")).unwrap_or_default();
    let request = text.split_once(' ').filter(|(_, until)| until.parse().is_ok_and(|until: u64| wall_ms() < until));
    *STUCK.lock() =
        request.map(|(group, _)| group.parse().map_or(GroupId(0)..=GroupId(u32::MAX), |id| GroupId(id)..=GroupId(id)));
}

/// Sleeps for as long as the applies of a group are stuck.
pub(crate) fn wait_while_stuck(group: GroupId) {
    while STUCK.lock().as_ref().is_some_and(|stuck| stuck.contains(&group)) {
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Reads and removes the file `hang`, and returns whether there was one.
pub(super) fn take_request(data_dir: &Path) -> bool {
    let file = data_dir.join("hang");
    let text = fs::read_to_string(&file).unwrap_or_default();
    let Some((thread, action)) = text.split_once(' ') else { return false };
    *REQUEST.lock() = Some(Request { thread: thread.into(), action: action.into(), fifo: data_dir.join("disk") });
    fs::remove_file(file).expect("the data directory should be writable");
    true
}

pub(super) fn hang_if_requested(thread: &str) {
    let Some(request) = REQUEST.lock().take_if(|request| thread.starts_with(&request.thread)) else { return };
    match request.action.as_str() {
        "deadlock" => {
            let lock = Mutex::new(());
            let _guards = (lock.lock(), lock.lock());
        }
        "spin" => loop {
            std::hint::spin_loop();
        },
        "disk" => drop(fs::read(request.fifo)),
        other => panic!("unknown hang '{other}'"),
    }
}
