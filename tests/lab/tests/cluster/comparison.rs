//! Tests the comparison of restored backups and standbys with the primary.

use crate::archive::create_repository_dir;
use crate::cli_helpers::{expect_error_id, json};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, ClusterBuilder, Lab, binaries, sql, wait_until};
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

const DRILL: [&str; 2] = ["backup", "drill"];

/// A running cluster with a repository.
struct Compared {
    cluster: Cluster,
    primary: String,
    address: SocketAddr,
    standby: String,
}

impl Compared {
    async fn start(lab: &Lab, builder: ClusterBuilder) -> Result<Compared> {
        let mut cluster = builder.repository(&create_repository_dir(lab)?).build()?;
        let (primary, address) = start_in_sync(&mut cluster).await?;
        let standby = cluster.data_nodes().find(|node| node.name() != primary);
        let standby = standby.context("no standby")?.name().to_owned();
        Ok(Compared {
            cluster,
            primary,
            address,
            standby,
        })
    }

    async fn run(&self, statements: &[&str]) -> Result<()> {
        for statement in statements {
            sql::query(self.address, statement).await?;
        }
        Ok(())
    }

    async fn drill(&self) -> Result<Value> {
        Ok(json(&self.cluster, &DRILL).await?["comparison"].take())
    }

    fn standby_command(&self) -> [&str; 4] {
        ["backup", "drill", "--standby", &self.standby]
    }

    async fn compare_standby(&self) -> Result<Value> {
        json(&self.cluster, &self.standby_command()).await
    }

    /// Writes the standby's pages to its files, so that a restart does not replay earlier changes.
    async fn flush_standby(&self) -> Result<()> {
        self.run(&["CHECKPOINT"]).await?;
        let redo = "SELECT redo_lsn FROM pg_control_checkpoint()";
        let expected = sql::value(self.address, redo).await?;
        let standby = self.cluster.node(&self.standby).pg_address()?;
        wait_for_value(standby, &format!("CHECKPOINT; {redo}"), &expected).await
    }

    /// Waits until `pgctl status` has exactly these problems about differing data, and returns its output.
    async fn wait_for_problems(&self, expected: &[&str]) -> Result<String> {
        wait_until("the status shows the comparisons", RECOVERY_TIMEOUT, || async {
            let status = json(&self.cluster, &["status"]).await?;
            let problems = status["safety"]["problems"].as_array().context("no problems")?;
            let ids = problems.iter().filter_map(|problem| problem["id"].as_str());
            let ids: Vec<&str> = ids.filter(|id| id.ends_with("-differs")).collect();
            ensure!(ids == expected, "{ids:?}");
            Ok(())
        })
        .await?;
        self.cluster.pgctl_ok(&["status"]).await
    }
}

fn count(comparison: &Value, name: &str) -> Result<u64> {
    comparison[name]
        .as_u64()
        .with_context(|| format!("no {name} in {comparison}"))
}

fn is_skipped(comparison: &Value, object: &str) -> bool {
    comparison["not_compared"].to_string().contains(object)
}

/// A `pgbench` that is killed on drop.
struct Pgbench(Child);

impl Drop for Pgbench {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Kinds of tables and values that a comparison could get wrong. They do not change, so all must be compared.
const STILL: &str = "
CREATE TYPE pair AS (a int, b text);
CREATE TABLE \"still odd\" (j json, p point, f float8, t timestamptz, i interval, m money, b bytea, r regclass[],
  c pair, a aclitem, toasted text, gone int, \"quo\"\"te\" int GENERATED ALWAYS AS (1) STORED);
INSERT INTO \"still odd\" SELECT '{}', '(1,2)', 0.1, now(), '1 day', 3, 'x', '{pg_class}', (1, 'b')::pair,
  'postgres=r/postgres', string_agg(md5(g::text), '') FROM generate_series(1, 2000) g;
ALTER TABLE \"still odd\" DROP gone, ADD later int DEFAULT 7, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE TABLE still_parts (id int PRIMARY KEY, tags int[]) PARTITION BY HASH (id);
CREATE TABLE still_part PARTITION OF still_parts FOR VALUES WITH (MODULUS 1, REMAINDER 0);
CREATE INDEX ON still_parts USING gin (tags);
INSERT INTO still_parts SELECT g, ARRAY[g] FROM generate_series(1, 100) g;
CREATE TABLE still_empty ();
CREATE MATERIALIZED VIEW still_view AS TABLE still_parts;
CREATE MATERIALIZED VIEW still_unfilled AS TABLE still_parts WITH NO DATA;
CREATE UNLOGGED TABLE still_unlogged AS TABLE still_parts;
CREATE SEQUENCE still_down INCREMENT -3 CACHE 5;
SELECT nextval('still_down'), lo_from_bytea(0, 'large');
CREATE EXTENSION amcheck;";

const CHANGING: &str = "
CREATE TYPE mood AS ENUM ('a');
CREATE TABLE moods AS SELECT 'a'::mood AS m;
CREATE TABLE truncated (id serial PRIMARY KEY);
CREATE TABLE rewritten AS SELECT g AS id FROM generate_series(1, 1000) g;
CREATE TABLE queue (id bigserial PRIMARY KEY);";

const DDL_SCRIPT: &str = "
TRUNCATE truncated RESTART IDENTITY;
INSERT INTO truncated SELECT FROM generate_series(1, 50);
ALTER TYPE mood RENAME VALUE 'a' TO 'b';
ALTER TABLE rewritten ALTER id TYPE bigint;
CREATE TABLE fleeting AS SELECT 1 AS id;
CREATE TEMPORARY TABLE scratch (id serial);
BEGIN;
SAVEPOINT s;
INSERT INTO queue SELECT FROM generate_series(1, 500);
RELEASE s;
\\sleep 100 ms
COMMIT;
DELETE FROM queue WHERE id % 50 <> 0;
VACUUM queue, pgbench_accounts, pgbench_tellers, pgbench_branches;
ALTER TYPE mood RENAME VALUE 'b' TO 'a';
ALTER TABLE rewritten ALTER id TYPE int;
VACUUM FULL rewritten;
DROP TABLE fleeting, scratch;
";

macro_rules! load_tests {
    ($($name:ident: $major:literal),*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            Box::pin(no_false_alarm_under_load($major)).await
        }
    )*};
}

load_tests!(
    no_false_alarm_on_13: 13,
    no_false_alarm_on_14: 14,
    no_false_alarm_on_15: 15,
    no_false_alarm_on_16: 16,
    no_false_alarm_on_17: 17,
    no_false_alarm_on_18: 18,
    no_false_alarm_on_19: 19
);

async fn no_false_alarm_under_load(major: u32) -> Result<()> {
    let (lab, bin_dir) = (Lab::new()?, binaries::postgres_version(major)?);
    let builder = Cluster::builder(&lab, "load").data_nodes(2).postgres(&bin_dir);
    let it = Compared::start(&lab, builder).await?;
    let pgbench = |arguments: &[&str]| {
        let mut command = Command::new(bin_dir.join("pgbench"));
        let (host, port) = (it.address.ip().to_string(), it.address.port().to_string());
        command
            .args(["-h", &host, "-p", &port, "-U", "postgres"])
            .args(arguments)
            .arg("postgres");
        command.stdout(Stdio::null()).spawn().map(Pgbench)
    };
    ensure!(
        pgbench(&["-i", "-q"])?.0.wait()?.success(),
        "pgbench could not create its tables"
    );
    it.run(&[
        CHANGING,
        "CREATE DATABASE other",
        "ALTER DATABASE other SET extra_float_digits = -5",
    ])
    .await?;
    sql::query_in(it.address, "other", STILL).await?;
    let script = lab.dir().join("ddl.sql");
    fs::write(&script, DDL_SCRIPT)?;
    let mut load = [
        pgbench(&["-n", "-T", "3600", "-c", "4", "-R", "300"])?,
        pgbench(&["-n", "-T", "3600", "-f", &script.display().to_string()])?,
    ];
    it.cluster.pgctl_ok(&["backup", "create"]).await?;
    // On a standby, the check of an index may have to yield to replay.
    let is_unexpected = |object: &Value| {
        let text = object.as_str().unwrap_or_default();
        !text.starts_with("index ") && (text.contains("pgbench_") || text.contains("other"))
    };
    for round in 0..4 {
        let found = if round % 2 == 0 {
            it.drill().await?
        } else {
            it.compare_standby().await?
        };
        eprintln!("{found}");
        ensure!(
            found["outcome"] == "equal" && found["ends_rotation"] == true,
            "{found}"
        );
        ensure!(
            count(&found, "rows")? > 100_000 && count(&found, "indexes")? > 100,
            "{found}"
        );
        ensure!(
            count(&found, "sequences")? > 0 && count(&found, "unchecked_indexes")? > 0,
            "{found}"
        );
        ensure!(
            !found["not_compared"]
                .as_array()
                .context("no list")?
                .iter()
                .any(is_unexpected),
            "{found}"
        );
    }
    for pgbench in &mut load {
        ensure!(pgbench.0.try_wait()?.is_none(), "pgbench has failed");
    }
    it.wait_for_problems(&[]).await.map(drop)
}

/// A standby loses writes, as on faulty storage. Its pages are well formed, and have valid checksums.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_writes_are_named_until_they_are_repaired() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "lost").data_nodes(2).witnesses(1);
    let mut it = Compared::start(&lab, builder.parameter("autovacuum", "off")).await?;
    it.run(&[
        "CREATE EXTENSION amcheck; CREATE SEQUENCE numbers;
         CREATE TABLE prices AS SELECT g AS id, 1 AS price FROM generate_series(1, 100) g;
         CREATE TABLE indexed (id int PRIMARY KEY); INSERT INTO indexed VALUES (1);
         CREATE TABLE mapped AS SELECT g AS id FROM generate_series(1, 1000) g",
        "VACUUM FREEZE",
    ])
    .await?;
    it.flush_standby().await?;
    let mut old_files = Vec::new();
    for (relation, fork) in [
        ("prices", ""),
        ("numbers", ""),
        ("indexed_pkey", ""),
        ("mapped", "_vm"),
    ] {
        let file = sql::value(it.address, &format!("SELECT pg_relation_filepath('{relation}')")).await?;
        let path = it.cluster.node(&it.standby).data_dir()?.join(file + fork);
        old_files.push((fs::read(&path)?, path));
    }
    // The first read of a changed page writes the whole page to the WAL, which would repair the standby later.
    it.run(&[
        "UPDATE prices SET price = 2 WHERE id = 50; SELECT setval('numbers', 1000); INSERT INTO indexed VALUES (2);
         DELETE FROM mapped WHERE id = 1",
        "VACUUM FREEZE prices, indexed",
        "TABLE mapped",
    ])
    .await?;
    it.flush_standby().await?;
    it.cluster.node_mut(&it.standby).power_off()?;
    for (content, path) in old_files {
        fs::write(path, content)?;
    }
    it.cluster.node_mut(&it.standby).start().await?;
    it.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let price = "SELECT price FROM prices WHERE id = 50";
    wait_for_value(it.cluster.node(&it.standby).pg_address()?, price, "1").await?;

    let named = [
        "table \"public.prices\"",
        "sequence \"public.numbers\"",
        "index \"indexed_pkey\"",
    ];
    expect_error_id(&it.cluster, &it.standby_command(), "standby-differs", &named).await?;
    it.cluster
        .pgctl_ok(&["backup", "create", "--node", &it.standby])
        .await?;
    expect_error_id(&it.cluster, &DRILL, "drill-failed", &named).await?;
    let status = it
        .wait_for_problems(&["backup-differs", "standby-differs"])
        .await?;
    ensure!(
        status.contains("visibility map of table \"public.mapped\""),
        "{status}"
    );
    wait_until("the metric counts the differences", RECOVERY_TIMEOUT, || async {
        let metrics = it.cluster.node(&it.primary).http("/metrics").await?.body;
        let is_expected =
            |line: &str| line.starts_with("pgctl_comparison_differences") && line.ends_with("\"backups\"} 4");
        ensure!(metrics.lines().any(is_expected), "{metrics}");
        Ok(())
    })
    .await?;

    // The wrong backup is the only one. It must seed no standby, even once no node differs any more.
    let config = it.cluster.config_path(&it.primary);
    for _ in 0..2 {
        it.cluster.pgctl_ok(&["reinit", &it.standby, "--yes"]).await?;
        it.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        wait_for_value(it.cluster.node(&it.standby).pg_address()?, price, "2").await?;
        it.compare_standby().await?;
        it.wait_for_problems(&["backup-differs"]).await?;
    }
    let next = json(
        &it.cluster,
        &["backup", "create", "--incremental", "--node", &it.primary],
    )
    .await?;
    let listed = json(&it.cluster, &["backup", "list", "--config", &config]).await?;
    ensure!(
        listed[0]["warning"].is_string() && listed[1]["id"] == next["id"],
        "{listed}"
    );
    ensure!(
        listed[1]["warning"].is_null() && listed[1]["parent"].is_null(),
        "{listed}"
    );
    it.drill().await?;
    let status = it.wait_for_problems(&[]).await?;
    ensure!(status.matches("every table was equal").count() == 2, "{status}");
    let on_primary = ["backup", "drill", "--standby", &it.primary];
    expect_error_id(&it.cluster, &on_primary, "not-a-standby", &[]).await
}

/// Waits until a comparison runs a query that contains `text`, and returns only when that has lasted for a while.
async fn wait_for_query(server: SocketAddr, text: &str) -> Result<()> {
    let running = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pgctl-compare%' AND state = 'active' \
         AND query LIKE '%{text}%' AND query_start < now() - interval '1 s'"
    );
    wait_for_value(server, &running, "1").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn yields_to_ddl_replay_and_a_switchover() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "yield").data_nodes(2);
    let it = Compared::start(&lab, builder.parameter("max_standby_streaming_delay", "-1")).await?;
    let standby = it.cluster.node(&it.standby).pg_address()?;
    // On a standby, checking this index takes a day.
    it.run(&["CREATE EXTENSION amcheck; CREATE TABLE marks AS SELECT 1 AS id;
         CREATE FUNCTION stall(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
           AS 'BEGIN PERFORM pg_sleep(86400) WHERE pg_is_in_recovery(); RETURN $1; END';
         CREATE INDEX stalling ON marks (stall(id));
         CREATE ROLE app; CREATE TABLE foreign_code (id int); CREATE FUNCTION own(int) RETURNS int IMMUTABLE
           LANGUAGE sql AS 'SELECT $1'; ALTER FUNCTION own OWNER TO app; CREATE INDEX ON foreign_code (own(id))"])
        .await?;
    let (found, ()) = tokio::try_join!(it.compare_standby(), async {
        wait_for_query(standby, "bt_index_check").await?;
        it.run(&["DROP TABLE marks"]).await?;
        wait_for_value(standby, "SELECT to_regclass('marks') IS NULL", "t").await
    })?;
    ensure!(
        is_skipped(&found, "due to user request") && is_skipped(&found, "foreign_code"),
        "{found}"
    );

    // These small numbers print as 131,072 digits each, so reading the table takes many minutes.
    it.run(&[
        "CREATE TABLE slow AS SELECT array_fill(1e131071, ARRAY[100]) AS n FROM generate_series(1, 20000)",
    ])
    .await?;
    for ddl in [
        "BEGIN; LOCK slow; COMMIT",
        "CREATE INDEX CONCURRENTLY ON foreign_code (id)",
    ] {
        let (found, ()) = tokio::try_join!(it.compare_standby(), async {
            wait_for_query(it.address, "slow").await?;
            it.run(&["INSERT INTO slow VALUES (NULL)", ddl]).await
        })?;
        ensure!(is_skipped(&found, "public.slow"), "{found}");
    }

    it.cluster.pgctl_ok(&["backup", "create"]).await?;
    let (found, _) = tokio::try_join!(it.drill(), async {
        wait_for_query(it.address, "slow").await?;
        it.cluster
            .pgctl_ok(&["switchover", "--to", &it.standby, "--yes"])
            .await
    })?;
    ensure!(found["outcome"] == "not-compared", "{found}");
    let status = it.wait_for_problems(&[]).await?;
    ensure!(status.contains("backups: no rotation"), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_budget_takes_tables_and_their_parts_in_rotation() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "rotation").data_nodes(2);
    let it = Compared::start(&lab, builder).await?;
    it.run(&[
        "CREATE TABLE large (id int, filler char(1000)) WITH (fillfactor = 10)",
        "INSERT INTO large SELECT g, '' FROM generate_series(1, 5000) g",
        "ALTER DATABASE template1 ALLOW_CONNECTIONS false",
    ])
    .await?;
    let whole = it.compare_standby().await?;
    ensure!(is_skipped(&whole, "template1"), "{whole}");
    it.cluster
        .pgctl_ok(&["config", "set", "drill_compare_ms=1"])
        .await?;
    let mut parts: Vec<Value> = Vec::new();
    while parts.last().is_none_or(|part| part["ends_rotation"] == false) {
        ensure!(parts.len() < 200, "the rotation does not end");
        parts.push(it.compare_standby().await?);
    }
    let tables: u64 = parts
        .iter()
        .map(|part| count(part, "tables"))
        .sum::<Result<_>>()?;
    ensure!(
        tables == count(&whole, "tables")?,
        "{tables} tables instead of those of {whole}"
    );
    // Each block of `large` has one row.
    let large: Vec<&Value> = parts.iter().rev().take(3).map(|part| &part["rows"]).collect();
    ensure!(large == [904, 2048, 2048], "{large:?}");

    // A drill on another node continues the rotation.
    it.cluster.pgctl_ok(&["backup", "create"]).await?;
    let first = it.drill().await?;
    it.cluster
        .pgctl_ok(&["config", "set", "drill_compare_ms=5min"])
        .await?;
    let rest = json(&it.cluster, &["backup", "drill", "--node", &it.primary]).await?["comparison"].take();
    ensure!(
        first["ends_rotation"] == false && rest["ends_rotation"] == true,
        "{first} {rest}"
    );
    ensure!(
        count(&first, "tables")? + count(&rest, "tables")? == tables,
        "{first} {rest}"
    );
    let status = it.wait_for_problems(&[]).await?;
    ensure!(
        status.matches("objects not compared: 1\n").count() == 2,
        "{status}"
    );
    Ok(())
}

/// Indexes whose expressions depend on the time zone, an event trigger that needs a search path, and a closed database.
const PECULIAR: &str = "
CREATE EXTENSION amcheck;
REVOKE CONNECT ON DATABASE postgres FROM PUBLIC;
CREATE FUNCTION day_of(timestamptz) RETURNS date LANGUAGE sql IMMUTABLE AS 'SELECT $1::date';
CREATE TABLE local AS SELECT timestamptz '2026-01-01' + g * interval '7 min' AS at FROM generate_series(1, 2000) g;
CREATE INDEX ON local (day_of(at));
CREATE TABLE mixed AS TABLE local;
CREATE INDEX ON mixed (day_of(at));
SET TimeZone = 'Asia/Tokyo';
INSERT INTO mixed TABLE local;
CREATE SEQUENCE wheel MAXVALUE 50 CYCLE;
CREATE SEQUENCE reset;
CREATE TABLE ddl_log (tag text);
CREATE FUNCTION log_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO ddl_log VALUES (tg_tag); END';
CREATE EVENT TRIGGER log_ddl ON ddl_command_end EXECUTE FUNCTION log_ddl();
ALTER EVENT TRIGGER log_ddl ENABLE ALWAYS";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healthy_database_passes_whatever_its_zones_triggers_and_sequences() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "peculiar").data_nodes(2);
    let it = Compared::start(&lab, builder.parameter("timezone", "Europe/Berlin")).await?;
    it.run(&[PECULIAR]).await?;
    it.cluster.pgctl_ok(&["backup", "create"]).await?;
    let session = sql::connect(it.address).await?;
    let churn = async {
        for round in 0_u32.. {
            let reset = if round % 20 == 0 {
                "setval('reset', 1)"
            } else {
                "nextval('reset')"
            };
            session
                .batch_execute(&format!("SELECT nextval('wheel'), {reset}, pg_sleep(0.002)"))
                .await?;
        }
        anyhow::Ok(())
    };
    let compare = async {
        for round in 0..8 {
            let found = if round < 2 {
                it.drill().await?
            } else {
                it.compare_standby().await?
            };
            ensure!(
                found["outcome"] == "equal" && found["ends_rotation"] == true,
                "{found}"
            );
            ensure!(
                is_skipped(&found, "mixed_day_of_idx") && !is_skipped(&found, "local"),
                "{found}"
            );
        }
        Ok(())
    };
    tokio::select! {
        result = churn => result?,
        result = compare => result?,
    }
    let rights = "SELECT rolsuper OR has_table_privilege(oid, 'local', 'INSERT, UPDATE, DELETE') OR rolpassword IS NOT NULL \
                  FROM pg_authid WHERE rolname = 'pgctl_compare'";
    wait_for_value(it.address, rights, "f").await
}
