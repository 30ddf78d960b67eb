//! Checks the direction of imports between the modules of each daemon.
//!
//! The text file of a crate has a section for each layered module, such as `[crate::state]`. Each line of a section is
//! a layer and lists child modules. A child may import only from the lines below its own. It may not import items that
//! the parent defines or re-exports, because those would hide a cycle. Tests are exempt.

mod imports;

use imports::{ModulePath, imports};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The layer of each child of a module. Layer 0 is at the top.
struct Layers<'a> {
    parent: ModulePath,
    children: BTreeMap<&'a str, usize>,
}

fn parse(table: &str) -> Vec<Layers<'_>> {
    let mut sections: Vec<Layers> = Vec::new();
    for (layer, line) in table.lines().filter_map(|line| line.split('#').next()).enumerate() {
        if let Some(name) = line.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            sections.push(Layers { parent: name.split("::").map(String::from).collect(), children: BTreeMap::new() });
        } else if let Some(section) = sections.last_mut() {
            section.children.extend(line.split_whitespace().map(|child| (child, layer)));
        }
    }
    sections
}

/// Collects the source text of each module below `dir`, without its tests.
fn read_modules(dir: &Path, module: &[String], modules: &mut Vec<(ModulePath, String)>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let child = match path.file_stem().unwrap().to_str().unwrap() {
            "tests" | "testing" => continue,
            "mod" | "lib" => module.to_vec(),
            name => [module, &[name.to_owned()]].concat(),
        };
        if path.is_dir() {
            read_modules(&path, &child, modules);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            modules.push((child, text.split("mod tests {").next().unwrap().to_owned()));
        }
    }
}

fn violations(table: &str, modules: &[(ModulePath, String)]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for Layers { parent, children } in parse(table) {
        let child_of = |path: &ModulePath| path.strip_prefix(&parent[..])?.first().cloned();
        let mut missing = children.clone();
        for (module, text) in modules {
            let Some(child) = child_of(module) else { continue };
            missing.remove(child.as_str());
            let Some(layer) = children.get(child.as_str()) else {
                found.insert(format!("{}::{child} has no layer", parent.join("::")));
                continue;
            };
            for import in imports(module, text) {
                let is_allowed = |target: String| target == child || children.get(target.as_str()) > Some(layer);
                if !child_of(&import).is_none_or(is_allowed) {
                    found.insert(format!("{} imports {}", module.join("::"), import.join("::")));
                }
            }
        }
        found.extend(missing.keys().map(|child| format!("{}::{child} does not exist", parent.join("::"))));
    }
    found
}

fn check(name: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let path = format!("tests/system/repo/layers/{name}.txt");
    let table = std::fs::read_to_string(root.join(&path)).unwrap();
    assert!(table.contains("[crate]"), "{path} has no section for the crate");
    let mut modules = Vec::new();
    read_modules(&root.join(name).join("src"), &["crate".to_owned()], &mut modules);
    let found = violations(&table, &modules);
    assert!(found.is_empty(), "{name} violates the layers in {path}: {found:#?}");
}

#[test]
fn gatewayd_imports_only_from_lower_layers() {
    check("gatewayd");
}

#[test]
fn consensusd_imports_only_from_lower_layers() {
    check("consensusd");
}

#[test]
fn storaged_imports_only_from_lower_layers() {
    check("storaged");
}

#[test]
fn upward_sideways_and_hidden_imports_are_reported() {
    let modules = [
        ("crate::top", "use crate::{left, right::Item};"),
        ("crate::left::inner", "use super::Own; // crate::top\nuse super::super::{right::{self, B}, Hidden};"),
        ("crate::right", "pub(super) fn f() { crate::top::g::<u8>() }"),
        ("crate::new", ""),
    ];
    let modules = modules.map(|(path, text)| (path.split("::").map(String::from).collect(), text.to_owned()));
    let expected = [
        "crate::gone does not exist",
        "crate::left::inner imports crate::Hidden",
        "crate::left::inner imports crate::right",
        "crate::left::inner imports crate::right::B",
        "crate::new has no layer",
        "crate::right imports crate::top::g",
    ];
    assert_eq!(Vec::from_iter(violations("[crate]\ntop\nleft right gone # a comment", &modules)), expected);
}
