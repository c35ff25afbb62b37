//! The errors from loading `node.toml`. Validation does not stop at the first invalid value: each one becomes a
//! `Problem`, and all are reported together.

use std::fmt;

/// One error in the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The file or environment variable that supplied the value.
    pub origin: String,
    /// The key concerned, such as `postgres.listen`.
    pub key: String,
    /// The supplied value, if any.
    pub value: Option<String>,
    /// The error message, including the valid values or a hint.
    pub text: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.origin, self.key)?;
        if let Some(value) = &self.value {
            write!(f, " = {value}")?;
        }
        write!(f, ": {}", self.text)
    }
}

/// An error from loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("could not read configuration file \"{file}\": {error}; specify its path with --config")]
    Unreadable { file: String, error: std::io::Error },
    /// The file is not valid TOML.
    #[error("{file} is not valid TOML: {detail}")]
    Syntax { file: String, detail: String },
    /// The file has invalid or missing values. All of them are listed.
    #[error("{} in the configuration:\n{}", units::counted(problems.len(), "error"), format_list(problems))]
    Invalid { problems: Vec<Problem> },
}

impl ConfigError {
    /// The exit code for an invalid configuration (`EX_USAGE`).
    pub const EXIT_CODE: u8 = 64;
}

fn format_list(problems: &[Problem]) -> String {
    let lines: Vec<String> = problems.iter().map(|problem| format!("  {problem}")).collect();
    lines.join("\n")
}
