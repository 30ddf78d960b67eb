//! Checks the rules of ARCHITECTURE.md: some libraries are confined to one folder, the main loop of consensusd stays
//! divided into parts, and links between pages are valid.

use mareedb_planted::planted;
use mareedb_testbed::release::Release;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Libraries that are confined to the listed folders, so that they are easy to replace.
const ONLY_IN: [(&str, &[&str]); 4] = [
    ("malachite", &["consensusd/src/bft/core/"]),
    ("openraft", &["consensusd/src/raft/"]),
    ("glommio", &["storaged/src/shard/"]),
    ("lsm_tree", &["storaged/src/state/", "storaged/tests/crash/"]),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate should be in the workspace")
}

/// Returns whether a folder holds build output or installed packages.
fn is_generated(name: &str) -> bool {
    name == "target" || name == "node_modules"
}

/// Returns all files whose names end with `suffix`, skipping generated and hidden folders.
fn files(suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![root().to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("the folder should be readable") {
            let path = entry.expect("the directory entry should be readable").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_dir() && !is_generated(&name) && !name.starts_with('.') {
                folders.push(path);
            } else if name.ends_with(suffix) {
                found.push(path);
            }
        }
    }
    assert!(found.len() > 10, "{suffix}: {found:?}");
    found
}

fn relative(path: &Path) -> String {
    let path = path.strip_prefix(root()).expect("the path should be in the workspace");
    path.display().to_string()
}

#[test]
fn libraries_are_used_only_in_their_folders() {
    let mut violations = Vec::new();
    for path in files(".rs") {
        let name = relative(&path);
        let text = std::fs::read_to_string(&path).expect("the source file should be readable");
        for (library, folders) in ONLY_IN {
            let is_inside = folders.iter().any(|folder| name.starts_with(folder));
            if text.contains(library) && !is_inside && !name.ends_with("repo/structure.rs") {
                violations.push(format!("{name} mentions {library}"));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

/// `Host` only connects the parts of consensusd's main loop, and no other type gives access to all of them.
#[test]
fn the_main_loop_stays_divided_into_parts() {
    const IMPL_FILES_MAX: usize = 5;
    const BORROWS_MAX: usize = 7;
    const MUTABLE_BORROWS_MAX: usize = 3;
    /// The files that may name `Node`, which holds all of the node's parts.
    const WIRING: [&str; 4] = ["node.rs", "main_loop/", "raft/mod.rs", "bft/mod.rs"];

    fn words(text: &str) -> impl Iterator<Item = &str> {
        text.split(|c: char| !c.is_alphanumeric() && c != '_')
    }
    let mut impl_files: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for path in files(".rs") {
        let name = relative(&path);
        let Some(name) = name.strip_prefix("consensusd/src/host/") else { continue };
        let text = std::fs::read_to_string(&path).expect("the source file should be readable");
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        let lines: Vec<&str> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
        let is_wiring = WIRING.iter().any(|prefix| name.starts_with(prefix));
        for (at, line) in lines.iter().enumerate() {
            assert!(is_wiring || words(line).all(|word| word != "Node"), "{name} must name the parts that it uses");
            if line.starts_with("impl") {
                let target = line.rsplit(" for ").next().unwrap_or(line);
                let target = words(target).find(|word| word.len() > 1 && word.starts_with(char::is_uppercase));
                impl_files.entry(target.unwrap_or(line).to_owned()).or_default().insert(name.to_owned());
            }
            // The view is a pure function of its sources, which are values and not parts.
            if line.contains("struct ") && line.ends_with('{') && !name.starts_with("view/") {
                let fields = lines[at..].iter().take_while(|line| line.trim() != "}");
                let borrows: Vec<_> = fields.filter(|field| field.contains("&'")).collect();
                let mutable = borrows.iter().filter(|field| field.contains(" mut ")).count();
                assert!(borrows.len() <= BORROWS_MAX && mutable <= MUTABLE_BORROWS_MAX, "{name}: {line} {borrows:#?}");
            }
        }
    }
    assert!(impl_files.contains_key("Host") && !impl_files.contains_key("Node"), "{impl_files:#?}");
    for (target, files) in impl_files {
        let max = if target.ends_with("Mode") { 1 } else { IMPL_FILES_MAX };
        assert!(files.len() <= max, "{target} is implemented in more than {max} files: {files:#?}");
    }
}

/// Returns whether a line of code names the constant of a format level, or compares a level.
fn tests_a_format_level(line: &str) -> bool {
    const OPERATORS: [&str; 6] = ["<", "<=", "==", "!=", ">=", ">"];
    let code = line.split("//").next().unwrap_or(line);
    let mut names = code.split(|c: char| !c.is_alphanumeric() && c != '_');
    let is_level = |operand: &str| operand.trim_end_matches(['(', ')', ';', ',']).ends_with(".level");
    let tokens: Vec<&str> = code.split_whitespace().collect();
    names.any(|name| name == "LEVEL" || name.ends_with("_LEVEL"))
        || tokens.windows(3).any(|it| OPERATORS.contains(&it[1]) && (is_level(it[0]) || is_level(it[2])))
}

/// The rules of old format levels stay for replay, as named predicates in one module.
#[test]
fn storaged_compares_format_levels_in_one_place() {
    let decoders = ["storaged/src/state/records/state_encoding.rs", "storaged/src/state/store/snapshot/sealed.rs"];
    let mut comparing = BTreeSet::new();
    for path in files(".rs") {
        let name = relative(&path);
        // The engine's levels are those of the LSM tree.
        let is_exempt = ["/tests", "/state/legacy/", "/state/engine/"].iter().any(|part| name.contains(part));
        if !name.starts_with("storaged/src/") || is_exempt {
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("the source file should be readable");
        if text.lines().take_while(|line| *line != "mod tests {").any(tests_a_format_level) {
            comparing.insert(name);
        }
    }
    assert_eq!(comparing, decoders.map(str::to_owned).into(), "add a predicate to storaged/src/state/legacy/ instead");
}

/// SEC-16: no behaviour depends on the licence. Nodes store its text, and one file parses it for the status.
#[test]
fn the_licence_is_only_displayed() {
    // Apart from the licence crate, the client and tests, only the metadata record, the request, the view and the
    // request handlers may mention the licence.
    let allowed = [
        "consensusd/src/host/raft/coordinator/requests.rs",
        "consensusd/src/host/bft/approvals.rs",
        "consensusd/src/host/bft/mod.rs",
        "consensusd/src/members/records/mod.rs",
        "consensusd/src/host/view/mod.rs",
        "gatewayd/src/pipeline/operation.rs",
        "gatewayd/src/console/overview.rs",
        "gatewayd/src/grpc/cluster.rs",
        "gatewayd/src/service/mod.rs",
        "gatewayd/src/service/licence.rs",
        "gatewayd/src/rest/members.rs",
        "gatewayd/src/rest/routes/members.rs",
        "gatewayd/src/rest/routes/users.rs",
        "gatewayd/src/status/mod.rs",
        "ipc/src/wire/stable/members.rs",
        "ipc/src/wire/view.rs",
    ];
    let server_folders = ["config/", "ipc/", "supervisor/", "consensusd/", "storaged/", "gatewayd/", "server/src/"];
    let mut readers = Vec::new();
    let mut named = BTreeSet::new();
    for path in files(".rs") {
        let name = relative(&path);
        let text = std::fs::read_to_string(&path).expect("the source file should be readable");
        planted!(RouterReadsLicence if name.contains("router/") => let text = text + "Licence::read");
        let is_test = name.contains("/tests");
        if is_test || !server_folders.iter().any(|folder| name.starts_with(folder)) {
            continue;
        }
        if text.to_lowercase().contains("licence") {
            named.insert(name.clone());
        }
        if text.contains("Licence::read") {
            readers.push(name);
        }
    }
    assert_eq!(readers, ["gatewayd/src/service/licence.rs"]);
    assert_eq!(named, allowed.map(str::to_owned).into());
}

#[test]
fn the_paths_in_the_architecture_overview_exist() {
    let map = std::fs::read_to_string(root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md should be readable");
    let is_folder = |name: &str| !name.is_empty() && root().join(name).is_dir();
    let named = map.split('`').skip(1).step_by(2);
    let paths = named.filter(|name| name.split_once('/').is_some_and(|(top, _)| is_folder(top)));
    let (existing, missing): (Vec<_>, Vec<_>) = paths.partition(|path| root().join(path).exists());
    assert!(existing.len() > 20, "{existing:?}");
    assert!(missing.is_empty(), "{missing:?}");
}

/// Returns the anchors that code hosting sites generate for a page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let headings = page.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = words.chars().filter_map(|c| match c {
            ' ' => Some('-'),
            c if c.is_alphanumeric() || c == '-' || c == '_' => Some(c),
            _ => None,
        });
        kept.collect()
    };
    headings.map(anchor).collect()
}

/// Returns the targets of a page's links.
fn links(page: &str) -> Vec<&str> {
    let after = page.split("](").skip(1);
    after.filter_map(|rest| rest.split(')').next()).collect()
}

#[test]
fn links_between_pages_are_valid() {
    let mut dead = Vec::new();
    for path in files(".md") {
        let page = std::fs::read_to_string(&path).expect("the page should be readable");
        for link in links(&page) {
            if link.contains("://") || link.contains(' ') {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                path.clone()
            } else {
                path.parent().expect("the page should have a parent folder").join(file)
            };
            let exists = if anchor.is_empty() {
                target.exists()
            } else {
                let target_page = std::fs::read_to_string(&target).unwrap_or_default();
                anchors(&target_page).contains(anchor)
            };
            if !exists {
                dead.push(format!("{}: {link}", relative(&path)));
            }
        }
    }
    assert!(dead.is_empty(), "{dead:#?}");
}

#[test]
fn each_release_is_documented_and_older_than_this_version() {
    let read = |page: &str| std::fs::read_to_string(root().join(page)).expect("the page should be readable");
    let numbers = |version: &str| version.split('.').map(|it| it.parse().unwrap()).collect::<Vec<u32>>();
    for Release { version, commit, .. } in Release::all() {
        assert!(read("CHANGELOG.md").contains(&format!("## {version}\n\nCommit {commit}.")), "{version}");
        assert!(numbers(version) < numbers(env!("CARGO_PKG_VERSION")), "raise the version in Cargo.toml");
        for row in read("docs/formats/README.md").lines().filter(|row| row.contains(&format!("| {version} |"))) {
            assert!(row.contains(commit), "{row}");
        }
    }
}
