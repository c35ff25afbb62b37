//! Tests that a major upgrade switches clients only to a cluster that has every acknowledged row and the same database
//! settings.
//!
//! The old cluster listens on port 5432, and the new one on 5433 of the same nodes. In the phase `following`, the new
//! cluster subscribes to the old one. A cutover switches the clients and reverses the replication, and a rollback
//! undoes that. The subscribing cluster rejects TCP clients, so the tests query it over its Unix socket.

use crate::cli_helpers::expect_error_id;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    new_servers, query_via_socket, start_upgrade, two_versions, upgradable_cluster, wait_for_phase,
    writable_server,
};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, processes, sql, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::path::Path;

const COUNT_GOODS: &str = "SELECT count(*) FROM goods";
const CREATE_TABLES: &str = "CREATE TABLE goods (id serial PRIMARY KEY, t text, amount int); ALTER TABLE lab_writes REPLICA IDENTITY FULL";
const INSERT_100_GOODS: &str = "INSERT INTO goods (t) SELECT 'same' FROM generate_series(1, 100)";
const DATABASES: [&str; 2] = ["postgres", "shop"];
pub const SUBSCRIPTION_OIDS: &str = "SELECT array_agg(oid ORDER BY oid) FROM pg_subscription";

/// Waits until `query`, run over the Unix socket of the node's server on `port`, returns `expected`.
pub async fn wait_for_value_via_socket(
    lab: &Lab,
    node: &Node,
    port: u16,
    query: &str,
    expected: &str,
) -> Result<()> {
    lab::wait_for_rows(query, RECOVERY_TIMEOUT, || async {
        let found = query_via_socket(lab, node, port, query)?;
        ensure!(found == expected, "{found}");
        Ok(())
    })
    .await
}

pub async fn insert_goods(server: SocketAddr) -> Result<()> {
    for database in DATABASES {
        sql::query_in(server, database, INSERT_100_GOODS).await?;
    }
    Ok(())
}

/// Adds rows on `source`, runs a cutover or rollback, and compares the rows of every database with those on `targets`.
pub async fn switch_and_compare(
    cluster: &Cluster,
    command: &str,
    source: SocketAddr,
    targets: &[SocketAddr],
) -> Result<()> {
    const ROWS: &str = "SELECT count(*), md5(string_agg(goods::text, ',' ORDER BY id)) FROM goods";
    let rows = |server| futures::future::try_join_all(DATABASES.map(|it| sql::query_in(server, it, ROWS)));
    insert_goods(source).await?;
    let expected = rows(source).await?;
    cluster.pgctl_ok(&["upgrade", command, "--yes"]).await?;
    let found = rows(writable_server(targets).await?).await?;
    assert_eq!(found, expected);
    Ok(())
}

/// Fails the subscribing cluster over to a standby that lacks rows which restarted apply workers have confirmed to
/// `publisher`. The subscriber's primary runs on the node `name`, at `port`.
pub async fn fail_over_subscriber_losing_rows(
    cluster: &mut Cluster,
    name: &str,
    port: u16,
    publisher: SocketAddr,
) -> Result<()> {
    let (lab, node) = (&cluster.lab().clone(), cluster.node(name));
    // Freeze the subscriber's WAL sender, so that its standby receives nothing more.
    let sender = query_via_socket(
        lab,
        node,
        port,
        "SELECT pid FROM pg_stat_replication WHERE sync_state = 'quorum'",
    )?
    .parse::<i32>()?;
    let sender = node
        .host()
        .processes()
        .into_iter()
        .find(|process| process.inner_pid == sender);
    processes::signal(sender.context("a WAL sender")?.pid, Signal::SIGSTOP)?;
    insert_goods(publisher).await?;
    let end = sql::value(publisher, "SELECT pg_current_wal_lsn()").await?;
    let confirmed = format!(
        "SELECT count(DISTINCT database) = {} FROM pg_replication_slots WHERE confirmed_flush_lsn >= '{end}'",
        DATABASES.len()
    );
    // Restart every apply worker, and again whenever it waits for the standby.
    let restart = "SELECT pg_terminate_backend(pid) FROM pg_stat_subscription JOIN pg_stat_activity USING (pid) \
                   WHERE relid IS NULL";
    query_via_socket(lab, node, port, restart)?;
    wait_until("the subscriber confirms the rows", RECOVERY_TIMEOUT, || async {
        query_via_socket(lab, node, port, &format!("{restart} AND wait_event = 'SyncRep'"))?;
        ensure!(sql::value(publisher, &confirmed).await? == "t");
        Ok(())
    })
    .await?;
    // Fail over to the standby, and bring the former primary back.
    cluster.node_mut(name).power_off()?;
    let other = cluster
        .data_nodes()
        .find(|node| node.name() != name)
        .context("a standby")?;
    wait_for_value_via_socket(lab, other, port, "SELECT pg_is_in_recovery()", "f").await?;
    cluster.node_mut(name).start().await
}

/// Starts an upgrade whose old primary is on n2 and whose new primary is on n1, and waits for the phase `following`.
/// Also returns the old primary's address.
pub async fn start_upgrade_across_nodes(
    lab: &Lab,
    old_bin_dir: &Path,
    new_bin_dir: &Path,
) -> Result<(Fixture, SocketAddr)> {
    let (fixture, primary) = start_old_cluster(lab, old_bin_dir).await?;
    start_upgrade(&fixture, new_bin_dir, &[]).await?;
    wait_for_phase(&fixture, "following").await?;
    wait_for_new_standby(&fixture).await?;
    Ok((fixture, primary))
}

/// Starts a cluster whose primary is on n2, with the table `goods` in two databases.
pub async fn start_old_cluster(lab: &Lab, old_bin_dir: &Path) -> Result<(Fixture, SocketAddr)> {
    let fixture = Fixture::start(lab, "gap", |cluster| upgradable_cluster(cluster, old_bin_dir)).await?;
    fixture
        .cluster
        .pgctl_ok(&["switchover", "--to", "n2", "--yes"])
        .await?;
    let primary = fixture.cluster.node("n2").pg_address()?;
    sql::query(primary, CREATE_TABLES).await?;
    sql::query(primary, "CREATE DATABASE shop").await?;
    // Without a key, a repeated change shows as a duplicate row.
    let keyless = "CREATE TABLE goods (id serial, t text); ALTER TABLE goods REPLICA IDENTITY FULL";
    sql::query_in(primary, "shop", keyless).await?;
    Ok((fixture, primary))
}

pub async fn wait_for_new_standby(fixture: &Fixture) -> Result<()> {
    // `new_servers` adds 1 to each port, which also gives the address of the new cluster's agent on n1.
    let agent = new_servers(&[fixture.cluster.node("n1").peer_address()])[0].to_string();
    wait_until(
        "the new cluster's standby is synchronous",
        RECOVERY_TIMEOUT,
        || async {
            let status: serde_json::Value = serde_json::from_str(
                &fixture
                    .cluster
                    .pgctl_ok(&["status", "-o", "json", "--endpoint", &agent])
                    .await?,
            )?;
            ensure!(
                status["sync"]["required"] == 1 && status["sync"]["changing"] == false,
                "{status}"
            );
            Ok(())
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cutover_after_a_failover_of_the_new_cluster_has_every_row() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let (mut fixture, primary) = start_upgrade_across_nodes(&lab, old_bin_dir, new_bin_dir).await?;
    let cluster = &mut fixture.cluster;
    let subscriptions = query_via_socket(&lab, cluster.node("n1"), 5433, SUBSCRIPTION_OIDS)?;
    insert_goods(primary).await?;
    fail_over_subscriber_losing_rows(cluster, "n1", 5433, primary).await?;
    wait_until_streaming(cluster, "n2", 5433).await?;
    let afterward = query_via_socket(&lab, cluster.node("n2"), 5433, SUBSCRIPTION_OIDS)?;
    assert_eq!(afterward, subscriptions, "the databases were copied again");
    switch_and_compare(cluster, "cutover", primary, &new_servers(&cluster.pg_addresses())).await
}

/// Waits until every database of the server on the node `name`, at `port`, receives changes.
pub async fn wait_until_streaming(cluster: &Cluster, name: &str, port: u16) -> Result<()> {
    let workers = "SELECT count(received_lsn) FROM pg_stat_subscription WHERE relid IS NULL";
    wait_for_value_via_socket(
        cluster.lab(),
        cluster.node(name),
        port,
        workers,
        &DATABASES.len().to_string(),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_after_a_failover_of_the_old_cluster_has_every_row() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let (mut fixture, _) = start_upgrade_across_nodes(&lab, old_bin_dir, new_bin_dir).await?;
    // Cut over, and wait until the old cluster subscribes to the new one.
    let old_servers = fixture.cluster.pg_addresses();
    fixture.cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]).await?;
    let primary = writable_server(&new_servers(&old_servers)).await?;
    wait_until_streaming(&fixture.cluster, "n2", 5432).await?;
    insert_goods(primary).await?;
    fail_over_subscriber_losing_rows(&mut fixture.cluster, "n2", 5432, primary).await?;
    switch_and_compare(&fixture.cluster, "rollback", primary, &old_servers).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migrates_database_settings_and_compares_all_columns() -> Result<()> {
    const SETTINGS: &str = "SELECT datname, datconnlimit, setrole::regrole::text, unnest(setconfig) \
        FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase ORDER BY 1, 3, 4";
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fixture = Fixture::start(&lab, "settings", |cluster| {
        cluster
            .postgres(old_bin_dir)
            .data_nodes(1)
            .parameter("wal_level", "logical")
    })
    .await?;
    let (cluster, old_server) = (&fixture.cluster, fixture.cluster.node("n1").pg_address()?);
    let new_server = new_servers(&[old_server])[0];
    // Settings that exist before the upgrade are copied when it starts.
    let settings_before_upgrade = r#"CREATE ROLE report; ALTER DATABASE "my app" SET timezone = 'Asia/Tokyo';
        ALTER DATABASE "my app" SET default_transaction_read_only = on; ALTER DATABASE postgres SET work_mem = '5MB';
        ALTER ROLE report IN DATABASE "my app" SET statement_timeout = '1s'"#;
    for statement in [
        CREATE_TABLES,
        INSERT_100_GOODS,
        r#"CREATE DATABASE "my app" CONNECTION LIMIT 20"#,
        settings_before_upgrade,
    ] {
        sql::query(old_server, statement).await?;
    }
    start_upgrade(&fixture, new_bin_dir, &[]).await?;
    wait_for_phase(&fixture, "following").await?;
    let on_port = |port, query| query_via_socket(&lab, cluster.node("n1"), port, query);
    assert_eq!(on_port(5433, SETTINGS)?, on_port(5432, SETTINGS)?);

    // Later changes are carried over by the cutover, and by the rollback.
    let change_before_cutover = r#"ALTER DATABASE "my app" SET search_path = "$user", "a, ""b", public; ALTER DATABASE postgres RESET work_mem;
        ALTER ROLE report IN DATABASE postgres SET search_path = ''; ALTER DATABASE "my app" SET app.rule = 'a=b, it''s'"#;
    let change_before_rollback =
        r#"ALTER DATABASE "my app" CONNECTION LIMIT 7; ALTER DATABASE "my app" SET datestyle = ISO, DMY"#;
    for (from, to, change, command) in [
        (old_server, new_server, change_before_cutover, "cutover"),
        (new_server, old_server, change_before_rollback, "rollback"),
    ] {
        sql::query(from, change).await?;
        let expected = sql::query(from, SETTINGS).await?;
        cluster.pgctl_ok(&["upgrade", command, "--yes"]).await?;
        assert_eq!(sql::query(to, SETTINGS).await?, expected);
    }

    fixture.writer.stop().await;
    cluster.pgctl_ok(&["upgrade", "compare"]).await?;
    // A difference in one column of one row must fail the comparison (`sides-differ`).
    on_port(5433, "UPDATE goods SET amount = 1 WHERE id = 1")?;
    expect_error_id(cluster, &["upgrade", "compare"], "sides-differ", &[]).await?;
    // The difference blocks the cutover until a comparison finds the table equal.
    let cutover = ["upgrade", "cutover", "--yes"];
    let difference = "differing-rows:postgres:public.goods";
    expect_error_id(cluster, &cutover, "not-carried-out", &[difference]).await?;
    on_port(5433, "UPDATE goods SET amount = NULL WHERE id = 1")?;
    cluster.pgctl_ok(&["upgrade", "compare"]).await?;
    cluster.pgctl_ok(&cutover).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_leaves_all_tables_publication_unchanged() -> Result<()> {
    const PUBLISHED: &str = "SELECT string_agg(DISTINCT schemaname::text, ',') FROM pg_publication_tables WHERE pubname = 'everything'";
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fixture = Fixture::start(&lab, "published", |cluster| {
        cluster
            .postgres(old_bin_dir)
            .data_nodes(1)
            .parameter("wal_level", "logical")
    })
    .await?;
    let old_server = fixture.cluster.node("n1").pg_address()?;
    let new_server = new_servers(&[old_server])[0];
    sql::query(old_server, CREATE_TABLES).await?;
    sql::query(old_server, "CREATE PUBLICATION everything FOR ALL TABLES").await?;
    start_upgrade(&fixture, new_bin_dir, &[]).await?;
    wait_for_phase(&fixture, "following").await?;
    // The subscription must not stream transactions that are still in progress.
    let streaming = "SELECT DISTINCT substream FROM pg_subscription";
    assert_eq!(
        query_via_socket(&lab, fixture.cluster.node("n1"), new_server.port(), streaming)?,
        "f"
    );
    // In both directions, the rows arrive and the user's publication still covers only `public`.
    for (from, to, command, rows) in [
        (old_server, new_server, "cutover", "100"),
        (new_server, old_server, "rollback", "200"),
    ] {
        sql::query(from, INSERT_100_GOODS).await?;
        fixture.cluster.pgctl_ok(&["upgrade", command, "--yes"]).await?;
        assert_eq!(sql::value(to, COUNT_GOODS).await?, rows);
        assert_eq!(sql::value(to, PUBLISHED).await?, "public");
    }
    fixture.writer.stop().await;
    fixture.cluster.pgctl_ok(&["upgrade", "compare"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_right_after_a_rollback_does_not_empty_the_old_cluster() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let (mut fixture, primary) = start_upgrade_across_nodes(&lab, old_bin_dir, new_bin_dir).await?;
    sql::query(primary, INSERT_100_GOODS).await?;
    let cluster = &mut fixture.cluster;
    cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]).await?;
    cluster.node("n2").arm_failpoint("rollback-recorded")?;
    // The agent dies at this failpoint, after the rollback is recorded but before it replies. The old cluster then
    // fails over to n1.
    let mut rollback = cluster.pgctl_command()?;
    rollback.args(["upgrade", "rollback", "--yes"]);
    let _rollback = tokio::process::Command::from(rollback)
        .kill_on_drop(true)
        .spawn()?;
    cluster.node("n2").wait_for_failpoint("rollback-recorded").await?;
    cluster.node_mut("n2").power_off()?;
    assert_eq!(cluster.wait_for_primary(RECOVERY_TIMEOUT).await?, "n1");
    cluster.node_mut("n2").start().await?;
    let node = fixture.cluster.node("n1");
    // Wait until the new cluster has copied every table (state `r`). Both clusters must then have the rows.
    let copied = "SELECT count(*) > 0 AND bool_and(srsubstate = 'r') FROM pg_subscription_rel";
    wait_for_value_via_socket(&lab, node, 5433, copied, "t").await?;
    wait_for_phase(&fixture, "following").await?;
    assert_eq!(sql::value(node.pg_address()?, COUNT_GOODS).await?, "100");
    assert_eq!(query_via_socket(&lab, node, 5433, COUNT_GOODS)?, "100");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_late_keyless_table_and_user_subscription() -> Result<()> {
    const SUBSCRIBE: &str = "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION feed \
                             WITH (connect = false); ALTER SUBSCRIPTION feed ENABLE";
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let (fixture, primary) = start_upgrade_across_nodes(&lab, old_bin_dir, new_bin_dir).await?;
    let cluster = &fixture.cluster;
    // A database created during the upgrade inherits a table without a key. The status must name the table, which must
    // stay writable until it gets one.
    sql::query(primary, "CREATE DATABASE model IS_TEMPLATE true").await?;
    sql::query_in(primary, "model", "CREATE TABLE keyless AS SELECT 1 AS id").await?;
    sql::query(primary, "CREATE DATABASE late TEMPLATE model").await?;
    wait_until("the status names the table", RECOVERY_TIMEOUT, || async {
        let status = cluster.pgctl_ok(&["upgrade", "status"]).await?;
        ensure!(status.contains("keyless"), "{status}");
        Ok(())
    })
    .await?;
    let repair = "UPDATE keyless SET id = 2; ALTER TABLE keyless ADD PRIMARY KEY (id)";
    sql::query_in(primary, "late", repair).await?;
    wait_for_phase(&fixture, "following").await?;

    // A user's own subscription blocks the cutover while it is enabled, even if its loss is accepted.
    sql::query(primary, SUBSCRIBE).await?;
    let cutover = ["upgrade", "cutover", "--yes", "--accept", "subscription:*"];
    let refusal = cluster.pgctl(&cutover).await?;
    let stderr = String::from_utf8_lossy(&refusal.stderr);
    ensure!(
        stderr.contains("enabled-subscription:postgres:feed"),
        "{refusal:?}"
    );
    sql::query(primary, "ALTER SUBSCRIPTION feed DISABLE").await?;
    cluster.pgctl_ok(&cutover).await?;
    let serving = writable_server(&new_servers(&cluster.pg_addresses())).await?;
    // The user can recreate and drop the subscription on the new cluster, although other schema changes are still
    // refused.
    sql::query(serving, SUBSCRIBE).await?;
    let removal = "ALTER SUBSCRIPTION feed DISABLE; ALTER SUBSCRIPTION feed SET (slot_name = NONE); \
                   DROP SUBSCRIPTION feed";
    sql::query(serving, removal).await?;
    ensure!(sql::query(serving, "CREATE TABLE frozen ()").await.is_err());
    Ok(())
}
