//! Generates the views through which the new application uses a table during `pgctl ddl expand`, with their defaults
//! and privileges. A view shows the new names, and maps a column whose type changes to its shadow column (an added
//! column of the new type).

use super::{Expansion, Grant, Shadow, Table};
use crate::model::quote;
use std::collections::BTreeSet;

/// The privileges that are meaningful on a view.
const VIEW_PRIVILEGES: [&str; 4] = ["SELECT", "INSERT", "UPDATE", "DELETE"];

/// Returns the statements that create a table's view.
pub fn create_view(expansion: &Expansion, table: &Table) -> Vec<String> {
    let view = expansion.view(table);
    let columns: Vec<String> = table
        .columns
        .iter()
        .map(|column| {
            let table_column = column.shadow.as_ref().map_or(&column.name, |shadow| &shadow.name);
            if *table_column == column.new_name {
                quote(table_column)
            } else {
                format!("{} AS {}", quote(table_column), quote(&column.new_name))
            }
        })
        .collect();
    // Apply the privileges and row security of the querying role, not of the view's owner.
    let with = if expansion.server_version >= 150_000 && !table.has_owner_view {
        " WITH (security_invoker = true)"
    } else {
        ""
    };
    let mut sql = vec![format!(
        "CREATE VIEW {view}{with} AS SELECT {} FROM {}",
        columns.join(", "),
        table.sql()
    )];
    for (column, shadow) in table.shadows() {
        if let Some(default) = &shadow.default {
            sql.push(format!(
                "ALTER VIEW {view} ALTER COLUMN {} SET DEFAULT {default}",
                quote(&column.new_name)
            ));
        }
    }
    sql.extend(copy_privileges(expansion, table));
    sql
}

/// Copies the table's privileges to the view. Every grantee also needs access to the version's schema.
fn copy_privileges(expansion: &Expansion, table: &Table) -> Vec<String> {
    let view = expansion.view(table);
    let mut sql = Vec::new();
    let mut grantees = BTreeSet::new();
    for grant in &table.grants {
        sql.extend(grant_sql(grant, "", &view));
        grantees.insert(grant.to.as_str());
    }
    for column in &table.columns {
        for grant in &column.grants {
            sql.extend(grant_sql(grant, &column.new_name, &view));
            grantees.insert(grant.to.as_str());
            if let Some(shadow) = &column.shadow {
                sql.extend(grant_sql(grant, &shadow.name, &table.sql()));
            }
        }
    }
    for (sequence, role) in temporary_grants(table) {
        sql.push(format!("GRANT USAGE ON SEQUENCE {sequence} TO {role}"));
    }
    for user in grantees {
        sql.push(format!("GRANT USAGE ON SCHEMA {} TO {user}", expansion.schema()));
    }
    sql
}

/// Returns the roles that may use an identity sequence only while the version is open. Inserting into an identity column
/// needs no privilege on its sequence, but the view's default calls `nextval`, which does.
pub fn temporary_sequence_users<'a>(table: &'a Table, shadow: &Shadow) -> BTreeSet<&'a str> {
    if shadow.identity.is_none() || table.without_view {
        return BTreeSet::new();
    }
    let had_usage = |role: &str| {
        let mut grants = shadow.original.iter().flat_map(|it| &it.sequence_grants);
        grants.any(|it| it.to == role && it.privilege == "USAGE")
    };
    let mut roles = inserters(table);
    roles.retain(|role| !had_usage(role));
    roles
}

/// Returns the pairs of sequence and temporary user, for the columns whose original privileges are known.
fn temporary_grants(table: &Table) -> Vec<(&String, &str)> {
    let mut grants = Vec::new();
    for (_, shadow) in table.shadows().filter(|(_, shadow)| shadow.original.is_some()) {
        if let Some(sequence) = &shadow.sequence {
            grants.extend(
                temporary_sequence_users(table, shadow)
                    .into_iter()
                    .map(|role| (sequence, role)),
            );
        }
    }
    grants
}

/// Returns the statements that revert `create_view`. A sequence or role may have been dropped since.
pub fn drop_view(expansion: &Expansion, table: &Table) -> Vec<String> {
    let mut sql = vec![format!("DROP VIEW IF EXISTS {}", expansion.view(table))];
    for (sequence, role) in temporary_grants(table) {
        sql.push(pg_quote::do_block(&format!(
            "BEGIN REVOKE USAGE ON SEQUENCE {sequence} FROM {role}; EXCEPTION WHEN undefined_table OR undefined_object THEN END"
        )));
    }
    sql
}

/// Returns the roles that may insert into the table or into any of its columns.
fn inserters(table: &Table) -> BTreeSet<&str> {
    let columns = table.columns.iter().flat_map(|column| &column.grants);
    let all = table.grants.iter().chain(columns);
    all.filter(|grant| grant.privilege == "INSERT")
        .map(|grant| grant.to.as_str())
        .collect()
}

/// Returns the `GRANT` on the relation `on`, or `None` if the privilege does not apply to views. An empty `column`
/// means the whole relation.
fn grant_sql(grant: &Grant, column: &str, on: &str) -> Option<String> {
    VIEW_PRIVILEGES
        .contains(&grant.privilege.as_str())
        .then(|| grant.sql(column, on))
}

impl Grant {
    /// Returns the `GRANT` on a column of `on`, or on the whole object if `column` is empty.
    pub(super) fn sql(&self, column: &str, on: &str) -> String {
        let column = if column.is_empty() {
            String::new()
        } else {
            format!(" ({})", quote(column))
        };
        let grant_option = if self.grantable && self.to != "PUBLIC" {
            " WITH GRANT OPTION"
        } else {
            ""
        };
        format!(
            "GRANT {}{column} ON {on} TO {}{grant_option}",
            self.privilege, self.to
        )
    }
}
