//! Tests `pg_upgrade --swap`, which moves the files out of the old data directory. That cannot be undone, and it can
//! fail midway.

use crate::scene::{RECOVERY, Scene};
use crate::upgrade_rig::{
    clients_know, led, logs, new_servers, programs_with, start, two_versions, until_phase, writable,
};
use crate::upgrade_tablespaces::{all_have_it, with_a_file_system, with_goods};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Mono, verify, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn where_moving_files_fails_a_standby_serves_the_old_version() -> Result<()> {
    let (old, new) = &two_versions()?;
    if lab::binaries::major_version(new) < 18 {
        lab::skip("postgresql-18", "older versions lack pg_upgrade --swap");
        return Ok(());
    }
    let lab = Lab::with_hosts()?;
    let fast = lab.dir().join("fast");
    let Some(cluster) = with_a_file_system(&lab, "moved", old, &fast).await? else {
        return Ok(());
    };
    let mut scene = Scene::of(cluster).await?;
    with_goods(scene.cluster.node(&scene.first).pg_address()?, &fast).await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    clients_know(&mut scene, &[olds.clone(), news.clone()].concat()).await?;
    let fails = lab.dir().join("pg_upgrade-fails");
    std::fs::write(&fails, "")?;
    // While the marker file exists, `pg_upgrade` does all of its work and then reports failure.
    let says = format!(
        "case \"$*\" in *--check*) exit 0 ;; esac\n[ ! -e {} ]",
        fails.display()
    );
    let programs = programs_with(lab.dir(), new, "pg_upgrade", &says)?;

    let first = scene.cluster.wait_for_primary(RECOVERY).await?;
    start(&scene, &programs, &["--pg-upgrade=swap"]).await?;
    until_phase(&scene, "ready").await?;
    let refused = scene.cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
    let why = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        !refused.status.success() && why.contains("reverted to the old version"),
        "{refused:?}"
    );
    let second = wait_until("the other node serves the old version", RECOVERY, || async {
        let primary = scene.cluster.wait_for_primary(RECOVERY).await?;
        ensure!(primary != first, "{first} is the primary");
        Ok(primary)
    });
    let second = second.await.with_context(|| logs(&scene))?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    ensure!(writable(&olds).await? == scene.cluster.node(&second).pg_address()?);

    ensure!(
        keeps_what_was_moved(&scene, &first)?,
        "{first} has nothing of its tables left"
    );

    std::fs::remove_file(&fails)?;
    // The checks run again on the new primary.
    until_phase(&scene, "ready").await?;
    led(&scene, "cutover", "switched")
        .await
        .with_context(|| logs(&scene))?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let serving = writable(&news).await?;
    all_have_it(&scene, &news).await?;
    let history = scene.writer.stop().await;
    let verdict = verify(serving, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

/// Returns whether the node's set-aside data directory contains the files that `pg_upgrade` moved.
fn keeps_what_was_moved(scene: &Scene, node: &str) -> Result<bool> {
    let postgres = scene.cluster.node(node).config.postgres.as_ref();
    let data_dir = &postgres.context("a data node")?.data_dir;
    let beside = std::fs::read_dir(data_dir.parent().context("it has a folder")?)?;
    let kept = beside.filter_map(|entry| Some(entry.ok()?.path().join("moved-by-pg_upgrade/base")));
    Ok(kept.into_iter().any(|base| base.is_dir()))
}
