//! Tests that procedures neither wait for a standby's replay delay nor shorten it.

use crate::cli_helpers::run_pgctl;
use crate::fixture::{Fixture, wait_for_value};
use anyhow::{Result, ensure};
use lab::{Lab, sql};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_and_reinit_do_not_wait_for_the_delay() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "delay", |cluster| cluster).await?;
    let (cluster, name) = (&fixture.cluster, fixture.standbys[0].as_str());
    let delayed = cluster.node(name).pg_address()?;
    cluster.pgctl_ok(&["member", "tag", name, "delay=1h"]).await?;
    let waits = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
    wait_for_value(delayed, waits, "RecoveryApplyDelay").await?;
    cluster
        .node(&fixture.first_primary)
        .sql("CREATE TABLE recent ()")
        .await?;

    // The second restart finds the delayed standby still replaying its local WAL.
    for command in [&["restart", "--yes"][..], &["restart", "--in-place", "--yes"]] {
        let postmasters = || ["n1", "n2", "n3"].map(|name| cluster.node(name).postmaster_pid());
        let before = postmasters();
        cluster.pgctl_ok(command).await?;
        for (old, new) in before.into_iter().zip(postmasters()) {
            ensure!(new.is_some() && new != old, "{command:?} has skipped a server");
        }
        let is_behind = sql::value(delayed, "SELECT to_regclass('recent') IS NULL").await?;
        ensure!(is_behind == "t", "{command:?} has shortened the delay");
        let status = run_pgctl(cluster, &["status"]).await?.stdout;
        ensure!(!status.contains("pgctl reinit"), "{status}");
    }
    cluster
        .pgctl_ok(&["config", "set", "postgres.max_files_per_process=800"])
        .await?;
    cluster.pgctl_ok(&["restart", "--pending", "--yes"]).await?;
    assert_eq!(sql::value(delayed, "SHOW max_files_per_process").await?, "800");

    cluster.pgctl_ok(&["reinit", name, "--yes"]).await?;
    wait_for_value(delayed, "SELECT count(*) FROM recent", "0").await?;
    cluster
        .pgctl_ok(&["member", "tag", name, "--unset", "delay"])
        .await?;
    fixture.finish().await.map(drop)
}
