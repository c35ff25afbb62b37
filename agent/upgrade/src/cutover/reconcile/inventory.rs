//! Compares named items of two servers, such as roles and privileges, and executes the statements that make them equal.
//!
//! A major upgrade uses this for what logical replication does not copy. The same SQL query runs on both servers, and
//! returns one row per item with the columns rank, name, definition, establish and remove (see `Item`).

use super::Difference;
use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use agent_postgres::Session;
use pg_client::{Row, RowError};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// How often `apply_to` executes the statements for the remaining mismatches.
const MAX_PASSES: usize = 8;

/// One row of a query such as `globals.sql`. It can contain a password, so it has no `Debug`.
#[derive(Clone, Default, PartialEq, Eq)]
struct Item {
    /// An item can depend on those of lower ranks.
    rank: i16,
    /// `None` exempts the name from the comparison.
    definition: Option<String>,
    /// The statement that creates the item, or gives it this definition.
    establish: Option<String>,
    /// The statement that removes the item.
    remove: Option<String>,
}

impl Item {
    fn from_row(row: &Row) -> Result<Item, RowError> {
        Ok(Item {
            rank: row.get("rank")?,
            definition: row.get("definition")?,
            establish: row.get("establish")?,
            remove: row.get("remove")?,
        })
    }
}

/// The items of one server, by name.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Inventory(BTreeMap<String, Item>);

/// An item that is not the same on the source and on the target.
struct Mismatch<'a> {
    name: &'a str,
    source: Option<&'a Item>,
    target: Option<&'a Item>,
}

/// The order of the statements. Items are created by rising rank, and then removed by falling rank: a role is dropped
/// after its objects have a new owner.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Order {
    Establish(i16),
    Remove(Reverse<i16>),
}

impl Mismatch<'_> {
    fn statement(&self) -> Option<&str> {
        match (self.source, self.target) {
            (Some(wanted), _) => wanted.establish.as_deref(),
            (None, surplus) => surplus?.remove.as_deref(),
        }
    }

    /// The sort key.
    fn order(&self) -> Order {
        match (self.source, self.target) {
            (Some(wanted), _) => Order::Establish(wanted.rank),
            (None, surplus) => Order::Remove(Reverse(surplus.map_or(0, |item| item.rank))),
        }
    }

    fn detail(&self) -> &'static str {
        match (self.source, self.target) {
            (_, None) => "is missing on the other cluster",
            (None, _) => "exists only on the other cluster",
            _ => "differs between the clusters",
        }
    }
}

/// Whether an item is missing on one server or defined differently, and neither server exempts it.
fn differ(source: Option<&Item>, target: Option<&Item>) -> bool {
    let is_exempt = |item: &Item| item.definition.is_none();
    if source.is_some_and(is_exempt) || target.is_some_and(is_exempt) {
        return false;
    }
    source.map(|item| &item.definition) != target.map(|item| &item.definition)
}

impl Inventory {
    pub async fn read(session: &Session, sql: &str) -> Result<Inventory, UpgradeError> {
        let mut items = BTreeMap::new();
        for row in query_without_timeout(session, sql).await? {
            items.insert(row.get::<String>("name")?, Item::from_row(&row)?);
        }
        Ok(Inventory(items))
    }

    /// Keeps the target's items whose names begin with `prefix`, even if this inventory lacks them.
    pub fn tolerate(&mut self, target: &Inventory, prefix: &str) {
        for name in target.0.keys().filter(|name| name.starts_with(prefix)) {
            self.0.entry(name.clone()).or_default();
        }
    }

    fn mismatches<'a>(&'a self, target: &'a Inventory) -> Vec<Mismatch<'a>> {
        let surplus = target.0.keys().filter(|name| !self.0.contains_key(*name));
        let pairs = self.0.keys().chain(surplus).map(|name| Mismatch {
            name,
            source: self.0.get(name),
            target: target.0.get(name),
        });
        let mut mismatches: Vec<_> = pairs.filter(|pair| differ(pair.source, pair.target)).collect();
        mismatches.sort_by_key(Mismatch::order);
        mismatches
    }

    pub fn differences(&self, target: &Inventory) -> Vec<Difference> {
        let mismatches = self.mismatches(target).into_iter();
        mismatches
            .map(|it| Difference::new(it.name, it.detail()))
            .collect()
    }

    /// Changes `target` so that the result of `sql` there matches this inventory. Returns the differences that remain.
    pub async fn apply_to(&self, target: &Session, sql: &str) -> Result<Vec<Difference>, UpgradeError> {
        let mut present = Inventory::read(target, sql).await?;
        let mut errors = BTreeMap::new();
        // Repeat while that helps, because one statement can change other items: a new owner takes over the former
        // owner's privileges, and a grant option allows the next grant.
        for _ in 0..MAX_PASSES {
            if !self.execute_statements(target, &present, &mut errors).await {
                break;
            }
            let updated = Inventory::read(target, sql).await?;
            if updated == present {
                break;
            }
            present = updated;
        }
        let mut remaining = self.differences(&present);
        for difference in &mut remaining {
            if let Some(error) = errors.get(&difference.name) {
                difference.detail = format!("{}: {error}", difference.detail);
            }
        }
        Ok(remaining)
    }

    /// Executes the statement of each mismatch with `present`, and records failures in `errors` by the item's name.
    /// Returns whether any statement succeeded.
    async fn execute_statements(
        &self,
        target: &Session,
        present: &Inventory,
        errors: &mut BTreeMap<String, UpgradeError>,
    ) -> bool {
        let mut any_succeeded = false;
        for mismatch in self.mismatches(present) {
            let Some(statement) = mismatch.statement() else {
                continue;
            };
            let sql = format!("SET LOCAL search_path = pg_catalog; {statement}");
            match query_without_timeout(target, &sql).await {
                Ok(_) => any_succeeded = true,
                Err(error) => {
                    errors.insert(mismatch.name.to_owned(), error);
                }
            }
        }
        any_succeeded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an inventory from (rank, name, definition). The statements of an item are `+name` and `-name`.
    fn inventory(items: &[(i16, &str, Option<&str>)]) -> Inventory {
        let item = |&(rank, name, definition): &(i16, &str, Option<&str>)| {
            let item = Item {
                rank,
                definition: definition.map(str::to_owned),
                establish: Some(format!("+{name}")),
                remove: Some(format!("-{name}")),
            };
            (name.to_owned(), item)
        };
        Inventory(items.iter().map(item).collect())
    }

    #[test]
    fn statements_respect_dependencies_and_skip_exempt_items() {
        let mut source = inventory(&[
            (1, "role", Some("new password")),
            (2, "membership", Some("")),
            (1, "equal", Some("")),
            (1, "in an extension here", None),
            (1, "in an extension there", Some("")),
        ]);
        let target = inventory(&[
            (1, "role", Some("old password")),
            (1, "equal", Some("")),
            (1, "dropped role", Some("")),
            (2, "its privilege", Some("")),
            (1, "in an extension there", None),
            (1, "kept", Some("")),
        ]);
        source.tolerate(&target, "kept");
        let mismatches = source.mismatches(&target);
        let statements: Vec<_> = mismatches.iter().filter_map(Mismatch::statement).collect();
        assert_eq!(
            statements,
            ["+role", "+membership", "-its privilege", "-dropped role"]
        );
    }
}
