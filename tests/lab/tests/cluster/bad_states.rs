//! Tests changes of primary between servers whose data is in an unusual state.

use crate::disks::wait_for_new_primary;
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, start_with_goods, wait_for_value};
use crate::setup_fixture::shell;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, sql};
use nix::sys::signal::Signal;

const SUM: &str = "SELECT sum(id) FROM goods";

/// Runs a script as the server's account, with its programs and data directory.
pub fn as_server(node: &Node, script: &str) -> Result<String> {
    let bin_dir = &node.config.postgres.as_ref().context("a data node")?.bin_dir;
    let environment = format!("PATH={bin_dir:?}:$PATH PGDATA={:?}", node.data_dir()?);
    shell(
        node,
        &format!("cd /; runuser -u postgres -- env {environment} sh -e <<'END'\n{script}\nEND"),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_checksums_is_not_rewound_from_one_with_them() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut cluster = Cluster::builder(&lab, "checksums").timing("default").build()?;
    ensure!(start_with_goods(&mut cluster).await?.0 == "n1");
    cluster.node("n2").signal_agent(Signal::SIGKILL)?;
    as_server(cluster.node("n2"), "pg_ctl stop; pg_checksums --disable")?;
    cluster.node_mut("n2").start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    for statement in [
        "UPDATE goods SET id = id",
        "VACUUM FREEZE",
        "CHECKPOINT",
        "CREATE TABLE sent ()",
    ] {
        cluster.node("n2").sql(statement).await?;
    }
    let unsent = "SET synchronous_commit = local; \
        COPY (SELECT pid FROM pg_stat_replication) TO PROGRAM 'kill -STOP $(cat)'; CREATE TABLE unsent ()";
    cluster.node("n2").sql(unsent).await?;
    cluster.node_mut("n2").power_off()?;
    wait_for_new_primary(&cluster, "n2").await?;
    cluster.node_mut("n2").start().await?;
    let server = cluster.node("n2").pg_address()?;
    wait_for_value(server, "SHOW data_checksums", "on").await?;
    assert_eq!(sql::value(server, SUM).await?, "500500");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_completes_during_wraparound_protection() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let builder = Cluster::builder(&lab, "wraparound").data_nodes(2).witnesses(1);
    let mut cluster = builder.build()?;
    cluster.node_mut("n1").power_on().await?;
    // About 3,000 transaction IDs are left. The slot holds the horizon at first, and the prepared transaction later.
    let next: u32 = 2_144_481_400;
    let script = format!(
        "initdb -N -k -A trust; cd $PGDATA; printf 'wal_level = logical\\nmax_prepared_transactions = 1\\n' >>postgresql.conf
         run() {{ pg_ctl start -l log -o \"-h '' -k $PGDATA\"; psql -h $PGDATA \"$@\"; pg_ctl stop; rm log; }}
         run -c \"SELECT pg_create_logical_replication_slot('old', 'pgoutput')\" -c 'CREATE TABLE goods AS SELECT 7 AS id'
         pg_resetwal -x {next} .; dd if=/dev/zero of=pg_xact/{:04X} bs=256k count=1; run -c 'SELECT 1'",
        next >> 20
    );
    let data_dir = cluster.node("n1").data_dir()?.to_owned();
    shell(
        cluster.node("n1"),
        &format!("install -d -m 700 -o postgres {data_dir:?}"),
    )?;
    as_server(cluster.node("n1"), &script)?;
    let (_, first) = start_in_sync(&mut cluster).await?;
    sql::query(
        first,
        "BEGIN; LOCK goods IN SHARE MODE; PREPARE TRANSACTION 'forgotten'",
    )
    .await?;
    let use_up = "DO $$ BEGIN SET synchronous_commit = off; SET client_min_messages = error; SET log_min_messages = error; \
        FOR i IN 1..9000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$";
    let is_protected = |error: anyhow::Error| format!("{error:#}").contains("not accepting commands");
    ensure!(sql::query(first, use_up).await.is_err_and(is_protected));

    cluster.pgctl_ok(&["switchover", "--yes", "--lose-slots"]).await?;
    let second = cluster.node("n2").pg_address()?;
    ensure!(cluster.node("n2").endpoint_is_ok("/primary").await);
    ensure!(
        sql::query(second, "SELECT txid_current()")
            .await
            .is_err_and(is_protected)
    );
    assert_eq!(sql::value(second, SUM).await?, "7");
    Ok(())
}
