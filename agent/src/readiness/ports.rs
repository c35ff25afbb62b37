//! Checks that servers can be reached at their advertised addresses.
//!
//! A standby streams over an outbound connection, so only another machine notices a firewall in front of its port. Each
//! server is therefore tested by one other node, which returns the result in its report.
//!
//! This is one `Group` of the *takeover checks*, which tell whether this node could become the primary. `state.holder`
//! is the primary. `Cached::get(key, files, check)` repeats `check` only if `key` or one of the files has changed, or
//! the result is too old. `afresh` discards cached results.

use super::Group;
use crate::driver::node::Node;
use agent_config::Postgres;
use agent_core::cluster::ClusterState;
use agent_core::ids::NodeId;
use agent_core::readiness::{Check, Problem, Readiness, Verdict, is_compared_with, port_tester};
use agent_core::view::{ClusterView, NodeReport, Server};
use agent_postgres::Cached;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

/// The server forks a process for each connection, and may log it.
const CONNECT_INTERVAL: Duration = Duration::from_secs(10);
/// Long enough for one retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
const MAX_REPORT_AGE: Duration = Duration::from_secs(2);

pub(super) struct PortChecks {
    listen: SocketAddr,
    /// The servers that this node could not connect to, each with the error.
    unreachable: Cached<Vec<(NodeId, String)>>,
    /// The last known result of the test of this node's port.
    own_port: Verdict,
}

impl PortChecks {
    pub(super) fn new(postgres: &Postgres) -> PortChecks {
        PortChecks {
            listen: postgres.listen,
            unreachable: Cached::new(CONNECT_INTERVAL),
            own_port: Ok(()),
        }
    }

    /// Connects to the running servers that this node tests, and returns the errors.
    fn test_others(
        &mut self,
        node: &Node,
        state: &ClusterState,
        view: &ClusterView,
    ) -> Vec<(NodeId, String)> {
        let is_tested = |other: NodeId| {
            let report = view.fresh(other, node.clock.now(), MAX_REPORT_AGE);
            tester_of(other, node, state, view) == Some(node.id())
                && report.is_some_and(|report| should_accept_connections(state, report))
        };
        let tested = state.data_members().filter(|(other, _)| is_tested(*other));
        let targets: Vec<_> = tested
            .filter_map(|(other, member)| Some((other, member.server()?)))
            .collect();
        let test = || {
            let failure = |(other, address): &(NodeId, (&str, u16))| {
                Some((*other, connect(*address).err()?.to_string()))
            };
            Ok(targets.iter().filter_map(failure).collect())
        };
        self.unreachable
            .get(&targets, Vec::new, test)
            .cloned()
            .unwrap_or_default()
    }

    /// Checks that the server could bind its address again.
    fn check_listen_address(&self) -> Verdict {
        let ip = self.listen.ip();
        // Any socket on a free port shows whether the machine has the address.
        let is_missing =
            UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
        if !is_missing {
            return Ok(());
        }
        Err(Problem::failed(
            format!("the listen address {ip} is not assigned to this machine"),
            "Restore the address, or correct \"postgres.listen\" in node.toml.",
        ))
    }
}

impl Group for PortChecks {
    fn name(&self) -> &'static str {
        "ready-ports"
    }

    fn run(&mut self, node: &Arc<Node>, afresh: bool) -> Readiness {
        // After a failure, test in every round, so that a repair shows immediately.
        if afresh || !node.readiness.unreachable().is_empty() {
            self.unreachable.clear();
        }
        let (state, view) = (node.consensus.state(), node.reports.view());
        node.readiness
            .set_unreachable(self.test_others(node, &state, &view));
        let mut readiness = Readiness::default();
        readiness.record(Check::Clients, self.check_listen_address());
        match check_own_port(node, &state, &view) {
            Some(verdict) => self.own_port = verdict,
            // A standby keeps its result while the primary is silent, because the failover depends on it.
            None if state
                .holder
                .is_none_or(|holder| is_compared_with(&state, node.id(), holder)) => {}
            // This node is the primary, or is not expected to replace it.
            None => self.own_port = Ok(()),
        }
        readiness.record(Check::Clients, self.own_port.clone());
        readiness
    }
}

/// Returns the node that tests the port of `tested`, as far as `node` knows.
fn tester_of(tested: NodeId, node: &Node, state: &ClusterState, view: &ClusterView) -> Option<NodeId> {
    port_tester(state, tested, |other| {
        view.fresh(other, node.clock.now(), MAX_REPORT_AGE).is_some()
    })
}

/// Returns the result that the tester of this node reports, or `None` if there is no such report.
fn check_own_port(node: &Node, state: &ClusterState, view: &ClusterView) -> Option<Verdict> {
    let tester = tester_of(node.id(), node, state, view)?;
    let report = view.fresh(tester, node.clock.now(), MAX_REPORT_AGE)?;
    let Some(error) = report.profile.as_ref()?.connection_error(node.id()) else {
        return Some(Ok(()));
    };
    let (host, port) = state.members.get(&node.id())?.server()?;
    Some(Err(Problem::failed(
        format!(
            "node \"{}\" could not connect to this server at {host} port {port}: {error}",
            state.name_of(tester)
        ),
        "Check the firewall, name resolution, and \"postgres.listen\" and \"postgres.advertise\" in node.toml.",
    )))
}

/// A former primary keeps its port closed until it follows its successor.
fn should_accept_connections(state: &ClusterState, report: &NodeReport) -> bool {
    match report.pg.as_ref().map(|pg| &pg.server) {
        Some(Server::Primary(_)) => true,
        Some(Server::Standby(standby)) => {
            let grant = state.last_grant_of_timeline(standby.position.timeline);
            grant.is_none_or(|it| it.holder != report.node)
        }
        _ => false,
    }
}

/// Opens a TCP connection to any of the host's addresses, and closes it.
fn connect(address: (&str, u16)) -> io::Result<()> {
    let mut last_error = ErrorKind::AddrNotAvailable.into();
    for target in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&target, CONNECT_TIMEOUT) {
            Ok(_) => return Ok(()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}
