//! Finds the *online form* of a statement: steps with the same result that do not block other sessions for long. For
//! example, a validated constraint is added as `NOT VALID` and then validated in a second step.
//!
//! Most forms come from the SQL that the DDL linter suggests. A statement's `verdict` is the linter's analysis of it.

use super::effects::{self, Words};
use super::transactions::Source;
use super::unsupported::Unsupported;
use super::{Class, classify, undo};
use crate::catalog::Catalog;
use crate::lint::AnalyzedStatement;
use crate::model::{Column, ConstraintKind, Name, Statement, StatementKind, TableAction, TypeAction, quote};
use crate::parse::script;

// The lint rules whose suggestions this module reads (see `docs/ddl-rules.md`).
const RULE_VOLATILE_DEFAULT: &str = "H03";
const RULE_BLOCKING_INDEX_BUILD: &str = "H45";
const RULE_CONCURRENTLY_ON_PARTITIONED: &str = "H47";
const RULE_DETACH_PARTITION: &str = "H58";
const RULE_REFRESH_VIEW: &str = "H67";

/// A condition that fails on an agent that is too old to suppress triggers.
const TRIGGERS_ARE_SUPPRESSED: &str = "(CASE pg_catalog.current_setting('session_replication_role') \
    WHEN 'replica' THEN 'true' ELSE 'this agent cannot suppress triggers' END)::boolean";

/// The steps that replace one statement.
pub struct OnlineForm {
    pub parts: Vec<Part>,
    /// Whether the parts are other statements than the original.
    pub rewritten: bool,
    /// Why the statement does not share a transaction with its neighbors.
    pub reason: &'static str,
}

/// One step of an online form.
pub struct Part {
    pub statement: Statement,
    /// The class of an update that runs in batches.
    pub batches: Option<Class>,
    pub purpose: Purpose,
}

/// The role of a part, where that changes how its step runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    General,
    /// Fills a column that an earlier part has added.
    FillColumn {
        suppress_triggers: bool,
    },
    /// Builds the index of a partition, which may be dropped meanwhile.
    PartitionIndex,
    /// Creates a partitioned index from the finished indexes of its partitions.
    AttachIndexes,
}

/// Makes one part of each statement in `sql`.
fn parse_parts(sql: &str, purpose: Purpose) -> Vec<Part> {
    let statements = script(sql).statements.into_iter();
    statements
        .map(|statement| Part {
            statement,
            batches: None,
            purpose,
        })
        .collect()
}

/// Returns a form whose only part is the statement itself.
fn unchanged(statement: &Statement, batches: Option<Class>, reason: &'static str) -> OnlineForm {
    let part = Part {
        statement: statement.clone(),
        batches,
        purpose: Purpose::General,
    };
    OnlineForm {
        parts: vec![part],
        rewritten: false,
        reason,
    }
}

/// Returns the form of a statement that needs no rewriting, but a step of its own.
pub fn standalone(statement: &Statement, later: &[Source], catalog: &Catalog) -> Option<OnlineForm> {
    let reason = match &statement.kind {
        kind if effects::is_non_transactional(kind) => "the statement cannot run in a transaction",
        StatementKind::AlterTable { table, parts, .. }
            if !catalog.is_new(&catalog.resolve(table))
                && parts
                    .iter()
                    .all(|part| matches!(part.action, TableAction::ValidateConstraint(_))) =>
        {
            "the validation must not hold the locks of other statements"
        }
        StatementKind::AlterType {
            what: TypeAction::AddValue(value),
            ..
        } if later
            .iter()
            .any(|later| later.statement.sql.contains(&pg_quote::literal(value))) =>
        {
            "a new enum value must be committed before it is used"
        }
        _ => return None,
    };
    Some(unchanged(statement, None, reason))
}

/// Returns the batched form of an update.
pub fn batched(statement: &Statement, catalog: &Catalog) -> Result<Option<OnlineForm>, Unsupported> {
    let reason = "each batch commits, so other sessions see a partly updated table, and must not change its primary keys";
    Ok(classify::batches(statement, catalog)?.map(|class| unchanged(statement, Some(class), reason)))
}

/// Returns the linter's automatic fix, if it can be reverted when existing rows make it fail.
pub fn fixed(analyzed: &AnalyzedStatement) -> Option<OnlineForm> {
    let fix = analyzed
        .verdict
        .fix
        .as_ref()
        .filter(|_| !analyzed.verdict.findings.is_empty())?;
    // A concurrent detach leaves a CHECK constraint that the plain statement does not create, and a concurrent refresh
    // fails on a view that is not populated.
    if suggestion(analyzed, RULE_DETACH_PARTITION).is_some()
        || suggestion(analyzed, RULE_REFRESH_VIEW).is_some()
    {
        return None;
    }
    let parts = parse_parts(&fix.join("\n"), Purpose::General);
    is_revertible(&parts).then_some(OnlineForm {
        parts,
        rewritten: true,
        reason: "in one transaction, the statement would block other sessions until it ends",
    })
}

/// Existing rows can fail a validation or a unique index, so every part before the last of those must be revertible.
fn is_revertible(parts: &[Part]) -> bool {
    let Some(last_fallible) = parts
        .iter()
        .rposition(|part| checks_existing_rows(&part.statement.kind))
    else {
        return true;
    };
    parts[..last_fallible].iter().all(|part| {
        let kind = &part.statement.kind;
        // An index that is built concurrently is dropped without an undo statement.
        matches!(kind, StatementKind::CreateIndex { .. }) || undo::undo_statement(kind).is_some()
    })
}

fn checks_existing_rows(kind: &StatementKind) -> bool {
    match kind {
        StatementKind::AlterTable { parts, .. } => parts
            .iter()
            .any(|part| matches!(part.action, TableAction::ValidateConstraint(_))),
        StatementKind::CreateIndex { unique, .. } => *unique,
        _ => false,
    }
}

/// Returns the safer SQL of the finding for `rule`, if the statement has that finding.
fn suggestion<'a>(analyzed: &'a AnalyzedStatement, rule: &str) -> Option<&'a str> {
    let finding = analyzed
        .verdict
        .findings
        .iter()
        .find(|finding| finding.rule == rule)?;
    Some(&finding.safe_sql)
}

/// Builds each partition's index as the linter suggests. The plain statement then attaches all of them at once, and also
/// covers partitions that were created meanwhile.
pub fn partitioned_index(analyzed: &AnalyzedStatement, catalog: &Catalog) -> Option<OnlineForm> {
    let StatementKind::CreateIndex {
        index,
        table,
        unique,
        keys,
        expressions,
        predicate,
        definition,
        only: false,
        ..
    } = &analyzed.statement.kind
    else {
        return None;
    };
    let table = catalog.resolve(table);
    let recipe = suggestion(analyzed, RULE_BLOCKING_INDEX_BUILD)
        .or_else(|| suggestion(analyzed, RULE_CONCURRENTLY_ON_PARTITIONED))?;
    // The server would attach an existing index, and leave the new one as a duplicate.
    let may_have_index = |partition: &Name| {
        catalog.indexes_of(partition).any(|(_, other)| {
            // The text of an expression or a predicate may differ from the server's, so it is compared only roughly.
            let has_similar_expressions = other
                .expressions
                .iter()
                .zip(expressions)
                .all(|(left, right)| left.calls == right.calls);
            let has_similar_predicate = other.predicate.is_some() == predicate.is_some();
            other.keys == *keys && other.unique == *unique && has_similar_expressions && has_similar_predicate
        })
    };
    if !catalog.partitioned(&table) || catalog.descendants(&table).iter().any(may_have_index) {
        return None;
    }
    let mut steps = parse_parts(recipe, Purpose::PartitionIndex);
    // Keep only the concurrent builds of the suggestion.
    steps.retain(|part| effects::is_non_transactional(&part.statement.kind));
    let kind = if *unique { "UNIQUE INDEX" } else { "INDEX" };
    let name = index
        .clone()
        .unwrap_or_else(|| catalog.index_name(&table, definition));
    steps.extend(parse_parts(
        &format!("CREATE {kind} {} ON {table} {definition}", quote(&name)),
        Purpose::AttachIndexes,
    ));
    Some(OnlineForm {
        parts: steps,
        rewritten: true,
        reason: "each partition's index is built concurrently, and the last step attaches them",
    })
}

/// Adds a column with a volatile default as the linter suggests: without values, which a backfill then supplies.
pub fn volatile_default(analyzed: &AnalyzedStatement, catalog: &Catalog) -> Option<OnlineForm> {
    let StatementKind::AlterTable {
        table,
        parts: actions,
        if_exists: false,
        only: false,
        ..
    } = &analyzed.statement.kind
    else {
        return None;
    };
    let [action] = actions.as_slice() else { return None };
    let TableAction::AddColumn { column, .. } = &action.action else {
        return None;
    };
    let table = catalog.resolve(table);
    if !has_only_supported_clauses(column, &analyzed.statement) || !can_backfill(column, &table, catalog) {
        return None;
    }
    // The suggestion starts by adding the column, setting its default and filling it. The first two are merged here.
    let mut recipe = parse_parts(suggestion(analyzed, RULE_VOLATILE_DEFAULT)?, Purpose::General).into_iter();
    let (add, _set_default, fill) = (recipe.next()?, recipe.next()?, recipe.next()?.statement);
    let default = &column.default.as_ref()?.sql;
    let add = format!(
        "{}, ALTER COLUMN {} SET DEFAULT {default}",
        add.statement.sql,
        quote(&column.name)
    );
    let mut steps = parse_parts(&add, Purpose::General);
    steps.extend(fill_column(&fill, &table, catalog)?);
    // The rest of the suggestion adds NOT NULL and the other constraints.
    steps.extend(recipe);
    Some(OnlineForm {
        parts: steps,
        rewritten: true,
        reason: "the column is filled in batches instead of rewriting the table, and is NULL in some rows until then",
    })
}

/// Returns whether the linter's suggestion preserves everything in the column's definition.
fn has_only_supported_clauses(column: &Column, statement: &Statement) -> bool {
    let has_supported_constraints = column.constraints.iter().all(|constraint| match constraint.kind {
        ConstraintKind::NotNull { .. } => constraint.name.is_none(),
        ConstraintKind::Check(_) | ConstraintKind::Unique { .. } => true,
        _ => false,
    });
    has_supported_constraints
        && !Words::of(statement).has_any(&["storage", "compression", "enforced", "inherit"])
}

/// Returns whether filling the column with an update has the same result as a table rewrite.
fn can_backfill(column: &Column, table: &Name, catalog: &Catalog) -> bool {
    let already_exists = catalog.column(table, &column.name).is_some();
    let is_domain = catalog.domain_of(&column.ty).is_some();
    !already_exists && !is_domain && !reacts_to_updates(table, catalog)
}

/// Returns two parts that run `update`: a first pass in batches, and a second one for the rows whose key has changed
/// meanwhile. Like a table rewrite, they fire no trigger. Returns `None` if the update cannot run in batches.
fn fill_column(update: &Statement, table: &Name, catalog: &Catalog) -> Option<[Part; 2]> {
    let tree = catalog.inheritance_tree(table);
    let suppress_triggers = catalog
        .triggers
        .iter()
        .any(|trigger| trigger.on_update && tree.contains(&trigger.table));

    // The triggers will not fire, so they must not keep the update from being batched.
    let mut without_triggers = catalog.clone();
    without_triggers.triggers.clear();
    let Ok(Some(mut class)) = classify::batches(update, &without_triggers) else {
        return None;
    };
    if suppress_triggers && let Class::Backfill { filter, .. } = &mut class {
        *filter = format!("{filter} AND {TRIGGERS_ARE_SUPPRESSED}");
    }

    let part = |batches: Option<Class>| Part {
        statement: update.clone(),
        batches,
        purpose: Purpose::FillColumn { suppress_triggers },
    };
    let first_pass = part(Some(class.clone()));
    // The second pass is one statement, unless it must suppress triggers, which only batches can.
    let second_pass = part(suppress_triggers.then_some(class));
    Some([first_pass, second_pass])
}

/// Returns whether a backfill would run a trigger, rule, policy or unvalidated check that a table rewrite does not run.
fn reacts_to_updates(table: &Name, catalog: &Catalog) -> bool {
    let tree = catalog.inheritance_tree(table);
    tree.iter().filter_map(|table| catalog.table(table)).any(|table| {
        let has_unvalidated_check = table.constraints.iter().any(|constraint| {
            constraint.not_valid && !matches!(constraint.kind, ConstraintKind::ForeignKey { .. })
        });
        // A trigger or rule that is enabled with ALWAYS or REPLICA cannot be suppressed.
        table.fires_on_replica || table.forces_row_security || has_unvalidated_check
    })
}
