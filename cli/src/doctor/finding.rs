//! What the doctor finds: each with what, why it matters, and what to do.

use serde::Serialize;

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Nothing is wrong.
    Ok,
    /// It could not be checked.
    Unknown,
    /// Good to know; nobody has to act.
    Note,
    /// A node works, and somebody has to act.
    Warn,
    /// A node does not start, or does not work.
    Bad,
}

impl Severity {
    /// The word that is shown.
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
    /// How bad it is.
    pub level: Severity,
    /// What was found.
    pub what: String,
    /// Why it matters; empty when nothing is wrong.
    pub why: String,
    /// A command or a setting; empty when there is nothing to do.
    pub remedy: String,
}

impl Finding {
    /// Nothing is wrong.
    pub fn ok(check: &'static str, what: impl Into<String>) -> Finding {
        Finding::new(check, Severity::Ok, what, "", "")
    }

    /// Something is to be told.
    pub fn new(
        check: &'static str,
        level: Severity,
        what: impl Into<String>,
        why: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding { check, level, what: what.into(), why: why.into(), remedy: remedy.into() }
    }
}

/// All findings.
#[derive(Debug, Serialize)]
pub struct Report {
    /// 1; raised when a field changes its meaning.
    pub schema_version: u32,
    /// Whether there is nothing to do: no finding is `warn` or `bad`.
    pub is_well: bool,
    /// The findings, in the order of the checks.
    pub findings: Vec<Finding>,
}

impl Report {
    /// The report of these findings.
    pub fn new(findings: Vec<Finding>) -> Report {
        let is_problem = |finding: &Finding| matches!(finding.level, Severity::Warn | Severity::Bad);
        Report { schema_version: 1, is_well: !findings.iter().any(is_problem), findings }
    }

    /// The report for people, in whole lines.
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
            "Nothing is wrong.\n"
        } else {
            "Something is wrong: below each finding stand what it means and what to do.\n"
        });
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_has_its_reason_and_its_remedy_below_it() {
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
