//! Tests startup with an unusable data directory or an occupied port. The agent must report the cause and the fix,
//! change nothing, and recover once the problem is fixed.

use crate::cli_helpers::wait_for_explanation;
use crate::fixture::RECOVERY_TIMEOUT;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, OsUser, binaries, wait_until};
use std::fs::{self, Permissions};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

/// Starts the agent, and checks that it exits with an error and logs each of `expected`.
async fn expect_startup_failure(cluster: &mut Cluster, expected: &[&str]) -> Result<()> {
    cluster.node_mut("n1").start().await?;
    let status = cluster
        .node_mut("n1")
        .agent()
        .context("the agent was not started")?
        .wait()
        .await?;
    let log = cluster.node("n1").log_tail(10);
    ensure!(!status.success(), "the agent exited successfully: {log}");
    ensure!(!log.contains("panicked"), "{log}");
    ensure!(
        expected.iter().all(|text| log.contains(text)),
        "{expected:?} is not in:\n{log}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_occupied_port_and_binds_when_free() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "ports").data_nodes(1).build()?;
    let (peer, http) = (
        cluster.node("n1").peer_address(),
        cluster.node("n1").http_address(),
    );
    let postgres = cluster.node("n1").pg_address()?;
    // If one of the agent's own ports is occupied, the agent exits and names the setting.
    let taken = TcpListener::bind(peer)?;
    expect_startup_failure(&mut cluster, &["peer.listen", &peer.to_string()]).await?;
    drop(taken);
    let taken = TcpListener::bind(http)?;
    expect_startup_failure(&mut cluster, &["http.listen", &http.to_string()]).await?;
    drop(taken);
    let taken = UdpSocket::bind(peer)?;
    expect_startup_failure(&mut cluster, &["UDP", "peer.listen", &peer.to_string()]).await?;
    drop(taken);
    // If the server's port is occupied, the agent keeps running and reports the problem until the port is free.
    let taken = TcpListener::bind(postgres)?;
    cluster.node_mut("n1").start().await?;
    let expected = [&postgres.port().to_string(), "in use"];
    wait_until(
        "the occupied server port is reported",
        RECOVERY_TIMEOUT,
        || async {
            let output = cluster.pgctl_ok(&["list", "-o", "json"]).await?;
            ensure!(
                expected.iter().all(|text| output.to_lowercase().contains(text)),
                "{output}"
            );
            Ok(())
        },
    )
    .await?;
    drop(taken);
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    Ok(())
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
        .with_context(|| format!("chmod {}", path.display()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusable_data_directory_is_reported_and_untouched() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "unfit")
        .data_nodes(1)
        .timing("default")
        .build()?;
    let data = cluster.node("n1").data_dir()?.to_owned();
    let owner = lab.servers_run_as().clone();
    // The directory contains unrelated files.
    fs::create_dir(&data)?;
    fs::write(data.join("thesis.tex"), "years of work")?;
    chown(&data, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))?;
    set_mode(&data, 0o700)?;
    cluster.node_mut("n1").start().await?;
    let unusable = "data-directory-usable";
    wait_for_explanation(
        &cluster,
        "n1",
        &[unusable, "not a PostgreSQL data directory", "move its content"],
        RECOVERY_TIMEOUT,
    )
    .await?;
    ensure!(
        fs::read_to_string(data.join("thesis.tex"))? == "years of work",
        "an unrelated file was modified"
    );
    ensure!(
        fs::read_dir(&data)?.count() == 1,
        "a file was added to the unrelated directory"
    );
    fs::remove_file(data.join("thesis.tex"))?;
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;

    cluster.node_mut("n1").power_off()?;
    // The directory's permissions are too open.
    set_mode(&data, 0o777)?;
    cluster.node_mut("n1").start().await?;
    wait_for_explanation(&cluster, "n1", &[unusable, "chmod 0700"], RECOVERY_TIMEOUT).await?;
    set_mode(&data, 0o700)?;
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;

    // The directory belongs to the wrong user.
    if OsUser::current()?.uid.is_root() {
        cluster.node_mut("n1").power_off()?;
        chown(&data, Some(0), Some(0))?;
        cluster.node_mut("n1").start().await?;
        wait_for_explanation(&cluster, "n1", &[unusable, "chown -R"], RECOVERY_TIMEOUT).await?;
        chown(&data, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))?;
        cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    } else {
        lab::skip("root", "only root can change the owner of a file");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_another_major_version_is_untouched() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "version")
        .data_nodes(1)
        .timing("default")
        .build()?;
    cluster.start().await?;
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    cluster.node_mut("n1").power_off()?;
    let version = cluster.node("n1").data_dir()?.join("PG_VERSION");
    let original = fs::read_to_string(&version)?;
    // The agent checks only `PG_VERSION`. A real version mismatch is tested below if two versions are installed.
    fs::write(&version, "13\n")?;
    expect_startup_failure(&mut cluster, &["PostgreSQL 13", "bin_dir"]).await?;
    fs::write(&version, &original)?;
    let other = binaries::postgres_bin_dirs()?.into_iter().next();
    let newest = binaries::newest_postgres()?;
    if let Some(other) = other.filter(|other| *other != newest) {
        // This mistake is in `node.toml`, so the agent reports it and starts with the last valid file.
        if let Some(postgres) = &mut cluster.node_mut("n1").config.postgres {
            postgres.bin_dir = other;
        }
        cluster.node_mut("n1").start().await?;
        cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
        let log = cluster.node("n1").log_tail(1_000);
        let report = log
            .lines()
            .rfind(|line| line.contains("last valid node configuration"));
        ensure!(
            report.is_some_and(|line| line.contains(original.trim()) && line.contains("bin_dir")),
            "the version mismatch is not reported in:\n{log}"
        );
    } else {
        lab::skip("two-postgresql-versions", "only one version was found");
        cluster.node_mut("n1").start().await?;
        cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    }
    ensure!(
        fs::read_to_string(&version)? == original,
        "PG_VERSION has changed"
    );
    Ok(())
}
