//! Applies a few real rows of each table to the rehearsal's server, as a replication worker would. That runs the input
//! functions, constraints, index expressions and replica triggers without a search path.

use crate::error::UpgradeError;
use crate::query::{query_map, query_without_timeout};
use agent_postgres::Session;

/// Selects each table's name, and a query that prints an `INSERT` for each of its first rows.
const TABLES: &str = "SELECT c.oid::regclass AS name, format('SELECT %L || %s || '')'' FROM ONLY %s LIMIT 3', \
      format('INSERT INTO %s (%s) OVERRIDING SYSTEM VALUE VALUES (', c.oid::regclass, string_agg(quote_ident(attname), ', ' ORDER BY attnum)), \
      string_agg(format('format(''%%L'', %I)', attname), ' || '', '' || ' ORDER BY attnum), c.oid::regclass) AS query \
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '' \
    WHERE c.oid >= 16384 AND relkind = 'r' AND relpersistence = 'p' AND relnamespace::regnamespace::text !~ '^pgctl(_upgrade)?$' \
      AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e')) \
    GROUP BY c.oid ORDER BY 1";

/// Returns the error of each table that cannot take its rows. Changes nothing.
pub(super) async fn failures(from: &Session, to: &Session) -> Result<Vec<String>, UpgradeError> {
    let mut failures = Vec::new();
    let formats = pg_client::settings::set_local(&[pg_client::settings::Group::Output]);
    for (table, query) in query_map::<String, String>(from, TABLES, "name", "query").await? {
        // A schema change can hold a lock, and the rows of an SQL_ASCII database need not be UTF-8.
        let Ok(inserts) = query_without_timeout(from, &format!("{formats}{query}")).await else {
            continue;
        };
        let inserts = inserts.values::<String>()?.join("; ");
        let trial = format!(
            "BEGIN; SET LOCAL search_path = ''; SET LOCAL session_replication_role = replica; {inserts}"
        );
        let error = to.query_without_timeout(&trial).await.err();
        if let Some(error) = error.as_ref().and_then(|it| it.as_db_error())
            && is_conclusive(error.code().code())
        {
            let message = error.message();
            failures.push(format!(
                "a replication worker cannot write table {table}: {message}"
            ));
        }
        query_without_timeout(to, "ROLLBACK").await?;
    }
    Ok(failures)
}

/// Whether an error with this SQLSTATE would also occur in the real upgrade. Other errors, such as a violated
/// constraint, can be caused by the rows that the rehearsal's server lacks.
fn is_conclusive(sqlstate: &str) -> bool {
    // Feature not supported, invalid schema name, syntax error or access rule violation, and system error.
    const CLASSES: [&str; 4] = ["0A", "3F", "42", "58"];
    CLASSES.iter().any(|class| sqlstate.starts_with(class))
}
