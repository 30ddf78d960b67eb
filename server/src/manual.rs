//! The pages of the manual that a node serves at `/docs/`. An operator of a failing cluster may have no other copy.
//!
//! They are embedded here and not in gatewayd, so that editing a page does not recompile that large crate.

use mareedb_gatewayd::rest::Manual;

macro_rules! pages {
    ($($path:literal,)*) => {
        &[$(($path, include_str!(concat!("../../docs/", $path)))),*]
    };
}

/// Every page that a finding of the cluster status links to.
pub const PAGES: Manual = pages![
    "audit.md",
    "backup.md",
    "bft.md",
    "discovery.md",
    "install.md",
    "members.md",
    "partitions.md",
    "tls.md",
    "users.md",
    "runbooks/certificate.md",
    "runbooks/chain-mismatch.md",
    "runbooks/clock.md",
    "runbooks/copy-behind.md",
    "runbooks/crash-loop.md",
    "runbooks/disk-fault.md",
    "runbooks/disk-full.md",
    "runbooks/elections.md",
    "runbooks/etcd-space.md",
    "runbooks/lost-majority.md",
    "runbooks/lost-node.md",
    "runbooks/lost-partition.md",
    "runbooks/no-leader.md",
    "runbooks/requests-fail.md",
    "runbooks/stalled.md",
    "runbooks/validator.md",
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    /// Collects the string literals of the form `"docs/PAGE.md"` in all files below a directory.
    fn collect_links(dir: &Path, links: &mut Vec<String>) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                collect_links(&path, links);
                continue;
            }
            let code = std::fs::read_to_string(path).unwrap();
            let literals = code.split("\"docs/").skip(1).filter_map(|rest| rest.split('"').next());
            links.extend(literals.filter(|page| page.ends_with(".md")).map(str::to_owned));
        }
    }

    #[test]
    fn every_page_that_a_finding_links_to_is_served() {
        let mut links = Vec::new();
        collect_links(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../gatewayd/src"), &mut links);
        assert!(links.len() >= PAGES.len(), "{links:?}");
        links.retain(|link| PAGES.iter().all(|(path, _)| path != link));
        assert_eq!(links, Vec::<String>::new());
    }
}
