//! Checks docs/invariants.md and the lists that it links to against the code. Each invariant id must appear where it is
//! enforced and in a test, and every id in the code must be documented.

use mareedb_planted::Fault;
use std::collections::BTreeSet;
use std::path::Path;

const PAGE: &str = "docs/invariants.md";
/// The pages that have one table row for each id that `PAGE` lists only as part of a range.
const LISTS: [&str; 3] = ["docs/formats/ring.md", "docs/formats/log.md", "docs/formats/state.md"];
/// The names of files and folders that contain only test code.
const TEST_NAMES: [&str; 5] = ["hostile", "model", "random", "testing", "tests"];
/// The file that declares the planted faults. They break invariants, so its ids count as neither enforcement nor tests.
const FAULTS: &str = "lib/planted/src/faults.rs";

/// A table row whose first cell contains invariant ids.
struct Row {
    ids: Vec<String>,
    /// The cell with the files that enforce the rule.
    enforced_by: String,
    line: String,
}

/// Parses the ids in a table cell. For example, `A-1 to A-3, B-X` yields four. Returns `None` if the cell contains
/// anything else.
fn ids_in_cell(cell: &str) -> Option<Vec<String>> {
    let mut ids = Vec::new();
    for part in cell.split(", ") {
        let (first, last) = part.split_once(" to ").unwrap_or((part, part));
        let (family, from) = first.split_once('-')?;
        if family.is_empty() || !family.chars().all(|c| c.is_ascii_uppercase()) {
            return None;
        }
        if first == last {
            ids.push(first.to_owned());
            continue;
        }
        let (_, to) = last.split_once('-')?;
        let (from, to) = (from.parse::<u32>().ok()?, to.parse::<u32>().ok()?);
        ids.extend((from..=to).map(|number| format!("{family}-{number}")));
    }
    Some(ids)
}

fn rows(page: &str) -> Vec<Row> {
    page.lines()
        .filter_map(|line| {
            let mut cells = line.strip_prefix("| ")?.split(" | ");
            Some(Row { ids: ids_in_cell(cells.next()?)?, enforced_by: cells.nth(1)?.to_owned(), line: line.to_owned() })
        })
        .collect()
}

/// A Rust source file.
struct Source {
    path: String,
    text: String,
}

impl Source {
    fn is(&self, name: &str) -> bool {
        self.path == name || self.path.ends_with(&format!("/{name}"))
    }

    /// Splits the file into its production code and its test code.
    fn parts(&self) -> (&str, &str) {
        let text = self.text.as_str();
        let names: Vec<&str> = self.path.split('/').map(|name| name.trim_end_matches(".rs")).collect();
        let any = |candidates: &[&str]| names.iter().any(|name| candidates.contains(name));
        if any(&TEST_NAMES) {
            return ("", text);
        }
        if self.is(FAULTS) {
            return ("", "");
        }
        let tests = "#[cfg(test)]\nmod tests {";
        text.split_once(tests).unwrap_or((text, ""))
    }
}

fn sources(dir: &Path, root: &Path, found: &mut Vec<Source>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if path.is_dir() && name != "target" && name != "node_modules" && !name.starts_with('.') {
            sources(&path, root, found);
        } else if name.ends_with(".rs") {
            found.push(Source {
                text: std::fs::read_to_string(&path).unwrap(),
                path: path.strip_prefix(root).unwrap().to_string_lossy().into(),
            });
        }
    }
}

/// Returns the invariant ids in `text` that belong to one of `families`.
fn ids<'a>(text: &'a str, families: &BTreeSet<&str>) -> BTreeSet<&'a str> {
    text.split(|c: char| !c.is_ascii_uppercase() && !c.is_ascii_digit() && c != '-')
        .filter(|word| {
            word.split_once('-').is_some_and(|(family, number)| families.contains(family) && !number.is_empty())
        })
        .collect()
}

#[test]
fn each_invariant_id_appears_in_the_code_and_in_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let table = |page: &str| rows(&std::fs::read_to_string(root.join(page)).unwrap());
    let page = table(PAGE);
    let lists: Vec<Row> = LISTS.into_iter().flat_map(table).collect();
    let all = |rows: &[Row]| -> BTreeSet<String> { rows.iter().flat_map(|row| row.ids.clone()).collect() };
    let (on_page, listed) = (all(&page), all(&lists));
    let families: BTreeSet<&str> = on_page.iter().filter_map(|id| id.split('-').next()).collect();
    let mut files = Vec::new();
    sources(&root, &root, &mut files);
    let mut errors = Vec::new();
    let (mut enforced, mut tested) = (BTreeSet::<&str>::new(), BTreeSet::<&str>::new());
    for file in &files {
        let (rules, tests) = file.parts();
        enforced.extend(ids(rules, &families));
        tested.extend(ids(tests, &families));
        // A test may have an id at the start of its name.
        for name in tests.lines().filter_map(|line| Some(line.split_once("fn ")?.1)) {
            if let [family, number, _] = name.splitn(3, '_').collect::<Vec<_>>()[..] {
                tested.extend(on_page.get(&format!("{family}-{number}").to_uppercase()).map(String::as_str));
            }
        }
        for id in ids(&file.text, &families) {
            if !on_page.contains(id) {
                errors.push(format!("{}: {id} is not a documented invariant", file.path));
            }
        }
    }
    for id in &on_page {
        // No assertion can check that a cluster is live.
        if !id.starts_with("LIVE-") && !enforced.contains(id.as_str()) {
            errors.push(format!("{id} does not appear in production code"));
        }
        if !tested.contains(id.as_str()) {
            errors.push(format!("{id} does not appear in any test"));
        }
    }
    for row in page.iter().chain(&lists) {
        for id in &row.ids {
            if !on_page.contains(id) || (row.ids.len() > 1 && !listed.contains(id)) {
                errors.push(format!("{id} is missing from either the invariants page or the format pages"));
            }
        }
        for name in row.line.split('`').filter(|word| word.ends_with(".rs")) {
            let candidates: Vec<&Source> = files.iter().filter(|file| file.is(name)).collect();
            let appears = |id: &str| candidates.iter().any(|file| ids(&file.text, &families).contains(id));
            for id in &row.ids {
                if candidates.is_empty() || (row.enforced_by.contains(name) && !appears(id)) {
                    errors.push(format!("{id} does not appear in {name}, or the file does not exist"));
                }
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// Returns the fault whose name is the first word of `text`.
fn leading_fault(text: &str) -> Option<Fault> {
    text.split(|c: char| !c.is_ascii_alphanumeric()).next()?.parse().ok()
}

#[test]
fn each_planted_fault_has_a_hook_and_each_hook_starts_its_line() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let (mut files, mut hooked) = (Vec::new(), BTreeSet::new());
    sources(&root, &root, &mut files);
    for file in files.iter().filter(|file| !file.path.starts_with("lib/planted/") && !file.is("repo/invariants.rs")) {
        assert!(!file.text.contains("is_planted("), "{} must use the macro", file.path);
        for (before, hook) in file.text.lines().filter_map(|line| line.split_once("planted!(")) {
            assert!(before.trim().is_empty(), "{}: this hook must start its line: {hook}", file.path);
            hooked.extend(leading_fault(hook));
        }
    }
    let missing: Vec<&Fault> = Fault::ALL.iter().filter(|fault| !hooked.contains(*fault)).collect();
    assert!(missing.is_empty(), "these faults have no hook: {missing:?}");
}

#[test]
fn the_table_of_planted_faults_matches_the_code_and_covers_each_security_rule() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap();
    let (table, mut files) = (read("tests/planted-faults.txt"), Vec::new());
    sources(&root, &root, &mut files);
    let entries = table.lines().filter(|line| line.starts_with(char::is_uppercase));
    let entries: Vec<Vec<&str>> = entries.map(|line| line.split(' ').collect()).collect();
    let lines = || files.iter().flat_map(|file| file.text.lines());
    let listed: BTreeSet<Fault> = entries.iter().map(|entry| entry[1].parse().unwrap()).collect();
    let tests =
        files.iter().map(|file| if file.path.ends_with("_tests.rs") { file.text.as_str() } else { file.parts().1 });
    let named: BTreeSet<Fault> =
        tests.flat_map(|text| text.split("Fault::").skip(1)).filter_map(leading_fault).collect();
    for fault in Fault::ALL {
        assert!(listed.contains(fault) || named.contains(fault), "neither the table nor a test plants {fault:?}");
    }
    let functions: Vec<&str> = lines().filter_map(|line| Some(line.split_once("fn ")?.1)).collect();
    for entry in entries.iter().filter(|entry| entry[2] != "chaos") {
        assert!(functions.iter().any(|name| name.starts_with(entry[3])), "the test does not exist: {entry:?}");
    }
    for id in rows(&read(PAGE)).iter().flat_map(|row| &row.ids) {
        let is_security_rule = id.split('-').next().is_some_and(|family| ["ACCESS", "BOX", "SEC"].contains(&family));
        assert!(!is_security_rule || entries.iter().any(|entry| entry[0] == id), "{id} has no planted fault");
    }
}

#[test]
fn each_test_of_the_threat_model_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = std::fs::read_to_string(root.join("docs/threat-model.md")).unwrap();
    let mut files = Vec::new();
    sources(&root, &root, &mut files);
    let cells = page.lines().filter_map(|line| line.split('|').nth(3));
    let names: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(names.len() > 15);
    for name in names {
        assert!(files.iter().any(|file| file.text.contains(&format!("fn {name}("))), "{name}");
    }
}

#[test]
fn each_promise_refers_to_existing_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = std::fs::read_to_string(root.join("docs/promises.md")).unwrap();
    for row in page.lines().filter(|line| line.starts_with("| **")) {
        let quoted: Vec<&str> = row.split(" | ").nth(2).unwrap().split('`').skip(1).step_by(2).collect();
        assert!(!quoted.is_empty(), "{row}");
        for pair in quoted.chunks(2) {
            let code = std::fs::read_to_string(root.join(pair[0])).unwrap_or_default();
            assert!(code.contains(&format!("fn {}(", pair[1])), "{pair:?}");
        }
    }
}
