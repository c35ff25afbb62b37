//! Test cases for comparing linters of schema changes. Each statement is labeled as hazardous or harmless by running it
//! on a real server.

use anyhow::{Context, Result};
use ddl::rules::RULES;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use tokio_postgres::{Client, SimpleQueryMessage};

/// A statement, the schema that it runs on, and its observed behavior.
pub struct Case {
    pub name: String,
    pub setup: String,
    pub sql: String,
    /// The statement rewrites an existing table, or scans one while holding a lock that blocks reads or writes.
    pub hazard: bool,
    /// The statement changes a column's type.
    pub type_change: bool,
}

const TABLE_SETUP: &str = "CREATE TABLE t (id int PRIMARY KEY, a int, b text, v varchar(10), n numeric(10,2), s timestamp(3), z timestamptz, \
                 c char(5), j json);";

/// Cases in addition to the examples of the lint rules: variants of the statements that rewrite or scan a table (rules
/// H03, H04, H24, H50 and H51), and type changes that only update the catalog.
const EXTRA_STATEMENTS: [&str; 40] = [
    "ALTER TABLE t ADD COLUMN x uuid DEFAULT gen_random_uuid()",
    "ALTER TABLE t ADD COLUMN x timestamptz DEFAULT clock_timestamp()",
    "ALTER TABLE t ADD COLUMN x float DEFAULT random()",
    "ALTER TABLE t ADD COLUMN x timestamptz DEFAULT now()",
    "ALTER TABLE t ADD COLUMN x int DEFAULT 7",
    "ALTER TABLE t ADD COLUMN x text NOT NULL DEFAULT ''",
    "ALTER TABLE t ADD COLUMN x serial",
    "ALTER TABLE t ADD COLUMN x bigserial",
    "ALTER TABLE t ADD COLUMN x int GENERATED ALWAYS AS IDENTITY",
    "ALTER TABLE t ALTER COLUMN a TYPE bigint",
    "ALTER TABLE t ALTER COLUMN a TYPE text",
    "ALTER TABLE t ALTER COLUMN b TYPE varchar(20)",
    "ALTER TABLE t ALTER COLUMN v TYPE varchar(5)",
    "ALTER TABLE t ALTER COLUMN n TYPE numeric(12,3)",
    "ALTER TABLE t ALTER COLUMN n TYPE numeric(8,2)",
    "ALTER TABLE t ALTER COLUMN s TYPE timestamp(1)",
    "ALTER TABLE t ALTER COLUMN c TYPE text",
    "ALTER TABLE t ALTER COLUMN c TYPE char(9)",
    "ALTER TABLE t ALTER COLUMN j TYPE jsonb",
    "ALTER TABLE t ALTER COLUMN a TYPE int USING a + 1",
    "ALTER TABLE t ALTER COLUMN s TYPE timestamptz",
    "ALTER TABLE t ALTER COLUMN v TYPE varchar(20)",
    "ALTER TABLE t ALTER COLUMN v TYPE varchar",
    "ALTER TABLE t ALTER COLUMN v TYPE text",
    "ALTER TABLE t ALTER COLUMN b TYPE varchar",
    "ALTER TABLE t ALTER COLUMN n TYPE numeric(12,2)",
    "ALTER TABLE t ALTER COLUMN n TYPE numeric",
    "ALTER TABLE t ALTER COLUMN s TYPE timestamp(6)",
    "ALTER TABLE t ALTER COLUMN s TYPE timestamp",
    "ALTER TABLE t SET UNLOGGED",
    "ALTER TABLE t ADD UNIQUE (a)",
    "ALTER TABLE t ADD CONSTRAINT k CHECK (a > 0)",
    "ALTER TABLE t ADD CONSTRAINT k CHECK (a > 0) NOT VALID",
    "ALTER TABLE t ADD EXCLUDE USING btree (a WITH =)",
    "ALTER TABLE t ALTER COLUMN a SET NOT NULL",
    "ALTER TABLE t ALTER COLUMN a SET DEFAULT 3",
    "CREATE INDEX i ON t (a)",
    "CREATE UNIQUE INDEX i ON t (lower(b))",
    "REINDEX TABLE t",
    "CLUSTER t USING t_pkey",
];

/// Runs every statement on the server, in a transaction that is rolled back.
#[allow(clippy::disallowed_methods, reason = "an independent client")]
pub async fn label_on_server(server: SocketAddr) -> Result<Vec<Case>> {
    lab::sql::query(server, "CREATE DATABASE labels").await?;
    let mut config = lab::sql::config(server);
    config.dbname("labels");
    let (client, connection) = config.connect(tokio_postgres::NoTls).await?;
    let connection_task = tokio::spawn(connection);
    let rules = RULES.iter().map(|rule| (rule.id, rule.setup, rule.example));
    let all = rules.chain(EXTRA_STATEMENTS.iter().map(|sql| (*sql, TABLE_SETUP, *sql)));
    let mut cases = Vec::new();
    let mut seen = BTreeSet::new();
    for (name, setup, sql) in all {
        // `TRUNCATE` also assigns a new file, which would look like a rewrite.
        if sql.is_empty() || sql.starts_with("TRUNCATE") || !seen.insert((setup, sql)) {
            continue;
        }
        client
            .batch_execute("DROP PUBLICATION IF EXISTS u; DROP SCHEMA public CASCADE; CREATE SCHEMA public")
            .await?;
        client
            .batch_execute(setup)
            .await
            .with_context(|| format!("the setup of {name}"))?;
        // Skip statements that cannot run in a transaction or on this server version.
        if let Ok(hazard) = is_hazard(&client, sql).await {
            cases.push(Case {
                name: name.to_owned(),
                setup: setup.to_owned(),
                sql: sql.to_owned(),
                hazard,
                type_change: sql.contains(" TYPE ") && sql.starts_with("ALTER TABLE"),
            });
        }
    }
    connection_task.abort();
    Ok(cases)
}

/// Runs `sql` and rolls it back. Returns whether it rewrote a table, or scanned one while holding a lock that blocks
/// writes.
async fn is_hazard(client: &Client, sql: &str) -> Result<bool> {
    client
        .batch_execute("BEGIN; SET LOCAL timezone = 'Europe/Berlin'")
        .await?;
    let before = table_stats(client).await?;
    let result = client.batch_execute(sql).await;
    let after = match result {
        Ok(()) => table_stats(client).await,
        Err(error) => Err(error.into()),
    };
    client.batch_execute("ROLLBACK").await?;
    let after = after?;
    Ok(before.iter().any(|(oid, old)| {
        after
            .get(oid)
            .is_some_and(|new| new.file != old.file || (new.scans > old.scans && new.blocking_lock))
    }))
}

struct Relation {
    /// The `relfilenode`, which changes when the table is rewritten.
    file: String,
    /// The number of sequential scans.
    scans: u64,
    /// This session holds a lock on the table that blocks writes.
    blocking_lock: bool,
}

async fn table_stats(client: &Client) -> Result<BTreeMap<String, Relation>> {
    let sql = "SELECT c.oid, c.relfilenode, coalesce(s.seq_scan, 0), EXISTS (SELECT FROM pg_locks l WHERE l.pid = pg_backend_pid() \
               AND l.relation = c.oid AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')) \
               FROM pg_class c LEFT JOIN pg_stat_xact_user_tables s ON s.relid = c.oid \
               WHERE c.relnamespace = 'public'::regnamespace AND c.relkind IN ('r', 'm')";
    let messages = client.simple_query(sql).await?;
    let relations = messages.into_iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => {
            let text = |column: usize| row.get(column).unwrap_or_default().to_owned();
            Some((
                text(0),
                Relation {
                    file: text(1),
                    scans: text(2).parse().unwrap_or(0),
                    blocking_lock: text(3) == "t",
                },
            ))
        }
        _ => None,
    });
    Ok(relations.collect())
}
