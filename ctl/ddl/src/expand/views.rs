//! Generates the views through which the new application uses a table during `pgctl ddl expand`, with their defaults
//! and privileges. A view shows the new names, and maps a column whose type changes to its shadow column (an added
//! column of the new type).

use super::{Expansion, Grant, Table};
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
    let with = if expansion.server_version >= 150_000 {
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
    // Copy the table's privileges to the view. Every grantee also needs access to the version's schema.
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
    for sequence in identity_sequences(table) {
        // Inserting into an identity column needs no privilege on its sequence, but the view's default calls `nextval`,
        // which does.
        for grant in inserters(table) {
            sql.push(format!("GRANT USAGE ON SEQUENCE {sequence} TO {grant}"));
        }
    }
    for user in grantees {
        sql.push(format!("GRANT USAGE ON SCHEMA {} TO {user}", expansion.schema()));
    }
    sql
}

fn identity_sequences(table: &Table) -> impl Iterator<Item = &String> {
    table
        .shadows()
        .filter(|(_, shadow)| shadow.identity.is_some())
        .filter_map(|(_, shadow)| shadow.sequence.as_ref())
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
    if !VIEW_PRIVILEGES.contains(&grant.privilege.as_str()) {
        return None;
    }
    let column = if column.is_empty() {
        String::new()
    } else {
        format!(" ({})", quote(column))
    };
    let grant_option = if grant.grantable && grant.to != "PUBLIC" {
        " WITH GRANT OPTION"
    } else {
        ""
    };
    Some(format!(
        "GRANT {}{column} ON {on} TO {}{grant_option}",
        grant.privilege, grant.to
    ))
}
