//! Tests that a database without tables is built in few rollouts, and without `--allow`.

use super::{GOLANG_VERSION, Project, RUNS, one_node, run};
use crate::cli_helpers::{events, run_pgctl};
use anyhow::{Result, ensure};
use lab::Lab;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_files_share_a_rollout_and_stop_at_the_one_that_fails() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create_empty(&cluster, "app").await?;
    app.write(
        "1_a.up.sql",
        "CREATE TABLE runs (id serial PRIMARY KEY, n int, old int);",
    )?;
    app.write(
        "2_a.up.sql",
        &(run(2) + "ALTER TABLE runs DROP old, ALTER n TYPE bigint;"),
    )?;
    app.write("3_a.up.sql", "CREATE INDEX CONCURRENTLY ON runs (n);")?;
    for number in 4..=60 {
        app.write(
            &format!("{number}_a.up.sql"),
            &format!("CREATE TABLE t{number} (); CREATE INDEX ON runs (n);"),
        )?;
    }
    app.write("61_a.up.sql", &(run(61) + "SELECT 1 / 0;"))?;
    app.write("62_a.up.sql", &run(62))?;
    cluster.pgctl_ok(&app.args("migrate", &["--dry-run"])).await?;
    app.stops(&[], "failed").await?;
    app.expect(RUNS, "2").await?;
    app.expect(GOLANG_VERSION, "60 false").await?;
    let rollouts = events(&cluster, "rollout-started").await?;
    ensure!((1..=3).contains(&rollouts.len()), "{rollouts:?}");

    // The database may be in use by now.
    app.write(
        "61_a.up.sql",
        &(run(61) + "ALTER TABLE runs RENAME n TO m; ALTER TABLE runs RENAME m TO n;"),
    )?;
    app.stops(&[], "danger").await?;
    app.write("61_a.up.sql", &run(61))?;
    app.migrate(&[], "2 61 62").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_concurrent_index_on_a_partitioned_table_fails_as_it_does_later() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create_empty(&cluster, "app").await?;
    app.write(
        "1_a.up.sql",
        "CREATE TABLE days (day int) PARTITION BY LIST (day);",
    )?;
    app.write("2_a.up.sql", "CREATE INDEX CONCURRENTLY by_day ON days (day);")?;
    let output = run_pgctl(&cluster, &app.args("migrate", &[])).await?;
    ensure!(
        output.code != 0 && output.stderr.to_lowercase().contains("concurrently"),
        "{output:?}"
    );
    app.expect(
        "SELECT concat(version, to_regclass('by_day')) FROM schema_migrations",
        "1",
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_migration_can_have_thousands_of_tables() -> Result<()> {
    let lab = Lab::new()?;
    let builder = lab::Cluster::builder(&lab, "large").data_nodes(1);
    let cluster = super::start(builder.parameter("max_locks_per_transaction", "512")).await?;
    let app = Project::create_empty(&cluster, "app").await?;
    let table =
        |it| format!("CREATE TABLE t{it} (id int PRIMARY KEY, a int NOT NULL); CREATE INDEX ON t{it} (a);");
    app.write("1_a.up.sql", &Vec::from_iter((0..2000).map(table)).join("\n"))?;
    cluster.pgctl_ok(&app.args("migrate", &[])).await?;
    app.expect(
        "SELECT count(*) FROM pg_indexes WHERE tablename ~ '^t[0-9]+$'",
        "4000",
    )
    .await?;
    app.expect("SELECT count(*) FROM pg_largeobject_metadata", "0")
        .await?;
    app.expect(GOLANG_VERSION, "1 false").await
}
