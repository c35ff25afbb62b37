//! Tests the version tables, locks and schemas that pgctl shares with a directory's own tool.

use super::{Project, RUNS, one_node, run};
use crate::cli_helpers::expect_error_id;
use crate::fixture::RECOVERY_TIMEOUT;
use crate::rollouts::{OWNER, value};
use anyhow::{Result, ensure};
use lab::{Lab, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_run_in_the_order_of_their_tool_and_not_if_it_has_run_them() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let journal = |tags: &[&str]| {
        let entries = tags
            .iter()
            .zip(1..)
            .map(|(tag, when)| serde_json::json!({ "tag": tag, "when": when }));
        serde_json::json!({ "entries": Vec::from_iter(entries) }).to_string()
    };
    for (database, files, stray, tools_record) in [
        (
            "prisma",
            [
                "20250519_a/migration.sql",
                "202506_b/migration.sql",
                "3_c/migration.sql",
            ],
            "202506_b/seed.sql",
            "INSERT INTO _prisma_migrations (id, checksum, migration_name, finished_at) \
             VALUES ('x', encode(sha256(convert_to(E'INSERT INTO runs (n) VALUES (3);\\n', 'UTF8')), 'hex'), '3_c', now())",
        ),
        (
            "diesel",
            [
                "2024-01-01-000000_a/up.sql",
                "2024-01-02-000000_b/up.sql",
                "2024-01-03-000000_c/up.sql",
            ],
            "2024-01-02-000000_b/down.sql",
            "INSERT INTO __diesel_schema_migrations (version) VALUES ('20240103000000')",
        ),
        (
            "drizzle",
            ["0001_b.sql", "0000_a.sql", "0002_c.sql"],
            "0009_unlisted.sql",
            "INSERT INTO drizzle.__drizzle_migrations (hash, created_at) VALUES ('x', 3)",
        ),
        (
            "flyway",
            ["z/V1.9__a.sql", "V1.10__b.sql", "a/V2__c.sql"],
            "seed.sql",
            "INSERT INTO flyway_schema_history (installed_rank, version, description, type, script, installed_by, \
             execution_time, success) VALUES (3, '2', 'c', 'SQL', 'a/V2__c.sql', 'app', 0, true)",
        ),
    ] {
        let app = Project::create(&cluster, database).await?;
        let add = |number: usize| {
            let tags = files.map(|it| it.trim_end_matches(".sql"));
            if database == "drizzle" {
                app.write("meta/_journal.json", &journal(&tags[..number]))?;
            }
            app.write(files[number - 1], &run(number.try_into()?))
        };
        app.write(stray, &run(9))?;
        (1..=2).try_for_each(add)?;
        app.migrate(&[], "1 2").await?;
        add(3)?;
        app.sql(&(run(3) + tools_record)).await?;
        app.migrate(&[], "1 2 3").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_waits_for_the_lock_of_the_tool_and_releases_it() -> Result<()> {
    const LOCKS: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = 72707369";
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    app.write("1_a/migration.sql", &run(1))?;
    let prisma = app.client(OWNER).await?;
    prisma.batch_execute("SELECT pg_advisory_lock(72707369)").await?;
    let release = async {
        wait_until("the rollout waits", RECOVERY_TIMEOUT, || async {
            let status = cluster.pgctl_ok(&["ddl", "status"]).await?;
            ensure!(status.contains("advisory lock"), "{status}");
            Ok(())
        })
        .await?;
        app.expect(RUNS, "").await?;
        Ok(prisma.batch_execute("SELECT pg_advisory_unlock_all()").await?)
    };
    tokio::try_join!(app.migrate(&[], "1"), release)?;

    app.write("2_b/migration.sql", &run(2))?;
    let (mut client, blocker) = app.start_blocked().await?;
    ensure!(value(&prisma, LOCKS).await? == "1");
    drop(blocker);
    ensure!(client.wait().await?.success());
    Ok(prisma
        .batch_execute("SET lock_timeout = '10s'; SELECT pg_advisory_lock(72707369)")
        .await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_and_their_record_go_to_the_same_schema() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    app.sql("CREATE SCHEMA acme; CREATE TABLE acme.runs (LIKE runs INCLUDING ALL)")
        .await?;
    app.write("1_a.up.sql", &format!("RESET search_path; {}", run(1)))?;
    app.write("2_b.up.sql", "CREATE INDEX CONCURRENTLY by_n ON runs (n);")?;
    app.stops(&["--table", "acme.schema_migrations"], "schema")
        .await?;
    app.migrate(&["--search-path", "acme,public"], "").await?;
    let tenant =
        "SELECT concat_ws(' ', n, version, to_regclass('acme.by_n')) FROM acme.runs, acme.schema_migrations";
    app.expect(tenant, "1 2 acme.by_n").await?;
    app.migrate(&["--search-path", "public"], "1").await?;
    app.migrate(&["--search-path", "acme"], "1").await?;
    app.expect("SELECT count(*) FROM acme.runs", "1").await?;
    let misspelled = app.args("migrate", &["--search-path", "acne,public"]);
    ensure!(!cluster.pgctl(&misspelled).await?.status.success());
    app.expect(RUNS, "1").await?;

    // Down sections of other tools are not guessed at.
    let other = Project::create(&cluster, "other").await?;
    other.write("1_a.sql", &format!("{}-- // @UNDO\nTRUNCATE runs;", run(1)))?;
    for verb in ["migrate", "apply"] {
        expect_error_id(
            &cluster,
            &other.args(verb, &[]),
            "invalid-migrations",
            &["1_a.sql"],
        )
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_the_tool_is_running_is_awaited_and_not_called_dirty() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    app.write("1_a/migration.sql", &run(1))?;
    app.migrate(&[], "1").await?;
    app.write("2_b/migration.sql", &run(2))?;
    let prisma = app.client(OWNER).await?;
    let begin = "SELECT pg_advisory_lock(72707369); INSERT INTO _prisma_migrations (id, checksum, migration_name) \
                 VALUES ('x', encode(sha256(convert_to(E'INSERT INTO runs (n) VALUES (2);\\n', 'UTF8')), 'hex'), '2_b')";
    prisma.batch_execute(begin).await?;
    let finish = "SELECT pg_sleep(3); UPDATE _prisma_migrations SET finished_at = now() WHERE id = 'x';";
    let run_file = async {
        prisma.batch_execute(&(run(2) + finish)).await?;
        Ok(prisma.batch_execute("SELECT pg_advisory_unlock_all()").await?)
    };
    tokio::try_join!(app.migrate(&[], "1 2"), run_file).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_table_is_maintained_once_it_is_adopted() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    app.write("V1__a.sql", &run(1))?;
    app.migrate(&["--tool", "none"], "1").await?;
    app.migrate(&["--tool", "flyway", "--baseline", "1"], "1").await?;
    app.write("V2__b.sql", &run(2))?;
    app.migrate(&[], "1 2").await?;
    app.expect("SELECT max(version) FROM flyway_schema_history", "2")
        .await
}
