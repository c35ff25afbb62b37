//! Applies renames to the catalog, the DDL linter's in-memory model of the schema. Every reference to the old name must
//! be updated, or later statements would be analyzed against stale dependencies.
//!
//! `links.referrers(link, name)` lists the relations that refer to `name` in the given way, for example as its indexes.
//! A constraint is held both in parsed form (`kind`) and as SQL text (`body`), and both are updated. The `parent` of a
//! foreign key is the table that it references.

use super::references::Link;
use super::{Catalog, Table};
use crate::model::{Constraint, ConstraintKind, Expr, Name, rename_identifier};
use squawk_lexer::{TokenKind, tokenize};
use std::ops::Range;

impl Catalog {
    pub(super) fn rename_table(&mut self, from: &Name, to: &Name) {
        // Update the child tables, foreign keys and views that refer to the table.
        for link in [Link::Child, Link::ForeignKey, Link::View] {
            let others: Vec<Name> = self.links.referrers(link, from).cloned().collect();
            for other in others {
                self.update_table(&other, |table| retarget_references(table, from, to));
            }
        }
        let indexes: Vec<Name> = self.links.referrers(Link::Index, from).cloned().collect();
        for name in indexes {
            if let Some(mut index) = self.take_index(&name) {
                index.table = to.clone();
                // An index is always in its table's schema.
                self.put_index(to.in_same_schema(name.name), index);
            }
        }
        for sequence in self.sequences.values_mut() {
            if sequence.owned_by.as_ref() == Some(from) {
                sequence.owned_by = Some(to.clone());
            }
        }
        for trigger in self.triggers.iter_mut().filter(|trigger| trigger.table == *from) {
            trigger.table = to.clone();
        }
        if let Some(publications) = self.published.remove(from) {
            self.published.insert(to.clone(), publications);
        }
        // Finally move the table itself, which may have a foreign key to itself.
        if let Some(mut table) = self.take_table(from) {
            retarget_references(&mut table, from, to);
            self.put_table(to.clone(), table);
        }
    }

    /// Renames a column in the table and its descendants, in their indexes, and in the foreign keys that reference it.
    pub(super) fn rename_column(&mut self, table: &Name, from: &str, to: &str) {
        let mut table_and_descendants = self.descendants(table);
        table_and_descendants.push(table.clone());
        for name in table_and_descendants {
            self.update_table(&name, |entry| {
                rename_in_names(entry.columns.iter_mut().map(|column| &mut column.name), from, to);
                for constraint in entry.all_constraints_mut() {
                    rename_in_constraint(constraint, from, to);
                }
            });
            self.rename_column_in_indexes(&name, from, to);
        }
        let referencing_tables: Vec<Name> = self.links.referrers(Link::ForeignKey, table).cloned().collect();
        for other in referencing_tables {
            self.update_table(&other, |entry| {
                for constraint in &mut entry.constraints {
                    rename_referenced_column(constraint, table, from, to);
                }
            });
        }
    }

    fn rename_column_in_indexes(&mut self, table: &Name, from: &str, to: &str) {
        let indexes: Vec<Name> = self.links.referrers(Link::Index, table).cloned().collect();
        for index in indexes {
            let Some(index) = self.indexes.get_mut(&index) else {
                continue;
            };
            rename_in_names(index.keys.iter_mut().flatten(), from, to);
            for expr in index.expressions.iter_mut().chain(&mut index.predicate) {
                rename_in_expr(expr, from, to);
            }
            index.definition = rename_identifier(&index.definition, from, to);
        }
    }

    /// Renames a constraint and its index, which share a name.
    pub(super) fn rename_constraint(&mut self, table: &Name, from: &str, to: &str) {
        self.update_table(table, |entry| {
            for constraint in entry.all_constraints_mut() {
                if constraint.name.as_deref() == Some(from) {
                    constraint.name = Some(to.to_owned());
                }
            }
        });
        if let Some(index) = self.take_index(&table.in_same_schema(from)) {
            self.put_index(table.in_same_schema(to), index);
        }
    }

    pub(super) fn move_type(&mut self, name: &Name, schema: &str) {
        self.rename_type(name, &Name::new(Some(schema.to_owned()), name.name.clone()));
    }

    /// Renames a type or domain, and updates all columns and domains that use it.
    pub(super) fn rename_type(&mut self, from: &Name, to: &Name) {
        if let Some(entry) = self.types.remove(from) {
            self.types.insert(to.clone(), entry);
        }
        if let Some(entry) = self.domains.remove(from) {
            self.domains.insert(to.clone(), entry);
        }
        let (old, new) = (from.folded(), to.folded());
        let columns = self.tables.values_mut().flat_map(|table| &mut table.columns);
        let domains = self.domains.values_mut().map(|domain| &mut domain.base);
        for ty in columns.map(|column| &mut column.ty).chain(domains) {
            if ty.base == old {
                ty.base.clone_from(&new);
                ty.sql = format!("{to}{}", if ty.array { "[]" } else { "" });
            }
        }
    }
}

/// Makes the parents, view sources and foreign keys of `table` that name `from` name `to` instead.
fn retarget_references(table: &mut Table, from: &Name, to: &Name) {
    for name in table.parents.iter_mut().chain(&mut table.reads) {
        if name == from {
            name.clone_from(to);
        }
    }
    // `body.words` is the set of lowercase words in the relation's defining SQL.
    if table.body.words.remove(&from.name.to_lowercase()) {
        table.body.words.insert(to.name.to_lowercase());
    }
    for constraint in table.all_constraints_mut() {
        if let ConstraintKind::ForeignKey { parent, .. } = &mut constraint.kind
            && parent == from
        {
            parent.clone_from(to);
            if let Some(body) = with_referenced_table(&constraint.body, to) {
                constraint.body = body;
            }
        }
    }
}

/// Returns the byte range of each token, without whitespace and comments.
fn token_ranges(sql: &str) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;
    tokenize(sql).filter_map(move |token| {
        let start = end;
        end += token.len as usize;
        let is_blank = matches!(
            token.kind,
            TokenKind::Whitespace | TokenKind::LineComment | TokenKind::BlockComment { .. }
        );
        (!is_blank).then_some(start..end)
    })
}

fn find_references_keyword(sql: &str) -> Option<usize> {
    let keyword = token_ranges(sql).find(|range| sql[range.clone()].eq_ignore_ascii_case("references"));
    keyword.map(|range| range.start)
}

/// Replaces the table name that follows `REFERENCES`.
fn with_referenced_table(sql: &str, table: &Name) -> Option<String> {
    let keyword_at = find_references_keyword(sql)?;
    let mut tokens = token_ranges(sql).skip_while(|range| range.start < keyword_at);
    let keyword = tokens.next()?;
    let mut last_part = tokens.next()?;
    while tokens.next().is_some_and(|range| &sql[range] == ".") {
        last_part = tokens.next()?;
    }
    Some(format!(
        "{} {table}{}",
        &sql[..keyword.end],
        &sql[last_part.end..]
    ))
}

/// Renames a column of `table` in `constraint`, if that is a foreign key that references the column.
fn rename_referenced_column(constraint: &mut Constraint, table: &Name, from: &str, to: &str) {
    let ConstraintKind::ForeignKey {
        parent,
        parent_columns,
        ..
    } = &mut constraint.kind
    else {
        return;
    };
    if *parent != *table || !parent_columns.iter().any(|column| column == from) {
        return;
    }
    rename_in_names(parent_columns.iter_mut(), from, to);
    // Only the SQL after `REFERENCES` names columns of the referenced table.
    let references_at = find_references_keyword(&constraint.body).unwrap_or(0);
    let (head, tail) = constraint.body.split_at(references_at);
    constraint.body = format!("{head}{}", rename_identifier(tail, from, to));
}

/// Renames a column of the constraint's own table. The SQL after `REFERENCES` names columns of the referenced table, so
/// it is left unchanged.
fn rename_in_constraint(constraint: &mut Constraint, from: &str, to: &str) {
    let references_at = find_references_keyword(&constraint.body).unwrap_or(constraint.body.len());
    let (head, tail) = constraint.body.split_at(references_at);
    constraint.body = format!("{}{tail}", rename_identifier(head, from, to));
    match &mut constraint.kind {
        ConstraintKind::NotNull { column } => rename_in_names([column].into_iter(), from, to),
        ConstraintKind::Check(expr) => rename_in_expr(expr, from, to),
        ConstraintKind::Unique { columns, .. }
        | ConstraintKind::PrimaryKey { columns, .. }
        | ConstraintKind::Exclude { columns }
        | ConstraintKind::ForeignKey { columns, .. } => rename_in_names(columns.iter_mut(), from, to),
    }
}

fn rename_in_expr(expr: &mut Expr, from: &str, to: &str) {
    if expr.mentions(from) {
        expr.sql = rename_identifier(&expr.sql, from, to);
        rename_in_names(expr.names.iter_mut(), from, to);
    }
}

fn rename_in_names<'a>(names: impl Iterator<Item = &'a mut String>, from: &str, to: &str) {
    for name in names.filter(|name| *name == from) {
        to.clone_into(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_after_the_keyword_is_replaced() {
        for (old, new) in [
            (
                "FOREIGN KEY (preferences_id) REFERENCES t",
                "FOREIGN KEY (preferences_id) REFERENCES u",
            ),
            (
                r#"FOREIGN KEY ("references") references s."a b"(id)"#,
                r#"FOREIGN KEY ("references") references u(id)"#,
            ),
        ] {
            assert_eq!(
                with_referenced_table(old, &Name::plain("u")).as_deref(),
                Some(new)
            );
        }
    }
}
