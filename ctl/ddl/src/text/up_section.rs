//! What a known migration tool runs of a file. With this, no other tool's markers apply.

use super::migration_tools::{FLYWAY, ONE_MESSAGE, PRISMA};
use super::{MigrationTool, NEWLINE, TransactionMode};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpSection {
    /// The file's text with everything else replaced by spaces, so that offsets and line numbers are preserved.
    pub text: String,
    /// The 1-based line at which the down section starts.
    pub down_line: Option<usize>,
    pub wrapping: Wrapping,
}

/// How a tool sends a file to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wrapping {
    /// In a transaction. The text says how to disable that.
    Transaction(&'static str),
    /// As one message, whose statements form an implicit transaction.
    OneMessage,
    /// The same, but the file asks for no transaction. It runs statement by statement if one needs that.
    OneMessageOrStatements,
    /// One statement at a time.
    Statements,
    Flyway,
    Prisma,
}

impl UpSection {
    pub(crate) fn whole(text: &str, wrapping: Wrapping) -> UpSection {
        UpSection {
            text: text.to_owned(),
            down_line: None,
            wrapping,
        }
    }
}

impl Wrapping {
    /// Returns the transaction that the tool adds. `needs_autocommit` is whether a statement cannot run in one.
    pub(crate) fn tool(self, needs_autocommit: bool) -> Option<MigrationTool> {
        match self {
            Wrapping::Transaction(hint) => Some(MigrationTool {
                transaction_mode: TransactionMode::Always,
                hint,
                version_dependent: false,
            }),
            Wrapping::OneMessageOrStatements if needs_autocommit => None,
            Wrapping::OneMessage | Wrapping::OneMessageOrStatements => Some(ONE_MESSAGE),
            Wrapping::Statements => None,
            Wrapping::Flyway => Some(FLYWAY),
            Wrapping::Prisma => Some(PRISMA),
        }
    }
}

/// Replaces each byte but the line endings with a space.
pub(crate) fn blank(text: &str) -> String {
    text.bytes()
        .map(char::from)
        .map(|c| if NEWLINE.contains(&c) { c } else { ' ' })
        .collect()
}
