//! Tests how an agent reinitializes its standby: resuming a copy, reusing old data, and completing a restore after the
//! primary changed.

use crate::archive::place;
use crate::scene::{RECOVERY, Scene, until_value};
use anyhow::{Context, Result, ensure};
use lab::{Lab, sql, wait_until};
use std::fs;

/// About 100 MB that nothing changes afterward.
const FILLER: &str = "CREATE TABLE filler WITH (autovacuum_enabled = off) AS \
                      SELECT g AS id, repeat(md5(g::text), 30) AS content FROM generate_series(1, 90000) g";
const DIGEST: &str = "SELECT md5(string_agg(md5(id || content), '' ORDER BY id)) FROM filler";

async fn filled(lab: &Lab, name: &str) -> Result<Scene> {
    let scene = Scene::start(lab, name, |cluster| cluster.data_nodes(2).witnesses(1)).await?;
    let primary = scene.cluster.node(&scene.first);
    primary.sql(FILLER).await?;
    // Replayed rows differ from the primary's in their command IDs, until a full-page image replaces them.
    primary.sql("CHECKPOINT").await?;
    primary.sql("VACUUM FREEZE filler").await?;
    primary.sql("CHECKPOINT").await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    Ok(scene)
}

/// Returns the bytes that the node's last copy did not have to transfer.
fn reused_bytes(scene: &Scene, name: &str) -> Result<u64> {
    let node = scene.cluster.node(name);
    let log = fs::read_to_string(node.log_path())?;
    let line = log.lines().rfind(|line| line.contains("copied the differences"));
    let line = line.with_context(|| format!("the copy started over:\n{}", node.log_tail(30)))?;
    let field = |key: &str| -> Result<u64> {
        let (_, rest) = line.split_once(key).context(line.to_owned())?;
        let mut numbers = rest.split(|it: char| !it.is_ascii_digit());
        Ok(numbers.find(|it| !it.is_empty()).context("a number")?.parse()?)
    };
    Ok(field("total_bytes")?.saturating_sub(field("fetched_bytes")?))
}

/// Promotes `name`, which must have the filler and every acknowledged row.
async fn promote_and_check(scene: Scene, name: &str) -> Result<()> {
    let cluster = &scene.cluster;
    let expected = sql::value(cluster.node(&scene.first).pg_address()?, DIGEST).await?;
    cluster.pgctl_ok(&["switchover", "--to", name, "--yes"]).await?;
    assert_eq!(
        sql::value(cluster.node(name).pg_address()?, DIGEST).await?,
        expected
    );
    scene.end().await.map(drop)
}

fn lose_data(scene: &mut Scene, name: &str) -> Result<()> {
    let node = scene.cluster.node_mut(name);
    node.power_off()?;
    Ok(fs::remove_dir_all(node.data_dir()?)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_resumes_after_a_power_loss() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = filled(&lab, "resumed").await?;
    let name = scene.others[0].clone();
    lose_data(&mut scene, &name)?;
    let node = scene.cluster.node_mut(&name);
    node.arm_failpoint("standby-copy-half-done")?;
    node.start().await?;
    node.wait_for_failpoint("standby-copy-half-done").await?;
    node.power_off()?;
    node.start().await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    let reused = reused_bytes(&scene, &name)?;
    ensure!(reused > 30_000_000, "{reused}");
    promote_and_check(scene, &name).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reinit_transfers_only_what_differs() -> Result<()> {
    let lab = Lab::new()?;
    let scene = filled(&lab, "delta").await?;
    let name = scene.others[0].clone();
    let standby = scene.cluster.node(&name).pg_address()?;
    let frozen = "SELECT relallvisible > 0 FROM pg_class WHERE relname = 'filler'";
    until_value(standby, frozen, "t").await?;
    scene.cluster.pgctl_ok(&["reinit", &name, "--yes"]).await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    let reused = reused_bytes(&scene, &name)?;
    ensure!(reused > 80_000_000, "{reused}");
    promote_and_check(scene, &name).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_standby_starts_although_the_primary_has_changed() -> Result<()> {
    let lab = Lab::new()?;
    let repository = place(&lab)?;
    let mut scene = Scene::start(&lab, "restored", |cluster| cluster.repository(&repository)).await?;
    scene.cluster.pgctl_ok(&["backup", "create"]).await?;
    let (target, name) = (scene.others[0].clone(), scene.others[1].clone());
    lose_data(&mut scene, &name)?;
    let node = scene.cluster.node_mut(&name);
    node.arm_failpoint("standby-restored")?;
    node.start().await?;
    node.wait_for_failpoint("standby-restored").await?;
    scene
        .cluster
        .pgctl_ok(&["switchover", "--to", &target, "--yes"])
        .await?;
    scene.cluster.node_mut(&name).start().await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    let log = fs::read_to_string(scene.cluster.node(&name).log_path())?;
    assert_eq!(log.matches("restored backup").count(), 1);
    scene.end().await.map(drop)
}

/// Returns a standby that was started without an upstream, and lacks the WAL to become consistent.
async fn with_inconsistent_standby(lab: &Lab) -> Result<(Scene, String)> {
    let scene = Scene::start(lab, "incomplete", |cluster| cluster).await?;
    let (target, name) = (scene.others[0].clone(), scene.others[1].clone());
    let cluster = &scene.cluster;
    let primary = cluster.node(&scene.first);
    primary.sql("SELECT pg_switch_wal()").await?;
    primary.sql("CREATE TABLE late AS SELECT 1 AS id").await?;
    let segment = sql::value(
        primary.pg_address()?,
        "SELECT pg_walfile_name(pg_current_wal_lsn())",
    )
    .await?;
    let node = cluster.node(&name);
    until_value(node.pg_address()?, "SELECT id FROM late", "1").await?;
    // The shutdown writes the pages that the last segment has changed.
    cluster.pgctl_ok(&["fence", &name, "--yes"]).await?;
    wait_until("the standby has shut down", RECOVERY, || async {
        ensure!(node.postmaster_pid().is_none());
        Ok(())
    })
    .await?;
    fs::remove_file(node.data_dir()?.join("pg_wal").join(segment))?;
    cluster
        .pgctl_ok(&["switchover", "--to", &target, "--yes"])
        .await?;
    cluster.pgctl_ok(&["unfence", &name]).await?;
    wait_until("explain names the remedy", RECOVERY, || async {
        let said = cluster.pgctl_ok(&["explain", "--shut"]).await?;
        ensure!(said.contains(&format!("pgctl reinit {name}")), "{said}");
        Ok(())
    })
    .await?;
    Ok((scene, name))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_never_becomes_consistent_is_explained_and_reinitialized() -> Result<()> {
    let lab = Lab::new()?;
    let (scene, name) = with_inconsistent_standby(&lab).await?;
    scene.cluster.pgctl_ok(&["reinit", &name, "--yes"]).await?;
    scene.end().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_lacks_wal_to_become_consistent_gets_it_from_the_primary() -> Result<()> {
    let lab = Lab::new()?;
    let (scene, name) = with_inconsistent_standby(&lab).await?;
    let witness = scene.cluster.node(&name).data_dir()?.join("original");
    fs::write(&witness, "")?;
    scene.cluster.wait_all_in_sync(RECOVERY * 2).await?;
    ensure!(witness.exists(), "the data directory was replaced");
    scene.end().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_still_needs_wal_starts_after_an_aborted_in_place_restore() -> Result<()> {
    let lab = Lab::new()?;
    let repository = place(&lab)?;
    let mut scene = Scene::start(&lab, "putback", |cluster| cluster.repository(&repository)).await?;
    scene.cluster.pgctl_ok(&["backup", "create"]).await?;
    let name = scene.others[1].clone();
    lose_data(&mut scene, &name)?;
    let cluster = &mut scene.cluster;
    let node = cluster.node_mut(&name);
    node.arm_failpoint("standby-restored")?;
    node.start().await?;
    node.wait_for_failpoint("standby-restored").await?;
    // During a pause the agent does not start the server.
    cluster.pgctl_ok(&["pause"]).await?;
    cluster.node_mut(&name).start().await?;
    let restore = [
        "restore",
        "--in-place",
        "--yes",
        "--to-immediate",
        "--node",
        &name,
    ];
    wait_until("the node accepts the restore", RECOVERY, || {
        cluster.pgctl_ok(&restore)
    })
    .await?;
    cluster.pgctl_ok(&["resume"]).await?;
    cluster.pgctl_ok(&["restore", "--abort", "--yes"]).await?;
    scene.end().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_delayed_standby_catches_up_when_its_tag_is_removed() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "delayed", |cluster| cluster.timing("default")).await?;
    let (cluster, name) = (&mut scene.cluster, scene.others[1].clone());
    let standby = cluster.node(&name).pg_address()?;
    cluster.pgctl_ok(&["member", "tag", &name, "delay=1h"]).await?;
    let waits = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
    until_value(standby, waits, "RecoveryApplyDelay").await?;
    cluster.node_mut(&name).power_off()?;
    cluster.node_mut(&name).start().await?;
    until_value(standby, waits, "RecoveryApplyDelay").await?;
    cluster
        .pgctl_ok(&["member", "tag", &name, "--unset", "delay"])
        .await?;
    until_value(standby, "SHOW recovery_min_apply_delay", "0").await?;
    scene.end().await.map(drop)
}
