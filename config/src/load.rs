//! Loads a configuration file and reports all of its problems together.

use crate::nearest::nearest;
use crate::problems::{Problem, Problems};
use crate::schema::{Config, TlsMode};
use crate::syntax;
use crate::validate::{Findings, validate};
use serde::Deserialize;
use std::path::Path;
use toml_edit::{Item, Value};

/// Settings whose validation depends on no other setting, and so remains accurate if another line cannot be parsed.
const INDEPENDENT: [&str; 7] = [
    "server.data_dir",
    "cluster.replication_factor",
    "cluster.heal_after_ms",
    "storage.history_ms",
    "limits.timeout_ms_max",
    "log.level",
    "log.format",
];

/// Reads and validates a configuration file.
///
/// # Errors
/// Returns all problems found if the file is unreadable or invalid.
pub fn load(path: &Path) -> Result<Config, Problems> {
    load_with(path, |_| Vec::new())
}

/// Like [`load`], but runs additional checks. `check` returns the `section.key` and message of each problem that it
/// finds. These are given line numbers and reported with the other problems.
///
/// # Errors
/// Returns all problems found if the file is unreadable or invalid.
pub fn load_with(path: &Path, check: impl FnOnce(&Config) -> Vec<(String, String)>) -> Result<Config, Problems> {
    let file = path.display().to_string();
    let text = std::fs::read(path).map_err(|error| (None, format!("cannot be read: {error}")));
    match text.and_then(decode) {
        Ok(text) => parse_with(&text, &file, check),
        Err((line, message)) => Err(Problems { file, problems: vec![Problem { line, key: String::new(), message }] }),
    }
}

/// Decodes a file as UTF-8. The error holds the offending line number, if there is one, and a message.
fn decode(bytes: Vec<u8>) -> Result<String, (Option<usize>, String)> {
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Err((None, "is encoded as UTF-16: save it as UTF-8".to_owned()));
    }
    String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        let before = &error.as_bytes()[..at];
        let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
        (Some(line), "contains invalid UTF-8: save the file as UTF-8".to_owned())
    })
}

/// Parses and validates a configuration. `file` is the file name to show in error messages.
///
/// # Errors
/// Returns all problems found if the configuration is invalid.
pub fn parse(text: &str, file: &str) -> Result<Config, Problems> {
    parse_with(text, file, |_| Vec::new())
}

fn parse_with(text: &str, file: &str, check: impl FnOnce(&Config) -> Findings) -> Result<Config, Problems> {
    let mut problems = Vec::new();
    let config = read(text, &mut problems);
    if let Some((config, lines, complete)) = &config {
        let mut findings = validate(config);
        if *complete {
            let mut additional = check(config);
            additional.retain(|(key, _)| findings.iter().all(|(known, _)| known != key));
            findings.extend(additional);
        } else {
            findings.retain(|(key, _)| INDEPENDENT.contains(&key.as_str()) && lines.of(key).is_some());
        }
        for (key, message) in findings {
            problems.push(Problem { line: lines.of(&key), key, message });
        }
    }
    match config {
        Some((config, ..)) if problems.is_empty() => Ok(config),
        _ => {
            problems.sort_by_key(|problem| problem.line.unwrap_or(usize::MAX));
            Err(Problems { file: file.to_owned(), problems })
        }
    }
}

/// The line number of each `section.key`.
struct Lines(Vec<(String, usize)>);
impl Lines {
    fn of(&self, key: &str) -> Option<usize> {
        self.0.iter().find(|(known, _)| known == key).map(|(_, line)| *line)
    }
}

fn line_at(text: &str, offset: usize) -> usize {
    text.as_bytes()[..offset.min(text.len())].iter().filter(|byte| **byte == b'\n').count() + 1
}

/// Returns every section and its keys, derived from the schema.
pub(crate) fn known_keys() -> Vec<(String, Vec<String>)> {
    // Optional keys are serialized only if they have a value.
    let mut full = Config::default();
    full.server.advertise_addr = Some(String::new());
    full.cluster.node_id = Some(String::new());
    full.cluster.zone = Some(String::new());
    let (tls, etcd) = (&mut full.tls, &mut full.etcd);
    for file in [
        &mut tls.key_file,
        &mut tls.ca_file,
        &mut tls.public_file,
        &mut etcd.cert_file,
        &mut etcd.key_file,
        &mut etcd.client_ca_file,
    ] {
        *file = Some(String::new());
    }
    full.audit.file = Some(String::new());
    let Ok(toml::Value::Table(sections)) = toml::Value::try_from(&full) else {
        return Vec::new();
    };
    sections
        .into_iter()
        .map(|(section, keys)| {
            let keys = keys.as_table().map(|keys| keys.keys().cloned().collect());
            (section, keys.unwrap_or_default())
        })
        .collect()
}

/// Parses as much of the configuration as possible. Returns it with the line numbers of its keys and whether the whole
/// file was parsed. Invalid values are corrected where possible, so that the remaining settings can be validated.
fn read(text: &str, problems: &mut Vec<Problem>) -> Option<(Config, Lines, bool)> {
    let syntax::Parsed { document, text, complete } = syntax::parse(text, problems)?;
    let text = &text;
    let known = known_keys();
    let mut lines = Lines(Vec::new());
    let mut good = toml::Table::new();
    for (section, item) in document.iter() {
        let line = document
            .key(section)
            .and_then(|key| key.span())
            .or_else(|| item.span())
            .map(|span| line_at(text, span.start));
        let names: Vec<&str> = known.iter().map(|(name, _)| name.as_str()).collect();
        let Some((_, keys)) = known.iter().find(|(name, _)| name == section) else {
            let section_hint = known
                .iter()
                .find(|(_, keys)| keys.iter().any(|key| key == section))
                .map(|(name, _)| format!("this key belongs in [{name}]"));
            let hint = section_hint.unwrap_or_else(|| suggestion(section, &names));
            let message = format!("unknown section; {hint}");
            problems.push(Problem { line, key: section.to_owned(), message });
            continue;
        };
        let Some(table) = item.as_table_like() else {
            let message = "is a section: write [".to_owned() + section + "]";
            problems.push(Problem { line, key: section.to_owned(), message });
            continue;
        };
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let mut values = toml::Table::new();
        for (key, value) in table.iter() {
            let name = format!("{section}.{key}");
            let line = table
                .key(key)
                .and_then(|key| key.span())
                .or_else(|| value.span())
                .map(|span| line_at(text, span.start));
            if let Some(line) = line {
                lines.0.push((name.clone(), line));
            }
            if !keys.contains(&key) {
                let section_hint = known
                    .iter()
                    .find(|(_, keys)| keys.iter().any(|known| known == key))
                    .map(|(name, _)| format!("it belongs in [{name}]"));
                let hint = section_hint.unwrap_or_else(|| suggestion(key, &keys));
                problems.push(Problem { line, key: name, message: format!("unknown key; {hint}") });
                continue;
            }
            match check_type(section, key, value) {
                Ok(value) => {
                    values.insert(key.to_owned(), value);
                }
                Err((message, intended)) => {
                    let write = intended.as_ref().map(|intended| format!(": write {intended}"));
                    problems.push(Problem { line, key: name, message: message + &write.unwrap_or_default() });
                    values.extend(intended.map(|intended| (key.to_owned(), intended)));
                }
            }
        }
        if section == "tls" && ["file", "key_file", "ca_file"].iter().any(|key| values.contains_key(*key)) {
            values.entry("mode").or_insert(TlsMode::Permissive.as_str().into());
        }
        good.insert(section.to_owned(), toml::Value::Table(values));
    }
    match Config::deserialize(toml::Value::Table(good)) {
        Ok(config) => Some((config, lines, complete)),
        Err(error) => {
            problems.push(Problem { line: None, key: String::new(), message: error.to_string() });
            None
        }
    }
}

fn suggestion(wrong: &str, known: &[&str]) -> String {
    match nearest(wrong, known) {
        Some(near) => format!("did you mean '{near}'?"),
        None => format!("expected one of: {}", known.join(", ")),
    }
}

/// Checks the type of a value. The error holds a message and, if it can be guessed, the intended value.
fn check_type(section: &str, key: &str, item: &Item) -> Result<toml::Value, (String, Option<toml::Value>)> {
    let Some(value) = item_to_toml(item) else {
        return Err(("expected a value, found a table".to_owned(), None));
    };
    let try_deserialize = |value: &toml::Value| {
        let mut keys = toml::Table::new();
        keys.insert(key.to_owned(), value.clone());
        let mut sections = toml::Table::new();
        sections.insert(section.to_owned(), toml::Value::Table(keys));
        // Deserialize a configuration that contains only this key.
        Config::deserialize(toml::Value::Table(sections)).map(drop)
    };
    match try_deserialize(&value) {
        Ok(()) => Ok(value),
        Err(error) => {
            let message = error.message().trim().replace('\n', ", ");
            let mut others = syntax::other_types(&value).into_iter();
            Err((message, others.find(|other| try_deserialize(other).is_ok())))
        }
    }
}

fn item_to_toml(item: &Item) -> Option<toml::Value> {
    match item {
        Item::Value(value) => value_to_toml(value),
        _ => None,
    }
}

fn value_to_toml(value: &Value) -> Option<toml::Value> {
    Some(match value {
        Value::String(text) => toml::Value::String(text.value().clone()),
        Value::Integer(number) => toml::Value::Integer(*number.value()),
        Value::Float(number) => toml::Value::Float(*number.value()),
        Value::Boolean(flag) => toml::Value::Boolean(*flag.value()),
        Value::Datetime(_) | Value::InlineTable(_) => return None,
        Value::Array(values) => toml::Value::Array(values.iter().map(value_to_toml).collect::<Option<_>>()?),
    })
}
