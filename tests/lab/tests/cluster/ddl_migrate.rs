//! Tests `pgctl ddl migrate`, and `pgctl ddl apply` on directories. The files insert numbers into the table `runs`,
//! which therefore shows how often and in which order they ran.

mod flyway;
mod new_databases;
mod tools;
mod traffic;

use crate::cli_helpers::{expect_error_id, run_pgctl};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync};
use crate::rollouts::{OWNER, connect, value};
use anyhow::{Result, ensure};
use lab::{Cluster, ClusterBuilder, Lab, wait_until};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use tokio_postgres::Client;

const SETUP: &str = "CREATE TABLE runs (id serial PRIMARY KEY, n int); \
    CREATE TABLE items (id int PRIMARY KEY, price int); \
    INSERT INTO items SELECT n, 5 FROM generate_series(1, 100) n; ANALYZE items";
const RUNS: &str = "SELECT string_agg(n::text, ' ' ORDER BY id) FROM runs";
const GOLANG_VERSION: &str = "SELECT string_agg(version || ' ' || dirty, ', ') FROM schema_migrations";
/// Fails while the prices are equal.
const UNIQUE_PRICES: &str = "CREATE UNIQUE INDEX CONCURRENTLY prices ON items (price);";

fn run(number: u32) -> String {
    format!("INSERT INTO runs (n) VALUES ({number});\n")
}

async fn start(builder: ClusterBuilder) -> Result<Cluster> {
    let mut cluster = builder.rollout_role(OWNER).build()?;
    let (primary, _) = start_in_sync(&mut cluster).await?;
    cluster.node(&primary).sql("CREATE ROLE app LOGIN").await?;
    Ok(cluster)
}

async fn one_node(lab: &Lab) -> Result<Cluster> {
    start(Cluster::builder(lab, "migrate").data_nodes(1)).await
}

/// A database with a migration directory.
struct Project<'a> {
    cluster: &'a Cluster,
    database: &'a str,
    directory: String,
}

impl<'a> Project<'a> {
    fn open(cluster: &'a Cluster, database: &'a str) -> Project<'a> {
        let directory = format!("{}/migrations-{database}", cluster.lab().dir().display());
        Project {
            cluster,
            database,
            directory,
        }
    }

    async fn create(cluster: &'a Cluster, database: &'a str) -> Result<Project<'a>> {
        let project = Project::create_empty(cluster, database).await?;
        project.sql(SETUP).await?;
        Ok(project)
    }

    async fn create_empty(cluster: &'a Cluster, database: &'a str) -> Result<Project<'a>> {
        let project = Project::open(cluster, database);
        std::fs::create_dir(&project.directory)?;
        let admin = connect(project.address().await?, "postgres", "postgres").await?;
        admin
            .batch_execute(&format!("CREATE DATABASE {database} OWNER app"))
            .await?;
        Ok(project)
    }

    async fn address(&self) -> Result<SocketAddr> {
        self.cluster
            .node(&self.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?)
            .pg_address()
    }

    async fn client(&self, role: &str) -> Result<Client> {
        connect(self.address().await?, role, self.database).await
    }

    async fn sql(&self, sql: &str) -> Result<()> {
        Ok(self.client(OWNER).await?.batch_execute(sql).await?)
    }

    async fn expect(&self, query: &str, expected: &str) -> Result<()> {
        let found = value(&self.client(OWNER).await?, query).await?;
        ensure!(found == expected, "{query}: {found:?}, not {expected:?}");
        Ok(())
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        let path = std::path::Path::new(&self.directory).join(name);
        path.parent().map(std::fs::create_dir_all).transpose()?;
        Ok(std::fs::write(path, text)?)
    }

    fn args<'b>(&'b self, verb: &'b str, more: &[&'b str]) -> Vec<&'b str> {
        [
            &["ddl", verb, "--yes", "-d", self.database, &self.directory],
            more,
        ]
        .concat()
    }

    /// Migrates, and checks the contents of `runs` afterward.
    async fn migrate(&self, more: &[&str], runs: &str) -> Result<()> {
        self.cluster.pgctl_ok(&self.args("migrate", more)).await?;
        self.expect(RUNS, runs).await
    }

    async fn stops(&self, more: &[&str], condition: &str) -> Result<()> {
        expect_error_id(
            self.cluster,
            &self.args("migrate", more),
            &format!("migration-{condition}"),
            &[],
        )
        .await
    }

    /// Starts a client, and returns once its rollout has passed its first step and cannot write to `runs`.
    async fn start_blocked(&self) -> Result<(tokio::process::Child, Client)> {
        let blocker = self.client(OWNER).await?;
        blocker.batch_execute("BEGIN; LOCK runs IN SHARE MODE").await?;
        let mut command = tokio::process::Command::from(self.cluster.pgctl_command()?);
        let child = command
            .args(self.args("migrate", &[]))
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        wait_until("the file has started", RECOVERY_TIMEOUT, || async {
            let status = self.cluster.pgctl_ok(&["ddl", "status", "-o", "json"]).await?;
            let rollout = &serde_json::from_str::<serde_json::Value>(&status)?["rollout"];
            ensure!(
                rollout["phase"] == "running" && rollout["steps"][0]["state"] == "done",
                "{status}"
            );
            Ok(())
        })
        .await?;
        Ok((child, blocker))
    }
}

#[tokio::test]
async fn stops_at_edited_missing_late_and_dangerous_files() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    for number in [1, 2, 10] {
        app.write(&format!("{number}_it's.up.sql"), &run(number))?;
        app.write(&format!("{number}_it's.down.sql"), "DROP TABLE runs;")?;
    }
    app.migrate(&["--dry-run"], "").await?;
    app.expect(
        "SELECT concat(to_regnamespace('pgctl'), to_regclass('schema_migrations'))",
        "",
    )
    .await?;
    app.migrate(&["--baseline", "1"], "").await?;
    app.migrate(&[], "2 10").await?;
    app.migrate(&[], "2 10").await?;

    app.write("2_it's.up.sql", &run(22))?;
    app.stops(&[], "edited").await?;
    app.migrate(&["--mark-applied", "2"], "2 10").await?;
    app.write("5_late.up.sql", &run(5))?;
    app.stops(&[], "out-of-order").await?;
    app.migrate(&["--allow", "out-of-order"], "2 10 5").await?;
    app.expect(GOLANG_VERSION, "10 false").await?;

    app.write("11_empty.up.sql", "-- nothing\n")?;
    app.write("12_index.up.sql", "CREATE INDEX prices ON items (price);")?;
    app.stops(&["--as-written", "--dry-run"], "danger").await?;
    app.stops(&["--as-written", "--allow", "H73"], "danger").await?;
    app.expect(GOLANG_VERSION, "11 false").await?;
    app.migrate(&["--as-written", "--allow", "H45"], "2 10 5").await?;
    app.expect(GOLANG_VERSION, "12 false").await?;

    std::fs::remove_file(format!("{}/5_late.up.sql", app.directory))?;
    app.stops(&[], "missing").await?;
    app.migrate(&["--allow", "missing"], "2 10 5").await?;
    app.write("13_renamed.up.sql", &run(5))?;
    app.stops(&["--allow", "missing"], "repeated").await?;
    app.stops(&["--table", "misspelled"], "repeated").await
}

#[tokio::test]
async fn failed_files_are_corrected_or_resumed() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let sqlx_version = "SELECT max(version) || ' ' || NOT bool_and(success) FROM _sqlx_migrations";
    for (database, tool, version) in [
        ("go", "golang-migrate", GOLANG_VERSION),
        ("rust", "sqlx", sqlx_version),
    ] {
        let app = Project::create(&cluster, database).await?;
        app.write("1_a.up.sql", &(run(1) + "SELECT 1 / 0;"))?;
        app.stops(&["--tool", tool], "failed").await?;
        app.write("1_a.up.sql", &run(1))?;
        app.write("2_b.up.sql", &format!("-- no-transaction\n{UNIQUE_PRICES}"))?;
        app.stops(&[], "failed").await?;
        app.expect(version, "1 false").await?;
        app.expect("SELECT to_regclass('prices')", "").await?;

        let two_steps = format!("-- no-transaction\n{}{UNIQUE_PRICES}", run(2));
        app.write("2_b.up.sql", &two_steps)?;
        app.stops(&[], "incomplete").await?;
        app.expect(version, "2 true").await?;
        app.write("2_b.up.sql", &run(2))?;
        app.stops(&[], "incomplete").await?;
        cluster.pgctl_ok(&["ddl", "abort", "--yes"]).await?;
        app.stops(&[], "dirty").await?;
        app.sql("DELETE FROM runs WHERE n = 2").await?;
        app.migrate(&["--mark-pending", "2"], "1").await?;
        app.expect(version, "1 false").await?;

        app.write("2_b.up.sql", &two_steps)?;
        app.stops(&[], "incomplete").await?;
        app.sql("UPDATE items SET price = id").await?;
        app.migrate(&[], "1 2").await?;
        app.expect(version, "2 false").await?;
    }
    Ok(())
}

#[tokio::test]
async fn files_run_once_despite_concurrent_and_killed_clients_and_a_failover() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = start(Cluster::builder(&lab, "migrate").timing("default")).await?;
    let app = Project::create(&cluster, "app").await?;
    let add = |numbers: &[u32]| {
        numbers
            .iter()
            .try_for_each(|number| app.write(&format!("{number}_a.up.sql"), &run(*number)))
    };
    add(&[1, 2, 3])?;
    tokio::try_join!(
        app.migrate(&[], "1 2 3"),
        app.migrate(&[], "1 2 3"),
        app.migrate(&[], "1 2 3")
    )?;

    add(&[4, 5])?;
    let (mut client, blocker) = app.start_blocked().await?;
    client.kill().await?;
    drop(blocker);
    app.migrate(&[], "1 2 3 4 5").await?;

    add(&[6, 7])?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let (mut client, _blocker) = app.start_blocked().await?;
    cluster.node_mut(&primary).power_off()?;
    ensure!(
        tokio::time::timeout(3 * RECOVERY_TIMEOUT, client.wait())
            .await??
            .success()
    );
    let app = Project::open(&cluster, "app");
    app.expect(RUNS, "1 2 3 4 5 6 7").await?;
    app.expect(GOLANG_VERSION, "7 false").await
}

#[tokio::test]
async fn history_is_not_published_and_is_restored_with_the_database() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    app.client("postgres")
        .await?
        .batch_execute("CREATE PUBLICATION everything FOR ALL TABLES")
        .await?;
    app.write("1_a.up.sql", &run(1))?;
    app.stops(&[], "published-table").await?;
    app.migrate(&["--tool", "none"], "1").await?;
    app.expect(
        "SELECT string_agg(tablename, ' ' ORDER BY tablename) FROM pg_publication_tables",
        "items runs",
    )
    .await?;

    let admin = connect(app.address().await?, "postgres", "postgres").await?;
    admin
        .batch_execute("CREATE DATABASE saved TEMPLATE app OWNER app")
        .await?;
    app.write("2_b.up.sql", &run(2))?;
    app.migrate(&[], "1 2").await?;
    app.write(
        "3_c.up.sql",
        &format!("-- no-transaction\n{}{UNIQUE_PRICES}", run(3)),
    )?;
    app.stops(&[], "incomplete").await?;
    admin.batch_execute("DROP DATABASE app (FORCE)").await?;
    admin.batch_execute("ALTER DATABASE saved RENAME TO app").await?;
    app.expect(RUNS, "1").await?;
    app.sql("UPDATE items SET price = id").await?;
    app.stops(&[], "record-lost").await?;
    cluster.pgctl_ok(&["ddl", "abort", "--yes"]).await?;
    app.migrate(&[], "1 2 3").await
}

#[tokio::test]
async fn writes_the_rows_of_goose_and_sqlx() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let goose = Project::create(&cluster, "goose").await?;
    let up = |number| {
        format!(
            "-- +goose Up\n{}SET search_path = '';\n-- +goose Down\nDROP TABLE runs;",
            run(number)
        )
    };
    goose.write("001_a.sql", &up(1))?;
    goose.migrate(&[], "1").await?;
    // goose itself applies the second file while pgctl is about to.
    goose.write("002_b.sql", &up(2))?;
    let (mut client, blocker) = goose.start_blocked().await?;
    blocker
        .batch_execute(
            &(run(2) + "INSERT INTO goose_db_version (version_id, is_applied) VALUES (2, true); COMMIT"),
        )
        .await?;
    ensure!(client.wait().await?.success());
    goose.expect(RUNS, "1 2").await?;
    goose
        .expect(
            "SELECT string_agg(version_id::text, ' ' ORDER BY id) FROM goose_db_version WHERE is_applied",
            "0 1 2",
        )
        .await?;

    let sqlx = Project::create(&cluster, "sqlx").await?;
    sqlx.sql("CREATE SCHEMA meta; CREATE TABLE meta.flyway_schema_history (version text)")
        .await?;
    sqlx.write("01_first_file.sql", "SELECT 1;\r\n")?;
    sqlx.stops(&[], "other-history").await?;
    sqlx.migrate(
        &[
            "--tool",
            "sqlx",
            "--table",
            "meta.\"Versions\"",
            "--search-path",
            "public",
            "--allow",
            "other-history",
        ],
        "",
    )
    .await?;
    let row = "SELECT concat_ws(',', version, description, success, checksum = sha384(E'SELECT 1;\\r\\n')) FROM meta.\"Versions\"";
    sqlx.expect(row, "1,first file,t,t").await
}

#[tokio::test]
async fn alternates_with_dbmate() -> Result<()> {
    let Some(program) = std::env::var_os("PGCTL_TEST_DBMATE") else {
        lab::skip("dbmate", "PGCTL_TEST_DBMATE is not set; see scripts/dbmate");
        return Ok(());
    };
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    for (database, turn) in [("tool_first", 1), ("pgctl_first", 0)] {
        let app = Project::create(&cluster, database).await?;
        let url = format!(
            "postgres://app@{}/{database}?sslmode=disable",
            app.address().await?
        );
        let dbmate = |verb: &str| {
            let output = Command::new(&program)
                .args(["--url", &url, "--no-dump-schema", "-d", &app.directory, verb])
                .output()?;
            ensure!(output.status.success(), "{output:?}");
            Ok(())
        };
        for (number, runs) in [(1, "1"), (2, "1 2"), (3, "1 2 3")] {
            let text = format!(
                "-- migrate:up\n{}-- migrate:down\nDELETE FROM runs WHERE n = {number};\n",
                run(number)
            );
            app.write(&format!("00{number}_a.sql"), &text)?;
            if number % 2 == turn {
                dbmate("migrate")?;
            }
            app.migrate(&[], runs).await?;
        }
        dbmate("rollback")?;
        app.expect(RUNS, "1 2").await?;
        app.migrate(&[], "1 2 3").await?;
        dbmate("migrate")?;
        app.expect(RUNS, "1 2 3").await?;
        app.write("001_a.sql", "-- migrate:up\n-- migrate:down\n")?;
        app.stops(&[], "edited").await?;
    }
    Ok(())
}

#[tokio::test]
async fn alternates_with_sqlx() -> Result<()> {
    let Some(program) = std::env::var_os("PGCTL_TEST_SQLX") else {
        lab::skip("sqlx", "PGCTL_TEST_SQLX is not set; see scripts/sqlx");
        return Ok(());
    };
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    for (database, turn) in [("tool_first", 1), ("pgctl_first", 0)] {
        let app = Project::create(&cluster, database).await?;
        let url = format!("postgres://app@{}/{database}", app.address().await?);
        // Each sqlx command also verifies the checksums of the files that pgctl has applied.
        let sqlx = |verb: &str| {
            let output = Command::new(&program)
                .args(["migrate", verb, "-D", &url, "--source", &app.directory])
                .output()?;
            ensure!(output.status.success(), "{output:?}");
            Ok(())
        };
        let tool = ["--tool", "sqlx"];
        for (number, runs) in [(1, "1"), (2, "1 2"), (3, "1 2 3")] {
            let up = format!("-- Zoë\r\n{}", run(number));
            app.write(&format!("00{number}_a_b.up.sql"), &up)?;
            let down = format!("DELETE FROM runs WHERE n = {number};");
            app.write(&format!("00{number}_a_b.down.sql"), &down)?;
            if number % 2 == turn {
                sqlx("run")?;
            }
            app.migrate(&tool, runs).await?;
        }
        sqlx("revert")?;
        app.expect(RUNS, "1 2").await?;
        app.migrate(&[], "1 2 3").await?;
        sqlx("run")?;
        app.expect(RUNS, "1 2 3").await?;
        app.write("001_a_b.up.sql", "SELECT 1;")?;
        app.stops(&[], "edited").await?;
    }
    Ok(())
}

#[tokio::test]
async fn apply_skips_applied_files_and_prints_dangers() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    app.write("1.sql", &run(1))?;
    for (more, runs) in [(&[][..], "1"), (&[], "1"), (&["--again"], "1 1")] {
        cluster.pgctl_ok(&app.args("apply", more)).await?;
        app.expect(RUNS, runs).await?;
    }
    app.write("2.sql", "CREATE INDEX blocking ON items (price);")?;
    let output = run_pgctl(&cluster, &app.args("apply", &["--as-written"])).await?;
    ensure!(output.code == 0 && output.stderr.contains("H45"), "{output:?}");

    // A file that was reverted is pending again.
    app.write("3.sql", "ALTER TABLE items ADD COLUMN note text;")?;
    app.write("4.sql", UNIQUE_PRICES)?;
    expect_error_id(&cluster, &app.args("apply", &[]), "rollout-failed", &[]).await?;
    cluster.pgctl_ok(&["ddl", "abort", "--undo", "--yes"]).await?;
    app.sql("UPDATE items SET price = id").await?;
    cluster.pgctl_ok(&app.args("apply", &[])).await?;
    app.expect("SELECT count(note) FROM items", "0").await?;

    app.stops(&[], "repeated").await?;
    app.migrate(&["--baseline", "4"], "1 1").await?;
    app.migrate(&[], "1 1").await
}

/// The waiting clients must neither exhaust the rate limit nor fail when a step terminates their database sessions.
#[tokio::test]
async fn many_clients_wait_for_a_slow_file() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    for number in 1..=4 {
        app.write(&format!("{number}_a.up.sql"), &run(number))?;
    }
    app.write("5_slow.up.sql", "SELECT pg_sleep(15);")?;
    let client = || Box::pin(app.migrate(&[], "1 2 3 4"));
    let pair = || async { tokio::try_join!(client(), client()) };
    tokio::try_join!(pair(), pair(), pair(), pair()).map(drop)
}
