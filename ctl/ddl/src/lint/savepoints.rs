//! Restores the linter's in-memory model of the schema (`Catalog`) when a script rolls back a transaction or rolls back
//! to a savepoint.

use crate::catalog::Catalog;
use crate::model::{Statement, StatementKind};

/// Catalog snapshots taken at BEGIN and at each savepoint.
pub struct Savepoints {
    /// Snapshots are taken only if the script contains a rollback.
    enabled: bool,
    /// Each snapshot has its savepoint name, or `None` for BEGIN.
    snapshots: Vec<(Option<String>, Catalog)>,
}

impl Savepoints {
    pub fn new(statements: &[Statement], in_transaction: bool, catalog: &Catalog) -> Savepoints {
        let enabled = statements.iter().any(|statement| {
            matches!(
                statement.kind,
                StatementKind::Rollback | StatementKind::RollbackTo(_)
            )
        });
        let initial_snapshot = (enabled && in_transaction).then(|| (None, catalog.clone()));
        Savepoints {
            enabled,
            snapshots: initial_snapshot.into_iter().collect(),
        }
    }

    /// Takes, restores or discards snapshots if `kind` is a transaction control statement.
    pub fn apply(&mut self, kind: &StatementKind, catalog: &mut Catalog) {
        match kind {
            StatementKind::Begin if self.enabled && self.snapshots.is_empty() => {
                self.snapshots.push((None, catalog.clone()))
            }
            StatementKind::Savepoint(name) if self.enabled => {
                self.snapshots.push((Some(name.clone()), catalog.clone()))
            }
            StatementKind::RollbackTo(name) => {
                let has_name =
                    |(snapshot_name, _): &(Option<String>, Catalog)| snapshot_name.as_ref() == Some(name);
                if let Some(at) = self.snapshots.iter().rposition(has_name) {
                    self.snapshots.truncate(at + 1);
                    *catalog = self.snapshots[at].1.clone();
                }
            }
            StatementKind::Commit => self.snapshots.clear(),
            StatementKind::Rollback => {
                if let Some((_, first)) = self.snapshots.drain(..).next() {
                    *catalog = first;
                }
            }
            _ => {}
        }
    }
}
