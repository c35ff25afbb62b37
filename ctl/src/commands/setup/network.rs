//! Checks, for `pgctl init` and `pgctl join`, that a new node's ports are free, and that the node and the cluster's
//! members can reach each other.
//!
//! The node's agent is not running yet, so this process listens on its ports during the check. The peer address is the
//! one on which agents talk to each other, over TCP and UDP.

use super::node_file::NodeFile;
use super::setup_error;
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::session::{Client, Intent, Session};
use agent_core::view::MemberState;
use proto::control::{CheckReachabilityRequest, Cluster};
use proto::reachability;
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Checks the ports of a new node. Without `cluster`, it checks only that the node can reach itself.
pub(super) async fn check_ports(
    file: &NodeFile,
    cluster: Option<(&Session, &Cluster)>,
) -> Result<(), Failure> {
    let peer = file.peer()?;
    let unusable = |address: &str, error: std::io::Error| {
        let hint = match error.kind() {
            std::io::ErrorKind::AddrInUse => {
                "Stop the program that uses the port, or choose another port. \"pg_lsclusters\" lists the servers that Debian's \
                 packages have created. To adopt a PostgreSQL server, specify its --data-dir."
            }
            _ => "Specify an address of this machine with --address.",
        };
        setup_error(format!("could not listen on {address}: {error}"), hint)
    };
    // First occupy the node's ports. PostgreSQL's is skipped if the node adopts a running server, which uses it.
    let postgres = file.postgres_address().filter(|_| !file.adopts_running_server());
    let mut listeners = Vec::new();
    for address in [
        Some(peer),
        file.http_address(),
        postgres.and(file.postgres_listen_address()),
    ]
    .into_iter()
    .flatten()
    {
        listeners.push(TcpListener::bind(address).map_err(|error| unusable(address, error))?);
    }
    // Also check the Unix socket, because a server that listens only on localhost does not conflict with the TCP
    // address but uses the same socket.
    if let Some(socket) = file.unix_socket().filter(|_| postgres.is_some())
        && std::os::unix::net::UnixStream::connect(&socket).is_ok()
    {
        return Err(unusable(
            &socket.display().to_string(),
            std::io::ErrorKind::AddrInUse.into(),
        ));
    }
    let socket = UdpSocket::bind(peer).and_then(|it| {
        it.set_nonblocking(true)
            .and_then(|()| tokio::net::UdpSocket::from_std(it))
    });
    let socket = socket.map_err(|error| unusable(peer, error))?;
    // Reply to UDP probes in place of the agent. This future never completes.
    let answer = async {
        let mut buffer = [0; 64];
        loop {
            if let Ok((length, from)) = socket.recv_from(&mut buffer).await
                && let Some(answer) = reachability::answer(&buffer[..length])
            {
                let _ = socket.send_to(answer, from).await;
            }
        }
    };
    // Then run the probes. `own_ports.udp` is the peer address, and `tcp` has that address and PostgreSQL's, if any.
    let own_ports = CheckReachabilityRequest {
        tcp: [Some(peer), postgres]
            .into_iter()
            .flatten()
            .map(str::to_owned)
            .collect(),
        udp: peer.to_owned(),
    };
    let failures = tokio::select! {
        failures = reachability_failures(own_ports, cluster) => failures?,
        () = answer => Vec::new(),
    };
    match failures.is_empty() {
        true => Ok(()),
        false => Err(setup_error(
            format!("the nodes cannot reach each other: {}", failures.join("; ")),
            "Open the agent's port (TCP and UDP) and PostgreSQL's port between all nodes, and repeat the command. \
             If this machine was a primary, first reboot it, or remove its kernel lease (docs/fencing.md).",
        )),
    }
}

/// Probes each responding member and has it probe `own_ports` in return. Returns a description of each failed probe.
async fn reachability_failures(
    own_ports: CheckReachabilityRequest,
    cluster: Option<(&Session, &Cluster)>,
) -> Result<Vec<String>, Failure> {
    let Some((session, cluster)) = cluster else {
        return check_outbound(own_ports).await;
    };
    let mut failures = Vec::new();
    let running = cluster
        .members
        .iter()
        .filter(|member| !matches!(member.state(), Some(MemberState::Silent | MemberState::Unknown)));
    for member in running.filter(|member| member.peer != own_ports.udp) {
        // Probe PostgreSQL only on the primary (`holder`), and only if this node has a PostgreSQL port to check too.
        let check_postgres = !member.postgres.is_empty() && member.holder && own_ports.tcp.len() > 1;
        let tcp = std::iter::once(member.peer.clone())
            .chain(check_postgres.then(|| member.postgres.clone()))
            .collect();
        let outbound = check_outbound(CheckReachabilityRequest {
            tcp,
            udp: member.peer.clone(),
        })
        .await?;
        // If the member is reachable, ask it to probe this node.
        if outbound.is_empty() {
            let rpc = async |mut client: Client| client.check_reachability(own_ports.clone()).await;
            let inbound = session
                .for_endpoint(member.peer.clone(), CHECK_TIMEOUT)
                .call(Intent::Read, rpc)
                .await?;
            failures.extend(
                inbound
                    .failures
                    .iter()
                    .map(|failure| format!("from {} to {failure}", member.name)),
            );
        }
        failures.extend(outbound);
    }
    Ok(failures)
}

/// Probes `ports` from this machine, and describes each failure.
async fn check_outbound(ports: CheckReachabilityRequest) -> Result<Vec<String>, Failure> {
    let failures = tokio::task::spawn_blocking(move || reachability::check(&ports.tcp, &ports.udp)).await;
    let failures = failures.map_err(|error| Failure::local(error.to_string()))?;
    Ok(failures
        .iter()
        .map(|failure| format!("from this machine to {failure}"))
        .collect())
}
