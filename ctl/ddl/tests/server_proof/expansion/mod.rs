//! Tests expand and contract on real servers. Expansion opens a new schema version (views in the schema `app_v2`) next
//! to the tables that the old application uses. Contraction removes one of the two versions.
//!
//! The fixture runs the steps as the agent would in a rollout (a schema change run step by step), but without a
//! cluster. The role `app` owns the schema, and `program` is the application's role.

mod old_application;
mod partitions;
mod prepared;
mod properties;
mod rollback;
mod semantics;
mod side_by_side;
mod trigger_order;
mod validation_errors;
mod widening;

use super::server::{Server, rows};
use ddl::expand::{
    Change, Contraction, Expansion, Facts, Keep, Overrides, SUPPRESS_TRIGGERS, Version, changes, contract,
    steps, validate_change,
};
use ddl::plan::{Class, Step};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

/// The agent's query for `Facts`. The placeholder `:tables` is a text array, and `:role` is a text value.
const FACTS_SQL: &str = concat!(
    "WITH digests AS (",
    include_str!("../../../../../libs/core/src/rollout/column_digests.sql"),
    "),\n",
    include_str!("../../../../../libs/core/src/rollout/facts.sql")
);
/// The agent's query for the list of schema versions.
const VERSIONS_SQL: &str = include_str!("../../../../../libs/core/src/rollout/versions.sql");

/// The version table, as the agent creates it.
const VERSIONS_TABLE_SQL: &str = "
CREATE SCHEMA pgctl;
CREATE TABLE pgctl.versions (version text PRIMARY KEY, state text NOT NULL, expansion jsonb NOT NULL,
    begun timestamptz NOT NULL DEFAULT clock_timestamp(), changed timestamptz NOT NULL DEFAULT clock_timestamp());
GRANT USAGE ON SCHEMA pgctl TO app; GRANT SELECT, INSERT, UPDATE, DELETE ON pgctl.versions TO app;
";

/// A clean database whose schema belongs to an unprivileged role, as in a real rollout.
pub struct Fixture {
    /// A superuser's session.
    pub admin: Client,
    /// A session with the role `app`, which runs the steps.
    pub worker: Client,
}

impl Fixture {
    pub async fn new(server: &Server, setup: &str) -> Fixture {
        let admin = server
            .connect()
            .await
            .expect("connecting to the server should succeed");
        admin
            .batch_execute(
                "DROP SCHEMA IF EXISTS app_v3 CASCADE; DROP SCHEMA IF EXISTS app_v2 CASCADE; DROP SCHEMA IF EXISTS pgctl CASCADE; \
                 DO $$ BEGIN CREATE ROLE app; CREATE ROLE program; EXCEPTION WHEN duplicate_object THEN NULL; END $$; \
                 GRANT CREATE ON DATABASE postgres TO app;",
            )
            .await
            .expect("the database should be cleaned up");
        server
            .prepare(&admin, "")
            .await
            .expect("the public schema should be recreated");
        admin
            .batch_execute("ALTER SCHEMA public OWNER TO app; GRANT USAGE ON SCHEMA public TO program")
            .await
            .expect("the privileges should be granted");
        // As on a hardened site. The steps must still find the sessions of other roles.
        admin
            .batch_execute("REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
            .await
            .expect("the privilege should be revoked");
        admin
            .batch_execute(VERSIONS_TABLE_SQL)
            .await
            .expect("the version table should be created");
        let worker = server
            .connect()
            .await
            .expect("connecting to the server should succeed");
        worker
            .batch_execute("SET ROLE app")
            .await
            .expect("SET ROLE should succeed");
        worker
            .batch_execute(setup)
            .await
            .expect("the setup SQL should run");
        Fixture { admin, worker }
    }

    pub async fn query_value(&self, sql: &str) -> String {
        query_value(&self.admin, sql).await
    }

    /// Queries the server's description of the tables, which is the input for planning.
    pub async fn facts(&self, tables: &[String]) -> Facts {
        let names: Vec<String> = tables.iter().map(|name| format!("'{name}'")).collect();
        let sql = FACTS_SQL
            .replace(":role", "'app'")
            .replace(":tables", &format!("ARRAY[{}]::text[]", names.join(", ")));
        // Use the agent's search path, so that names are schema-qualified.
        let query = format!("SET jit = off; SET search_path = pg_catalog; {sql}; ");
        let text = query_value(&self.admin, &query).await;
        self.admin
            .batch_execute("RESET search_path")
            .await
            .expect("the search path should be reset");
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Describes the tables of `change`, and adds those that reference them.
    pub async fn facts_for(&self, change: &mut Change) -> Facts {
        loop {
            let facts = self.facts(&change.table_names()).await;
            if !change.follow_references(&facts) {
                return facts;
            }
        }
    }

    /// Runs SQL as the owner. Panics if it fails.
    pub async fn execute(&self, sql: &str) {
        self.worker.batch_execute(sql).await.expect(sql);
    }

    /// Runs steps. Panics if one fails.
    pub async fn complete(&self, steps: &[Step]) {
        for step in steps {
            self.step(step)
                .await
                .unwrap_or_else(|error| panic!("{error:?}: {:?}", step.sql));
        }
    }

    /// Returns the lines of `pg_dump` and the rows of the schema `public`, independently of the column order.
    pub async fn dump(&self) -> Vec<String> {
        let program = self
            .query_value("SELECT setting || '/pg_dump' FROM pg_config WHERE name = 'BINDIR'")
            .await;
        let port = self.query_value("SHOW port").await;
        let output = std::process::Command::new(program)
            .args([
                "-h",
                "127.0.0.1",
                "-p",
                &port,
                "-U",
                "postgres",
                "-n",
                "public",
                "--inserts",
            ])
            .output()
            .expect("pg_dump should run");
        assert!(output.status.success(), "{output:?}");
        let mut lines: Vec<String> = String::from_utf8_lossy(&output.stdout)
            .lines()
            .filter(|line| !line.starts_with('\\') && !line.starts_with("INSERT"))
            .map(|line| line.trim_end_matches(',').to_owned())
            .collect();
        let queries = "SELECT string_agg(format('SELECT %L || to_jsonb(r.*)::text FROM %1$I r', tablename), ' UNION ALL ') \
                       FROM pg_tables WHERE schemaname = 'public'";
        let query = self.query_value(queries).await;
        lines.extend(rows(&self.admin, &query).await.expect(&query).concat());
        lines.sort();
        lines
    }

    pub async fn assert_dump(&self, expected: &[String], case: &str) {
        let found = self.dump().await;
        let missing: Vec<_> = expected.iter().filter(|line| !found.contains(line)).collect();
        let extra: Vec<_> = found.iter().filter(|line| !expected.contains(line)).collect();
        assert!(
            found == expected,
            "{case}: missing {missing:#?}, extra {extra:#?}"
        );
    }

    pub async fn versions(&self) -> Vec<Version> {
        let text = self.query_value(VERSIONS_SQL).await;
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    pub async fn validate(
        &self,
        version: &str,
        script: &str,
        overrides: Overrides,
    ) -> Result<Expansion, Vec<String>> {
        let mut change = changes(&[("change.sql".to_owned(), script.to_owned())])?;
        let (facts, versions) = (self.facts_for(&mut change).await, self.versions().await);
        validate_change(version, &change, &facts, &versions, overrides).map(|validated| validated.expansion)
    }

    /// Returns the steps that open the version `app_v2`. Panics if the change is rejected.
    pub async fn plan(&self, script: &str) -> Vec<Step> {
        let expansion = self.validate("app_v2", script, Overrides::default()).await;
        let expansion = expansion.unwrap_or_else(|errors| panic!("the change was rejected: {errors:?}"));
        steps(&expansion).expect("the steps should be planned")
    }

    /// Plans the contraction of the latest version. `unused_for_s` is how many seconds the removed version must have
    /// been unused, or `None` to skip that check.
    pub async fn contraction(&self, keep: Keep, unused_for_s: Option<u64>) -> Result<Vec<Step>, Vec<String>> {
        let versions = self.versions().await;
        let version = versions.last().expect("a version should exist");
        let facts = self
            .facts(&version.expansion.table_names(&Facts::default()))
            .await;
        let facts = self.facts(&version.expansion.table_names(&facts)).await;
        contract(version, &facts, &versions, Contraction { keep, unused_for_s })
    }

    /// Runs steps as a rollout does.
    pub async fn run(&self, steps: &[Step]) -> Result<(), tokio_postgres::Error> {
        for step in steps {
            self.step(step).await?;
        }
        Ok(())
    }

    /// Runs one step, and repeats it after a lock timeout.
    pub async fn step(&self, step: &Step) -> Result<(), tokio_postgres::Error> {
        for _ in 0..20 {
            match self.attempt(step).await {
                Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {}
                outcome => return outcome,
            }
        }
        self.attempt(step).await
    }

    /// Runs one step. A backfill (an update of all rows) runs in ten batches.
    async fn attempt(&self, step: &Step) -> Result<(), tokio_postgres::Error> {
        match &step.class {
            Class::Transaction => {
                let settings = step.settings.join("; ");
                self.worker.batch_execute(&settings).await?;
                self.worker.batch_execute("BEGIN").await?;
                for sql in &step.sql {
                    if let Err(error) = self.worker.batch_execute(sql).await {
                        self.worker.batch_execute("ROLLBACK; RESET ALL").await?;
                        return Err(error);
                    }
                }
                self.worker.batch_execute("COMMIT; RESET ALL").await
            }
            Class::Backfill { table, set, filter } => {
                let as_replica = step.settings.iter().any(|setting| setting == SUPPRESS_TRIGGERS);
                let mode = if as_replica { "replica" } else { "origin" };
                for part in 0..10 {
                    let batch = format!(
                        "RESET ROLE; SET LOCAL session_replication_role = {mode}; SET ROLE app; \
                         UPDATE {table} SET {set} WHERE abs(id) % 10 = {part} AND ({filter})"
                    );
                    self.worker.batch_execute(&batch).await?;
                }
                Ok(())
            }
            _ => {
                self.worker.batch_execute(&step.settings.join("; ")).await?;
                self.worker.batch_execute(&step.sql.join("; ")).await?;
                self.worker.batch_execute("RESET ALL").await
            }
        }
    }

    /// Reverts steps in reverse order.
    pub async fn undo(&self, steps: &[Step]) -> Result<(), tokio_postgres::Error> {
        for step in steps.iter().rev() {
            let undo = match &step.class {
                Class::CreateIndex { index, .. } => {
                    format!("DROP INDEX CONCURRENTLY IF EXISTS public.{index}")
                }
                _ => format!("BEGIN; {}; COMMIT", step.undo.join("; ")),
            };
            assert!(
                !step.undo.is_empty() || matches!(step.class, Class::CreateIndex { .. }),
                "{step:?}"
            );
            self.worker.batch_execute(&undo).await?;
        }
        Ok(())
    }

    /// Returns a text snapshot of the columns, indexes, constraints, triggers, schemas, versions and sequences.
    pub async fn schema(&self) -> String {
        self.query_value(
            "SELECT string_agg(line, chr(10) ORDER BY line) FROM (\
             SELECT format('column %s.%s %s %s %s', a.attrelid::regclass, a.attname, format_type(a.atttypid, a.atttypmod), a.attnotnull, \
               pg_get_expr(d.adbin, d.adrelid)) AS line FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid \
               LEFT JOIN pg_attrdef d ON d.adrelid = c.oid AND d.adnum = a.attnum WHERE a.attnum > 0 AND NOT a.attisdropped \
               AND c.relkind IN ('r', 'v') AND c.relnamespace::regnamespace::text IN ('public', 'app_v2') \
             UNION ALL SELECT pg_get_indexdef(indexrelid) || ' ' || indisvalid FROM pg_index \
               WHERE indrelid::regclass::text IN (SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace) \
             UNION ALL SELECT format('%s %s %s %s', conrelid::regclass, conname, pg_get_constraintdef(oid), convalidated) \
               FROM pg_constraint WHERE conrelid <> 0 AND contype <> 'n' AND connamespace = 'public'::regnamespace \
             UNION ALL SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal \
             UNION ALL SELECT 'schema ' || nspname FROM pg_namespace WHERE nspname !~ '^pg_' \
             UNION ALL SELECT 'version ' || version || state FROM pgctl.versions \
             UNION ALL SELECT 'sequence ' || oid::regclass FROM pg_class WHERE relkind = 'S') lines",
        )
        .await
    }
}

/// Returns the first column of the last row.
pub async fn query_value(client: &Client, sql: &str) -> String {
    let found = rows(client, sql)
        .await
        .unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    found
        .last()
        .and_then(|row| row.first())
        .cloned()
        .unwrap_or_else(|| panic!("no row for {sql}"))
}

/// Returns the server's error message.
pub fn error_message(error: &tokio_postgres::Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| error.to_string(), |error| error.message().to_owned())
}
