//! Tests migrations of tables that are in use.

use super::{Project, one_node};
use crate::cli_helpers::run_pgctl;
use crate::rollouts::OWNER;
use anyhow::{Result, ensure};
use lab::Lab;
use std::time::Duration;

/// Writes to `first` and later to `second` in each transaction.
async fn write_forever(app: &Project<'_>, [first, second]: [&str; 2], client: u64) -> Result<()> {
    let session = app.client(OWNER).await?;
    for round in 0.. {
        session
            .batch_execute(&format!("BEGIN; INSERT INTO {first} (n) VALUES (1)"))
            .await?;
        tokio::time::sleep(Duration::from_millis(100 + (client * 37 + round * 53) % 100)).await;
        session
            .batch_execute(&format!("INSERT INTO {second} (n) VALUES (1); COMMIT"))
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_locks_two_tables_succeeds_in_either_order() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = &Project::create(&cluster, "app").await?;
    app.sql("CREATE TABLE a (n int); CREATE TABLE b (n int)").await?;
    for (number, order) in [(1, ["a", "b"]), (2, ["b", "a"])] {
        let file = format!("ALTER TABLE a ADD c{number} int; ALTER TABLE b ADD c{number} int;");
        app.write(&format!("{number}_a.up.sql"), &file)?;
        let writers = futures::future::try_join_all((0..12).map(|client| write_forever(app, order, client)));
        tokio::select! {
            result = writers => drop(result?),
            result = app.migrate(&["--lock-budget", "60"], "") => result?,
        }
        app.expect("SELECT (SELECT count(*) FROM a) - count(*) FROM b", "0")
            .await?;
    }

    // The remedy for an exhausted lock budget is one that works.
    let blocker = app.client(OWNER).await?;
    app.write("3_a.up.sql", "ALTER TABLE a ADD c3 int;")?;
    blocker.batch_execute("BEGIN; TABLE a").await?;
    let output = run_pgctl(&cluster, &app.args("migrate", &["--lock-budget", "1"])).await?;
    ensure!(
        output.code == 1 && output.stderr.contains("repeat this command"),
        "{output:?}"
    );
    ensure!(!output.stderr.contains("ddl resume"), "{output:?}");
    drop(blocker);
    app.migrate(&[], "").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discarded_statistics_are_rebuilt() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    app.sql(
        "CREATE TABLE tags (tag varchar(8)) WITH (autovacuum_enabled = off); INSERT INTO tags SELECT generate_series(1, 100); \
         CREATE TABLE days (day int, tag varchar(8)) PARTITION BY LIST (day); CREATE TABLE rest PARTITION OF days DEFAULT; \
         INSERT INTO days SELECT 1, tag FROM tags; ANALYZE tags, days",
    )
    .await?;
    app.write(
        "1_a.up.sql",
        "ALTER TABLE tags ALTER tag TYPE text; ALTER TABLE days ALTER tag TYPE text;",
    )?;
    app.write("2_b.up.sql", "CREATE INDEX lowered ON tags (lower(tag));")?;
    app.migrate(&[], "").await?;
    let analyzed = "SELECT string_agg(tablename, ' ' ORDER BY tablename) FROM pg_stats WHERE attname IN ('tag', 'lower')";
    app.expect(analyzed, "days lowered rest tags").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_constraint_keeps_its_name_and_a_violated_one_changes_nothing() -> Result<()> {
    const CHECKS: &str = "SELECT string_agg(conname || ' ' || pg_get_constraintdef(oid), ', ') FROM pg_constraint \
        WHERE conrelid = 'items'::regclass AND contype = 'c'";
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let app = Project::create(&cluster, "app").await?;
    app.sql("ALTER TABLE items ADD CONSTRAINT cheap CHECK (price < 10)")
        .await?;
    let replace = |limit| {
        format!(
            "ALTER TABLE items DROP CONSTRAINT cheap; ALTER TABLE items ADD CONSTRAINT cheap CHECK (price < {limit});"
        )
    };
    app.write("1_a.up.sql", &replace(2))?;
    app.stops(&[], "failed").await?;
    app.expect(CHECKS, "cheap CHECK ((price < 10))").await?;
    app.write("1_a.up.sql", &replace(20))?;
    app.migrate(&[], "").await?;
    app.expect(CHECKS, "cheap CHECK ((price < 20))").await
}
