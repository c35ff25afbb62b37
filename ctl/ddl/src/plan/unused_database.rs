//! Plans a migration script for a database that no application uses yet. Blocking does not matter there, so the script
//! becomes a single step of the rollout. This analyzes no locks, and needs no schema.

use super::{Step, classify, transactions};
use crate::catalog::Catalog;
use crate::lint::Options;
use crate::model::{DroppedKind, Statement, StatementKind};
use crate::parse::with_tokens;

/// Returns the script as one step, if it is one transaction, or only builds and drops indexes.
#[must_use]
pub fn single_transaction(path: &str, text: &str, options: &Options) -> Option<Step> {
    let script = options.script(path, text);
    let transactions = transactions::read(path, text, &script, &Catalog::default(), options).ok()?;
    let statements = transactions
        .iter()
        .flat_map(|it| &it.sources)
        .map(|it| &it.statement);
    let mut sql = Vec::new();
    for statement in statements {
        match transactions.len() == 1 && classify::runs_in_any_transaction(statement) {
            true => sql.push(statement.sql.clone()),
            false => sql.extend(without_concurrently(statement)?),
        }
    }
    Some(Step {
        sql,
        may_wait_for_locks: false,
        ..Step::empty(path, 1)
    })
}

/// Returns two statements that replace `CREATE INDEX CONCURRENTLY` or `DROP INDEX CONCURRENTLY`: a check, and the
/// statement without that keyword. The check fails on a partitioned relation, as the original statement would.
fn without_concurrently(statement: &Statement) -> Option<[String; 2]> {
    let relation = match &statement.kind {
        StatementKind::CreateIndex {
            table,
            concurrently: true,
            ..
        } => table,
        StatementKind::Drop {
            kind: DroppedKind::Index,
            names,
            cascade: false,
            concurrently: true,
            ..
        } if names.len() == 1 => &names[0],
        _ => return None,
    };
    let keyword = with_tokens("", &statement.sql, |tokens| {
        tokens
            .iter()
            .find(|it| it.is("concurrently"))
            .map(|it| it.start..it.end())
    })??;
    let mut plain = statement.sql.clone();
    plain.replace_range(keyword, "");
    let check = format!(
        "BEGIN IF (SELECT relkind IN ('p', 'I') FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass({})) \
         THEN RAISE 'the relation is partitioned'; END IF; END",
        pg_quote::literal(&relation.to_string())
    );
    Some([pg_quote::do_block(&check), plain])
}
