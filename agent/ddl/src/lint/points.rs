//! Restores the catalog when a script rolls back a transaction or rolls back to a savepoint.

use crate::catalog::Catalog;
use crate::model::{Act, Statement};

/// Catalog snapshots taken at BEGIN and at each savepoint.
pub struct Points {
    /// Snapshots are taken only if the script contains a rollback.
    kept: bool,
    /// Each snapshot has its savepoint name, or `None` for BEGIN.
    points: Vec<(Option<String>, Catalog)>,
}

impl Points {
    pub fn of(statements: &[Statement], in_transaction: bool, catalog: &Catalog) -> Points {
        let kept = statements
            .iter()
            .any(|statement| matches!(statement.act, Act::Rollback | Act::RollbackTo(_)));
        let begun = (kept && in_transaction).then(|| (None, catalog.clone()));
        Points {
            kept,
            points: begun.into_iter().collect(),
        }
    }

    pub fn turn(&mut self, act: &Act, catalog: &mut Catalog) {
        match act {
            Act::Begin if self.kept && self.points.is_empty() => self.points.push((None, catalog.clone())),
            Act::Savepoint(name) if self.kept => self.points.push((Some(name.clone()), catalog.clone())),
            Act::RollbackTo(name) => {
                let point = |(known, _): &(Option<String>, Catalog)| known.as_ref() == Some(name);
                if let Some(at) = self.points.iter().rposition(point) {
                    self.points.truncate(at + 1);
                    *catalog = self.points[at].1.clone();
                }
            }
            Act::Commit => self.points.clear(),
            Act::Rollback => {
                if let Some((_, first)) = self.points.drain(..).next() {
                    *catalog = first;
                }
            }
            _ => {}
        }
    }
}
