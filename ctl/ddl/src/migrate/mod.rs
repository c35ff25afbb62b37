//! Decides which files of a migration directory are pending, and generates the SQL that records them.
//!
//! A database has two records. The *version table* belongs to a migration tool, and decides which versions are applied,
//! so that the tool remains usable. The *history*, `pgctl.migrations`, adds checksums and unfinished files. A *series*
//! is the part of the history that belongs to one version table, or to none.

mod bookkeeping;
pub mod flyway;
mod history;
mod series;
#[cfg(test)]
mod tests;
mod tool;

pub use bookkeeping::{CONCURRENT_CHANGE, Start};
pub use history::{Entry, History};
pub use series::{Series, State, Status, VersionTable};
pub use tool::{KNOWN_TABLES, Tool};

use crate::text::{Unreadable, decode};
use sha2::{Digest, Sha256, Sha384};

/// A file of a migration directory.
#[derive(Debug, Clone)]
pub struct File {
    /// The path relative to the directory.
    pub name: String,
    pub text: String,
    pub checksum: String,
    /// sqlx's checksum of the undecoded bytes, as the text of a `bytea`.
    sqlx_checksum: String,
}

impl File {
    /// # Errors
    /// Fails if `bytes` is not a script.
    pub fn new(name: String, bytes: &[u8]) -> Result<File, Unreadable> {
        let text = decode(bytes)?;
        Ok(File {
            name,
            checksum: checksum(&text),
            sqlx_checksum: format!("\\x{:x}", Sha384::digest(bytes)),
            text,
        })
    }
}

/// Returns the checksum of a script. It ignores line endings and surrounding white space, which checkouts and editors
/// change.
#[must_use]
pub fn checksum(text: &str) -> String {
    format!(
        "{:x}",
        Sha256::digest(text.trim().replace("\r\n", "\n").replace('\r', "\n"))
    )
}

/// A file with the version that its tool gives it. Without a tool, the version is the file's name.
#[derive(Debug, Clone)]
pub struct Migration {
    pub version: String,
    pub file: File,
}

/// The reason why a directory or a database's records cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the files could belong to {0} or {1}; specify --tool")]
    AmbiguousTool(Tool, Tool),
    #[error("file \"{0}\" does not have a name that {1} accepts")]
    InvalidName(String, Tool),
    #[error("files \"{0}\" and \"{1}\" have the same version")]
    DuplicateVersion(String, String),
    #[error("the directory has no migration files for --tool {0}")]
    NoMigrations(Tool),
    #[error("file \"{0}\" must have one \"-- {1}\" line, before its first statement")]
    UpMarker(String, &'static str),
    #[error(
        "{0}:{1}: a comment here or below looks like an up or down marker that {2} does not use; reword it"
    )]
    ForeignMarker(String, usize, Tool),
    #[error("{0}:{1}: unrecognized {2} annotation")]
    UnknownAnnotation(String, usize, Tool),
    #[error("cannot run file \"{0}\": {1} are not supported; run it with its own tool")]
    Unsupported(String, &'static str),
    #[error("cannot run file \"{0}\": {1}")]
    Changeset(String, crate::text::UnsupportedChangeset),
    #[error("table {0} is not a version table of {1}; check --tool and --table")]
    WrongTable(String, Tool),
    #[error("the rollout role cannot read all rows of table {0}")]
    UnreadableTable(String),
    #[error("could not read pgctl.migrations: {0}")]
    InvalidHistory(String),
}
