//! Tests two consecutive major upgrades of one cluster, with different methods.
//!
//! An upgrade awaits the cutover (the switch of clients to the new version) in the phase `following`, or `ready` with
//! `--pg-upgrade`. With `--replace`, the new cluster finally takes over the old one's name and ports.

use crate::fixture::{Fixture, wait_for_value};
use crate::upgrade_fixture::{
    ensure_replaced_by, logs, start_upgrade, switch_clusters, upgradable_cluster, wait_for_phase,
    writable_server,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, binaries, sql, verify};
use std::path::PathBuf;

/// Creates more tables than the rate limit allows requests, and extensions whose updates add member objects.
const SCHEMA: &str = "ALTER TABLE lab_writes REPLICA IDENTITY FULL; CREATE EXTENSION pg_stat_statements; CREATE EXTENSION btree_gist;
    DO $$ BEGIN FOR n IN 1..150 LOOP EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY)', n); END LOOP; END $$";

fn bin_dir_for(major: u32) -> Result<PathBuf> {
    let all = std::env::var("PGCTL_TEST_PG_ALL_BINDIRS").context("run this with scripts/run-tests")?;
    let mut dirs = all.split(':').map(PathBuf::from);
    dirs.find(|dir| binaries::major_version(dir) == major)
        .with_context(|| format!("PostgreSQL {major} is missing"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_upgraded_twice_in_a_row() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let old = bin_dir_for(15)?;
    let fixture = Fixture::start(&lab, "twice", |cluster| upgradable_cluster(cluster, &old)).await?;
    let addresses = fixture.cluster.pg_addresses();
    sql::query(writable_server(&addresses).await?, SCHEMA).await?;
    for (major, options) in [(17, &["--replace"][..]), (18, &["--replace", "--copy-files"])] {
        start_upgrade(&fixture, &bin_dir_for(major)?, options).await?;
        wait_for_phase(&fixture, "following").await?;
        fixture.cluster.pgctl_ok(&["upgrade", "compare"]).await?;
        switch_clusters(&fixture, "cutover", "switched").await?;
        let finished = fixture.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await;
        finished.with_context(|| logs(&fixture))?;
        ensure_replaced_by(&fixture, major).await?;
        // This returns only the major version, unless the upgrade's role remains or an extension is outdated.
        let state = "SELECT concat_ws(' ', current_setting('server_version_num')::int / 10000, to_regrole('pgctl_upgrade'), \
                     (SELECT min(name) FROM pg_available_extensions WHERE installed_version <> default_version))";
        let state = sql::value(writable_server(&addresses).await?, state).await?;
        ensure!(state == major.to_string(), "{state}");
    }
    let verdict = verify(writable_server(&addresses).await?, &fixture.writer.stop().await).await?;
    ensure!(verdict.is_clean(), "{verdict:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_methods_keep_logical_slot_and_raised_limit() -> Result<()> {
    let (old, new) = (bin_dir_for(17)?, bin_dir_for(18)?);
    let lab = Lab::with_hosts()?;
    let mut cluster = lab::Cluster::builder(&lab, "slots")
        .postgres(&old)
        .data_nodes(1)
        .timing("default")
        .parameter("wal_level", "logical")
        .build()?;
    cluster.start().await?;
    cluster.wait_for_primary(crate::fixture::RECOVERY_TIMEOUT).await?;
    let address = cluster.node("n1").pg_address()?;
    // PostgreSQL 17 rejects `ALTER SYSTEM` under the agent, but an adopted server can already have this file.
    let auto_conf = cluster.node("n1").data_dir()?.join("postgresql.auto.conf");
    std::fs::write(auto_conf, "max_locks_per_transaction = 200\n")?;
    cluster.node_mut("n1").power_off()?;
    let fixture = Fixture::from_cluster(cluster).await?;
    ensure!(sql::value(address, "SHOW max_locks_per_transaction").await? == "200");
    sql::query(address, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    sql::query(address, "CREATE DATABASE app").await?;
    sql::query_in(
        address,
        "app",
        "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')",
    )
    .await?;
    // Both file-based methods must cope with the raised limit and the slot, and `pg_upgrade` must migrate the slot.
    start_upgrade(&fixture, &new, &["--copy-files"]).await?;
    wait_for_phase(&fixture, "following").await?;
    fixture.cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;

    start_upgrade(&fixture, &new, &["--pg-upgrade"]).await?;
    wait_for_phase(&fixture, "ready").await?;
    let Fixture { cluster, writer, .. } = fixture;
    writer.stop().await;
    // Both slots are inactive and lag, but only `cdc` has a change. The slots are checked in the order of their names.
    sql::query(address, "CREATE DATABASE idle").await?;
    let idle_slot = "SELECT pg_create_logical_replication_slot('at_rest', 'pgoutput')";
    sql::query_in(address, "idle", idle_slot).await?;
    sql::query_in(
        address,
        "app",
        "SELECT pg_logical_emit_message(true, 'test', 'unread')",
    )
    .await?;
    let start_time = "SELECT pg_postmaster_start_time()";
    let started = sql::value(address, start_time).await?;
    let refused = cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
    let stderr = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        !refused.status.success() && stderr.contains("pg_drop_replication_slot('cdc')"),
        "{refused:?}"
    );
    ensure!(
        sql::value(address, start_time).await? == started,
        "the server was restarted"
    );
    sql::query_in(address, "idle", "SELECT pg_drop_replication_slot('at_rest')").await?;
    // The consumer runs until the shutdown, as the manual requires. Any later transaction in its database, even one of
    // autovacuum, would otherwise leave unconsumed WAL, on which `pg_upgrade` fails.
    let _consumer = tokio::process::Command::new(old.join("pg_recvlogical"))
        .args(["--start", "--slot=cdc", "--no-loop", "--file"])
        .arg(lab.dir().join("changes"))
        .arg(format!("--dbname=postgresql://postgres@{address}/app"))
        .kill_on_drop(true)
        .spawn()?;
    let state = "SELECT state FROM pg_stat_replication WHERE application_name = 'pg_recvlogical'";
    wait_for_value(address, state, "streaming").await?;
    sql::query_in(address, "app", "SELECT pg_current_xact_id()").await?;
    cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]).await?;
    let serving = writable_server(&crate::upgrade_fixture::new_servers(&[address])).await?;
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
