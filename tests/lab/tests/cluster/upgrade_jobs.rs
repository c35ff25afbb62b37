//! Tests that only the cluster with the clients runs jobs during a major upgrade, and that a server's connections to
//! itself stay on it.
//!
//! PostgreSQL 15 has pg_cron 1.4, whose jobs run at most once a minute. The other versions have 1.6.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    ensure_replaced_by, query_via_socket, start_upgrade, switch_clusters, upgradable_cluster, wait_for_phase,
};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, binaries, wait_until};
use serde_json::Value;
use std::net::Ipv4Addr;
use std::path::PathBuf;

const OLD: u16 = 5432;
const NEW: u16 = 5433;
const SCHEMA: &str = "ALTER TABLE lab_writes REPLICA IDENTITY FULL; \
    CREATE EXTENSION pg_cron; CREATE EXTENSION dblink; CREATE EXTENSION postgres_fdw; \
    CREATE TABLE runs (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), job text, at timestamptz DEFAULT now()); \
    CREATE VIEW own_port AS SELECT current_setting('port') AS port; \
    CREATE SERVER here FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1'); \
    CREATE USER MAPPING FOR postgres SERVER here; \
    CREATE FOREIGN TABLE reached (port text) SERVER here OPTIONS (table_name 'own_port')";
const PARTITIONS: &str = "CREATE EXTENSION pg_partman; CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id); \
    SELECT create_parent('public.parts', 'id', '10'); INSERT INTO parts VALUES (1); \
    ALTER TABLE template_public_parts REPLICA IDENTITY FULL";
/// PostgreSQL 17.12 stores a column option that `pg_upgrade` of the earlier release 18.6 rejects. Debian's suites do
/// not always have minor releases of the same date. pgctl's sessions fire no event trigger, so the publication makes the
/// upgrade use a sequence instead of a table of its own.
const FORGET_COLUMN_VERSIONS: &str =
    "CREATE FUNCTION forget() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
    BEGIN UPDATE pg_catalog.pg_attribute SET attoptions = NULL WHERE attoptions::text ~ 'pg_attver'; END $$;
    CREATE PUBLICATION everything FOR ALL TABLES;
    CREATE EVENT TRIGGER forget ON ddl_command_end EXECUTE FUNCTION forget();
    COMMENT ON FUNCTION forget IS 'This statement fires the trigger for the existing tables.'";

fn bin_dir(major: u32) -> Result<PathBuf> {
    let dirs = std::env::var_os("PGCTL_TEST_PG_SCHEDULER_BINDIRS")
        .context("set PGCTL_TEST_PG_SCHEDULER_BINDIRS to the output of scripts/extension-servers 15 17 18")?;
    let found = std::env::split_paths(&dirs).find(|dir| binaries::major_version(dir) == major);
    found.with_context(|| format!("PostgreSQL {major} with pg_cron is missing"))
}

/// A cluster with one job. Methods select the old or the new cluster by its port.
struct Jobs {
    fixture: Fixture,
    /// Whether the cluster has pg_cron 1.6 and pg_partman 5.
    is_recent: bool,
}

impl Jobs {
    async fn start(lab: &Lab, major: u32, parameters: &[(&str, &str)]) -> Result<Jobs> {
        let mut builder = upgradable_cluster(Cluster::builder(lab, "jobs"), &bin_dir(major)?)
            .parameter("shared_preload_libraries", "pg_cron,pg_partman_bgw")
            .parameter("max_worker_processes", "16")
            .parameter("pg_partman_bgw.dbname", "postgres")
            .parameter("pg_partman_bgw.role", "postgres")
            .parameter("pg_partman_bgw.interval", "1");
        for (name, value) in parameters {
            builder = builder.parameter(name, value);
        }
        let mut cluster = builder.build()?;
        for name in cluster.names() {
            if let Some(postgres) = &mut cluster.node_mut(&name).config.postgres {
                postgres.listen.set_ip(Ipv4Addr::UNSPECIFIED.into());
            }
        }
        let jobs = Jobs {
            fixture: Fixture::from_cluster(cluster).await?,
            is_recent: major > 15,
        };
        jobs.query(OLD, SCHEMA)?;
        if jobs.is_recent {
            jobs.query(OLD, PARTITIONS)?;
            jobs.query(OLD, FORGET_COLUMN_VERSIONS)?;
        }
        jobs.schedule(OLD, "first")?;
        Ok(jobs)
    }

    fn primary(&self, port: u16) -> Result<&Node> {
        let cluster = &self.fixture.cluster;
        let is_primary = |node: &&Node| {
            query_via_socket(cluster.lab(), node, port, "SELECT pg_is_in_recovery()")
                .is_ok_and(|it| it == "f")
        };
        cluster.data_nodes().find(is_primary).context("a primary")
    }

    fn query(&self, port: u16, sql: &str) -> Result<String> {
        // With this name, a server that rejects clients does not terminate the session at a reload.
        let sql = format!("SET application_name = 'pgctl-test'; {sql}");
        let output = query_via_socket(self.fixture.cluster.lab(), self.primary(port)?, port, &sql)?;
        Ok(output.trim_start_matches("SET").trim().to_owned())
    }

    async fn wait_for(&self, port: u16, sql: &str, expected: &str) -> Result<()> {
        lab::wait_for_rows(sql, RECOVERY_TIMEOUT, || async {
            let found = self.query(port, sql)?;
            ensure!(found == expected, "{found} instead of {expected} at port {port}");
            Ok(())
        })
        .await
    }

    fn schedule(&self, port: u16, job: &str) -> Result<String> {
        let every = if self.is_recent { "1 seconds" } else { "* * * * *" };
        self.query(
            port,
            &format!("SELECT cron.schedule('{job}', '{every}', $$INSERT INTO runs (job) VALUES ('{job}')$$)"),
        )
    }

    /// Makes the jobs connect to the old primary's Unix socket, and returns its directory.
    fn use_socket(&self) -> Result<String> {
        self.query(
            OLD,
            "UPDATE cron.job SET nodename = current_setting('unix_socket_directories')",
        )?;
        self.query(OLD, "SHOW unix_socket_directories")
    }

    async fn upgrade(&self, method: &[&str], phase: &str) -> Result<()> {
        start_upgrade(&self.fixture, &bin_dir(18)?, &[&["--replace"], method].concat()).await?;
        wait_for_phase(&self.fixture, phase).await
    }

    async fn finish(&self) -> Result<()> {
        self.fixture
            .cluster
            .pgctl_ok(&["upgrade", "finish", "--yes"])
            .await?;
        wait_until("the cluster is replaced", RECOVERY_TIMEOUT, || {
            ensure_replaced_by(&self.fixture, 18)
        })
        .await
    }

    /// Waits until every job has run again on `serving`, and checks that its own scheduler accounts for each row. The
    /// `idle` cluster must have exactly the same rows.
    async fn assert_run_on(&self, serving: u16, idle: Option<u16>) -> Result<()> {
        // One query reads both values, because a run between two queries would count as surplus.
        let start = self.query(
            serving,
            "SELECT now() || ',' || coalesce(max(runid), 0) FROM cron.job_run_details WHERE status = 'succeeded'",
        )?;
        let (since, last_run) = start.split_once(',').context("two values")?;
        let runs = if self.is_recent { 4 } else { 1 };
        // The age lets a second scheduler's run arrive.
        let have_run = format!(
            "SELECT bool_and((SELECT count(*) >= {runs} FROM runs WHERE job = jobname \
             AND at BETWEEN '{since}' AND now() - interval '2s')) FROM cron.job"
        );
        self.wait_for(serving, &have_run, "t").await?;
        let surplus = format!(
            "SELECT count(*) - (SELECT count(*) FROM cron.job_run_details WHERE runid > {last_run}) FROM runs WHERE at > '{since}'"
        );
        // With several jobs, one may have overtaken another when `last_run` was read.
        assert!(
            self.query(serving, &surplus)?.parse::<i32>()? <= i32::from(self.is_recent),
            "a job ran twice"
        );
        let maintained = format!("SELECT count(*) FROM part_config WHERE maintenance_last_run > '{since}'");
        if self.is_recent {
            self.wait_for(serving, &maintained, "1").await?;
        }
        let Some(idle) = idle else { return Ok(()) };
        if self.is_recent {
            assert_eq!(
                self.query(idle, &maintained)?,
                "0",
                "pg_partman ran without clients"
            );
        }
        let until = self.query(serving, "SELECT now()")?;
        let rows = format!(
            "SELECT count(*), md5(string_agg(id::text, '' ORDER BY id)) FROM runs WHERE at < '{until}'"
        );
        lab::wait_for_rows("both clusters have the same runs", RECOVERY_TIMEOUT, || async {
            ensure!(self.query(serving, &rows)? == self.query(idle, &rows)?);
            Ok(())
        })
        .await
    }

    /// Checks where connections to the usual port arrive: those of each server, and those of a local application.
    fn assert_routes(&self, serving: u16, idle: u16) -> Result<()> {
        let via = |host: &str| {
            format!("SELECT * FROM dblink('host={host} port={OLD}', 'TABLE own_port') t (port text)")
        };
        for port in [serving, idle] {
            let node = self.primary(port)?;
            let mut queries = vec!["TABLE reached".to_owned(), via("localhost")];
            // The new cluster subscribes through the node's address while it has no clients.
            if (port, serving) != (NEW, OLD) {
                queries.push(via(&node.pg_address()?.ip().to_string()));
            }
            for sql in queries {
                match self.query(port, &sql) {
                    Ok(reached) => assert_eq!(reached, port.to_string(), "{sql}"),
                    Err(error) => assert!(
                        port == idle && format!("{error:#}").contains("pg_hba.conf"),
                        "{error:#}"
                    ),
                }
            }
            let args = [
                "-AtX",
                "-h",
                "127.0.0.1",
                "-U",
                "postgres",
                "-c",
                "TABLE own_port",
            ];
            let reached = node.host().output(
                self.fixture.cluster.lab().servers_run_as(),
                &bin_dir(18)?.join("psql"),
                &args,
            )?;
            assert_eq!(reached.trim(), serving.to_string());
        }
        Ok(())
    }

    /// Powers off the node that has both primaries, and starts it again after both clusters have failed over.
    async fn fail_over(&mut self) -> Result<()> {
        let name = self.primary(OLD)?.name().to_owned();
        assert_eq!(self.primary(NEW)?.name(), name);
        self.fixture.cluster.node_mut(&name).power_off()?;
        for port in [OLD, NEW] {
            self.wait_for(port, "SELECT 1", "1").await?;
        }
        self.fixture.cluster.node_mut(&name).start().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_jobs_of_an_old_pg_cron_run_once() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut jobs = Jobs::start(&lab, 15, &[]).await?;
    jobs.upgrade(&[], "following").await?;
    jobs.assert_routes(OLD, NEW)?;
    switch_clusters(&jobs.fixture, "cutover", "switched").await?;
    jobs.schedule(NEW, "second")?;
    jobs.assert_routes(NEW, OLD)?;
    jobs.assert_run_on(NEW, Some(OLD)).await?;
    switch_clusters(&jobs.fixture, "rollback", "following").await?;
    jobs.assert_run_on(OLD, Some(NEW)).await?;
    jobs.assert_routes(OLD, NEW)?;
    switch_clusters(&jobs.fixture, "cutover", "switched").await?;
    jobs.fail_over().await?;
    jobs.assert_run_on(NEW, None).await?;
    jobs.assert_routes(NEW, OLD)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn background_workers_follow_the_clients_through_failovers() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut jobs = Jobs::start(&lab, 17, &[("cron.use_background_workers", "on")]).await?;
    jobs.upgrade(&["--copy-files"], "following").await?;
    jobs.assert_run_on(OLD, Some(NEW)).await?;
    // A job that is running at the cutover must not commit afterward.
    jobs.query(
        OLD,
        "SELECT cron.schedule('slow', '1 seconds', 'SELECT pg_sleep(600)')",
    )?;
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    jobs.wait_for(OLD, sleeping, "1").await?;
    switch_clusters(&jobs.fixture, "cutover", "switched").await?;
    assert_eq!(jobs.query(OLD, sleeping)?, "0");
    jobs.query(NEW, "SELECT cron.unschedule('slow')")?;
    jobs.assert_run_on(NEW, Some(OLD)).await?;
    jobs.fail_over().await?;
    jobs.assert_run_on(NEW, Some(OLD)).await?;
    jobs.finish().await?;
    jobs.assert_run_on(OLD, None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn socket_jobs_follow_a_cutover_a_rollback_and_an_abort() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let jobs = Jobs::start(&lab, 17, &[]).await?;
    jobs.use_socket()?;
    jobs.upgrade(&["--copy-files"], "following").await?;
    jobs.assert_run_on(OLD, Some(NEW)).await?;
    switch_clusters(&jobs.fixture, "cutover", "switched").await?;
    jobs.assert_run_on(NEW, Some(OLD)).await?;
    switch_clusters(&jobs.fixture, "rollback", "following").await?;
    jobs.assert_run_on(OLD, Some(NEW)).await?;
    jobs.fixture
        .cluster
        .pgctl_ok(&["upgrade", "abort", "--yes"])
        .await?;
    jobs.assert_run_on(OLD, None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_get_the_right_port_after_pg_upgrade_and_finish() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let jobs = Jobs::start(&lab, 17, &[]).await?;
    let socket_dir = jobs.use_socket()?;
    jobs.upgrade(&["--pg-upgrade"], "ready").await?;
    switch_clusters(&jobs.fixture, "cutover", "switched").await?;
    jobs.wait_for(
        NEW,
        "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'",
        "1",
    )
    .await?;
    jobs.schedule(NEW, "second")?;
    jobs.assert_run_on(NEW, None).await?;
    jobs.finish().await?;
    // The primary has moved, and each node of the lab has its own socket directory.
    let moved = format!(
        "UPDATE cron.job SET nodename = current_setting('unix_socket_directories') WHERE nodename = '{socket_dir}'"
    );
    jobs.wait_for(OLD, &moved, "UPDATE 1").await?;
    jobs.assert_run_on(OLD, None).await
}

/// Returns the verdict of a check of `plan`, followed by the sorted names of its findings.
async fn plan_check(jobs: &Jobs, id: &str) -> Result<Vec<String>> {
    let new = bin_dir(18)?.display().to_string();
    let args = [
        "upgrade",
        "plan",
        "--to",
        "18",
        "--bin-dir",
        &new,
        "--no-rehearse",
        "-o",
        "json",
    ];
    let plan: Value = serde_json::from_slice(&jobs.fixture.cluster.pgctl(&args).await?.stdout)?;
    let check = plan["checks"]
        .as_array()
        .and_then(|all| all.iter().find(|it| it["id"] == id));
    let check = check.with_context(|| plan.to_string())?;
    let found = check["found"].as_array().into_iter().flatten();
    let mut names: Vec<_> = found.filter_map(|it| it.as_str()?.split('"').nth(1)).collect();
    names.sort_unstable();
    Ok(check["verdict"]
        .as_str()
        .into_iter()
        .chain(names)
        .map(str::to_owned)
        .collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_refuses_jobs_that_cannot_be_stopped() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let jobs = Jobs::start(&lab, 15, &[("cron.use_background_workers", "on")]).await?;
    jobs.use_socket()?;
    query_via_socket(
        &lab,
        jobs.primary(OLD)?,
        OLD,
        "ALTER SYSTEM SET pg_partman_bgw.dbname = 'postgres'",
    )?;
    let expected = [
        "block",
        "job:1",
        "job:cron.use_background_workers",
        "job:pg_partman_bgw.dbname",
    ];
    assert_eq!(plan_check(&jobs, "jobs").await?, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn socket_connections_and_unknown_libraries_must_be_accepted() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let jobs = Jobs::start(
        &lab,
        15,
        &[("shared_preload_libraries", "pg_cron, $libdir/tcn.so")],
    )
    .await?;
    jobs.query(
        OLD,
        "CREATE SERVER socket FOREIGN DATA WRAPPER postgres_fdw; \
         CREATE FUNCTION audit() RETURNS text RETURN dblink_exec('dbname=postgres', 'CHECKPOINT'); \
         CREATE FUNCTION by_tcp() RETURNS text RETURN dblink_exec('host=localhost', 'CHECKPOINT')",
    )?;
    let names = [
        "self-connection:postgres:public.audit",
        "self-connection:postgres:socket",
        "background-worker:tcn",
    ];
    assert_eq!(
        plan_check(&jobs, "self-connections").await?,
        ["warn", names[0], names[1]]
    );
    assert_eq!(
        plan_check(&jobs, "preloaded-libraries").await?,
        ["warn", names[2]]
    );
    assert_eq!(plan_check(&jobs, "dblink").await?, ["warn", "postgres"]);
    jobs.upgrade(&[], "following").await?;
    let mut args = vec!["upgrade", "cutover", "--yes"];
    let refusal = jobs
        .fixture
        .cluster
        .pgctl_ok(&args)
        .await
        .err()
        .context("a refusal")?;
    for name in names {
        assert!(format!("{refusal:#}").contains(name), "{refusal:#}");
        args.extend(["--accept", name]);
    }
    jobs.fixture.cluster.pgctl_ok(&args).await.map(drop)
}
