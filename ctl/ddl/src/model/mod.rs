//! A parser-independent model of SQL statements. Only the `parse` module uses the parser.

mod expr;
pub(crate) mod identifier;
mod name;
mod statement;
mod table;
mod type_name;

pub use expr::{Body, Expr};
pub use name::{Name, display_name, is_reserved, quote, quote_list, rename_identifier};
pub use statement::{
    AlteredKind, DomainAction, DroppedKind, IndexAction, ReindexTarget, SequenceAction, StatementKind,
    TypeAction,
};
pub use table::{Column, Constraint, ConstraintKind, Generated, TableAction, TablePart};
pub use type_name::TypeName;

/// One statement of a script.
#[derive(Debug, Clone)]
pub struct Statement {
    /// The 1-based line of the first token.
    pub line: usize,
    /// The statement's byte offset in the script.
    pub start: usize,
    /// The byte offset after the statement's semicolon.
    pub end: usize,
    /// The text without the semicolon.
    pub sql: String,
    pub kind: StatementKind,
}
