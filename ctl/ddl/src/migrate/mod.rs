//! Reads a migration directory as its tool does, decides which files are pending, and generates the SQL that records them.
//!
//! A database has two records. The *version table* belongs to a migration tool, and decides which versions are applied,
//! so that the tool remains usable. The *history*, `pgctl.migrations`, adds checksums and unfinished files. A *series*
//! is the part of the history that belongs to one version table, or to none.

mod bookkeeping;
mod history;
pub mod layout;
mod rows;
mod series;
#[cfg(test)]
mod tests;
mod tool;

pub use bookkeeping::{CONCURRENT_CHANGE, Start};
pub use history::{Entry, History};
pub use rows::VersionTable;
pub use series::{Series, State, Status};
pub use tool::{KNOWN_TABLES, Tool, split_name};

use crate::text::{Unreadable, UpSection, decode};
use layout::Objection;
use sha2::{Digest, Sha256};

/// A file of a migration directory.
#[derive(Debug, Clone)]
pub struct File {
    /// The path relative to the directory.
    pub name: String,
    pub text: String,
    pub checksum: String,
    /// The checksum that the file's tool stores, as text.
    tool_checksum: Option<String>,
}

impl File {
    fn new(name: &str, bytes: &[u8], tool: Tool) -> Result<File, Unreadable> {
        let text = decode(bytes)?;
        Ok(File {
            name: name.to_owned(),
            checksum: checksum(&text),
            tool_checksum: tool.checksum(bytes),
            text,
        })
    }
}

/// Returns the checksum of a script. It ignores line endings and surrounding white space, which checkouts and editors
/// change.
#[must_use]
pub fn checksum(text: &str) -> String {
    hex::encode(Sha256::digest(
        text.trim().replace("\r\n", "\n").replace('\r', "\n"),
    ))
}

/// A file with the version that its tool gives it. Without a tool, the version is the file's name.
#[derive(Debug, Clone)]
pub struct Migration {
    pub version: String,
    pub file: File,
    /// What the tool runs. Without a tool, the file's own markers say that.
    pub up: Option<UpSection>,
    /// Why pgctl cannot run the file as its tool does. That no longer matters once the file is applied.
    pub objection: Option<Objection>,
}

/// The reason why a directory or a database's records cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the files could belong to {0} or {1}; specify --tool")]
    AmbiguousTool(Tool, Tool),
    #[error("the directory has no migration files for --tool {0}")]
    NoMigrations(Tool),
    #[error("cannot run file {0:?}: {1}")]
    Unsupported(String, Objection),
    #[error("table {0} is not a version table of {1}; check --tool and --table")]
    WrongTable(String, Tool),
    #[error("the rollout role cannot read all rows of table {0}")]
    UnreadableTable(String),
    #[error("could not read pgctl.migrations: {0}")]
    InvalidHistory(String),
}
