//! Tests that the plan predicts the losses of each upgrade method, and that the cutover refuses them until they are
//! accepted by name.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use crate::upgrade_fixture::{query_via_socket, start_upgrade, two_versions, upgrade_status, wait_for_phase};
use anyhow::{Context, Result, ensure};
use lab::{ClusterBuilder, Lab, binaries, sql, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The view `slow` prevents the update of its extension. `inlined` and `called` need a search path, and `ratio` fails
/// only without rows.
const OBJECTS: &str = "CREATE EXTENSION pg_stat_statements; CREATE EXTENSION btree_gist;
    CREATE VIEW slow AS SELECT calls FROM pg_stat_statements;
    CREATE UNLOGGED TABLE cache AS SELECT 1 AS id;
    CREATE TABLE rates (r int PRIMARY KEY); INSERT INTO rates VALUES (2);
    CREATE FUNCTION rate(int) RETURNS int STABLE LANGUAGE sql AS 'SELECT r FROM rates';
    CREATE FUNCTION late(int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT r FROM rates); END';
    CREATE FUNCTION share() RETURNS bigint IMMUTABLE LANGUAGE sql AS 'SELECT 1 / count(*) FROM public.rates';
    CREATE MATERIALIZED VIEW inlined AS SELECT rate(r) FROM rates;
    CREATE VIEW indirect AS SELECT late(r) FROM rates; CREATE MATERIALIZED VIEW called AS TABLE indirect;
    CREATE MATERIALIZED VIEW ratio AS SELECT share();
    CREATE TABLE history AS SELECT generate_series(1, 10001) AS id; CREATE TABLE queue (id int);
    ALTER EXTENSION btree_gist ADD TABLE history; ALTER EXTENSION btree_gist ADD TABLE queue;
    UPDATE pg_extension SET extconfig = ARRAY['history'::regclass::oid], extcondition = ARRAY[''] WHERE extname = 'btree_gist'";

const IN_EVERY_METHOD: [&str; 4] = [
    "materialized-view:postgres:public.inlined",
    "physical-slot:archiver",
    "setting:vacuum_defer_cleanup_age",
    "unlogged-table:postgres:public.cache",
];
const CALLED: &str = "materialized-view:postgres:public.called";
const HISTORY: &str = "extension-table:postgres:public.history";
const QUEUE: &str = "extension-table:postgres:public.queue";
const UPDATE: &str = "extension-update:postgres:pg_stat_statements";
const OUTDATED: &str = "SELECT string_agg(name, ' ' ORDER BY name) FROM pg_available_extensions WHERE installed_version <> default_version";

struct Scenario {
    fixture: Fixture,
    server: SocketAddr,
    new_bin_dir: PathBuf,
}

impl Scenario {
    async fn new(
        lab: &Lab,
        (old, new_bin_dir): (PathBuf, PathBuf),
        (name, value): (&str, &str),
    ) -> Result<Scenario> {
        let configure = |cluster: ClusterBuilder| {
            cluster
                .postgres(&old)
                .data_nodes(1)
                .timing("default")
                .parameter("wal_level", "logical")
                .parameter(name, value)
        };
        let fixture = Fixture::start(lab, "losses", configure).await?;
        let server = fixture.cluster.node("n1").pg_address()?;
        sql::query(server, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
        Ok(Scenario {
            fixture,
            server,
            new_bin_dir,
        })
    }

    async fn with_losses(lab: &Lab) -> Result<Scenario> {
        let scenario = Scenario::new(lab, extension_versions()?, ("vacuum_defer_cleanup_age", "7")).await?;
        for statement in [
            OBJECTS,
            "INSERT INTO queue VALUES (1)",
            "SELECT pg_create_physical_replication_slot('archiver')",
        ] {
            sql::query(scenario.server, statement).await?;
        }
        Ok(scenario)
    }

    /// Returns the names of the differences that a passing plan predicts.
    async fn predicted(&self, method: &str) -> Result<BTreeSet<String>> {
        let to = binaries::major_version(&self.new_bin_dir).to_string();
        let bin_dir = self.new_bin_dir.display().to_string();
        let plan = [
            "upgrade",
            "plan",
            method,
            "--rehearse",
            "--to",
            &to,
            "--bin-dir",
            &bin_dir,
            "-o",
            "json",
        ];
        let plan: Value = serde_json::from_str(&self.fixture.cluster.pgctl_ok(&plan).await?)?;
        let mut checks = plan["checks"].as_array().context("no checks")?.iter();
        let check = checks
            .find(|it| it["id"] == "differences")
            .context("no prediction")?;
        let found = check["found"].as_array().context("no findings")?.iter();
        Ok(found.filter_map(Value::as_str).flat_map(names_in).collect())
    }

    async fn start(&self, method: &[&str], phase: &str) -> Result<()> {
        start_upgrade(&self.fixture, &self.new_bin_dir, method).await?;
        wait_for_phase(&self.fixture, phase).await
    }

    /// Checks that `command` is refused for exactly `names`, and succeeds once they are accepted.
    async fn switch_accepting(&self, command: &str, names: &BTreeSet<String>) -> Result<()> {
        let before = upgrade_status(&self.fixture).await?;
        let mut args = vec!["upgrade", command, "--yes"];
        let refused = self.fixture.cluster.pgctl(&args).await?;
        let named = names_in(&String::from_utf8_lossy(&refused.stderr));
        ensure!(!refused.status.success() && named == *names, "{refused:?}");
        ensure!(upgrade_status(&self.fixture).await?["upgrade"]["phase"] == before["upgrade"]["phase"]);
        args.extend(names.iter().flat_map(|name| ["--accept", name]));
        self.fixture.cluster.pgctl_ok(&args).await.map(drop)
    }

    /// Checks that the plan predicts the losses of every method, and those in `specific`.
    async fn ensure_predicted(&self, method: &str, specific: &[&str]) -> Result<()> {
        let predicted = self.predicted(method).await?;
        ensure!(predicted == common_and(specific), "{predicted:?}");
        Ok(())
    }
}

fn common_and(specific: &[&str]) -> BTreeSet<String> {
    IN_EVERY_METHOD
        .iter()
        .chain(specific)
        .map(ToString::to_string)
        .collect()
}

/// Extracts the quoted names of differences from a message.
pub fn names_in(message: &str) -> BTreeSet<String> {
    let names = message
        .split('"')
        .filter(|part| part.contains(':') && !part.contains(' '));
    names.map(str::to_owned).collect()
}

/// Returns PostgreSQL 15 and 18 with `pg_cron` and `pg_partman`.
fn extension_versions() -> Result<(PathBuf, PathBuf)> {
    let variable = "PGCTL_TEST_PG_EXTENSION_BINDIRS";
    let dirs = std::env::var(variable).context(variable)?;
    let (old, new) = dirs.split_once(':').context(variable)?;
    Ok((Path::new(old).into(), Path::new(new).into()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_copy_refuses_each_loss() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let it = Scenario::with_losses(&lab).await?;
    it.ensure_predicted("--copy-rows", &[HISTORY, QUEUE]).await?;
    it.start(&[], "following").await?;
    it.switch_accepting("cutover", &common_and(&[HISTORY, QUEUE, CALLED]))
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_copy_refuses_each_loss() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let it = Scenario::with_losses(&lab).await?;
    it.ensure_predicted("--copy-files", &[HISTORY, UPDATE]).await?;
    it.start(&["--copy-files"], "following").await?;
    sql::query(it.server, "INSERT INTO queue VALUES (2)").await?;
    it.switch_accepting("cutover", &common_and(&[HISTORY, UPDATE, QUEUE, CALLED]))
        .await?;
    wait_for_value(it.server, OUTDATED, "btree_gist pg_stat_statements").await?;
    it.fixture
        .cluster
        .pgctl_ok(&["upgrade", "finish", "--yes"])
        .await?;
    wait_for_value(it.server, OUTDATED, "pg_stat_statements").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pg_upgrade_refuses_each_loss() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let it = Scenario::with_losses(&lab).await?;
    sql::query(
        it.server,
        "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')",
    )
    .await?;
    sql::query(
        it.server,
        "CREATE UNLOGGED SEQUENCE ticket; SELECT nextval('ticket')",
    )
    .await?;
    let (slot, sequence) = ("logical-slot:cdc", "unlogged-sequence:postgres:public.ticket");
    it.ensure_predicted("--pg-upgrade", &[UPDATE, slot, sequence])
        .await?;
    it.start(&["--pg-upgrade"], "ready").await?;
    it.switch_accepting("cutover", &common_and(&[UPDATE, slot, sequence, CALLED]))
        .await?;
    wait_for_value(it.server, OUTDATED, "pg_stat_statements").await?;
    let rows = "SELECT concat_ws(' ', (SELECT count(*) FROM cache), nextval('ticket'), (SELECT count(*) FROM history), (TABLE queue))";
    let rows = sql::value(it.server, rows).await?;
    ensure!(rows == "0 1 10001 1", "{rows}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uncopied_rows_of_pg_partman_and_pg_cron_are_refused_and_survive_a_rollback() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let it = Scenario::new(
        &lab,
        extension_versions()?,
        ("shared_preload_libraries", "pg_cron"),
    )
    .await?;
    let objects =
        "CREATE EXTENSION pg_cron; CREATE SCHEMA partman; CREATE EXTENSION pg_partman SCHEMA partman;
        CREATE TABLE events (at timestamptz PRIMARY KEY) PARTITION BY RANGE (at);
        SELECT partman.create_parent('public.events', 'at', 'native', 'daily');
        ALTER TABLE partman.template_public_events REPLICA IDENTITY FULL";
    sql::query(it.server, objects).await?;
    for method in ["--copy-files", "--pg-upgrade"] {
        let predicted = it.predicted(method).await?;
        ensure!(predicted.is_empty(), "{method}: {predicted:?}");
    }
    sql::query(
        it.server,
        "INSERT INTO cron.job_run_details (runid) SELECT generate_series(1, 10001)",
    )
    .await?;
    let runs = "extension-table:postgres:cron.job_run_details";
    let predicted = it.predicted("--copy-rows").await?;
    ensure!(
        predicted.contains("extension-rows:postgres:pg_partman") && predicted.contains(runs),
        "{predicted:?}"
    );
    it.start(&[], "following").await?;
    it.switch_accepting("cutover", &predicted).await?;
    wait_for_value(
        it.server,
        "INSERT INTO cron.job_run_details (runid) VALUES (0) RETURNING runid",
        "0",
    )
    .await?;
    it.switch_accepting("rollback", &BTreeSet::from([runs.to_owned()]))
        .await?;
    let rows = "SELECT concat_ws(' ', parent_table, (SELECT count(*) FROM cron.job_run_details)) FROM partman.part_config";
    wait_for_value(it.server, rows, "public.events 10001").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rehearsal_opens_no_connection() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let it = Scenario::new(&lab, two_versions()?, ("work_mem", "7MB")).await?;
    sql::query(
        it.server,
        "CREATE EXTENSION dblink; CREATE TABLE calls (id serial PRIMARY KEY)",
    )
    .await?;
    // Planning the view evaluates the function, which writes to the real server.
    let view = format!(
        "CREATE FUNCTION report() RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT public.dblink_exec(
           'host={} port={} user=postgres', 'INSERT INTO calls DEFAULT VALUES') $$;
         CREATE MATERIALIZED VIEW reported AS SELECT report()",
        it.server.ip(),
        it.server.port()
    );
    sql::query(it.server, &view).await?;
    for method in ["--copy-rows", "--copy-files", "--pg-upgrade"] {
        let predicted = it.predicted(method).await?;
        ensure!(predicted.is_empty(), "{method}: {predicted:?}");
        ensure!(sql::value(it.server, "SELECT count(*) FROM calls").await? == "1");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_written_after_the_comparison_revert_the_cutover() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let it = Scenario::new(&lab, two_versions()?, ("work_mem", "7MB")).await?;
    let tables = "CREATE UNLOGGED TABLE cache (id int); CREATE TABLE queue (id int);
        CREATE EXTENSION hstore; ALTER EXTENSION hstore ADD TABLE queue";
    sql::query(it.server, tables).await?;
    sql::query(
        it.server,
        "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')",
    )
    .await?;
    it.start(&[], "following").await?;
    // After the comparison, the cutover creates a temporary slot and waits for the consumer of `cdc`.
    let write = async {
        wait_until("the cutover waits for the consumer", RECOVERY_TIMEOUT, || async {
            let slots =
                "SELECT count(*) FROM pg_replication_slots WHERE temporary AND plugin = 'test_decoding'";
            ensure!(
                query_via_socket(&lab, it.fixture.cluster.node("n1"), it.server.port() + 1, slots)? == "1"
            );
            Ok(())
        })
        .await?;
        sql::query(
            it.server,
            "INSERT INTO cache VALUES (1); INSERT INTO queue VALUES (1)",
        )
        .await?;
        sql::query(it.server, "SELECT pg_drop_replication_slot('cdc')").await
    };
    let (refused, _) = tokio::try_join!(it.fixture.cluster.pgctl(&["upgrade", "cutover", "--yes"]), write)?;
    let named = names_in(&String::from_utf8_lossy(&refused.stderr));
    ensure!(
        named.iter().eq([QUEUE, "unlogged-table:postgres:public.cache"]),
        "{refused:?}"
    );
    wait_for_value(it.server, "SELECT id FROM cache JOIN queue USING (id)", "1").await
}
