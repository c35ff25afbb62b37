//! Tests that a change of primary keeps the slots that a major upgrade cannot replace, or is refused.

use crate::cli_helpers::{expect_error_id, run_pgctl};
use crate::fixture::{RECOVERY_TIMEOUT, wait_for_value};
use crate::upgrade_fixture::{new_servers, start_upgrade, upgrade_status, wait_for_phase};
use crate::upgrade_safety::{insert_goods, start_old_cluster, switch_and_compare, wait_for_new_standby};
use anyhow::{Result, ensure};
use lab::binaries::postgres_version;
use lab::{Lab, Mono, wait_until};

const REFUSAL: &str = "lacks-upgrade-slots";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_copy_survives_a_switchover_and_a_failover() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (mut fixture, primary) = start_old_cluster(&lab, &postgres_version(17)?).await?;
    start_upgrade(&fixture, &postgres_version(18)?, &["--copy-files"]).await?;
    wait_for_phase(&fixture, "copying").await?;
    insert_goods(primary).await?;
    wait_for_phase(&fixture, "following").await?;
    fixture.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    insert_goods(fixture.cluster.node("n1").pg_address()?).await?;

    fixture.cluster.node_mut("n1").power_off()?;
    fixture.writable_after(Mono::now()).await?;
    fixture.cluster.node_mut("n1").start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    insert_goods(primary).await?;
    wait_for_new_standby(&fixture).await?;
    let targets = new_servers(&fixture.cluster.pg_addresses());
    switch_and_compare(&fixture.cluster, "cutover", primary, &targets).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_versions_lose_the_slots_only_on_request() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (fixture, primary) = start_old_cluster(&lab, &postgres_version(14)?).await?;
    let cluster = &fixture.cluster;
    start_upgrade(&fixture, &postgres_version(16)?, &["--copy-files"]).await?;
    wait_for_phase(&fixture, "following").await?;
    expect_error_id(cluster, &["switchover", "--yes"], REFUSAL, &["aborted"]).await?;
    let started = "SELECT pg_postmaster_start_time()";
    let before = cluster.node("n1").sql(started).await?;
    let restart = run_pgctl(cluster, &["restart", "--yes"]).await?;
    ensure!(
        restart.code == 1 && restart.stderr.contains("--in-place"),
        "{restart:?}"
    );
    assert_eq!(cluster.node("n1").sql(started).await?, before);
    cluster.pgctl_ok(&["restart", "--in-place", "--yes"]).await?;
    insert_goods(primary).await?;

    wait_for_new_standby(&fixture).await?;
    switch_and_compare(cluster, "cutover", primary, &new_servers(&cluster.pg_addresses())).await?;
    let agent = new_servers(&[cluster.node("n1").peer_address()])[0].to_string();
    expect_error_id(
        cluster,
        &["switchover", "--yes", "--endpoint", &agent],
        REFUSAL,
        &["rolled back"],
    )
    .await?;
    cluster.pgctl_ok(&["upgrade", "rollback", "--yes"]).await?;
    // `pg_dumpall` would write this setting as invalid SQL.
    let bypasses =
        "SELECT count(*) FROM pg_db_role_setting WHERE 'local_preload_libraries=' = ANY (setconfig)";
    wait_for_value(primary, bypasses, "0").await?;

    cluster.pgctl_ok(&["switchover", "--yes", "--lose-slots"]).await?;
    wait_until(
        "the status shows the error and no lag",
        RECOVERY_TIMEOUT,
        || async {
            let status = &upgrade_status(&fixture).await?["upgrade"];
            let has_error = status["error"]
                .as_str()
                .is_some_and(|error| error.contains("abort"));
            ensure!(has_error && status["lag_bytes"].is_null(), "{status}");
            Ok(())
        },
    )
    .await?;
    expect_error_id(
        cluster,
        &["upgrade", "cutover", "--yes"],
        "not-carried-out",
        &["has stopped"],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_to_version_14_is_refused() -> Result<()> {
    let lab = Lab::new()?;
    let builder = lab::Cluster::builder(&lab, "oldest").postgres(postgres_version(13)?);
    let mut cluster = builder.data_nodes(1).parameter("wal_level", "logical").build()?;
    crate::fixture::start_in_sync(&mut cluster).await?;
    let bin_dir = postgres_version(14)?.display().to_string();
    let plan = run_pgctl(
        &cluster,
        &["upgrade", "plan", "--to", "14", "--bin-dir", &bin_dir],
    )
    .await?;
    ensure!(
        plan.code != 0 && plan.stdout.contains("upgrade to 15 or later"),
        "{plan:?}"
    );
    Ok(())
}
