//! Tests that a standby reports damage that would only matter at a takeover, and that it reports the repair.

use crate::cli_helpers::{expect_error_id, json, wait_for_explanation};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use std::fs;
use std::os::unix::fs::PermissionsExt;

async fn wait_until_safe(cluster: &Cluster) -> Result<()> {
    wait_until("the verdict is safe", RECOVERY_TIMEOUT, || async {
        let status = json(cluster, &["status"]).await?;
        ensure!(status["safety"]["verdict"] == "safe", "{}", status["safety"]);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiet_damage_is_reported_until_it_is_repaired() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "takeover").build()?;
    let (primary, _) = start_in_sync(&mut cluster).await?;
    let standby = cluster
        .names()
        .into_iter()
        .find(|name| *name != primary)
        .context("a standby")?;
    let data_dir = cluster.node(&standby).data_dir()?;
    wait_until_safe(&cluster).await?;

    // The last column is whether a reload must fail.
    for (file, line, check, fails_reload) in [
        (
            "postgresql.auto.conf",
            "work_mem = 'much'",
            "configuration-is-valid",
            true,
        ),
        (
            "pg_hba.conf",
            "hots all all all trust",
            "configuration-is-valid",
            true,
        ),
        (
            "postgresql.auto.conf",
            "ssl_ca_file = 'missing.crt'",
            "tls-files-load",
            true,
        ),
        (
            "postgresql.auto.conf",
            "shared_preload_libraries = 'missing'",
            "libraries-load",
            false,
        ),
        (
            "postgresql.auto.conf",
            "default_transaction_read_only = on",
            "clients-are-accepted",
            false,
        ),
    ] {
        let path = data_dir.join(file);
        let original = fs::read_to_string(&path)?;
        fs::write(&path, format!("{original}{line}\n"))?;
        wait_for_explanation(&cluster, &standby, &[check], RECOVERY_TIMEOUT).await?;
        if fails_reload {
            expect_error_id(&cluster, &["reload"], "not-reloaded", &[&standby]).await?;
        }
        fs::write(&path, original)?;
        wait_until_safe(&cluster).await?;
    }

    fs::set_permissions(data_dir, fs::Permissions::from_mode(0o775))?;
    wait_for_explanation(
        &cluster,
        &standby,
        &["data-directory-usable", "775"],
        RECOVERY_TIMEOUT,
    )
    .await?;
    fs::set_permissions(data_dir, fs::Permissions::from_mode(0o700))?;

    let address = cluster.node(&standby).pg_address()?;
    sql::query(address, "SELECT pg_wal_replay_pause()").await?;
    wait_for_explanation(
        &cluster,
        &standby,
        &["replay-goes-on", "paused"],
        RECOVERY_TIMEOUT,
    )
    .await?;
    sql::query(address, "SELECT pg_wal_replay_resume()").await?;
    wait_until_safe(&cluster).await?;
    cluster.pgctl_ok(&["reload"]).await.map(drop)
}
