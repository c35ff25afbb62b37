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
use proto::control::{CheckReachabilityRequest, Cluster, Member};
use proto::reachability;
use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::time::Duration;
use tokio::net::UdpSocket;

const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// The addresses at which other nodes reach a node.
#[derive(Clone, Copy)]
struct Addresses<'a> {
    peer: &'a str,
    /// `None` if PostgreSQL's port is not checked.
    postgres: Option<&'a str>,
}

impl Addresses<'_> {
    fn probes(self) -> CheckReachabilityRequest {
        let tcp = std::iter::once(self.peer).chain(self.postgres);
        CheckReachabilityRequest {
            tcp: tcp.map(str::to_owned).collect(),
            udp: self.peer.to_owned(),
        }
    }
}

/// Checks the ports of a new node. Without `cluster`, it checks only that the node can reach itself.
pub(super) async fn check_ports(
    file: &NodeFile,
    cluster: Option<(&Session, &Cluster)>,
) -> Result<(), Failure> {
    let own = Addresses {
        peer: file.peer()?,
        // A running server that the node adopts already uses its port.
        postgres: file.postgres_address().filter(|_| !file.adopts_running_server()),
    };
    let _listeners = listen_on_tcp_ports(file, own)?;
    let socket = bind_udp(own.peer).map_err(|error| unusable(own.peer, error))?;
    let probes = async {
        match cluster {
            Some((session, cluster)) => check_members(own, session, cluster).await,
            None => check_outbound(own.probes()).await,
        }
    };
    let failures = tokio::select! {
        failures = probes => failures?,
        never = answer_probes(&socket) => match never {},
    };
    if failures.is_empty() {
        return Ok(());
    }
    Err(setup_error(
        format!("the nodes cannot reach each other: {}", failures.join("; ")),
        "Open the agent's port (TCP and UDP) and PostgreSQL's port between all nodes, and repeat the command. \
         If this machine was a primary, first reboot it, or remove its kernel lease (docs/fencing.md).",
    ))
}

fn listen_on_tcp_ports(file: &NodeFile, own: Addresses<'_>) -> Result<Vec<TcpListener>, Failure> {
    let listen = |address: &str| TcpListener::bind(address).map_err(|error| unusable(address, error));
    let mut listeners = vec![listen(own.peer)?];
    listeners.extend(file.http_address().map(listen).transpose()?);
    if own.postgres.is_some() {
        listeners.extend(file.postgres_listen_address().map(listen).transpose()?);
        // A server that listens only on localhost does not conflict with the TCP address, but uses the same socket.
        if let Some(socket) = file
            .unix_socket()
            .filter(|path| UnixStream::connect(path).is_ok())
        {
            return Err(unusable(
                &socket.display().to_string(),
                io::ErrorKind::AddrInUse.into(),
            ));
        }
    }
    Ok(listeners)
}

fn bind_udp(address: &str) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

fn unusable(address: &str, error: io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "Stop the program that uses the port, or choose another port. \"pg_lsclusters\" lists the servers that Debian's \
             packages have created. To adopt a PostgreSQL server, specify its --data-dir."
        }
        _ => "Specify an address of this machine with --address.",
    };
    setup_error(format!("could not listen on {address}: {error}"), hint)
}

/// Replies to UDP probes in place of the agent.
async fn answer_probes(socket: &UdpSocket) -> ! {
    let mut buffer = [0; 64];
    loop {
        if let Ok((length, from)) = socket.recv_from(&mut buffer).await
            && let Some(answer) = reachability::answer(&buffer[..length])
        {
            let _ = socket.send_to(answer, from).await;
        }
    }
}

/// Probes each responding member, and has it probe this node in return. Describes each failure.
async fn check_members(
    own: Addresses<'_>,
    session: &Session,
    cluster: &Cluster,
) -> Result<Vec<String>, Failure> {
    let mut failures = Vec::new();
    for member in &cluster.members {
        let is_silent = matches!(member.state(), Some(MemberState::Silent | MemberState::Unknown));
        if is_silent || member.peer == own.peer {
            continue;
        }
        // A new standby needs only the primary's server, which runs on the lease holder.
        let needs_server = own.postgres.is_some() && member.holder && !member.postgres.is_empty();
        let theirs = Addresses {
            peer: &member.peer,
            postgres: needs_server.then_some(member.postgres.as_str()),
        };
        let outbound = check_outbound(theirs.probes()).await?;
        if outbound.is_empty() {
            failures.extend(check_inbound(own.probes(), session, member).await?);
        }
        failures.extend(outbound);
    }
    Ok(failures)
}

/// Has `member` probe `ports`, and describes each failure.
async fn check_inbound(
    ports: CheckReachabilityRequest,
    session: &Session,
    member: &Member,
) -> Result<Vec<String>, Failure> {
    let rpc = async |mut client: Client| client.check_reachability(ports.clone()).await;
    let session = session.for_endpoint(member.peer.clone(), CHECK_TIMEOUT);
    let failures = session.call(Intent::Read, rpc).await?.failures;
    Ok(failures
        .iter()
        .map(|failure| format!("from {} to {failure}", member.name))
        .collect())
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
