//! Tests that the cluster without clients acknowledges no write during a major upgrade, not even a superuser's over the
//! Unix socket.

use crate::cli_helpers::{expect_error_id, run_pgctl};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    ensure_replaced, query_via_socket, start_upgrade, switch_clusters, two_versions, upgradable_cluster,
    wait_for_phase,
};
use crate::upgrade_safety::{
    insert_goods, start_upgrade_across_nodes, wait_for_new_standby, wait_for_value_via_socket,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Node, sql, wait_until};

const OLD: u16 = 5432;
const NEW: u16 = 5433;
/// What scripts and drivers send to override a read-only default.
const WRITE: [&str; 6] = [
    "-c",
    "SET default_transaction_read_only = off",
    "-c",
    "BEGIN READ WRITE; UPDATE goods SET amount = coalesce(amount, 0) + 1; COMMIT",
    "-c",
    "CREATE ROLE written",
];

/// Runs psql as an administrator does on the node.
fn psql(lab: &Lab, node: &Node, port: u16, database: &str, args: &[&str]) -> Result<String> {
    let postgres = node.config.postgres.as_ref().context("a data node")?;
    let conninfo = format!(
        "host={} port={port} user=postgres dbname={database}",
        postgres.socket_dir.display()
    );
    let args = [&["-AtXq", "-v", "ON_ERROR_STOP=1", "-d", &conninfo], args].concat();
    node.host()
        .output(lab.servers_run_as(), &postgres.bin_dir.join("psql"), &args)
}

/// Checks that the server on `port` refuses a write in every database, and names the port `other`.
pub fn ensure_blocked(lab: &Lab, node: &Node, port: u16, other: u16) -> Result<()> {
    for database in ["postgres", "template1"] {
        let result = psql(lab, node, port, database, &WRITE);
        let hint = format!("connect to port {other}");
        ensure!(
            result
                .as_ref()
                .is_err_and(|error| error.to_string().contains(&hint)),
            "{database}: {result:?}"
        );
    }
    Ok(())
}

/// Runs pgctl as `sudo pgctl` does on the node.
fn sudo_pgctl(fixture: &Fixture, args: &[&str]) -> Result<std::process::Output> {
    let (cluster, node) = (&fixture.cluster, &fixture.cluster.nodes()[0]);
    let bin_dir = node
        .config
        .postgres
        .as_ref()
        .context("a data node")?
        .bin_dir
        .display();
    let mut command = cluster.pgctl_command()?;
    command
        .env("PGCTL_NODE_CONFIG", cluster.config_path(node.name()))
        .env("PATH", format!("{bin_dir}:/usr/bin:/bin"))
        .args(args);
    Ok(tokio::task::block_in_place(|| command.output())?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_cluster_with_the_clients_accepts_a_superusers_writes() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (old, new) = two_versions()?;
    let one_node = |cluster| {
        upgradable_cluster(cluster, &old)
            .data_nodes(1)
            .witnesses(0)
            .rollout_role("postgres")
    };
    let fixture = Fixture::start(&lab, "block", one_node).await?;
    let (cluster, server) = (&fixture.cluster, fixture.cluster.pg_addresses()[0]);
    let node = &cluster.nodes()[0];
    let setup = "ALTER TABLE lab_writes REPLICA IDENTITY FULL; CREATE TABLE goods (id int PRIMARY KEY, amount int); \
                 INSERT INTO goods VALUES (1, 0); ALTER ROLE postgres SET default_transaction_read_only = off";
    sql::query(server, setup).await?;
    let add_one = |port| psql(&lab, node, port, "postgres", &WRITE[..4]);
    start_upgrade(&fixture, &new, &["--replace", "--copy-files"]).await?;
    wait_for_phase(&fixture, "following").await?;
    ensure_blocked(&lab, node, NEW, OLD)?;
    add_one(OLD)?;

    // A setting that would disable the block stops the cutover before it reaches the new cluster.
    sql::query(
        server,
        "ALTER ROLE postgres SET local_preload_libraries FROM CURRENT",
    )
    .await?;
    let refused = run_pgctl(cluster, &["upgrade", "cutover", "--yes"]).await?;
    ensure!(
        refused.code != 0 && refused.stderr.contains("login-block:all:postgres"),
        "{refused:?}"
    );
    ensure_blocked(&lab, node, NEW, OLD)?;
    sql::query(server, "ALTER ROLE postgres RESET local_preload_libraries").await?;

    switch_clusters(&fixture, "cutover", "switched").await?;
    ensure_blocked(&lab, node, OLD, NEW)?;
    let conf = node.data_dir()?.join("postgresql.conf");
    let original = std::fs::read_to_string(&conf)?;
    for text in [format!("{original}local_preload_libraries = ''\n"), original] {
        std::fs::write(&conf, text)?;
        cluster.pgctl_ok(&["reload"]).await?;
        ensure_blocked(&lab, node, OLD, NEW)?;
    }
    add_one(NEW)?;
    let script = lab.dir().join("update.sql");
    std::fs::write(&script, "INSERT INTO public.goods VALUES (2, 0);")?;
    let apply = [
        "ddl",
        "apply",
        &script.display().to_string(),
        "--database",
        "postgres",
        "--yes",
    ];
    expect_error_id(cluster, &apply, "upgrade-under-way", &[]).await?;
    let output = sudo_pgctl(&fixture, &["psql", "--", "-c", WRITE[3]])?;
    ensure!(output.status.success(), "{output:?}");

    switch_clusters(&fixture, "rollback", "following").await?;
    ensure_blocked(&lab, node, NEW, OLD)?;
    add_one(OLD)?;

    switch_clusters(&fixture, "cutover", "switched").await?;
    cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    wait_until("the new cluster replaces the old one", RECOVERY_TIMEOUT, || {
        ensure_replaced(&fixture)
    })
    .await?;
    add_one(OLD)?;
    let state = "SELECT amount || current_setting('local_preload_libraries') FROM goods";
    assert_eq!(sql::value(server, state).await?, "5");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_block_survives_restarts_and_failovers() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (old, new) = two_versions()?;
    let (mut fixture, primary) = start_upgrade_across_nodes(&lab, &old, &new).await?;
    let is_standby = "SELECT pg_is_in_recovery()";
    let cluster = &mut fixture.cluster;
    ensure_blocked(&lab, cluster.node("n1"), NEW, OLD)?;
    let on_standby = psql(&lab, cluster.node("n2"), NEW, "postgres", &["-c", is_standby])?;
    assert_eq!(on_standby.trim(), "t");

    // The new cluster fails over from n1 to n2.
    cluster.node_mut("n1").power_off()?;
    wait_for_value_via_socket(&lab, cluster.node("n2"), NEW, is_standby, "f").await?;
    ensure_blocked(&lab, cluster.node("n2"), NEW, OLD)?;
    cluster.node_mut("n1").start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_for_new_standby(&fixture).await?;
    insert_goods(primary).await?;
    switch_clusters(&fixture, "cutover", "switched").await?;

    // The old cluster restarts its primary, and then switches over from n2 to n1.
    let cluster = &fixture.cluster;
    cluster.pgctl_ok(&["restart", "--in-place", "--yes"]).await?;
    ensure_blocked(&lab, cluster.node("n2"), OLD, NEW)?;
    let streams = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
    wait_for_value_via_socket(&lab, cluster.node("n2"), OLD, streams, "1").await?;
    cluster.pgctl_ok(&["switchover", "--to", "n1", "--yes"]).await?;
    assert_eq!(query_via_socket(&lab, cluster.node("n1"), OLD, is_standby)?, "f");
    ensure_blocked(&lab, cluster.node("n1"), OLD, NEW)
}
