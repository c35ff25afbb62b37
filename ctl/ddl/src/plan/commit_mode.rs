//! Decides how the statements of a script commit if they are not between its own `BEGIN` and `COMMIT`.
//!
//! A script is one transaction unless it says otherwise: with its tool's marker, with `BEGIN`, or with a statement that
//! cannot run in a transaction.

use super::effects;
use crate::lint::{Options, transaction_wrapping_tool};
use crate::model::StatementKind;
use crate::parse::Script;
use crate::text::{Wrapping, has_no_transaction_marker};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitMode {
    /// `--transaction` makes the file one transaction, which is never divided.
    Forced,
    /// The file's migration tool begins a transaction before the first statement.
    WrappedByTool,
    /// Each statement commits separately, as in psql.
    Autocommit,
    /// Nothing specifies a mode, so the file is one transaction.
    WholeFile,
}

impl CommitMode {
    pub fn of(path: &str, text: &str, script: &Script, options: &Options) -> CommitMode {
        if options.transaction {
            CommitMode::Forced
        } else if is_wrapped_by_tool(path, text, script, options) {
            CommitMode::WrappedByTool
        } else if opts_out(path, text, options) || needs_autocommit(script) || has_begin(script) {
            CommitMode::Autocommit
        } else {
            CommitMode::WholeFile
        }
    }

    /// Whether a transaction is already open at the script's first statement.
    pub fn starts_in_transaction(self) -> bool {
        matches!(self, CommitMode::Forced | CommitMode::WrappedByTool)
    }
}

fn is_wrapped_by_tool(path: &str, text: &str, script: &Script, options: &Options) -> bool {
    let Some(tool) = transaction_wrapping_tool(path, text, script, options) else {
        return false;
    };
    // A statement that cannot run in a transaction is accepted if some versions of the tool add none, or if it is alone
    // in its file, where a transaction would make no difference.
    let may_omit_transaction = tool.version_dependent || script.statements.len() == 1;
    !(may_omit_transaction && needs_autocommit(script))
}

/// Returns whether the file, or its tool's metadata, asks for no transaction.
fn opts_out(path: &str, text: &str, options: &Options) -> bool {
    match options.up_sections.get(path) {
        Some(up) => up.wrapping == Wrapping::Statements,
        None => options.alone.contains(path) || has_no_transaction_marker(text),
    }
}

fn needs_autocommit(script: &Script) -> bool {
    let mut statements = script.statements.iter();
    statements.any(|statement| effects::is_non_transactional(&statement.kind))
}

fn has_begin(script: &Script) -> bool {
    let mut statements = script.statements.iter();
    statements.any(|statement| matches!(statement.kind, StatementKind::Begin))
}

#[cfg(test)]
mod tests {
    use super::CommitMode::{Autocommit, Forced, WholeFile, WrappedByTool};
    use super::*;

    const TWO: &str = "CREATE TABLE t (a int); CREATE TABLE u (a int);";
    const CONCURRENT: &str = "CREATE INDEX CONCURRENTLY i ON t (a);";

    fn mode(path: &str, text: &str, options: &Options) -> CommitMode {
        CommitMode::of(path, text, &crate::parse::script(text), options)
    }

    #[test]
    fn the_tool_and_the_script_decide() {
        for (path, text, expected) in [
            ("a.sql", TWO.to_owned(), WholeFile),
            ("a.sql", format!("-- no-transaction\n{TWO}"), Autocommit),
            ("a.sql", format!("BEGIN; {TWO} COMMIT;"), Autocommit),
            ("a.sql", format!("{TWO} {CONCURRENT}"), Autocommit),
            ("a.sql", format!("-- +goose Up\n{TWO}"), WrappedByTool),
            (
                "a.sql",
                format!("-- +goose NO TRANSACTION\n-- +goose Up\n{TWO}"),
                Autocommit,
            ),
            ("1_a/up.sql", CONCURRENT.to_owned(), Autocommit),
            ("1_a/up.sql", format!("{TWO} {CONCURRENT}"), WrappedByTool),
            ("1_a/migration.sql", format!("{TWO} {CONCURRENT}"), Autocommit),
        ] {
            assert_eq!(mode(path, &text, &Options::default()), expected, "{path}: {text}");
        }
    }

    #[test]
    fn the_option_overrides_the_script() {
        let options = Options {
            transaction: true,
            ..Options::default()
        };
        assert_eq!(mode("a.sql", CONCURRENT, &options), Forced);
    }
}
