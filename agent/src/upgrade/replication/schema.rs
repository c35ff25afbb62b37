//! Copies roles, databases and schemas to the new cluster of a major upgrade with the new version's `pg_dump`,
//! `pg_dumpall` and `psql`. Also creates the upgrade's own objects in each database.
//!
//! `prepare` creates those objects on the old cluster, and thereby blocks schema changes. `ClientPrograms::copy_schema`
//! then dumps the schema, edits the dump's text with the functions further down, and loads it into the new cluster.
//! `old` and `new` always refer to the two clusters.

use crate::upgrade::error::UpgradeError;
use crate::upgrade::plan::check_queries::CHECKS;
use crate::upgrade::primary::{Primary, query_without_timeout};
use crate::upgrade::replication::database::Database;
use crate::upgrade::replication::query_text;
use crate::upgrade::replication::wal_marker;

use agent_postgres::{Instance, Session, UPGRADE_ROLE, quote_name, sql_literal, while_program_works};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

const SQL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a dump or a load may go without progress.
const PROGRAM_STALL_TIMEOUT: Duration = Duration::from_secs(1_800);
/// The SQLSTATEs for an object, database or schema that already exists.
const DUPLICATE_SQLSTATES: [&str; 3] = ["42710", "42P04", "42P06"];
/// The schema of the upgrade's own objects, in each database of both clusters.
pub(in crate::upgrade) const UPGRADE_SCHEMA: &str = "pgctl_upgrade";

/// Excludes the heartbeat tables that each cluster's agents maintain themselves. The rest of the `pgctl` schema records
/// schema changes (rollouts), and is copied.
const EXCLUDE_HEARTBEAT: &str = "--exclude-table=pgctl.(epoch|epoch_unix_us|pulse|pulse_unix_us)";

/// Lists the databases that are replicated.
pub(in crate::upgrade) async fn databases(old: &Session) -> Result<Vec<Database>, UpgradeError> {
    let sql = "SELECT datname, oid FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY oid";
    let rows = old.rows("list the databases", sql, SQL_TIMEOUT).await?;
    let parse_row = |row: Vec<Option<String>>| {
        let [name, oid] = <[Option<String>; 2]>::try_from(row).ok()?;
        Some(Database {
            name: name?,
            oid: oid?,
        })
    };
    Ok(rows.into_iter().filter_map(parse_row).collect())
}

/// Creates the upgrade's objects in a database of the old cluster: a marker table or sequence, which is written to
/// measure the subscriber's progress, and event triggers that reject schema changes, which logical replication does not
/// copy. Does nothing if they exist.
///
/// `system_id` is the new cluster's system identifier, which is stored in the view `other_side`. `feature_level` is the
/// protocol version that all agents understand.
pub(in crate::upgrade) async fn prepare(
    session: &Session,
    system_id: &str,
    new_major: u32,
    feature_level: u64,
) -> Result<(), UpgradeError> {
    let exists = format!(
        "SELECT 1 FROM pg_namespace WHERE nspname = {}",
        sql_literal(UPGRADE_SCHEMA)
    );
    let action = "prepare a database for the upgrade";
    let found = session.text(action, &exists, SQL_TIMEOUT).await?;
    if found.is_some() {
        return Ok(());
    }
    require_replica_identities(session, new_major).await?;
    // The event triggers prevent new publications from here on.
    let all_tables_publication =
        query_text(session, action, "SELECT 1 FROM pg_publication WHERE puballtables").await?;
    // A `FOR ALL TABLES` publication would include a marker table, so use a sequence if all agents support that.
    let marker = match all_tables_publication {
        Some(_) if feature_level >= wal_marker::MIN_FEATURE_LEVEL => MARKER_SEQUENCE.to_owned(),
        _ => format!("{MARKER_TABLE} INSERT INTO {UPGRADE_SCHEMA}.mark VALUES (1, 0), (2, 0);"),
    };
    let sql = format!(
        "BEGIN; CREATE SCHEMA {UPGRADE_SCHEMA}; {marker} \
         CREATE VIEW {UPGRADE_SCHEMA}.other_side AS SELECT {}::text AS system_id; {FREEZE_SCHEMA_SQL} COMMIT",
        sql_literal(system_id)
    );
    Ok(session.execute(action, &sql, SQL_TIMEOUT).await?)
}

/// Fails if publishing a table would make its updates fail. Tables and databases can be newer than the plan.
pub(in crate::upgrade) async fn require_replica_identities(
    session: &Session,
    new_major: u32,
) -> Result<(), UpgradeError> {
    let checks = CHECKS.iter();
    for check in checks.filter(|check| ["replica-identity", "generated-identity"].contains(&check.id)) {
        let sql = format!(
            "SELECT format('%s in database %I', found, current_database()) FROM ({}) checked (found) LIMIT 1",
            check.sql.replace("$TO", &new_major.to_string())
        );
        if let Some(table) = query_text(session, "check the replica identities", &sql).await? {
            return Err(UpgradeError::NoReplicaIdentity {
                table,
                hint: check.hint,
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
          AND command_tag NOT IN ('REINDEX', 'REFRESH MATERIALIZED VIEW', 'COMMENT') LIMIT 1;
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

/// The new version's client programs, run as the server's OS user.
pub(in crate::upgrade) struct ClientPrograms<'a> {
    pub server: &'a Instance,
    pub bin_dir: &'a Path,
}

impl ClientPrograms<'_> {
    /// Copies roles, their settings and memberships, and tablespaces. Idempotent.
    async fn copy_globals(&self, old: &Primary, new: &Primary) -> Result<(), UpgradeError> {
        let dump = self
            .run("pg_dumpall", &["--globals-only"], old, "postgres", None)
            .await?;
        let script: String = dump
            .stdout
            .lines()
            .filter(|line| !defines_agent_role(line))
            .flat_map(|line| [line, "\n"])
            .collect();
        let output = self
            .run(
                "psql",
                &["-X", "-q", "-v", "VERBOSITY=verbose"],
                new,
                "postgres",
                Some(script),
            )
            .await?;
        // `psql` continues after errors, and in verbose mode starts each with its SQLSTATE. Duplicates are harmless.
        let unexpected_error = output.stderr.lines().find(|line| {
            line.split_once("ERROR:  ")
                .is_some_and(|(_, message)| !DUPLICATE_SQLSTATES.iter().any(|code| message.starts_with(code)))
        });
        match unexpected_error {
            Some(line) => Err(UpgradeError::GlobalsRejected {
                detail: line.to_owned(),
            }),
            None => Ok(()),
        }
    }

    /// Copies a database with its settings and schema. The schema is loaded in one transaction, so it is complete if
    /// the upgrade's schema exists.
    pub async fn copy_schema(
        &self,
        old: &Primary,
        new: &Primary,
        database: &Database,
    ) -> Result<(), UpgradeError> {
        let admin_session = new.open("postgres").await?;
        let action = "check for a database on the new cluster";
        let name = sql_literal(&database.name);
        // Stop if an earlier attempt has already copied this database.
        let exists = format!("SELECT 1 FROM pg_database WHERE datname = {name}");
        let exists = admin_session.text(action, &exists, SQL_TIMEOUT).await?;
        if exists.is_some() {
            let session = new.open(&database.name).await?;
            let complete = format!(
                "SELECT 1 FROM pg_namespace WHERE nspname = {}",
                sql_literal(UPGRADE_SCHEMA)
            );
            let complete = session.text(action, &complete, SQL_TIMEOUT).await?;
            if complete.is_some() {
                return Ok(());
            }
        }
        // Copy the roles and tablespaces, dump the schema, and create the database if it is missing.
        self.copy_globals(old, new).await?;
        let exclude = format!("--exclude-schema={UPGRADE_SCHEMA}");
        let arguments = [
            "--schema-only",
            "--create",
            "--no-subscriptions",
            EXCLUDE_HEARTBEAT,
            &exclude,
        ];
        let dump = self.run("pg_dump", &arguments, old, &database.name, None).await?;
        let (create_database_sql, schema) =
            split_at_connect(&dump.stdout).ok_or(UpgradeError::DumpWithoutConnect)?;
        if exists.is_none() {
            self.run(
                "psql",
                &["-X", "-q", "-v", "ON_ERROR_STOP=1"],
                new,
                "postgres",
                Some(create_database_sql.to_owned()),
            )
            .await?;
        }
        // Adapt the dump to the new version, and load it together with the upgrade's own objects.
        let sql = "SELECT DISTINCT name FROM pg_available_extension_versions WHERE schema IS NOT NULL";
        let rows = admin_session.rows("list extensions", sql, SQL_TIMEOUT).await?;
        let fixed_schema_extensions: Vec<String> = rows
            .into_iter()
            .filter_map(|row| row.into_iter().next()?)
            .collect();
        let schema =
            omit_fixed_extension_schemas(&without_upgrade_objects(&schema), &fixed_schema_extensions);
        // The new cluster's agents may already have created the schema `pgctl`.
        let schema = tolerate_missing_functions(&schema).replacen(
            "\nCREATE SCHEMA pgctl;\n",
            "\nCREATE SCHEMA IF NOT EXISTS pgctl;\n",
            1,
        );
        // Use the same kind of marker as the old cluster. `wal_marker::is_used` is true if that is the sequence.
        let marker = match wal_marker::is_used(&old.open(&database.name).await?).await? {
            true => MARKER_SEQUENCE,
            false => MARKER_TABLE,
        };
        let complete = format!("{schema}\nCREATE SCHEMA {UPGRADE_SCHEMA}; {marker} {FREEZE_SCHEMA_SQL}");
        let arguments = ["-X", "-q", "-v", "ON_ERROR_STOP=1", "--single-transaction"];
        self.run("psql", &arguments, new, &database.name, Some(complete))
            .await?;
        Ok(())
    }

    /// Returns a script that creates the database with its rows.
    pub async fn dump_database(&self, server: &Primary, name: &str) -> Result<String, UpgradeError> {
        let arguments = ["--create", "--no-subscriptions"];
        Ok(self.run("pg_dump", &arguments, server, name, None).await?.stdout)
    }

    /// Runs a script from `dump_database` on `server`, and stops at the first error.
    pub async fn load(&self, server: &Primary, script: String) -> Result<(), UpgradeError> {
        let arguments = ["-X", "-q", "-v", "ON_ERROR_STOP=1"];
        self.run("psql", &arguments, server, "postgres", Some(script))
            .await
            .map(drop)
    }

    /// Runs a client program against `server`.
    ///
    /// A dump has the encoding of its database, which need not be UTF-8. To pass it through a `String` unchanged, each
    /// character of `input` and of the standard output represents one byte.
    async fn run(
        &self,
        program: &'static str,
        arguments: &[&str],
        server: &Primary,
        database: &str,
        input: Option<String>,
    ) -> Result<ProgramOutput, UpgradeError> {
        let path = self.bin_dir.join(program);
        let (conninfo, password) = server.program_conninfo(database, self.server.superuser());
        let mut command = self.server.programs().program_command(&path);
        command
            .args(arguments)
            .arg("--no-password")
            .arg(format!("--dbname={conninfo}"))
            .env("PGPASSWORD", password)
            .env("LC_ALL", "C")
            .stdin(if input.is_some() {
                Stdio::piped()
            } else {
                Stdio::null()
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut command = tokio::process::Command::from(command);
        let started = command.kill_on_drop(true).spawn();
        let mut child = started.map_err(|source| UpgradeError::ProgramNotStarted { path, source })?;
        let (pid, stdin) = (child.id(), child.stdin.take());
        let write = async {
            if let (Some(mut stdin), Some(text)) = (stdin, input) {
                // A program that exits early reports the reason on standard error.
                let bytes: Vec<u8> = text.chars().map(|byte| byte as u8).collect();
                let _ = stdin.write_all(&bytes).await;
            }
        };
        // Write the input and collect the output concurrently. `while_program_works` returns `None` if the program
        // makes no progress for `PROGRAM_STALL_TIMEOUT`.
        let finished = async { tokio::join!(write, child.wait_with_output()).1 };
        let output = while_program_works(pid, PROGRAM_STALL_TIMEOUT, Box::pin(finished))
            .await
            .ok_or(UpgradeError::ProgramStalled {
                program,
                after: PROGRAM_STALL_TIMEOUT,
            })?
            .map_err(|source| UpgradeError::ProgramIo { program, source })?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if !output.status.success() {
            return Err(UpgradeError::ProgramFailed {
                program,
                database: database.to_owned(),
                status: output.status,
                stderr: stderr.trim().to_owned(),
            });
        }
        Ok(ProgramOutput {
            stdout: output.stdout.into_iter().map(char::from).collect(),
            stderr,
        })
    }
}

struct ProgramOutput {
    stdout: String,
    stderr: String,
}

/// Returns whether `line` creates or alters one of the agents' roles, whose name may be quoted. The new cluster has its
/// own, with other passwords.
fn defines_agent_role(line: &str) -> bool {
    let roles = ["pgctl_replication", "pgctl_rewind", UPGRADE_ROLE];
    let verbs = ["CREATE ROLE ", "ALTER ROLE "];
    verbs
        .iter()
        .filter_map(|verb| line.strip_prefix(verb))
        .any(|rest| {
            roles.iter().any(|role| {
                let rest = rest
                    .strip_prefix(role)
                    .or_else(|| rest.strip_prefix(&quote_name(role)));
                rest.is_some_and(|rest| rest.starts_with([' ', ';']))
            })
        })
}

/// Splits the output of `pg_dump --create` at `\connect`, into the statements that create the database and its schema.
///
/// After the database's properties, `pg_dump` connects again. That would roll back the transaction in which the schema
/// is loaded, so the second `\connect` is removed.
fn split_at_connect(dump: &str) -> Option<(&str, String)> {
    let (create, rest) = dump.split_at(dump.find("\n\\connect ")? + 1);
    let (connect, schema) = rest.split_once('\n')?;
    // Search for the second `\connect` only from the database's properties onward.
    let (before, after) = schema.split_at(
        schema
            .find("; Type: DATABASE PROPERTIES;")
            .unwrap_or(schema.len()),
    );
    Some((
        create,
        before.to_owned() + &after.replacen(&format!("\n{connect}\n"), "\n", 1),
    ))
}

/// Prefixes of the dumped statements for the upgrade's objects outside its schema. These are created separately on the
/// new cluster.
const UPGRADE_STATEMENTS: [&str; 4] = [
    "CREATE EVENT TRIGGER pgctl_upgrade_",
    "ALTER EVENT TRIGGER pgctl_upgrade_",
    "CREATE PUBLICATION pgctl_upgrade ",
    "ALTER PUBLICATION pgctl_upgrade ",
];

/// Removes `WITH SCHEMA` for extensions that require a fixed schema, so that the server chooses it. The schema can
/// differ between versions, as with `pg_cron`.
fn omit_fixed_extension_schemas(schema: &str, fixed_schema: &[String]) -> String {
    let lines = schema.split_inclusive('\n').map(|line| {
        let definition = line.strip_prefix("CREATE EXTENSION IF NOT EXISTS ");
        let name = definition
            .and_then(|rest| rest.split_once(" WITH SCHEMA "))
            .map(|(name, _)| name);
        match name.filter(|name| {
            fixed_schema
                .iter()
                .any(|extension| quote_name(extension) == **name || extension == name)
        }) {
            Some(name) => format!("CREATE EXTENSION IF NOT EXISTS {name};\n"),
            None => line.to_owned(),
        }
    });
    lines.collect()
}

/// Makes `GRANT` and `REVOKE` on missing functions succeed, because a newer version of an extension can lack a
/// function. The comparison before the cutover reports such a privilege.
fn tolerate_missing_functions(schema: &str) -> String {
    // `pg_dump` starts each entry with a `-- Name:` comment, which shows whether it holds a function's privileges.
    let mut in_function_acl = false;
    let lines = schema.split_inclusive('\n').map(|line| {
        if line.starts_with("-- Name: ") {
            in_function_acl = line.starts_with("-- Name: FUNCTION ") && line.contains("; Type: ACL; ");
        }
        let is_statement =
            (line.starts_with("GRANT ") || line.starts_with("REVOKE ")) && line.ends_with(";\n");
        match in_function_acl && is_statement {
            true => format!("DO $pgctl$ BEGIN {line}EXCEPTION WHEN undefined_function THEN END $pgctl$;\n"),
            false => line.to_owned(),
        }
    });
    lines.collect()
}

/// Removes the statements that begin with one of `UPGRADE_STATEMENTS`. They can span several lines.
fn without_upgrade_objects(schema: &str) -> String {
    let mut kept = String::with_capacity(schema.len());
    let mut in_removed_statement = false;
    for line in schema.split_inclusive('\n') {
        in_removed_statement |= UPGRADE_STATEMENTS.iter().any(|own| line.starts_with(own));
        if !in_removed_statement {
            kept.push_str(line);
        }
        in_removed_statement &= !line.trim_end().ends_with(';');
    }
    kept
}

/// Updates the extensions after a file copy, which keeps their old versions. Returns an error for each one that could
/// not be updated, and stays at its version.
pub(in crate::upgrade) async fn update_extensions(
    new: &Primary,
    databases: &[Database],
) -> Result<Vec<String>, UpgradeError> {
    let outdated = "SELECT quote_ident(name) FROM pg_available_extensions WHERE installed_version <> default_version ORDER BY name";
    let mut failures = Vec::new();
    for database in databases {
        let session = new.open(&database.name).await?;
        for name in query_without_timeout(&session, outdated)
            .await?
            .into_iter()
            .flatten()
            .flatten()
        {
            // Run the update as the bootstrap superuser (OID 10). An extension's new objects belong to the user that
            // runs the script, and PostgreSQL records that user in their privileges.
            let update = format!(
                "SELECT set_config('role', rolname, true) FROM pg_roles WHERE oid = 10; ALTER EXTENSION {name} UPDATE"
            );
            if let Err(error) = new.run_long(&session, &update).await {
                failures.push(format!("{name} in {}: {error}", database.name));
            }
        }
    }
    Ok(failures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_the_upgrades_own_objects() {
        let dump = "CREATE EVENT TRIGGER mine ON sql_drop\n   EXECUTE FUNCTION f();\n\
                    CREATE EVENT TRIGGER pgctl_upgrade_drop ON sql_drop\n   EXECUTE FUNCTION pgctl_upgrade.freeze();\n\
                    ALTER PUBLICATION pgctl_upgrade OWNER TO postgres;\nSELECT 1;\n";
        let kept = "CREATE EVENT TRIGGER mine ON sql_drop\n   EXECUTE FUNCTION f();\nSELECT 1;\n";
        assert_eq!(without_upgrade_objects(dump), kept);
    }

    #[test]
    fn omits_schema_of_fixed_schema_extensions() {
        let dump = "CREATE EXTENSION IF NOT EXISTS pg_cron WITH SCHEMA public;\n\
                    CREATE EXTENSION IF NOT EXISTS hstore WITH SCHEMA app;\n";
        let moved = "CREATE EXTENSION IF NOT EXISTS pg_cron;\nCREATE EXTENSION IF NOT EXISTS hstore WITH SCHEMA app;\n";
        assert_eq!(omit_fixed_extension_schemas(dump, &["pg_cron".to_owned()]), moved);
    }

    #[test]
    fn only_privileges_on_functions_may_fail() {
        let grant = "GRANT ALL ON FUNCTION f() TO app;\n";
        let body = format!("-- Name: g(); Type: FUNCTION; Schema: public\n{grant}");
        assert_eq!(tolerate_missing_functions(&body), body);
        let acl = format!("-- Name: FUNCTION f(); Type: ACL; Schema: public\n{grant}");
        assert!(tolerate_missing_functions(&acl).contains(&format!("BEGIN {grant}EXCEPTION")));
    }

    #[test]
    fn splits_dump_at_connect() {
        let dump = "CREATE DATABASE app;\n\\unrestrict x\n\\connect app\n\\restrict x\nCREATE TABLE a ();\n";
        let (create, schema) = split_at_connect(dump).expect("the dump has a connect command");
        assert_eq!(create, "CREATE DATABASE app;\n\\unrestrict x\n");
        assert_eq!(schema, "\\restrict x\nCREATE TABLE a ();\n");
        assert_eq!(split_at_connect("CREATE TABLE a ();"), None);
    }

    #[test]
    fn only_the_reconnect_after_the_database_properties_is_removed() {
        let properties = "-- Name: app; Type: DATABASE PROPERTIES;\nALTER DATABASE app SET a TO b;\n";
        let comment = "COMMENT ON TABLE t IS '\n\\connect app\n';\n";
        let schema = |body: String| split_at_connect(&format!("\n\\connect app\n{body}")).unwrap().1;
        assert_eq!(
            schema(format!("{properties}\\connect app\n{comment}")),
            format!("{properties}{comment}")
        );
        assert_eq!(schema(comment.to_owned()), comment);
    }

    #[test]
    fn recognizes_the_agents_roles() {
        for line in [
            "CREATE ROLE pgctl_replication;",
            "ALTER ROLE pgctl_replication WITH NOSUPERUSER PASSWORD 'x';",
            "ALTER ROLE \"pgctl_rewind\" SET a TO b;",
        ] {
            assert!(defines_agent_role(line), "{line}");
        }
        for line in [
            "CREATE ROLE pgctl_replication2;",
            "CREATE ROLE app;",
            "GRANT pgctl_rewind TO app;",
        ] {
            assert!(!defines_agent_role(line), "{line}");
        }
    }
}
