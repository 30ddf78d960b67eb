//! Explains common syntax errors: unquoted values, YAML, JSON and typographic quotes.
//!
//! Errors are corrected in memory where possible, so that the rest of the file is validated in the same run. A file
//! with a syntax error is still rejected.

use crate::problems::Problem;
use toml_edit::Document;

/// Maximum number of syntax errors to report.
const ERRORS_MAX: usize = 20;
/// Typographic quotes, which word processors insert and TOML does not accept.
const CURLY_QUOTES: [char; 8] = ['“', '”', '„', '‟', '‘', '’', '«', '»'];

/// A document whose invalid lines have been corrected or dropped.
pub(crate) struct Parsed {
    pub(crate) document: Document<String>,
    /// The corrected text, which the document's spans refer to.
    pub(crate) text: String,
    /// False if a line could not be corrected and was dropped, in which case any setting may be missing.
    pub(crate) complete: bool,
}

/// Parses `text` and reports each line that is not valid TOML. Returns `None` if the parser cannot recover.
pub(crate) fn parse(text: &str, problems: &mut Vec<Problem>) -> Option<Parsed> {
    if text.trim_start().starts_with('{') {
        problems.push(Problem {
            line: Some(1),
            key: String::new(),
            message: "expected TOML, found JSON: write sections as [name] and settings as name = value".to_owned(),
        });
        return None;
    }
    let mut lines: Vec<String> = text.split('\n').map(str::to_owned).collect();
    let mut complete = true;
    for _ in 0..ERRORS_MAX {
        let text = lines.join("\n");
        let error = match Document::parse(text.clone()) {
            Ok(document) => {
                return Some(Parsed { document, text, complete });
            }
            Err(error) => error,
        };
        let at = error.span().map(|span| {
            let before = &text.as_bytes()[..span.start.min(text.len())];
            before.iter().filter(|byte| **byte == b'\n').count()
        });
        let line = at.and_then(|at| lines.get_mut(at));
        let is_duplicate = error.message().contains("duplicate key");
        let invalid = line.as_deref().filter(|_| !is_duplicate);
        let diagnosis = invalid.and_then(|line| diagnose(line));
        let (message, corrected) = match diagnosis {
            Some((message, corrected)) => (message, corrected),
            None => (error.message().trim().replace('\n', ", "), None),
        };
        let number = at.map(|at| at + 1);
        if problems.iter().all(|problem| problem.line != number) {
            problems.push(Problem { line: number, key: String::new(), message });
        }
        match line {
            Some(line) if !line.trim().is_empty() => {
                complete &= corrected.is_some();
                *line = corrected.filter(|corrected| corrected != line).unwrap_or_default();
                complete &= !line.is_empty();
            }
            _ => return None,
        }
    }
    None
}

/// Returns an explanation of the syntax error in a line, and the corrected line if it can be guessed.
fn diagnose(line: &str) -> Option<(String, Option<String>)> {
    if line.contains(CURLY_QUOTES) {
        let corrected = line.replace(CURLY_QUOTES, "\"");
        let message = format!("contains typographic quotes: write {}", corrected.trim());
        return Some((message, Some(corrected)));
    }
    let Some((key, value)) = line.split_once('=') else {
        let (key, value) = line.split_once(':')?;
        let message = match value.trim() {
            "" => format!("expected TOML, found YAML: write the section as [{}]", key.trim()),
            value => format!("expected TOML, found YAML: write {} = {value}", key.trim()),
        };
        return Some((message, None));
    };
    let (key, value) = (key.trim(), value.split('#').next()?.trim());
    let corrected = correct(value)?;
    let line = format!("{key} = {corrected}");
    Some((format!("{value} is not a valid TOML value: write {line}"), Some(line)))
}

/// Guesses the intended value and returns it as TOML.
fn correct(value: &str) -> Option<String> {
    if value.is_empty() || value.contains(['"', '\'', '\\']) {
        return None;
    }
    if let Some(list) = value.strip_prefix('[') {
        let items = list.strip_suffix(']')?.split(',').map(str::trim);
        let items = items.filter(|item| !item.is_empty());
        let items: Vec<String> = items.map(|item| format!("\"{item}\"")).collect();
        return Some(format!("[{}]", items.join(", ")));
    }
    Some(match (flag(value), bytes(value)) {
        (Some(flag), _) => flag.to_string(),
        (_, Some(bytes)) => bytes.to_string(),
        _ => format!("\"{value}\""),
    })
}

/// Converts a size such as `64MiB` to bytes, the unit that settings use.
fn bytes(text: &str) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(digits);
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// Parses a boolean, also accepting `yes`, `on`, `1` and their opposites.
fn flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Returns plausible conversions of `value` to other types.
pub(crate) fn other_types(value: &toml::Value) -> Vec<toml::Value> {
    use toml::Value::{Array, Boolean, Float, Integer, String};
    match value {
        String(text) => {
            let text = text.trim();
            let number = text.parse().ok().map(Integer);
            let flag = flag(text).map(Boolean);
            let list = Array(text.split(',').map(|item| String(item.trim().to_owned())).collect());
            number.into_iter().chain(flag).chain([list]).collect()
        }
        Integer(number) => {
            let flag = flag(&number.to_string()).map(Boolean);
            [String(number.to_string())].into_iter().chain(flag).collect()
        }
        Float(number) => vec![String(number.to_string())],
        Boolean(flag) => vec![String(flag.to_string())],
        Array(values) if values.len() == 1 => values.clone(),
        _ => Vec::new(),
    }
}
