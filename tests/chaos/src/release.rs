//! Switches nodes between an earlier release and this build.

use mareedb_ipc::wire::stable::command::SCALE_LEVEL;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::release::Release;
use std::io;
use std::path::Path;

/// Comments out a line of the configuration while the node runs a release that would reject it.
const DISABLED: &str = "# after the upgrade: ";
/// Releases before 0.3.0 do not have SUP-3. On a saturated machine, they would kill their daemons after every start.
pub(crate) const LONG_HANG_LIMIT: &str = "hang_limit_ms = 10000";

/// Makes a node run `release` from its next start, without the settings of later releases.
pub(crate) fn install_release(node: &mut Node, release: Release) -> io::Result<()> {
    node.set_executable(release.server().map_err(io::Error::other)?);
    let (mut text, mut is_etcd) = (String::new(), false);
    for line in std::fs::read_to_string(&node.config)?.lines() {
        if line.starts_with('[') {
            is_etcd = line == "[etcd]";
        }
        let is_unknown = match line.split(' ').next() {
            Some("memory_bytes" | "gateway_workers" | "shards" | "zone") => release.level < SCALE_LEVEL,
            _ if release.has_partitions_and_etcd() => false,
            Some("placement" | "heal_after_ms") => true,
            Some("io" | "sandbox_reads") => release.is_first(),
            _ => is_etcd,
        };
        text.extend([if is_unknown { DISABLED } else { "" }, line, "\n"]);
    }
    std::fs::write(&node.config, text)?;
    if release.has_partitions_and_etcd() { Ok(()) } else { node.add_setting("server", LONG_HANG_LIMIT) }
}

/// Undoes [`install_release`]: the node runs `server` with all its settings from its next start.
pub(crate) fn install_current(node: &mut Node, server: &Path) -> io::Result<()> {
    node.set_executable(server.to_owned());
    let text = std::fs::read_to_string(&node.config)?;
    std::fs::write(&node.config, text.replace(DISABLED, "").replace(LONG_HANG_LIMIT, ""))
}
