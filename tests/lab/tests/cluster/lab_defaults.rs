//! The lab's default cluster matches the installation that the README describes.

use crate::scene::Scene;
use anyhow::{Context, Result, ensure};
use lab::{Lab, sql};
use nix::sys::signal::Signal;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_default_cluster_is_secured_and_fails_its_test_on_a_failover() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "defaults", |cluster| cluster).await?;
    let secret = scene.cluster.secret.take().context("the cluster has no secret")?;
    ensure!(!scene.cluster.pgctl(&["list"]).await?.status.success());
    ensure!(secret.metadata()?.mode() & 0o777 == 0o600);
    ensure!(std::fs::metadata(scene.cluster.config_of("n1"))?.mode() & 0o777 == 0o640);

    let primary = scene.cluster.node(&scene.first);
    let encrypted = "SELECT bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE query LIKE 'INSERT%lab_writes%'";
    ensure!(sql::value(primary.pg_address()?, encrypted).await? == "t");

    primary.signal_postmaster(Signal::SIGKILL)?;
    lab::wait_until("another node is primary", lab::DEADLINE, || async {
        ensure!(scene.cluster.primary().await? != scene.first);
        Ok(())
    })
    .await?;
    ensure!(
        catch_unwind(AssertUnwindSafe(|| drop(scene))).is_err(),
        "the failover went unnoticed"
    );
    Ok(())
}
