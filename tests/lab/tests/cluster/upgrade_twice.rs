//! Tests two consecutive major upgrades of one cluster, with different methods.

use crate::scene::Scene;
use crate::upgrade_rig::{before_an_upgrade, is_replaced_by, led, logs, start, until_phase, writable};
use anyhow::{Context, Result, ensure};
use lab::{Lab, binaries, sql, verify};
use std::path::PathBuf;

/// Creates more tables than the rate limit allows requests, and extensions whose updates add member objects.
const SCHEMA: &str = "ALTER TABLE lab_writes REPLICA IDENTITY FULL; CREATE EXTENSION pg_stat_statements; CREATE EXTENSION btree_gist;
    DO $$ BEGIN FOR n IN 1..150 LOOP EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY)', n); END LOOP; END $$";

fn version(major: u32) -> Result<PathBuf> {
    let all = std::env::var("PGCTL_TEST_PG_ALL_BINDIRS").context("run this with scripts/run-tests")?;
    let mut dirs = all.split(':').map(PathBuf::from);
    dirs.find(|dir| binaries::major_version(dir) == major)
        .with_context(|| format!("PostgreSQL {major} is missing"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_upgraded_twice_in_a_row() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let old = version(15)?;
    let scene = Scene::start(&lab, "twice", |cluster| before_an_upgrade(cluster, &old)).await?;
    let addresses = scene.cluster.pg_addresses();
    sql::query(writable(&addresses).await?, SCHEMA).await?;
    for (major, options) in [(17, &["--replace"][..]), (18, &["--replace", "--copy-files"])] {
        start(&scene, &version(major)?, options).await?;
        until_phase(&scene, "following").await?;
        scene.cluster.pgctl_ok(&["upgrade", "compare"]).await?;
        led(&scene, "cutover", "switched").await?;
        let finished = scene.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await;
        finished.with_context(|| logs(&scene))?;
        is_replaced_by(&scene, major).await?;
        let state = "SELECT concat_ws(' ', current_setting('server_version_num')::int / 10000, to_regrole('pgctl_upgrade'), \
                     (SELECT min(name) FROM pg_available_extensions WHERE installed_version <> default_version))";
        let state = sql::value(writable(&addresses).await?, state).await?;
        ensure!(state == major.to_string(), "{state}");
    }
    let verdict = verify(writable(&addresses).await?, &scene.writer.stop().await).await?;
    ensure!(verdict.is_clean(), "{verdict:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_file_methods_work_from_17_with_a_logical_slot_and_a_raised_limit() -> Result<()> {
    let (old, new) = (version(17)?, version(18)?);
    let lab = Lab::with_hosts()?;
    let mut cluster = lab::Cluster::builder(&lab, "slots")
        .postgres(&old)
        .data_nodes(1)
        .timing("default")
        .parameter("wal_level", "logical")
        .build()?;
    cluster.start().await?;
    cluster.wait_for_primary(crate::scene::RECOVERY).await?;
    let address = cluster.node("n1").pg_address()?;
    // PostgreSQL 17 rejects `ALTER SYSTEM` under the agent, but an adopted server can already have this file.
    let auto = cluster.node("n1").data_dir()?.join("postgresql.auto.conf");
    std::fs::write(auto, "max_locks_per_transaction = 200\n")?;
    cluster.node_mut("n1").power_off()?;
    let scene = Scene::of(cluster).await?;
    ensure!(sql::value(address, "SHOW max_locks_per_transaction").await? == "200");
    sql::query(address, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    sql::query(address, "CREATE DATABASE app").await?;
    sql::query_in(
        address,
        "app",
        "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')",
    )
    .await?;
    start(&scene, &new, &["--copy-files"]).await?;
    until_phase(&scene, "following").await?;
    scene.cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;

    start(&scene, &new, &["--pg-upgrade"]).await?;
    until_phase(&scene, "ready").await?;
    let Scene { cluster, writer, .. } = scene;
    writer.stop().await;
    sql::query_in(
        address,
        "app",
        "SELECT pg_replication_slot_advance('cdc', pg_current_wal_lsn())",
    )
    .await?;
    cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]).await?;
    let serving = writable(&crate::upgrade_rig::new_servers(&[address])).await?;
    ensure!(
        sql::value(
            serving,
            "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'"
        )
        .await?
            == "cdc"
    );
    Ok(())
}
