//! Tests `pg_upgrade --swap`, which moves the files out of the old data directory. That cannot be undone, and it can
//! fail midway.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    bin_dir_with_wrapper, logs, new_servers, start_upgrade, switch_clusters, switch_writer, two_versions,
    wait_for_phase, writable_server,
};
use crate::upgrade_tablespaces::{
    cluster_with_tablespace_fs, create_tablespace_and_table, wait_for_table_on,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Mono, verify, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_serves_old_version_after_failed_swap() -> Result<()> {
    let (old, new) = &two_versions()?;
    if lab::binaries::major_version(new) < 18 {
        lab::skip("postgresql-18", "older versions lack pg_upgrade --swap");
        return Ok(());
    }
    let lab = Lab::with_hosts()?;
    let tablespace_dir = lab.dir().join("fast");
    let Some(cluster) = cluster_with_tablespace_fs(&lab, "moved", old, &tablespace_dir).await? else {
        return Ok(());
    };
    let mut fixture = Fixture::from_cluster(cluster).await?;
    create_tablespace_and_table(
        fixture.cluster.node(&fixture.first_primary).pg_address()?,
        &tablespace_dir,
    )
    .await?;
    let old_servers = fixture.cluster.pg_addresses();
    let new_addresses = new_servers(&old_servers);
    switch_writer(
        &mut fixture,
        &[old_servers.clone(), new_addresses.clone()].concat(),
    )
    .await?;
    let failure_marker = lab.dir().join("pg_upgrade-fails");
    std::fs::write(&failure_marker, "")?;
    // While the marker file exists, `pg_upgrade` does all of its work and then reports failure.
    let wrapper_script = format!(
        "case \"$*\" in *--check*) exit 0 ;; esac\n[ ! -e {} ]",
        failure_marker.display()
    );
    let bin_dir = bin_dir_with_wrapper(lab.dir(), new, "pg_upgrade", &wrapper_script)?;

    let old_primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    start_upgrade(&fixture, &bin_dir, &["--pg-upgrade=swap"]).await?;
    wait_for_phase(&fixture, "ready").await?;
    // The cutover (the switch to the new version) fails after the primary's files were moved. The standby must take
    // over with the old version.
    let refused = fixture.cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
    let stderr = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        !refused.status.success() && stderr.contains("reverted to the old version"),
        "{refused:?}"
    );
    let new_primary = wait_until(
        "the other node serves the old version",
        RECOVERY_TIMEOUT,
        || async {
            let primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
            ensure!(primary != old_primary, "{old_primary} is the primary");
            Ok(primary)
        },
    );
    let new_primary = new_primary.await.with_context(|| logs(&fixture))?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    ensure!(writable_server(&old_servers).await? == fixture.cluster.node(&new_primary).pg_address()?);

    ensure!(
        has_moved_files(&fixture, &old_primary)?,
        "{old_primary} did not keep the files that pg_upgrade moved"
    );

    std::fs::remove_file(&failure_marker)?;
    // The checks run again on the new primary.
    wait_for_phase(&fixture, "ready").await?;
    switch_clusters(&fixture, "cutover", "switched")
        .await
        .with_context(|| logs(&fixture))?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let serving = writable_server(&new_addresses).await?;
    wait_for_table_on(&fixture, &new_addresses).await?;
    let history = fixture.writer.stop().await;
    let verdict = verify(serving, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

/// Returns whether the node's set-aside data directory contains the files that `pg_upgrade` moved.
fn has_moved_files(fixture: &Fixture, node: &str) -> Result<bool> {
    let postgres = fixture.cluster.node(node).config.postgres.as_ref();
    let data_dir = &postgres.context("a data node")?.data_dir;
    let siblings = std::fs::read_dir(data_dir.parent().context("the data directory has no parent")?)?;
    let kept = siblings.filter_map(|entry| Some(entry.ok()?.path().join("moved-by-pg_upgrade/base")));
    Ok(kept.into_iter().any(|base| base.is_dir()))
}
