//! Generates the SQL with which `pgctl ddl contract` replaces one column with its *shadow column*, the column of the
//! new type that the expansion has added. The shadow column gets the name and the properties of the old column.
//!
//! | Field             | Describes                                   |
//! |-------------------|---------------------------------------------|
//! | `shadow`          | the planned new column                      |
//! | `shadow.source`   | the old column as it is now                 |
//! | `shadow.original` | the old column at the time of the expansion |

use super::{comment, constraint_comment};
use crate::expand::facts::{ColumnFacts, TableFacts};
use crate::expand::validate::not_null_check_name;
use crate::expand::{Column, Identity, Shadow, Table, literal, views};
use crate::model::quote;

/// Drops the old column, and gives the shadow column its name, NOT NULL, default, identity and storage.
pub(super) fn replace_column(table: &Table, column: &Column, shadow: &Shadow) -> Vec<String> {
    let (name, new_name) = (table.sql(), quote(&column.new_name));
    let mut sql = save_sequence(table, shadow);
    sql.push(format!("ALTER TABLE {name} DROP COLUMN {}", quote(&column.name)));
    sql.push(format!(
        "ALTER TABLE {name} RENAME COLUMN {} TO {new_name}",
        quote(&shadow.name)
    ));
    sql.extend(restore_not_null(table, &new_name, shadow));
    let default_action = match &shadow.default {
        Some(default) if shadow.identity.is_none() => format!("SET DEFAULT {default}"),
        _ => "DROP DEFAULT".to_owned(),
    };
    sql.push(format!(
        "ALTER TABLE {name} ALTER COLUMN {new_name} {default_action}"
    ));
    if let Some(identity) = &shadow.identity {
        sql.extend(restore_identity(table, &new_name, shadow, identity));
    }
    sql.extend(restore_storage(&name, &new_name, shadow));
    sql
}

/// Keeps the column's sequence from being lost with the old column, and widens it if the column becomes `bigint`.
///
/// An owned sequence moves to the shadow column. An identity sequence cannot move, so its position is saved in two
/// transaction-local settings, which the SQL of `restore_identity` reads.
fn save_sequence(table: &Table, shadow: &Shadow) -> Vec<String> {
    let mut sql = Vec::new();
    match (&shadow.identity, &shadow.sequence) {
        (Some(identity), Some(sequence)) => sql.extend([
            // Renaming the sequence to a temporary name (`twin`) locks out `nextval`.
            format!("ALTER SEQUENCE {sequence} RENAME TO {}", quote(&identity.twin)),
            format!(
                "SELECT set_config('pgctl.last_value', last_value::text, true), set_config('pgctl.is_called', is_called::text, true) FROM {}",
                table.qualify(&identity.twin)
            ),
        ]),
        (None, Some(sequence)) => sql.push(format!("ALTER SEQUENCE {sequence} OWNED BY {}.{}", table.sql(), quote(&shadow.name))),
        (_, None) => {}
    }
    if shadow.is_bigint() {
        let sequences = shadow.source.narrow_sequences.iter();
        sql.extend(sequences.map(|sequence| format!("ALTER SEQUENCE {sequence} AS bigint")));
    }
    sql
}

/// Makes the renamed shadow column NOT NULL if the plan says so, and drops the CHECK constraint that stood in for that.
/// The validated CHECK constraint lets NOT NULL skip the table scan.
fn restore_not_null(table: &Table, column: &str, shadow: &Shadow) -> Vec<String> {
    let name = table.sql();
    let mut sql = Vec::new();
    if shadow.not_null.is_some() {
        match &shadow.source.not_null_constraint {
            None => sql.push(format!("ALTER TABLE {name} ALTER COLUMN {column} SET NOT NULL")),
            // Since PostgreSQL 18, NOT NULL has a name and can have a comment.
            Some((constraint, comment_text)) => {
                sql.push(format!(
                    "ALTER TABLE {name} ADD CONSTRAINT {} NOT NULL {column}",
                    quote(constraint)
                ));
                sql.extend(constraint_comment(table, constraint, comment_text.as_deref()));
            }
        }
    }
    let check = quote(&not_null_check_name(&shadow.name));
    sql.push(format!("ALTER TABLE {name} DROP CONSTRAINT IF EXISTS {check}"));
    sql
}

/// Creates the identity sequence again, with the position that `save_sequence` saved, its privileges and its comment.
fn restore_identity(table: &Table, column: &str, shadow: &Shadow, identity: &Identity) -> Vec<String> {
    let sequence = table.qualify(&identity.sequence);
    let text = literal(&sequence);
    let mut sql = vec![
        format!(
            "ALTER TABLE {} ALTER COLUMN {column} ADD GENERATED {} AS IDENTITY (SEQUENCE NAME {sequence} {})",
            table.sql(),
            identity.generated,
            identity.options
        ),
        format!(
            "SELECT setval({text}, current_setting('pgctl.last_value')::bigint, current_setting('pgctl.is_called')::boolean)"
        ),
        // Remove what ALTER DEFAULT PRIVILEGES has granted on the new sequence.
        pg_quote::do_block(&format!(
            "DECLARE it text; BEGIN FOR it IN SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_class, \
             aclexplode(relacl) WHERE oid = {text}::regclass AND grantee <> relowner LOOP \
             EXECUTE format('REVOKE ALL ON SEQUENCE %s FROM %s', {text}, it); END LOOP; END"
        )),
    ];
    // These roles were granted USAGE only so that the view's default could call `nextval`.
    let temporary_users = views::temporary_sequence_users(table, shadow);
    for grant in &shadow.source.sequence_grants {
        let is_temporary = grant.privilege == "USAGE" && temporary_users.contains(grant.to.as_str());
        if !is_temporary {
            sql.push(grant.sql("", &format!("SEQUENCE {sequence}")));
        }
    }
    sql.extend(comment(
        &format!("SEQUENCE {sequence}"),
        shadow.source.sequence_comment.as_deref(),
    ));
    sql
}

/// `ALTER COLUMN TYPE` resets storage and compression, so only later changes to them are kept: the clauses that the old
/// column has now (`source`), but did not have at the time of the expansion (`original`).
fn restore_storage(table: &str, column: &str, shadow: &Shadow) -> Vec<String> {
    let is_later = |clause: &&String| {
        shadow
            .original
            .as_ref()
            .is_some_and(|it| !it.storage.contains(clause))
    };
    let clauses = shadow.source.storage.iter().filter(is_later);
    clauses
        .map(|clause| format!("ALTER TABLE {table} ALTER COLUMN {column} SET {clause}"))
        .collect()
}

/// Copies the properties that a table and each of its partitions have separately. `old` and `shadow` are the
/// server's descriptions of the two columns in `relation`.
pub(super) fn restore_properties(
    relation: &TableFacts,
    column: &Column,
    old: &ColumnFacts,
    shadow: Option<&ColumnFacts>,
) -> Vec<String> {
    let (table, name) = (relation.sql(), quote(&column.new_name));
    let set = format!("ALTER TABLE ONLY {table} ALTER COLUMN {name} SET");
    let mut sql = Vec::new();
    // The default statistics target is -1, or NULL from PostgreSQL 17 on.
    sql.extend(
        old.statistics
            .filter(|target| *target >= 0)
            .map(|target| format!("{set} STATISTICS {target}")),
    );
    sql.extend(old.options.as_ref().map(|options| format!("{set} ({options})")));
    sql.extend(comment(&format!("COLUMN {table}.{name}"), old.comment.as_deref()));
    // Replace the shadow column's privileges with those that the old column has now.
    for grant in shadow.iter().flat_map(|it| &it.grants) {
        sql.push(format!("REVOKE ALL ({name}) ON {table} FROM {}", grant.to));
    }
    sql.extend(old.grants.iter().map(|grant| grant.sql(&column.new_name, &table)));
    sql
}
