//! The results of `doctor`. Each finding has a description, an impact and a remedy.

use serde::Serialize;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The check passed.
    Ok,
    /// The check could not be performed.
    Unknown,
    /// The finding is informational and needs no action.
    Note,
    /// The node works, but an operator needs to act.
    Warn,
    /// The node cannot start or does not work.
    Bad,
}

impl Severity {
    /// Returns the label used in the text report.
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Ok => "ok",
            Severity::Unknown => "?",
            Severity::Note => "note",
            Severity::Warn => "warn",
            Severity::Bad => "bad",
        }
    }
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Name of the check.
    pub check: &'static str,
    /// Severity of the finding.
    pub level: Severity,
    /// Description of the finding.
    pub what: String,
    /// Impact of the problem. Empty if the check passed.
    pub why: String,
    /// Command or setting that fixes the problem. Empty if no action is needed.
    pub remedy: String,
}

impl Finding {
    /// Creates a finding for a check that passed.
    pub fn ok(check: &'static str, message: impl Into<String>) -> Finding {
        Finding::new(check, Severity::Ok, message, "", "")
    }

    /// Creates a finding with an impact and a remedy.
    pub fn new(
        check: &'static str,
        level: Severity,
        message: impl Into<String>,
        impact: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding { check, level, what: message.into(), why: impact.into(), remedy: remedy.into() }
    }
}

/// The findings of all checks.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Version of the JSON schema, currently 1. It is incremented when a field changes its meaning.
    pub schema_version: u32,
    /// Whether no action is needed, that is, no finding is `warn` or `bad`.
    pub is_well: bool,
    /// The findings, in the order of the checks.
    pub findings: Vec<Finding>,
}

impl Report {
    /// Creates a report from `findings`.
    pub fn new(findings: Vec<Finding>) -> Report {
        let is_problem = |finding: &Finding| matches!(finding.level, Severity::Warn | Severity::Bad);
        Report { schema_version: 1, is_well: !findings.iter().any(is_problem), findings }
    }

    /// Formats the report as human-readable, newline-terminated text.
    pub fn text(&self) -> String {
        let mut out = String::new();
        for finding in &self.findings {
            let level = finding.level.as_str();
            out.push_str(&format!("{level:<5} {}: {}\n", finding.check, finding.what));
            for more in [&finding.why, &finding.remedy] {
                for line in more.lines() {
                    out.push_str(&format!("        {line}\n"));
                }
            }
        }
        out.push_str(if self.is_well {
            "No problems found.\n"
        } else {
            "Problems found. The impact and the remedy are listed below each finding.\n"
        });
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impact_and_remedy_are_printed_below_the_finding() {
        let clock = Finding::new("clock", Severity::Warn, "nobody sets it", "It drifts.", "do x");
        let report = Report::new(vec![Finding::ok("memory", "8.0 GB are free"), clock]);
        assert!(!report.is_well);
        let text = report.text();
        let expected = "ok    memory: 8.0 GB are free\nwarn  clock: nobody sets it\n        It drifts.\n        do x\n";
        assert!(text.starts_with(expected), "{text}");
        let unknown = Finding::new("disk", Severity::Unknown, "not readable", "", "");
        let note = Finding::new("clock", Severity::Note, "nobody sets it", "", "");
        assert!(Report::new(vec![unknown, note]).is_well);
    }
}
