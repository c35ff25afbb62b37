//! Copies roles, databases and schemas to the new cluster of a major upgrade with the new version's `pg_dump`,
//! `pg_dumpall` and `psql`. Also creates the upgrade's own objects in each database.
//!
//! `prepare` creates those objects on the old cluster, and thereby blocks schema changes. `SchemaCopy::copy_schema`
//! then dumps the schema, edits the dump's text with `dump_text`, and loads it into the new cluster.
//! `old` and `new` always refer to the two clusters.

mod dump_text;

use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::plan::check_queries::CHECKS;
use crate::replication::{execute_sql, has_rows, query_optional, wal_marker};
use agent_core::catalog::plan;
use agent_postgres::{ClientPrograms, Instance, Session, quote_name, sql_literal};
use dump_text::{
    defines_agent_role, omit_fixed_extension_schemas, split_at_connect, tolerate_missing_functions,
    without_upgrade_objects,
};
use pg_client::catalog::{DATABASES, Database, VALID_DATABASE, ordinary_databases};
use std::path::Path;
use std::time::Duration;

const SQL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a dump or a load may go without progress.
const PROGRAM_STALL_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Keeps the dump of a rehearsal from queuing behind a schema change.
pub(crate) const REHEARSAL_LOCK_TIMEOUT: &str = "--lock-wait-timeout=30000";
/// The schema of the upgrade's own objects, in each database of both clusters.
pub(crate) const UPGRADE_SCHEMA: &str = "pgctl_upgrade";

/// Excludes the heartbeat tables that each cluster's agents maintain themselves. The rest of the `pgctl` schema records
/// schema changes (rollouts), and is copied.
const EXCLUDE_HEARTBEAT: &str = "--exclude-table=pgctl.(epoch|epoch_unix_us|pulse|pulse_unix_us)";

/// Lists the databases that are replicated.
pub(crate) async fn databases(old: &Session) -> Result<Vec<Database>, UpgradeError> {
    let rows = old.rows("list the databases", DATABASES, SQL_TIMEOUT).await?;
    Ok(ordinary_databases(&rows)?)
}

async fn has_upgrade_schema(session: &Session) -> Result<bool, UpgradeError> {
    let sql = format!("SELECT 1 FROM pg_namespace WHERE nspname = '{UPGRADE_SCHEMA}'");
    has_rows(session, "check for the upgrade's schema", &sql).await
}

/// Creates the upgrade's objects in a database of the old cluster: a marker table or sequence, which is written to
/// measure the subscriber's progress, and event triggers that reject schema changes, which logical replication does not
/// copy. Does nothing if they exist.
///
/// `system_id` is the new cluster's system identifier, which is stored in the view `other_side`. `feature_level` is the
/// protocol version that all agents understand.
pub(crate) async fn prepare(
    session: &Session,
    system_id: &str,
    new_major: u32,
    feature_level: u64,
) -> Result<(), UpgradeError> {
    let action = "prepare a database for the upgrade";
    if has_upgrade_schema(session).await? {
        return Ok(());
    }
    require_replica_identities(session, new_major).await?;
    // The event triggers prevent new publications from here on.
    let publishes_all_tables =
        has_rows(session, action, "SELECT 1 FROM pg_publication WHERE puballtables").await?;
    // A `FOR ALL TABLES` publication would include a marker table, so use a sequence if all agents support that.
    let marker = match publishes_all_tables {
        true if feature_level >= wal_marker::MIN_FEATURE_LEVEL => MARKER_SEQUENCE.to_owned(),
        _ => format!("{MARKER_TABLE} INSERT INTO {UPGRADE_SCHEMA}.mark VALUES (1, 0), (2, 0);"),
    };
    let sql = format!(
        "BEGIN; CREATE SCHEMA {UPGRADE_SCHEMA}; {marker} \
         CREATE VIEW {UPGRADE_SCHEMA}.other_side AS SELECT {}::text AS system_id; {FREEZE_SCHEMA_SQL} COMMIT",
        sql_literal(system_id)
    );
    Ok(session.execute(action, &sql, SQL_TIMEOUT).await?)
}

/// Reverts [`prepare`].
pub(super) async fn unfreeze(session: &Session) -> Result<(), UpgradeError> {
    let sql = format!(
        "DROP EVENT TRIGGER pgctl_upgrade_change; DROP EVENT TRIGGER pgctl_upgrade_drop; DROP SCHEMA {UPGRADE_SCHEMA} CASCADE"
    );
    Ok(session.execute("allow schema changes", &sql, SQL_TIMEOUT).await?)
}

/// Fails if publishing a table would make its updates fail or reach the wrong row. Tables and databases can be newer
/// than the plan.
pub(crate) async fn require_replica_identities(
    session: &Session,
    new_major: u32,
) -> Result<(), UpgradeError> {
    let required = [
        plan::REPLICA_IDENTITY,
        plan::GENERATED_IDENTITY,
        plan::COMPARABLE_ROWS,
    ];
    for check in CHECKS.iter().filter(|check| required.contains(&check.entry)) {
        let sql = format!(
            "SELECT format('%s in database %I', found, current_database()) FROM ({}) checked (found) LIMIT 1",
            check.query(new_major)
        );
        if let Some(table) = query_optional::<String>(session, "check the replica identities", &sql).await? {
            return Err(UpgradeError::NoReplicaIdentity {
                table,
                hint: check.entry.hint(""),
            });
        }
    }
    Ok(())
}

/// Creates the marker that is written to measure the subscriber's progress. It has one row for each kind of waiter, a
/// cutover or a comparison. A waiter changes `turn` in its row, and waits for that change to reach the subscriber.
const MARKER_TABLE: &str = "CREATE TABLE pgctl_upgrade.mark (id int PRIMARY KEY, turn bigint NOT NULL);";
/// Replaces the table where a `FOR ALL TABLES` publication would include it.
const MARKER_SEQUENCE: &str = "CREATE SEQUENCE pgctl_upgrade.mark;";

/// Creates the event triggers that reject schema changes. The agents' sessions are exempt, because they maintain their
/// roles and tables at each promotion. The schema changes that operators run through pgctl (rollouts) are not.
const FREEZE_SCHEMA_SQL: &str = r"
CREATE FUNCTION pgctl_upgrade.freeze() RETURNS event_trigger LANGUAGE plpgsql AS $$
DECLARE
    what text;
BEGIN
    IF current_setting('application_name') IN ('pgctl-agent', 'pgctl-upgrade') THEN
        RETURN;
    END IF;
    IF tg_event = 'sql_drop' THEN
        SELECT object_identity INTO what FROM pg_event_trigger_dropped_objects()
        WHERE NOT is_temporary AND original
          AND (object_type <> 'subscription' OR object_identity = 'pgctl_upgrade') LIMIT 1;
    ELSE
        SELECT coalesce(object_identity, command_tag) INTO what FROM pg_event_trigger_ddl_commands()
        WHERE schema_name IS DISTINCT FROM 'pg_temp'
          AND (object_type IS DISTINCT FROM 'subscription' OR object_identity = 'pgctl_upgrade')
          AND command_tag NOT IN ('REINDEX', 'REFRESH MATERIALIZED VIEW', 'COMMENT', 'GRANT', 'REVOKE') LIMIT 1;
    END IF;
    IF what IS NOT NULL THEN
        RAISE EXCEPTION 'the schema cannot be changed while PostgreSQL is being upgraded: % %', tg_tag, what
            USING ERRCODE = 'object_not_in_prerequisite_state',
                  HINT = 'Wait for the end of the upgrade: pgctl upgrade status.';
    END IF;
END $$;
CREATE EVENT TRIGGER pgctl_upgrade_change ON ddl_command_end EXECUTE FUNCTION pgctl_upgrade.freeze();
CREATE EVENT TRIGGER pgctl_upgrade_drop ON sql_drop EXECUTE FUNCTION pgctl_upgrade.freeze();
ALTER EVENT TRIGGER pgctl_upgrade_change ENABLE ALWAYS;
ALTER EVENT TRIGGER pgctl_upgrade_drop ENABLE ALWAYS;
";

/// Copies with the new version's client programs.
pub(crate) struct SchemaCopy<'a> {
    pub server: &'a Instance,
    pub bin_dir: &'a Path,
    pub is_rehearsal: bool,
}

impl SchemaCopy<'_> {
    /// Copies roles, their settings and memberships, and tablespaces. Idempotent.
    pub async fn copy_globals(&self, old: Endpoint<'_>, new: Endpoint<'_>) -> Result<(), UpgradeError> {
        let dump = self
            .dump("pg_dumpall", &["--globals-only"], old, "postgres")
            .await?;
        let lines = dump.lines().filter(|line| !defines_agent_role(line));
        let script: String = lines.flat_map(|line| [line, "\n"]).collect();
        let login = new.login("postgres", self.server.superuser());
        Ok(self.programs().load_globals(login, &bytes(&script)).await?)
    }

    /// Copies a database with its settings and schema. The schema is loaded in one transaction, so it is complete if
    /// the upgrade's schema exists.
    pub async fn copy_schema(
        &self,
        old: Endpoint<'_>,
        new: Endpoint<'_>,
        database: &Database,
    ) -> Result<(), UpgradeError> {
        // Stop if an earlier attempt has already copied this database.
        if database_state(new, &database.name).await? == DatabaseState::Valid {
            let session = new.open(&database.name).await?;
            if has_upgrade_schema(&session).await? {
                return Ok(());
            }
        }
        self.copy_globals(old, new).await?;
        // Use the same kind of marker as the old cluster. `wal_marker::is_used` is true if that is the sequence.
        let marker = match wal_marker::is_used(&old.open(&database.name).await?).await? {
            true => MARKER_SEQUENCE,
            false => MARKER_TABLE,
        };
        let own_objects = format!("CREATE SCHEMA {UPGRADE_SCHEMA}; {marker} {FREEZE_SCHEMA_SQL}");
        self.load_schema(old, new, &database.name, &own_objects).await
    }

    /// Creates `database` if it is missing or invalid, and loads its schema, followed by `own_objects`. The roles must
    /// exist.
    pub async fn load_schema(
        &self,
        old: Endpoint<'_>,
        new: Endpoint<'_>,
        database: &str,
        own_objects: &str,
    ) -> Result<(), UpgradeError> {
        let exclude = format!("--exclude-schema={UPGRADE_SCHEMA}");
        let arguments = [
            "--schema-only",
            "--create",
            "--no-subscriptions",
            EXCLUDE_HEARTBEAT,
            &exclude,
        ];
        let dump = self.dump("pg_dump", &arguments, old, database).await?;
        let (create_database_sql, schema) =
            split_at_connect(&dump).ok_or(UpgradeError::DumpWithoutConnect)?;
        let state = database_state(new, database).await?;
        if state == DatabaseState::Invalid {
            let session = new.open("postgres").await?;
            let sql = format!("DROP DATABASE {}", quote_name(database));
            execute_sql(&session, "drop an invalid database", &sql).await?;
        }
        if state != DatabaseState::Valid {
            self.load(new, create_database_sql.to_owned()).await?;
        }
        // Adapt the dump to the new version, and load it together with the upgrade's own objects.
        let sql = "SELECT DISTINCT name FROM pg_available_extension_versions WHERE schema IS NOT NULL";
        let admin_session = new.open("postgres").await?;
        let rows = admin_session.rows("list extensions", sql, SQL_TIMEOUT).await?;
        let fixed_schema_extensions = rows.values::<String>()?;
        let schema =
            omit_fixed_extension_schemas(&without_upgrade_objects(&schema), &fixed_schema_extensions);
        // The new cluster's agents may already have created the schema `pgctl`.
        let schema = tolerate_missing_functions(&schema).replacen(
            "\nCREATE SCHEMA pgctl;\n",
            "\nCREATE SCHEMA IF NOT EXISTS pgctl;\n",
            1,
        );
        self.run(
            &["--single-transaction"],
            new,
            database,
            &format!("{schema}\n{own_objects}"),
        )
        .await
    }

    fn programs(&self) -> ClientPrograms<'_> {
        ClientPrograms {
            server: self.server,
            bin_dir: self.bin_dir,
            stall_timeout: PROGRAM_STALL_TIMEOUT,
        }
    }

    /// A dump has the encoding of its database, which need not be UTF-8. So each character of the result is one byte.
    async fn dump(
        &self,
        program: &'static str,
        arguments: &[&str],
        server: Endpoint<'_>,
        database: &str,
    ) -> Result<String, UpgradeError> {
        let mut arguments = arguments.to_vec();
        arguments.extend(self.is_rehearsal.then_some(REHEARSAL_LOCK_TIMEOUT));
        let login = server.login(database, self.server.superuser());
        let output = self.programs().run(program, &arguments, login, b"").await?;
        Ok(output.stdout.into_iter().map(char::from).collect())
    }

    /// Returns a script that creates the database with its rows.
    pub async fn dump_database(&self, server: Endpoint<'_>, name: &str) -> Result<String, UpgradeError> {
        let arguments = ["--create", "--no-subscriptions"];
        self.dump("pg_dump", &arguments, server, name).await
    }

    /// Runs a script from `dump_database` on `server`, and stops at the first error.
    pub async fn load(&self, server: Endpoint<'_>, script: String) -> Result<(), UpgradeError> {
        self.run(&[], server, "postgres", &script).await
    }

    async fn run(
        &self,
        options: &[&str],
        server: Endpoint<'_>,
        database: &str,
        script: &str,
    ) -> Result<(), UpgradeError> {
        let mut arguments = [options, &["--set=ON_ERROR_STOP=1"]].concat();
        arguments.extend(self.is_rehearsal.then_some("--echo-errors"));
        let login = server.login(database, self.server.superuser());
        self.programs()
            .run("psql", &arguments, login, &bytes(script))
            .await?;
        Ok(())
    }
}

/// Reverts the decoding in [`SchemaCopy::dump`].
fn bytes(script: &str) -> Vec<u8> {
    script.chars().map(|byte| byte as u8).collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DatabaseState {
    Missing,
    /// Its `DROP DATABASE` was interrupted.
    Invalid,
    Valid,
}

async fn database_state(server: Endpoint<'_>, name: &str) -> Result<DatabaseState, UpgradeError> {
    let sql = format!(
        "SELECT {VALID_DATABASE} FROM pg_database WHERE datname = {}",
        sql_literal(name)
    );
    let session = server.open("postgres").await?;
    let is_valid = query_optional::<bool>(&session, "check for a database", &sql).await?;
    Ok(match is_valid {
        None => DatabaseState::Missing,
        Some(false) => DatabaseState::Invalid,
        Some(true) => DatabaseState::Valid,
    })
}
