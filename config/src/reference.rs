//! Generates docs/config.md from the doc comments of the schema.

use crate::schema::Config;
use std::fmt::Write;

/// The source code of the schema, whose doc comments describe the settings.
const SCHEMA: &str = include_str!("schema.rs");

/// Returns the contents of docs/config.md.
pub fn page() -> String {
    let mut out = String::from(
        "# Configuration\n\n\
         A node reads its configuration from `/etc/mareedb/maree-db.toml`, or from the file given with `--config`.\n\
         Run `maree-db-server --check` to validate the file and list all errors. Every key has a default, and units\n\
         are part of the key names (`_ms`, `_bytes`).\n\n\
         This page is generated from `config/src/schema.rs` by `cargo run -p mareedb-config --example reference`.\n\
         A test checks that it is up to date.\n",
    );
    let defaults = toml::Value::try_from(Config::default());
    let defaults = defaults.as_ref().ok().and_then(toml::Value::as_table);
    for (section, keys) in sections() {
        let _ = write!(out, "\n## `[{section}]`\n\n| Key | Default | Description |\n|---|---|---|\n");
        for (key, doc) in keys {
            let value = defaults
                .and_then(|sections| sections.get(&section))
                .and_then(|keys| keys.get(&key))
                .map_or_else(|| "none".to_owned(), |value| format!("`{value}`"));
            let _ = writeln!(out, "| `{key}` | {value} | {doc} |");
        }
    }
    out
}

/// Keys with their descriptions.
type Keys = Vec<(String, String)>;

/// Returns the sections and their keys in source order.
fn sections() -> Vec<(String, Keys)> {
    let mut sections: Vec<(String, Keys)> = Vec::new();
    let mut doc: Vec<&str> = Vec::new();
    for line in SCHEMA.lines() {
        let line = line.trim();
        if let Some(text) = line.strip_prefix("///") {
            doc.push(text.trim());
            continue;
        }
        if let Some(section) = doc
            .first()
            .and_then(|first| first.strip_prefix("`["))
            .and_then(|rest| rest.split_once("]`"))
            .map(|(section, _)| section.to_owned())
            && line.starts_with("#[derive")
        {
            sections.push((section, Vec::new()));
        } else if let Some((name, _)) = line.strip_prefix("pub ").and_then(|rest| rest.split_once(':'))
            && let Some((_, keys)) = sections.last_mut()
        {
            keys.push((name.to_owned(), doc.join(" ")));
        }
        if !line.starts_with("#[") {
            doc.clear();
        }
    }
    sections
}
