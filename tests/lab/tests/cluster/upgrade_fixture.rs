//! Shared helpers for the major upgrade tests.
//!
//! An upgrade builds a new cluster next to the old one, on the next higher ports. A cutover switches clients to it, and
//! a rollback switches them back. A cutover is possible in the phase `following` (logical replication) or `ready`
//! (`pg_upgrade`), and leads to `switched`.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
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
pub fn upgradable_cluster(cluster: ClusterBuilder, old: &Path) -> ClusterBuilder {
    cluster
        .postgres(old)
        .data_nodes(2)
        .witnesses(1)
        .timing("default")
        .parameter("wal_level", "logical")
}

/// Starts an upgrade to the binaries in `new`, with the additional options `method_args`.
pub async fn start_upgrade(fixture: &Fixture, new: &Path, method_args: &[&str]) -> Result<()> {
    let (to, bin_dir) = (
        binaries::major_version(new).to_string(),
        new.display().to_string(),
    );
    let args = ["upgrade", "start", "--yes", "--to", &to, "--bin-dir", &bin_dir];
    fixture
        .cluster
        .pgctl_ok(&[&args, method_args].concat())
        .await
        .map(drop)
}

/// Replaces the fixture's writer with one that connects to `servers`, and returns the old writer's history.
pub async fn switch_writer(fixture: &mut Fixture, servers: &[SocketAddr]) -> Result<History> {
    let writer = start_writer(servers, 100);
    writer.wait_for_acks(50, RECOVERY_TIMEOUT).await?;
    Ok(std::mem::replace(&mut fixture.writer, writer).stop().await)
}

/// Starts a writer for the servers of both clusters. Its client numbers start at `first_client`, to distinguish its rows from
/// those of other writers.
pub fn start_writer(servers: &[SocketAddr], first_client: u32) -> Writer {
    let options = WriterOptions {
        first_client,
        ..WriterOptions::default()
    };
    Writer::start(Target::AcrossUpgrade(servers.to_vec()), options)
}

pub async fn upgrade_status(fixture: &Fixture) -> Result<Value> {
    let output = fixture
        .cluster
        .pgctl_ok(&["upgrade", "status", "-o", "json"])
        .await?;
    Ok(serde_json::from_str(&output)?)
}

pub async fn wait_for_phase(fixture: &Fixture, phase: &str) -> Result<()> {
    let what = format!("the upgrade is {phase}");
    let reached = wait_until(&what, RECOVERY_TIMEOUT, || async {
        let current = upgrade_status(fixture).await?;
        ensure!(current["upgrade"]["phase"] == phase, "{current}");
        Ok(())
    });
    let reached = reached.await;
    reached.with_context(|| {
        let logs = fixture.cluster.nodes().iter().map(|node| node.log_tail(40));
        logs.collect::<Vec<_>>().join("\n---\n")
    })
}

/// Runs a cutover or rollback, which must reach `phase` at the first attempt.
pub async fn switch_clusters(fixture: &Fixture, command: &str, phase: &str) -> Result<String> {
    let output = fixture
        .cluster
        .pgctl_ok(&["upgrade", command, "--yes"])
        .await
        .with_context(|| logs(fixture))?;
    let current = upgrade_status(fixture).await?;
    ensure!(current["upgrade"]["phase"] == phase, "{current}");
    Ok(output)
}

/// Returns the binary directories of the oldest and the newest installed version.
pub fn two_versions() -> Result<(PathBuf, PathBuf)> {
    let dirs = binaries::postgres_bin_dirs()?;
    let newest = dirs.last().context("no PostgreSQL version is installed")?;
    ensure!(dirs[0] != *newest, "an upgrade needs two versions");
    Ok((dirs[0].clone(), newest.clone()))
}

/// Gives each server a separate WAL directory, which stands in for a separate disk. Call this before the first start.
pub fn use_separate_wal_dirs(lab: &Lab, cluster: &mut Cluster) -> Result<()> {
    for name in cluster.names() {
        let node = cluster.node_mut(&name);
        let dir = node.host().dir().join("wal");
        lab.servers_run_as().make_dir(&dir)?;
        if let Some(postgres) = &mut node.config.postgres {
            postgres.wal_dir = Some(dir);
        }
    }
    Ok(())
}

/// Returns, for each data node, how many data directories keep their WAL in its separate WAL directory.
pub fn wal_dir_counts(cluster: &Cluster) -> Result<Vec<usize>> {
    let dirs = cluster.data_nodes().map(|node| node.host().dir().join("wal"));
    dirs.map(|dir| Ok(std::fs::read_dir(dir)?.count())).collect()
}

/// Returns the addresses of the new cluster's servers, given those of the old one.
pub fn new_servers(old_servers: &[SocketAddr]) -> Vec<SocketAddr> {
    let next_port = |old: &SocketAddr| SocketAddr::new(old.ip(), old.port() + 1);
    old_servers.iter().map(next_port).collect()
}

/// Returns the real address of the only server that accepts writes through these addresses. Forwarded ports are
/// resolved.
pub async fn writable_server(servers: &[SocketAddr]) -> Result<SocketAddr> {
    let mut found = BTreeSet::new();
    for server in servers {
        let own_port = "SELECT inet_server_port() WHERE NOT pg_is_in_recovery()";
        if let Ok(port) = sql::value(*server, own_port).await {
            found.insert(SocketAddr::new(server.ip(), port.parse()?));
        }
    }
    ensure!(
        found.len() == 1,
        "expected exactly one writable server, found {found:?}"
    );
    found.pop_first().context("no server is writable")
}

/// Returns the tails of the agents' logs, including those of the new cluster.
pub fn logs(fixture: &Fixture) -> String {
    let nodes = fixture.cluster.nodes().iter();
    let logs = nodes.map(|node| format!("--- {}\n{}", node.name(), node.log_tail(60)));
    logs.collect::<Vec<_>>().join("\n")
}

/// Returns a copy of the binary directory `real`, in which `name` is a wrapper that runs the shell code `extra_script` after
/// the program succeeds.
pub fn bin_dir_with_wrapper(dir: &Path, real: &Path, name: &str, extra_script: &str) -> Result<PathBuf> {
    // Use the packages' layout, in which the directory name gives the version.
    let version = binaries::major_version(real).to_string();
    let wrapper_dir = dir.join(version).join("bin");
    std::fs::create_dir_all(&wrapper_dir)?;
    for entry in std::fs::read_dir(real)? {
        let program = entry?.file_name();
        if program != name {
            symlink(real.join(&program), wrapper_dir.join(&program))?;
        }
    }
    let wrapper = wrapper_dir.join(name);
    let script = format!(
        "#!/bin/sh\n{}/{name} \"$@\" || exit\n{extra_script}\n",
        real.display()
    );
    std::fs::write(&wrapper, script)?;
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;
    Ok(wrapper_dir)
}

/// Runs SQL over the Unix socket, with the option that passes the login block of a cluster without clients.
pub fn query_via_socket(lab: &Lab, node: &Node, port: u16, query: &str) -> Result<String> {
    let postgres = node.config.postgres.as_ref().context("a data node")?;
    let conninfo = format!(
        "host={} port={port} user=postgres options=-clocal_preload_libraries=",
        postgres.socket_dir.display()
    );
    let output = node.host().output(
        lab.servers_run_as(),
        &postgres.bin_dir.join("psql"),
        &["-AtX", "-d", &conninfo, "-c", query],
    )?;
    Ok(output.trim().to_owned())
}

/// Checks that the cluster has its original name and ports, and runs only the new version.
pub async fn ensure_replaced(fixture: &Fixture) -> Result<()> {
    ensure_replaced_by(fixture, binaries::major_version(&two_versions()?.1)).await
}

pub async fn ensure_replaced_by(fixture: &Fixture, major: u32) -> Result<()> {
    let name = fixture.cluster.nodes()[0].config.cluster.name.as_str();
    let cluster: Value = serde_json::from_str(&fixture.cluster.pgctl_ok(&["list", "-o", "json"]).await?)?;
    ensure!(cluster["name"] == name, "{cluster}");
    for server in fixture.cluster.pg_addresses() {
        let query =
            "SELECT concat_ws(' ', inet_server_port(), current_setting('server_version_num')::int / 10000)";
        let found = sql::value(server, query).await.with_context(|| logs(fixture))?;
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
