//! Tests that a drill finds the wrong rows in an incremental backup that release 0.3.0 took from WAL summaries.

use super::{released_bin_dir, released_pgctl};
use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::cli_helpers::{expect_error_id, json};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, binaries, sql, wait_until};
use nix::sys::signal::Signal;

/// Restores with `options`, and returns the tables that have wrong rows.
async fn wrong_tables(host: &RestoreHost, options: &[&str], tables: &[String]) -> Result<Vec<String>> {
    host.restore(options)?;
    host.start().await?;
    wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
    let expected_sum: u64 = (1..=45_000).chain(50_001..=55_000).sum();
    let mut wrong = Vec::new();
    for table in tables {
        let sum = sql::value(host.address, &format!("SELECT sum(id) FROM {table}")).await?;
        wrong.extend((sum != expected_sum.to_string()).then(|| format!("table \"public.{table}\"")));
    }
    host.stop()?;
    Ok(wrong)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_finds_the_wrong_rows_of_a_released_chain() -> Result<()> {
    let Some(released) = released_bin_dir("48344fd7") else {
        return Ok(());
    };
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "summaries")
        .data_nodes(1)
        .postgres(binaries::newest_postgres()?)
        .parameter("autovacuum", "off")
        .repository(&create_repository_dir(&lab)?)
        .build()?;
    cluster.node_mut("n1").pgctl_bin_dir = Some(released.clone());
    let (primary, address) = start_in_sync(&mut cluster).await?;
    let tables: Vec<String> = (1..=8).map(|number| format!("q{number}")).collect();
    for table in &tables {
        let create = format!("CREATE TABLE {table} AS SELECT g AS id FROM generate_series(1, 50000) g");
        sql::query(address, &create).await?;
    }
    sql::query(address, "VACUUM FREEZE").await?;
    released_pgctl(&released, &cluster, &["backup", "create"])?;
    // Let `VACUUM` truncate the end of each table, and then fill that part again.
    for table in &tables {
        for statement in [
            format!("DELETE FROM {table} WHERE id > 45000").as_str(),
            &format!("VACUUM {table}"),
            "CHECKPOINT",
            &format!("INSERT INTO {table} SELECT generate_series(50001, 55000)"),
            "CHECKPOINT",
        ] {
            sql::query(address, statement).await?;
        }
    }
    released_pgctl(&released, &cluster, &["backup", "create", "--incremental"])?;
    wait_until_archived(&cluster, &primary).await?;
    released_pgctl(&released, &cluster, &["backup", "drill"])?;

    let node = cluster.node_mut("n1");
    node.signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has exited", RECOVERY_TIMEOUT, || async {
        ensure!(node.agent_pid().is_none(), "the agent is still running");
        Ok(())
    })
    .await?;
    node.pgctl_bin_dir = None;
    node.start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_until("the feature level has risen", RECOVERY_TIMEOUT, || async {
        let status = json(&cluster, &["status"]).await?;
        ensure!(status["feature_level"]["level"].as_u64() > Some(3), "{status}");
        Ok(())
    })
    .await?;

    // Find the wrong tables independently, without reading the primary. That would write its pages to the WAL.
    let config = cluster
        .node("n1")
        .host()
        .dir()
        .join("node.toml")
        .display()
        .to_string();
    let listed = json(&cluster, &["backup", "list", "--config", &config]).await?;
    let backups = listed.as_array().context("no list of backups")?;
    let incremental = backups.iter().filter_map(|it| it["id"].as_str()).max();
    let named = ["--backup", incremental.context("no backup")?];
    let wrong = wrong_tables(&RestoreHost::new(&lab, &cluster, "named").await?, &named, &tables).await?;
    // A restore that names no backup starts from the full one.
    let by_default = wrong_tables(&RestoreHost::new(&lab, &cluster, "default").await?, &[], &tables).await?;
    ensure!(by_default.is_empty(), "{by_default:?}");
    println!("wrong: {wrong:?}");
    let first = wrong
        .first()
        .context("the chain is right; this test needs PostgreSQL 18.6")?;

    // The WAL after the first drill repairs the pages, but the backup remains wrong.
    for _ in 0..2 {
        expect_error_id(&cluster, &["backup", "drill"], "drill-failed", &[first]).await?;
    }
    let status = cluster.pgctl_ok(&["status"]).await?;
    for table in &tables {
        let name = format!("table \"public.{table}\"");
        ensure!(
            status.contains(&name) == wrong.contains(&name),
            "{wrong:?}: {status}"
        );
    }
    Ok(())
}
