//! Error messages and JSON results.

use std::path::Path;

/// Converts an error to its message.
pub fn to_text(error: impl ToString) -> String {
    error.to_string()
}

/// Writes `results` to the file given with `--json`, if any.
pub fn write_json(path: Option<&Path>, results: &impl serde::Serialize) -> Result<(), String> {
    let Some(path) = path else { return Ok(()) };
    std::fs::write(path, serde_json::to_string_pretty(results).map_err(to_text)?).map_err(to_text)
}
