//! Errors found in a configuration file.

use std::fmt;

/// A single problem in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The 1-based line number, or `None` if the problem concerns a missing setting or the whole file.
    pub line: Option<usize>,
    /// The setting as `section.key`. Empty for a syntax error.
    pub key: String,
    /// A description of the problem and how to fix it.
    pub message: String,
}

/// All problems found in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problems {
    /// The file name.
    pub file: String,
    /// The problems, sorted by line number.
    pub problems: Vec<Problem>,
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, problem) in self.problems.iter().enumerate() {
            if at > 0 {
                f.write_str("\n")?;
            }
            f.write_str(&self.file)?;
            if let Some(line) = problem.line {
                write!(f, ":{line}")?;
            }
            f.write_str(": ")?;
            if !problem.key.is_empty() {
                write!(f, "{}: ", problem.key)?;
            }
            f.write_str(&problem.message)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}
