//! Publishes the agents' addresses for `pgctl` on this host. The local agent may listen on any address, and only root
//! can read its configuration.

use agent_config::NodeConfig;
use agent_ports::{Consensus, service_manager};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

/// The file contains comma-separated `host:port` entries. With the shipped unit, `pgctl` reads it as
/// `/run/pgctl/endpoints`.
const FILE: &str = "endpoints";

/// Publishes the members that `node.toml` lists, for the time until the agent has loaded the cluster state.
pub fn publish(config: &NodeConfig) {
    let members = config.cluster.members.iter();
    let others = members.filter(|member| member.name != config.node.name);
    publish_list(&list(
        config.peer.listen,
        others.map(|member| member.peer.to_string()),
    ));
}

/// Publishes the cluster's members whenever they change, until Raft stops.
pub async fn follow_members(listen: SocketAddr, consensus: Arc<dyn Consensus>) {
    let (own_id, mut states) = (consensus.node_id(), consensus.watch());
    drop(consensus);
    let mut published = String::new();
    loop {
        let state = states.borrow_and_update().clone();
        let others = state.members.iter().filter(|(id, _)| **id != own_id);
        let current = list(listen, others.map(|(_, member)| member.peer.clone()));
        // A node that has just joined has not received the members yet.
        if current != published && state.members.contains_key(&own_id) {
            published.clone_from(&current);
            // An error is a panic, which aborts the agent.
            let _ = tokio::task::spawn_blocking(move || publish_list(&current)).await;
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Writes the file to the agent's systemd runtime directory. Does nothing if there is none.
fn publish_list(list: &str) {
    let Some(dir) = service_manager::runtime_dirs().into_iter().next() else {
        return;
    };
    if let Err(error) = write(&dir, list) {
        tracing::warn!(
            %error, folder = %dir.display(),
            "could not write the endpoints file; run pgctl with --endpoint"
        );
    }
}

/// Lists this agent first, then the `others`.
fn list(listen: SocketAddr, others: impl Iterator<Item = String>) -> String {
    std::iter::once(local_address(listen).to_string())
        .chain(others)
        .collect::<Vec<_>>()
        .join(",")
}

fn local_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

/// Writes the file without following symbolic links. The server's account owns the directory if its sockets are there
/// too.
fn write(dir: &Path, text: &str) -> io::Result<()> {
    let temp_path = dir.join(format!("{FILE}.new"));
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o644)
        .open(&temp_path)?;
    file.write_all(format!("{text}\n").as_bytes())?;
    fs::rename(&temp_path, dir.join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_address_becomes_loopback() {
        let from = |listen: &str| local_address(listen.parse().expect("an address")).to_string();
        assert_eq!(from("0.0.0.0:7432"), "127.0.0.1:7432");
        assert_eq!(from("[::]:7432"), "[::1]:7432");
        assert_eq!(from("10.0.0.1:7432"), "10.0.0.1:7432");
    }

    #[test]
    fn replaces_symlinks_without_following_them() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let other = dir.path().join("other");
        fs::write(&other, "mine").expect("writable");
        for name in ["endpoints", "endpoints.new"] {
            std::os::unix::fs::symlink(&other, dir.path().join(name)).expect("a link");
        }
        write(dir.path(), "10.0.0.1:7432").expect("writable");
        assert_eq!(fs::read_to_string(&other).expect("readable"), "mine");
        let written = fs::read_to_string(dir.path().join(FILE)).expect("readable");
        assert_eq!(written, "10.0.0.1:7432\n");
    }
}
