//! The DDL linter's model of columns, constraints and the subcommands of ALTER TABLE.

use super::{Expr, Name, TypeName};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub ty: TypeName,
    pub collation: Option<String>,
    pub default: Option<Expr>,
    pub generated: Option<Generated>,
    pub constraints: Vec<Constraint>,
}

impl Column {
    /// Returns whether the column's own definition implies NOT NULL.
    #[must_use]
    pub fn not_null(&self) -> bool {
        self.constraints.iter().any(|constraint| {
            matches!(
                constraint.kind,
                ConstraintKind::NotNull { .. } | ConstraintKind::PrimaryKey { .. }
            )
        }) || self.ty.is_serial()
            || self.generated == Some(Generated::Identity)
    }
}

/// The `GENERATED` clause of a column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Generated {
    Identity,
    Stored(Expr),
    Virtual(Expr),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    pub name: Option<String>,
    pub kind: ConstraintKind,
    pub not_valid: bool,
    pub not_enforced: bool,
    /// The definition in table-constraint syntax, without the name, NOT VALID and NOT ENFORCED.
    pub body: String,
}

impl Constraint {
    /// Returns whether the constraint depends on `column` and would be dropped with it.
    #[must_use]
    pub fn uses_column(&self, column: &str) -> bool {
        let includes = |columns: &[String]| columns.iter().any(|name| name == column);
        match &self.kind {
            ConstraintKind::NotNull { column: name } => name == column,
            ConstraintKind::Check(expr) => expr.mentions(column),
            ConstraintKind::Unique { columns, .. }
            | ConstraintKind::PrimaryKey { columns, .. }
            | ConstraintKind::ForeignKey { columns, .. }
            | ConstraintKind::Exclude { columns } => includes(columns),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConstraintKind {
    NotNull {
        column: String,
    },
    Check(Expr),
    Unique {
        columns: Vec<String>,
        /// `USING INDEX name`.
        index: Option<String>,
    },
    PrimaryKey {
        columns: Vec<String>,
        index: Option<String>,
    },
    /// `parent` is the referenced table. `parent_columns` is empty if the key implicitly references its primary key.
    ForeignKey {
        columns: Vec<String>,
        parent: Name,
        parent_columns: Vec<String>,
    },
    Exclude {
        columns: Vec<String>,
    },
}

/// One subcommand of an ALTER TABLE, with its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TablePart {
    pub sql: String,
    pub action: TableAction,
}

/// The action of an ALTER TABLE subcommand. For column actions, the `String` is the column name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TableAction {
    AddColumn {
        column: Column,
        if_not_exists: bool,
    },
    DropColumn {
        column: String,
        cascade: bool,
    },
    SetDefault(String),
    DropDefault(String),
    SetNotNull(String),
    DropNotNull(String),
    SetType {
        column: String,
        ty: TypeName,
        collation: Option<String>,
        using: Option<Expr>,
    },
    SetExpression {
        column: String,
        value: Expr,
    },
    DropExpression(String),
    AddIdentity(String),
    DropIdentity(String),
    SetIdentity {
        column: String,
        restart: bool,
    },
    SetStatistics(String),
    SetStorage(String),
    SetCompression(String),
    SetColumnOptions(String),
    AddConstraint(Constraint),
    ValidateConstraint(String),
    DropConstraint {
        name: String,
        cascade: bool,
    },
    AlterConstraint {
        name: String,
        enforced: Option<bool>,
    },
    RenameConstraint {
        from: String,
        to: String,
    },
    RenameColumn {
        from: String,
        to: String,
    },
    Rename(String),
    SetSchema(String),
    AttachPartition {
        child: Name,
        /// `FOR VALUES ...` or `DEFAULT`.
        bound: String,
    },
    DetachPartition {
        child: Name,
        concurrently: bool,
        finalize: bool,
    },
    /// Names of storage parameters, in lower case.
    SetOptions(Vec<String>),
    SetLogged(bool),
    SetAccessMethod(String),
    SetTablespace(String),
    ReplicaIdentity(String),
    /// Enables, disables or forces row-level security.
    RowSecurity,
    Owner,
    ClusterOn,
    /// `ENABLE TRIGGER` or `DISABLE TRIGGER`.
    Trigger,
    /// `ENABLE RULE` or `DISABLE RULE`.
    Rule,
    /// `add` is true for `INHERIT` and false for `NO INHERIT`.
    Inherit {
        parent: Name,
        add: bool,
    },
    Other,
}
