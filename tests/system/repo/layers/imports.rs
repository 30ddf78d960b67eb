//! Finds the paths by which a source file refers to other modules of its crate.

/// The segments of an absolute path, starting with `crate`.
pub(super) type ModulePath = Vec<String>;

fn is_identifier(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Resolves every path in `text` that starts with `crate::` or `super::`. `module` is the path of the file itself.
pub(super) fn imports(module: &[String], text: &str) -> Vec<ModulePath> {
    let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = code.filter_map(|line| line.split(" // ").next()).collect::<Vec<_>>().join("\n");
    let (mut rest, mut found) = (code.as_str(), Vec::new());
    while let Some(start) = ["crate::", "super::"].iter().filter_map(|root| rest.find(root)).min() {
        rest = parse_tree(&rest[start..], module.to_vec(), &mut found);
    }
    found
}

/// Parses a path such as `a::{b, c::d}` relative to `path`, adds its leaves to `found`, and returns the remaining text.
fn parse_tree<'a>(text: &'a str, mut path: ModulePath, found: &mut Vec<ModulePath>) -> &'a str {
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = rest.trim_start_matches([',', ' ', '\n']);
            if let Some(after) = rest.strip_prefix('}') {
                return after;
            }
            rest = parse_tree(rest, path.clone(), found);
            rest = &rest[rest.find([',', '}']).expect("the import should have a closing brace")..];
        }
    }
    let (segment, rest) = text.split_at(text.find(|c| !is_identifier(c) && c != '*').unwrap_or(text.len()));
    match segment {
        "crate" => path.truncate(1),
        "super" => drop(path.pop()),
        "self" | "" => {}
        name => path.push(name.to_owned()),
    }
    if let Some(rest) = rest.strip_prefix("::") {
        return parse_tree(rest, path, found);
    }
    found.push(path);
    rest
}
