//! Tests the gRPC API with third-party clients: `grpcurl` through reflection, and the Node.js example.

use crate::fixture::start_in_sync;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab};
use serde_json::Value;
use std::path::{Path, PathBuf};
use tokio::process::Command;

/// Runs a program and returns its output. Fails with its standard error.
async fn run(command: &mut Command) -> Result<String> {
    let output = command.kill_on_drop(true).output().await?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Issues a credential with `role`, and returns the path of its file.
async fn grant(cluster: &Cluster, role: &str) -> Result<PathBuf> {
    let file = cluster.lab().dir().join(role);
    std::fs::write(
        &file,
        cluster
            .pgctl_ok(&["access", "grant", role, "--role", role, "--for", "1h"])
            .await?,
    )?;
    Ok(file)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_clients_discover_the_api_and_drive_procedures() -> Result<()> {
    let Some(programs) = std::env::var_os("PGCTL_TEST_GRPC_CLIENTS").map(PathBuf::from) else {
        lab::skip("PGCTL_TEST_GRPC_CLIENTS", "the variable is not set");
        return Ok(());
    };
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "clients")
        .data_nodes(2)
        .witnesses(1)
        .build()?;
    start_in_sync(&mut cluster).await?;
    let witness = cluster
        .nodes()
        .iter()
        .find(|node| node.is_witness())
        .context("a witness")?;
    let agent = witness.peer_address().to_string();
    let (viewer, operator) = (
        grant(&cluster, "viewer").await?,
        grant(&cluster, "operator").await?,
    );
    let admin = grant(&cluster, "admin").await?;
    let grpcurl = async |credential: &Path, request: &str, method: &str| {
        let mut command = Command::new(programs.join("grpcurl"));
        for option in ["-cacert", "-cert", "-key"] {
            command.arg(option).arg(credential);
        }
        run(command.args([
            "-authority",
            "agent.pgctl.internal",
            "-d",
            request,
            &agent,
            method,
        ]))
        .await
    };

    // Reflection lists the public services, but not those that the agents use among themselves.
    let services = grpcurl(&viewer, "{}", "list").await?;
    ensure!(
        services.contains("pgctl.procedure.v1.Procedures") && !services.contains("peer"),
        "{services}"
    );
    // The role and the mode also come as enum fields for such clients. The JSON output of `pgctl` omits those fields.
    let cluster_status: Value =
        serde_json::from_str(&grpcurl(&viewer, "{}", "pgctl.control.v1.Control/GetCluster").await?)?;
    for member in cluster_status["members"].as_array().context("members")? {
        let role = member["role"].as_str().context("a role")?.to_uppercase();
        ensure!(member["roleEnum"] == format!("MEMBER_ROLE_{role}"), "{member}");
    }
    ensure!(
        cluster_status["sync"]["modeEnum"] == "SYNC_MODE_QUORUM",
        "{cluster_status}"
    );
    ensure!(
        !cluster
            .pgctl_ok(&["status", "-o", "json"])
            .await?
            .contains("_enum")
    );

    // `Direct` controls an upgrade in progress, and `order_enum` selects the action. The agent, not the client, runs
    // the checks of an upgrade.
    let cutover = r#"{"request": "a", "order_enum": "ACTION_CUTOVER"}"#;
    let error = grpcurl(&admin, cutover, "pgctl.upgrade.v1.Upgrade/Direct")
        .await
        .err()
        .context("a cutover without an upgrade was accepted")?;
    ensure!(error.to_string().contains("no upgrade is in progress"), "{error}");
    let downgrade = r#"{"request": "b", "to": 13, "port_offset": 1}"#;
    let error = grpcurl(&admin, downgrade, "pgctl.upgrade.v1.Upgrade/Start")
        .await
        .err()
        .context("a downgrade was accepted")?;
    ensure!(error.to_string().contains("block the upgrade"), "{error}");

    // The Node.js example runs a rolling restart, which an operator may do and a viewer may not.
    let example = async |credential: &Path| {
        run(Command::new(programs.join("restart")).arg(&agent).arg(credential)).await
    };
    let error = example(&viewer)
        .await
        .err()
        .context("a viewer restarted the servers")?;
    ensure!(error.to_string().contains("permission denied"), "{error}");
    let output = example(&operator).await?;
    ensure!(
        output.contains("restarting n") && output.contains("STATE_SUCCEEDED"),
        "{output}"
    );
    Ok(())
}
