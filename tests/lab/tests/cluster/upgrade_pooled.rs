//! Tests that PgBouncer's clients see only a delay during a major upgrade.
//!
//! A cutover switches the clients to the new version, and a rollback switches them back. The upgrade awaits the cutover
//! in the phase `following` (logical replication) or `ready` (`pg_upgrade`), and is `switched` afterward.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::integrations::PooledClients;
use crate::upgrade_fixture::{start_upgrade, switch_clusters, two_versions, wait_for_phase};
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, ProxyChain, binaries, sql, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_pooler_see_no_error_in_an_upgrade() -> Result<()> {
    upgrade_with_pooled_clients(
        &[],
        "following",
        &[("cutover", "switched"), ("rollback", "following")],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_pooler_wait_for_pg_upgrade() -> Result<()> {
    upgrade_with_pooled_clients(&["--pg-upgrade"], "ready", &[("cutover", "switched")]).await
}

/// Starts an upgrade with the options `method_args`, waits for the phase named by `ready`, and then runs `steps`. Each
/// step is `cutover` or `rollback`, with the phase that it must reach.
async fn upgrade_with_pooled_clients(
    method_args: &[&str],
    ready: &str,
    steps: &[(&str, &str)],
) -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let host = lab.host("pooler")?;
    let mut cluster = Cluster::builder(&lab, "bounced")
        .postgres(old)
        .data_nodes(2)
        .witnesses(1)
        .parameter("wal_level", "logical")
        .build()?;
    ProxyChain::configure_agents(&mut cluster, &host)?;
    let fixture = Fixture::from_cluster(cluster).await?;
    let proxies = ProxyChain::start(&lab, &fixture.cluster, host).await?;
    let pooler = &proxies.pooler;
    let clients = PooledClients::start(pooler, 4).await?;
    let old_primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    sql::query(old_primary, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;

    start_upgrade(&fixture, new, method_args).await?;
    let to = binaries::major_version(new).to_string();
    wait_for_phase(&fixture, ready).await?;
    for (command, phase) in steps {
        switch_clusters(&fixture, command, phase).await?;
        let before = clients.written();
        wait_until("clients write again", RECOVERY_TIMEOUT, || async {
            let written = clients.written();
            ensure!(written > before + 100, "{written} rows");
            Ok(())
        })
        .await?;
        let version = sql::value(pooler.address, "SHOW server_version").await?;
        ensure!(
            version.starts_with(&to) == (*command == "cutover"),
            "after the {command} clients are on {version}"
        );
    }
    let written = clients.written();
    clients.finish().await?;
    let found: u64 = sql::value(pooler.address, "SELECT count(*) FROM pooled")
        .await?
        .parse()?;
    ensure!(found >= written, "{found} rows of {written}");
    Ok(())
}
