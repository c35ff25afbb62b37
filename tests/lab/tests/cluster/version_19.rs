//! Tests the behavior that has changed in PostgreSQL 19. All clusters here have `wal_level = replica`.

use crate::cli_helpers::events;
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use crate::production::{open_session, wait_for_promoted_standby};
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, binaries, sql};
use std::net::SocketAddr;

const SLOTS: &str = "SELECT coalesce(string_agg(slot_name || ' ' || wal_status, ',' ORDER BY slot_name), 'none') \
    FROM pg_replication_slots WHERE slot_name NOT LIKE 'pgctl%'";
const CONTENT: &str = "SELECT md5(string_agg(id::text, ',' ORDER BY id)) FROM goods";
const STANDBYS: [&str; 2] = ["n2", "n3"];

/// Starts three nodes, on which replay waits for queries indefinitely. Also returns the address of n1, the primary.
async fn start(lab: &Lab, major: u32) -> Result<(Cluster, SocketAddr)> {
    let mut cluster = Cluster::builder(lab, "v19")
        .postgres(binaries::postgres_version(major)?)
        .timing("default")
        .rollout_role("app")
        .parameter("max_standby_streaming_delay", "-1")
        .parameter("autovacuum", "off")
        .build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    ensure!(name == "n1");
    sql::query(
        primary,
        "CREATE ROLE app LOGIN; ALTER TABLE goods ADD PRIMARY KEY (id), OWNER TO app",
    )
    .await?;
    wait_on_standbys(&cluster, "SELECT count(to_regrole('app'))", "1").await?;
    Ok((cluster, primary))
}

async fn wait_on_standbys(cluster: &Cluster, query: &str, value: &str) -> Result<()> {
    for name in STANDBYS {
        wait_for_value(cluster.node(name).pg_address()?, query, value).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_standbys_are_promoted() -> Result<()> {
    // The cursor pins a page with dead rows that no snapshot can see.
    let cursor = "BEGIN; DECLARE c CURSOR FOR TABLE goods; FETCH c";
    let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    let aborted = "BEGIN; UPDATE goods SET id = -id; ROLLBACK";
    for (major, reader, change, event) in [
        (18, cursor, aborted, "BufferPin"),
        (19, cursor, aborted, "BufferCleanup"),
        (
            19,
            snapshot,
            "DELETE FROM goods WHERE id > 5",
            "RecoveryConflictSnapshot",
        ),
        (19, cursor, "ALTER TABLE goods ADD note text", "relation"),
    ] {
        let lab = Lab::new()?;
        let (mut cluster, primary) = start(&lab, major).await?;
        sql::query(
            primary,
            "TRUNCATE goods; INSERT INTO goods SELECT generate_series(1, 10)",
        )
        .await?;
        wait_on_standbys(&cluster, "SELECT count(*) FROM goods", "10").await?;
        let mut readers = Vec::new();
        for name in STANDBYS {
            readers.push(open_session(cluster.node(name), "postgres", reader).await?);
        }
        for statement in [change, "VACUUM goods", "INSERT INTO goods VALUES (0)"] {
            sql::query(primary, statement).await?;
        }
        let waits = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
        wait_on_standbys(&cluster, waits, event).await?;
        let content = sql::value(primary, CONTENT).await?;
        cluster.node_mut("n1").power_off()?;
        let promoted = cluster.node(wait_for_promoted_standby(&cluster).await?);
        ensure!(
            sql::value(promoted.pg_address()?, CONTENT).await? == content,
            "{event}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logical_slot_needs_no_primary_restart_and_survives_a_failover() -> Result<()> {
    let lab = Lab::new()?;
    let (mut cluster, primary) = start(&lab, 19).await?;
    // This enables and disables logical decoding. Replaying that must not invalidate a later slot's copy.
    sql::query(primary, "REPACK (CONCURRENTLY) goods").await?;
    wait_for_value(primary, "SHOW effective_wal_level", "replica").await?;
    let conninfo = format!("host={} port={} user=postgres", primary.ip(), primary.port());
    cluster
        .pgctl_ok(&["publication", "create", "shop", &conninfo, "--all-tables"])
        .await?;
    sql::query(
        primary,
        "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')",
    )
    .await?;
    sql::query(primary, "INSERT INTO goods VALUES (-1)").await?;
    wait_on_standbys(&cluster, &format!("{SLOTS} AND NOT temporary"), "cdc reserved").await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;

    cluster.node_mut("n1").power_off()?;
    let promoted = cluster
        .node(wait_for_promoted_standby(&cluster).await?)
        .pg_address()?;
    sql::query(promoted, "INSERT INTO goods VALUES (-2)").await?;
    let changes = "SELECT string_agg(right(data, 2), ',') FROM pg_logical_slot_get_changes('cdc', NULL, NULL) \
        WHERE data LIKE 'table public.goods: INSERT%'";
    assert_eq!(sql::value(promoted, changes).await?, "-1,-2");
    sql::query(promoted, "SELECT pg_drop_replication_slot('cdc')").await?;
    // That disables logical decoding, so PostgreSQL may invalidate its copies instead of dropping them.
    wait_on_standbys(&cluster, &format!("{SLOTS} AND wal_status <> 'lost'"), "none").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repack_rollout_does_not_make_clients_wait_for_a_reader() -> Result<()> {
    let lab = Lab::new()?;
    let (cluster, primary) = start(&lab, 19).await?;
    let file = "SELECT pg_relation_filenode('goods')";
    let old_file = sql::value(primary, file).await?;
    let script = lab.dir().join("repack.sql").display().to_string();
    std::fs::write(&script, "REPACK (CONCURRENTLY) goods;")?;
    // A writing transaction holds REPACK at its start. The reader arrives after that, and blocks the final swap.
    let writer = open_session(
        cluster.node("n1"),
        "postgres",
        "BEGIN; SELECT pg_current_xact_id()",
    )
    .await?;
    let reader = open_session(cluster.node("n1"), "postgres", "").await?;
    let until = |lock: &str| {
        format!(
            "SET statement_timeout = '1min'; \
         DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND {lock}) \
         LOOP PERFORM pg_sleep(0.001); END LOOP; END $$"
        )
    };
    let clients = async {
        writer.batch_execute(&until("locktype = 'transactionid'")).await?;
        reader.batch_execute("BEGIN; TABLE goods").await?;
        writer.batch_execute("COMMIT").await?;
        writer
            .batch_execute(&until("mode = 'AccessExclusiveLock'"))
            .await?;
        writer.batch_execute("INSERT INTO goods VALUES (0)").await?;
        let content = sql::value(primary, CONTENT).await?;
        reader.batch_execute("COMMIT").await?;
        Ok(content)
    };
    let apply = ["ddl", "apply", "--yes", "--database", "postgres", &script];
    let (_, content) = tokio::try_join!(cluster.pgctl_ok(&apply), clients)?;
    ensure!(sql::value(primary, file).await? != old_file);
    wait_on_standbys(&cluster, file, &sql::value(primary, file).await?).await?;
    wait_on_standbys(&cluster, CONTENT, &content).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn internal_slots_are_neither_copied_nor_missed() -> Result<()> {
    let lab = Lab::new()?;
    let (cluster, primary) = start(&lab, 19).await?;
    for statement in [
        "CREATE SUBSCRIPTION s CONNECTION '' PUBLICATION p WITH (connect = off, retain_dead_tuples)",
        "SELECT pg_create_physical_replication_slot('receiver', true)",
        "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')",
    ] {
        sql::query(primary, statement).await?;
    }
    // A writing transaction keeps REPACK and its slot waiting.
    let _writer = open_session(
        cluster.node("n1"),
        "postgres",
        "BEGIN; SELECT pg_current_xact_id()",
    )
    .await?;
    tokio::spawn(sql::query(primary, "REPACK (CONCURRENTLY) goods"));
    let internal = "SELECT count(*) FROM pg_replication_slots WHERE starts_with(slot_name, 'pg_')";
    wait_for_value(primary, internal, "2").await?;
    wait_on_standbys(&cluster, SLOTS, "cdc reserved,receiver reserved").await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let explained = cluster.pgctl_ok(&["explain"]).await?;
    ensure!(
        !explained.contains("pg_conflict") && !explained.contains("pg_repack"),
        "{explained}"
    );
    let content = sql::value(primary, CONTENT).await?;
    cluster.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(events(&cluster, "slots-lost").await?.is_empty());
    wait_on_standbys(&cluster, CONTENT, &content).await
}
