//! Tests that a primary which is restarted in place keeps its timeline and its unlogged tables, and stays fenced.

use crate::cli_helpers::run_pgctl;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use anyhow::{Result, ensure};
use lab::{Lab, Mono, sql, wait_until};
use nix::sys::signal::Signal;

const TIMELINE_AND_ROWS: &str =
    "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8) || ' ' || count(*) FROM scratch";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_the_timeline_and_unlogged_rows_whether_or_not_the_new_settings_work() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "stay", |cluster| cluster).await?;
    let (cluster, name) = (&fixture.cluster, fixture.first_primary.as_str());
    let primary = cluster.node(name);
    primary
        .sql("CREATE UNLOGGED TABLE scratch AS SELECT generate_series(1, 100)")
        .await?;
    // This library disappears after the setting was checked.
    let library = lab.dir().join("vanishing.so");
    let bin_dir = &primary.config.postgres.as_ref().expect("a data node").bin_dir;
    std::fs::copy(bin_dir.join("../lib/auto_explain.so"), &library)?;
    let preload = format!("postgres.shared_preload_libraries={}", library.display());
    for (setting, code) in [
        ("postgres.max_prepared_transactions=9", 0),
        ("postgres.max_prepared_transactions=3", 0),
        (preload.as_str(), 1),
    ] {
        let before = primary.postmaster_pid();
        cluster.pgctl_ok(&["config", "set", setting]).await?;
        if code != 0 {
            std::fs::remove_file(&library)?;
        }
        let restart = run_pgctl(cluster, &["restart", "--in-place", "--yes"]).await?;
        ensure!(restart.code == code, "{setting}: {}", restart.stderr);
        ensure!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == name);
        ensure!(
            code != 0 || primary.postmaster_pid() != before,
            "{setting}: no restart"
        );
        let found = sql::value(primary.pg_address()?, TIMELINE_AND_ROWS).await?;
        assert_eq!(found, "00000002 100", "{setting}");
    }
    for node in cluster.data_nodes() {
        wait_for_value(node.pg_address()?, "SHOW max_prepared_transactions", "3").await?;
    }
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_restarted_server_is_fenced_when_its_agent_hangs() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "hang", |cluster| cluster.timing("default")).await?;
    let (cluster, name) = (&fixture.cluster, fixture.first_primary.as_str());
    cluster
        .pgctl_ok(&["restart", name, "--in-place", "--yes"])
        .await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let primary = cluster.node(name);
    primary.signal_agent(Signal::SIGSTOP)?;
    wait_until(
        "the guard has killed the new server",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(primary.postmaster_pid().is_none());
            Ok(())
        },
    )
    .await?;
    ensure!(fixture.writable_after(Mono::now()).await? != name);
    primary.signal_agent(Signal::SIGCONT)?;
    fixture.finish().await.map(drop)
}
