//! The kinds of SQL statement that the DDL linter distinguishes. The `parse` module produces these values, and the
//! `analysis` module derives locks and findings from them. A `reads` field lists the relations that a query reads.

use super::{Body, Column, Constraint, Expr, Name, TablePart, TypeName};

/// The kind of a statement, with the details that the analysis needs.
#[derive(Debug, Clone)]
pub enum StatementKind {
    /// `from_query` is true for `CREATE TABLE AS`.
    CreateTable {
        table: Name,
        if_not_exists: bool,
        temporary: bool,
        columns: Vec<Column>,
        constraints: Vec<Constraint>,
        like: Vec<Name>,
        inherits: Vec<Name>,
        partition_of: Option<Name>,
        /// For a partition, its `FOR VALUES ...` or `DEFAULT` clause.
        bound: String,
        partition_by: Option<String>,
        /// For CREATE TABLE AS, the tables that the query reads.
        reads: Vec<Name>,
        from_query: bool,
    },
    AlterTable {
        kind: AlteredKind,
        table: Name,
        only: bool,
        if_exists: bool,
        parts: Vec<TablePart>,
    },
    Drop {
        kind: DroppedKind,
        names: Vec<Name>,
        cascade: bool,
        if_exists: bool,
        concurrently: bool,
    },
    CreateIndex {
        index: Option<String>,
        table: Name,
        only: bool,
        unique: bool,
        concurrently: bool,
        if_not_exists: bool,
        method: String,
        /// Plain key columns; an expression is `None`.
        keys: Vec<Option<String>>,
        /// The expressions among the keys.
        expressions: Vec<Expr>,
        predicate: Option<Expr>,
        /// The text that follows the table name.
        definition: String,
    },
    AlterIndex {
        index: Name,
        what: IndexAction,
    },
    Reindex {
        target: ReindexTarget,
        name: Option<Name>,
        concurrently: bool,
    },
    /// CLUSTER, VACUUM FULL or plain REPACK, as named by `command`.
    Repack {
        command: &'static str,
        tables: Vec<Name>,
        concurrently: bool,
    },
    Truncate {
        tables: Vec<Name>,
        cascade: bool,
    },
    RefreshView {
        view: Name,
        concurrently: bool,
        with_data: bool,
    },
    CreateView {
        view: Name,
        or_replace: bool,
        if_not_exists: bool,
        materialized: bool,
        reads: Vec<Name>,
        body: Body,
    },
    CreateSequence {
        sequence: Name,
        if_not_exists: bool,
        owned_by: Option<Name>,
    },
    AlterSequence {
        sequence: Name,
        what: SequenceAction,
    },
    CreateTrigger {
        name: String,
        table: Name,
        /// Whether the trigger fires on UPDATE.
        on_update: bool,
        /// FOR EACH ROW.
        each_row: bool,
        function: String,
    },
    /// DROP TRIGGER, or CREATE, ALTER or DROP of a policy or rule. `what` names the command.
    TableProperty {
        what: &'static str,
        name: String,
        table: Name,
    },
    CreateDomain {
        domain: Name,
        ty: TypeName,
        constrained: bool,
    },
    AlterDomain {
        domain: Name,
        what: DomainAction,
    },
    CreateType {
        name: Name,
        enumeration: bool,
    },
    AlterType {
        name: Name,
        what: TypeAction,
    },
    CreateFunction {
        name: Name,
        /// Whether the function is declared neither IMMUTABLE nor STABLE.
        volatile: bool,
        body: Body,
    },
    /// CREATE OPERATOR or CREATE CAST, which lets expressions call `function` implicitly.
    CreateOperator {
        function: String,
    },
    Publication {
        /// The name of the publication that is created, altered or dropped.
        name: String,
        tables: Vec<Name>,
        /// Whether `tables` are removed from the publication (`DROP TABLE`) rather than published.
        drops_tables: bool,
        all_tables: bool,
        alter: bool,
    },
    CreateStatistics {
        table: Option<Name>,
    },
    Analyze {
        tables: Vec<Name>,
    },
    Vacuum {
        tables: Vec<Name>,
    },
    Comment {
        table: Option<Name>,
    },
    Grant {
        tables: Vec<Name>,
    },
    LockTable {
        tables: Vec<Name>,
        /// The lock mode in lowercase, such as `access exclusive`.
        mode: String,
    },
    /// `from_query` is whether the rows come from a query. `strings` holds the statement's string literals, in which
    /// new enum values are detected.
    Insert {
        table: Name,
        reads: Vec<Name>,
        from_query: bool,
        strings: Vec<String>,
    },
    /// `UPDATE` or `MERGE`. `filtered` is true if there is a `WHERE` clause, and always for `MERGE`.
    Update {
        table: Name,
        filtered: bool,
        strings: Vec<String>,
    },
    /// `filtered` is whether there is a `WHERE` clause.
    Delete {
        table: Name,
        filtered: bool,
    },
    /// `locking` is whether the query locks rows, as with `FOR UPDATE`.
    Query {
        reads: Vec<Name>,
        locking: bool,
        strings: Vec<String>,
        /// The called functions, with a schema if the call has one. The query may exist only for their side effects.
        calls: Vec<String>,
    },
    /// `into` is true for `COPY FROM`, which writes to the table.
    Copy {
        table: Option<Name>,
        into: bool,
    },
    /// SET or RESET of a setting.
    Set {
        name: String,
        value: String,
        local: bool,
    },
    /// A query with data-modifying CTEs, and the main query.
    With {
        changes: Vec<StatementKind>,
        query: Box<StatementKind>,
    },
    /// ALTER SCHEMA ... RENAME TO.
    RenameSchema {
        from: String,
        to: String,
    },
    /// ALTER TABLE, INDEX or MATERIALIZED VIEW ALL IN TABLESPACE ... SET TABLESPACE.
    MoveAllInTablespace {
        what: &'static str,
        tablespace: String,
    },
    Begin,
    Commit,
    Rollback,
    Savepoint(String),
    RollbackTo(String),
    /// DO, CALL, EXECUTE or DROP OWNED, whose effects cannot be determined from the text.
    Opaque {
        what: &'static str,
    },
    /// A psql meta-command, identified by its first word.
    PsqlCommand(String),
    /// A statement that is not known to affect any relation, identified by its first words.
    Other(String),
    /// A statement that could not be parsed. `line` is 1-based.
    Unparsed {
        line: usize,
        reason: String,
    },
}

/// The kind of relation that an `ALTER` statement names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlteredKind {
    Table,
    ForeignTable,
    View,
    MaterializedView,
}

/// The kind of object that a `DROP` statement names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DroppedKind {
    Table,
    ForeignTable,
    View,
    MaterializedView,
    Index,
    Sequence,
    Type,
    Domain,
    Function,
    Schema,
    Publication,
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndexAction {
    Rename(String),
    Attach(Name),
    SetTablespace,
    SetOptions,
    SetStatistics,
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReindexTarget {
    Index,
    Table,
    Schema,
    Database,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SequenceAction {
    Rename(String),
    /// `OWNED BY`, with the owning table, or `None` for `NONE`.
    OwnedBy(Option<Name>),
    /// A change of sequence parameters, such as `RESTART`.
    Options,
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DomainAction {
    AddConstraint {
        not_valid: bool,
        name: Option<String>,
        body: String,
    },
    ValidateConstraint(String),
    SetNotNull,
    DropConstraint,
    Rename(String),
    SetSchema(String),
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TypeAction {
    AddValue(String),
    RenameValue,
    Rename(String),
    SetSchema(String),
    /// ADD, DROP, ALTER ATTRIBUTE of a composite type.
    Attribute,
    Other,
}
