//! Tests a node that lacks the current key of an encrypted repository.

use crate::archive::{create_repository_dir, wait_until_archived};
use crate::fixture::start_with_goods;
use anyhow::{Result, ensure};
use lab::{Cluster, DEADLINE, Lab, sql, wait_until};
use std::fs;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outdated_key_is_reported_and_archiving_resumes_with_the_new_one() -> Result<()> {
    let lab = Lab::new()?;
    let (plain_dir, encrypted_dir) = (create_repository_dir(&lab)?, lab.dir().join("far"));
    fs::create_dir(&encrypted_dir)?;
    // The node reads `repository.key`, which starts out with the old key.
    let [key, old, new] = ["repository.key", "old.key", "new.key"].map(|name| lab.dir().join(name));
    for (path, digits) in [(&key, "0f"), (&old, "0f"), (&new, "1f")] {
        fs::write(path, digits.repeat(32))?;
    }
    let mut cluster = Cluster::builder(&lab, "rekey")
        .data_nodes(1)
        .repository(&plain_dir)
        .encrypted_repository("far", &encrypted_dir, &key)
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;

    let config = cluster.config_path(&primary);
    // Rekey the repository through a separate configuration file, so that the node is left with the old key.
    let rotated = lab.dir().join("rotated.toml").display().to_string();
    fs::write(
        &rotated,
        fs::read_to_string(&config)?.replace("repository.key", "new.key"),
    )?;
    let old = old.display().to_string();
    cluster
        .pgctl_ok(&["repo", "rekey", "--config", &rotated, "--old-key-file", &old])
        .await?;
    // The node can now neither archive nor back up to the encrypted repository, and must report the key as the cause.
    sql::query(address, "INSERT INTO goods VALUES (-1); SELECT pg_switch_wal()").await?;
    let is_reported = async |expected: bool| {
        let status = cluster.pgctl_ok(&["status", "-o", "json"]).await?;
        ensure!(status.contains("encryption key") == expected, "{status}");
        anyhow::Ok(())
    };
    wait_until("status reports the key", DEADLINE, || is_reported(true)).await?;
    ensure!(cluster.pgctl_ok(&["backup", "create"]).await.is_err());

    // With the new key in place, archiving resumes without a restart.
    fs::copy(&new, &key)?;
    wait_until_archived(&cluster, &primary).await?;
    wait_until("the warning is cleared", DEADLINE, || is_reported(false)).await?;
    cluster
        .pgctl_ok(&["backup", "verify", "--repair", "--config", &config])
        .await?;
    Ok(())
}
