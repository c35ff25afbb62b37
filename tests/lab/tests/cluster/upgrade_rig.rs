//! Shared helpers for the major upgrade tests.

use crate::scene::{RECOVERY, Scene};
use anyhow::{Context, Result, ensure};
use lab::{
    Cluster, ClusterBuilder, History, Lab, Node, Target, Writer, WriterOptions, binaries, sql, wait_until,
};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// Configures two data nodes and a witness with the binaries in `old`, ready for logical replication.
pub fn before_an_upgrade(cluster: ClusterBuilder, old: &Path) -> ClusterBuilder {
    cluster
        .postgres(old)
        .data_nodes(2)
        .witnesses(1)
        .timing("default")
        .parameter("wal_level", "logical")
}

/// Starts an upgrade to the binaries in `new`, with the additional options `way`.
pub async fn start(scene: &Scene, new: &Path, way: &[&str]) -> Result<()> {
    let (to, bin_dir) = (
        binaries::major_version(new).to_string(),
        new.display().to_string(),
    );
    let start = ["upgrade", "start", "--yes", "--to", &to, "--bin-dir", &bin_dir];
    scene.cluster.pgctl_ok(&[&start, way].concat()).await.map(drop)
}

/// Replaces the fixture's writer with one that connects to `servers`, and returns the old writer's history.
pub async fn clients_know(scene: &mut Scene, servers: &[SocketAddr]) -> Result<History> {
    let writer = clients_of(servers, 100);
    writer.wait_for_acks(50, RECOVERY).await?;
    Ok(std::mem::replace(&mut scene.writer, writer).stop().await)
}

/// Starts a writer for the servers of both clusters. Its client numbers start at `first`, to distinguish its rows from
/// those of other writers.
pub fn clients_of(servers: &[SocketAddr], first: u32) -> Writer {
    let options = WriterOptions {
        first_client: first,
        ..WriterOptions::default()
    };
    Writer::start(Target::AcrossUpgrade(servers.to_vec()), options)
}

pub async fn status(scene: &Scene) -> Result<Value> {
    let told = scene
        .cluster
        .pgctl_ok(&["upgrade", "status", "-o", "json"])
        .await?;
    Ok(serde_json::from_str(&told)?)
}

pub async fn until_phase(scene: &Scene, phase: &str) -> Result<()> {
    let what = format!("the upgrade is {phase}");
    let reached = wait_until(&what, RECOVERY, || async {
        let status = status(scene).await?;
        ensure!(status["upgrade"]["phase"] == phase, "{status}");
        Ok(())
    });
    let reached = reached.await;
    reached.with_context(|| {
        let logs = scene.cluster.nodes().iter().map(|node| node.log_tail(40));
        logs.collect::<Vec<_>>().join("\n---\n")
    })
}

/// Runs a cutover or rollback, which must reach `phase` at the first attempt.
pub async fn led(scene: &Scene, order: &str, phase: &str) -> Result<String> {
    let output = scene
        .cluster
        .pgctl_ok(&["upgrade", order, "--yes"])
        .await
        .with_context(|| logs(scene))?;
    let status = status(scene).await?;
    ensure!(status["upgrade"]["phase"] == phase, "{status}");
    Ok(output)
}

/// Returns the binary directories of the oldest and the newest installed version.
pub fn two_versions() -> Result<(PathBuf, PathBuf)> {
    let dirs = binaries::postgres_bin_dirs()?;
    let newest = dirs.last().context("there is none")?;
    ensure!(dirs[0] != *newest, "an upgrade needs two versions");
    Ok((dirs[0].clone(), newest.clone()))
}

/// Gives each server a separate WAL directory, which stands in for a separate disk. Call this before the first start.
pub fn wal_has_a_disk(lab: &Lab, cluster: &mut Cluster) -> Result<()> {
    for name in cluster.names() {
        let node = cluster.node_mut(&name);
        let folder = node.host().dir().join("wal");
        lab.servers_run_as().make_dir(&folder)?;
        if let Some(postgres) = &mut node.config.postgres {
            postgres.wal_dir = Some(folder);
        }
    }
    Ok(())
}

/// Returns, for each data node, how many data directories keep their WAL in its separate WAL directory.
pub fn wal_on_its_disk(cluster: &Cluster) -> Result<Vec<usize>> {
    let folders = cluster.data_nodes().map(|node| node.host().dir().join("wal"));
    folders
        .map(|folder| Ok(std::fs::read_dir(folder)?.count()))
        .collect()
}

/// Returns the addresses of the new cluster's servers, given those of the old one.
pub fn new_servers(olds: &[SocketAddr]) -> Vec<SocketAddr> {
    let further = |old: &SocketAddr| SocketAddr::new(old.ip(), old.port() + 1);
    olds.iter().map(further).collect()
}

/// Returns the real address of the only server that accepts writes through these addresses. Forwarded ports are
/// resolved.
pub async fn writable(servers: &[SocketAddr]) -> Result<SocketAddr> {
    let mut found = BTreeSet::new();
    for server in servers {
        let own_port = "SELECT inet_server_port() WHERE NOT pg_is_in_recovery()";
        if let Ok(port) = sql::value(*server, own_port).await {
            found.insert(SocketAddr::new(server.ip(), port.parse()?));
        }
    }
    ensure!(found.len() == 1, "clients can write to {found:?}");
    found.pop_first().context("there is one")
}

/// Returns the tails of the agents' logs, including those of the new cluster.
pub fn logs(scene: &Scene) -> String {
    let nodes = scene.cluster.nodes().iter();
    let logs = nodes.map(|node| format!("--- {}\n{}", node.name(), node.log_tail(60)));
    logs.collect::<Vec<_>>().join("\n")
}

/// Returns a copy of the binary directory `real`, in which `name` is a wrapper that runs the shell code `then` after
/// the program succeeds.
pub fn programs_with(folder: &Path, real: &Path, name: &str, then: &str) -> Result<PathBuf> {
    // Use the packages' layout, in which the directory name gives the version.
    let version = binaries::major_version(real).to_string();
    let programs = folder.join(version).join("bin");
    std::fs::create_dir_all(&programs)?;
    for entry in std::fs::read_dir(real)? {
        let program = entry?.file_name();
        if program != name {
            symlink(real.join(&program), programs.join(&program))?;
        }
    }
    let place = programs.join(name);
    let script = format!("#!/bin/sh\n{}/{name} \"$@\" || exit\n{then}\n", real.display());
    std::fs::write(&place, script)?;
    std::fs::set_permissions(&place, std::fs::Permissions::from_mode(0o755))?;
    Ok(programs)
}

/// Runs SQL over the Unix socket, which a cluster that rejects clients still accepts.
pub fn locally(lab: &Lab, node: &Node, port: u16, query: &str) -> Result<String> {
    let postgres = node.config.postgres.as_ref().context("a data node")?;
    let conninfo = format!("host={} port={port} user=postgres", postgres.socket_dir.display());
    let output = node.host().output(
        lab.servers_run_as(),
        &postgres.bin_dir.join("psql"),
        &["-AtX", "-d", &conninfo, "-c", query],
    )?;
    Ok(output.trim().to_owned())
}

/// Checks that the cluster has its original name and ports, and runs only the new version.
pub async fn is_replaced(scene: &Scene) -> Result<()> {
    is_replaced_by(scene, binaries::major_version(&two_versions()?.1)).await
}

pub async fn is_replaced_by(scene: &Scene, major: u32) -> Result<()> {
    let name = scene.cluster.nodes()[0].config.cluster.name.as_str();
    let cluster: Value = serde_json::from_str(&scene.cluster.pgctl_ok(&["list", "-o", "json"]).await?)?;
    ensure!(cluster["name"] == name, "{cluster}");
    for server in scene.cluster.pg_addresses() {
        let query =
            "SELECT concat_ws(' ', inet_server_port(), current_setting('server_version_num')::int / 10000)";
        let found = sql::value(server, query).await.with_context(|| logs(scene))?;
        ensure!(found == format!("{} {major}", server.port()), "{server}: {found}");
        for temporary in [1, 2].map(|offset| SocketAddr::new(server.ip(), server.port() + offset)) {
            ensure!(
                tokio::net::TcpStream::connect(temporary).await.is_err(),
                "{temporary} is open"
            );
        }
    }
    Ok(())
}
