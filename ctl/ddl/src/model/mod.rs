//! A parser-independent model of SQL statements. Only the `read` module sees the parser's syntax tree.

mod statement;
mod expr;
pub(crate) mod identifier;
mod name;
mod table;
mod type_name;

pub use statement::{StatementKind, AlteredKind, DomainAction, DroppedKind, IndexAction, ReindexTarget, SequenceAction, TypeAction};
pub use expr::{Body, Expr};
pub use name::{Name, is_reserved, quote, quote_list, rename_identifier, display_name};
pub use table::{Column, Constraint, ConstraintKind, Generated, TableAction, TablePart};
pub use type_name::TypeName;

/// One statement of a script.
#[derive(Debug, Clone)]
pub struct Statement {
    /// The 1-based line of the first token.
    pub line: usize,
    /// The statement's byte offset in the script. `end` is the offset after its semicolon.
    pub start: usize,
    pub end: usize,
    /// The text without the semicolon.
    pub sql: String,
    pub kind: StatementKind,
}
