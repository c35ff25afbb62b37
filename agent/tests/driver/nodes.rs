//! Runs several nodes in one process for the tests of the driver, the part of the agent that observes the servers and
//! carries out its decisions. Each node has its own PostgreSQL server. A shared in-memory log replaces Raft.
//!
//! A node uses two ports: that of its server, and a peer port on which the agents exchange gRPC calls (TCP) and lease
//! renewals (UDP).

use crate::shared_log::{SharedLog, SharedLogHandle};
use agent::driver::coordinator::Coordinator;
use agent::driver::node::{Node, NodeStartup};
use agent::driver::supervision::SupervisionService;
use agent::driver::{Clock, follow_state, node_loop, reporter};
use agent::guard_command::kill_callback;
use agent::lease::Fences;
use agent_core::cluster::{ClusterState, Command, Member, MemberKind, Secrets, Settings};
use agent_core::ids::NodeId;
use agent_core::sabotage::Rule;
use agent_core::view::{NodeReport, Server};
use agent_fencing::{Fencer, ServerControl};
use agent_postgres::{Credentials, Instance, InstanceConfig};
use proto::supervision::supervision_server::SupervisionServer;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;

/// A cluster of nodes numbered from 1. The last one is the Raft leader.
pub struct Nodes {
    pub log: SharedLog,
    /// Each node's agent state and its PostgreSQL server.
    nodes: BTreeMap<NodeId, (Arc<Node>, Instance)>,
    stop: watch::Sender<bool>,
    /// The node loops, which would restart stopped servers.
    loops: Vec<JoinHandle<()>>,
    dir: tempfile::TempDir,
}

impl Nodes {
    /// Starts `count` nodes. If PostgreSQL is not installed, reports a skip and returns `None`.
    pub async fn start(count: u64) -> Option<Nodes> {
        let Some(bin_dir) = bin_dir() else {
            test_support::skip("postgresql", "no PostgreSQL binaries were found");
            return None;
        };
        if std::env::var_os("PGCTL_TEST_LOG").is_some() {
            let _ = tracing_subscriber::fmt()
                .with_env_filter("info,agent=debug")
                .try_init();
        }
        let dir = tempfile::Builder::new()
            .prefix("pgctl-driver")
            .tempdir()
            .expect("a temporary directory");
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).expect("permissions");
        // Choose the ports, and describe each node as a cluster member.
        let peers: Vec<(TcpListener, SocketAddr)> = (0..count).map(|_| peer_port()).collect();
        let ids = || (1..=count).map(NodeId);
        let postgres_ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let members = ids()
            .zip(peers.iter().zip(&postgres_ports))
            .map(|(id, ((_, peer), port))| {
                let member = Member {
                    name: format!("n{id}"),
                    kind: MemberKind::Data,
                    peer: peer.to_string(),
                    http: String::new(),
                    postgres: format!("127.0.0.1:{port}"),
                    tags: BTreeMap::new(),
                    nofailover: false,
                };
                (id, member)
            });
        // Bootstrap the shared cluster state, with every node as a voter.
        let mut state = ClusterState::default();
        let secrets = Secrets {
            replication_password: "r".repeat(16).into(),
            rewind_password: "w".repeat(16).into(),
        };
        state
            .apply(&Command::Bootstrap {
                cluster_id: uuid::Uuid::new_v4().to_string(),
                name: "driver".to_owned(),
                members: members.collect(),
                settings: Box::default(),
                secrets: secrets.clone(),
                auto_standbys: false,
                refuses_clients: false,
                awaits_data: false,
                follows: None,
            })
            .expect("bootstrap the cluster");
        // The arguments are the version of the voter set, and the sets that need a majority.
        state.apply_voters(1, &[ids().collect::<BTreeSet<_>>()]);
        let log = SharedLog::new(state);
        // Start the nodes.
        let (stop, stopped) = watch::channel(false);
        let mut nodes = BTreeMap::new();
        let mut loops = Vec::new();
        for (id, ((listener, address), port)) in ids().zip(peers.into_iter().zip(postgres_ports)) {
            let consensus = SharedLogHandle {
                node: id,
                leader: NodeId(count),
                log: log.clone(),
            };
            let params = NodeParams {
                root: dir.path(),
                bin_dir: &bin_dir,
                id,
                port,
                secrets: &secrets,
            };
            let (node, instance, node_loop_task) = start_node(params, consensus, listener, address, &stopped);
            nodes.insert(id, (node, instance));
            loops.push(node_loop_task);
        }
        Some(Nodes {
            log,
            nodes,
            stop,
            loops,
            dir,
        })
    }

    pub fn ids(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.keys().copied()
    }

    /// Returns the last observed state of the node's server.
    pub fn server(&self, id: NodeId) -> Option<Server> {
        self.nodes[&id]
            .0
            .observed
            .borrow()
            .as_ref()
            .map(|(_, pg)| pg.server.clone())
    }

    /// Returns the leader's latest report of a node.
    pub fn report(&self, id: NodeId) -> Option<NodeReport> {
        let (_, (leader, _)) = self.nodes.last_key_value()?;
        let view = leader.reports.view();
        view.reports.get(&id).map(|(_, report)| (**report).clone())
    }

    /// Returns the peer address of the node's agent.
    pub fn address(&self, id: NodeId) -> String {
        self.log.state().members[&id].peer.clone()
    }

    /// Returns whether the cluster has settled with `members` synchronous candidates:
    ///
    /// * The primary accepts writes, because its promotion in the current epoch (the numbered period of one primary) is
    ///   recorded.
    /// * No change of the synchronous rule is in progress.
    /// * That rule makes commits wait for one (`k`) of `members` standbys.
    pub fn settled(&self, members: usize) -> bool {
        let state = self.log.state();
        state
            .promotion
            .is_some_and(|promotion| promotion.epoch == state.epoch)
            && !state.has_multiple_sync_rules()
            && state
                .sync_rule()
                .is_some_and(|rule| rule.k == 1 && rule.members.len() == members)
    }

    pub fn kill_postmaster(&self, id: NodeId) {
        let pid = self.nodes[&id].1.postmaster().borrow().expect("a running server");
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL)
            .expect("killed");
    }

    /// Stops the node loops, and then kills the servers.
    pub async fn stop(&mut self) {
        self.stop.send_replace(true);
        for node_loop_task in self.loops.drain(..) {
            node_loop_task.await.expect("no panic");
        }
        for (_, instance) in self.nodes.values() {
            let killer = instance.killer();
            tokio::task::spawn_blocking(move || killer.kill(Duration::from_secs(10)))
                .await
                .expect("no panic")
                .ok();
        }
        let _ = &self.dir;
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        for (_, instance) in self.nodes.values() {
            let _ = instance.killer().kill(Duration::from_secs(10));
        }
    }
}

struct NodeParams<'a> {
    root: &'a Path,
    bin_dir: &'a Path,
    id: NodeId,
    port: u16,
    secrets: &'a Secrets,
}

/// Starts one node's background tasks and its gRPC service. Returns the node, its server, and the task of its main
/// loop.
fn start_node(
    params: NodeParams<'_>,
    consensus: SharedLogHandle,
    listener: TcpListener,
    address: SocketAddr,
    stop: &watch::Receiver<bool>,
) -> (Arc<Node>, Instance, JoinHandle<()>) {
    // Set up the node's directories and its PostgreSQL instance.
    let node_dir = params.root.join(format!("n{}", params.id));
    let state_dir = node_dir.join("state");
    let config = InstanceConfig {
        node_name: format!("n{}", params.id),
        cluster_name: format!("driver-{}", std::process::id()),
        data_dir: node_dir.join("pg").join("data"),
        bin_dir: Some(params.bin_dir.to_owned()),
        socket_dir: node_dir.join("run"),
        listen_addresses: "127.0.0.1".to_owned(),
        port: params.port,
        os_user: None,
        parameters: BTreeMap::from([("shared_buffers".to_owned(), "32MB".to_owned())]),
        hba: vec!["host all all all trust".to_owned()],
        superuser: "postgres".to_owned(),
        rollout_role: None,
        wal_dir: None,
        environment_file: None,
        initdb_options: Vec::new(),
        tablespace_map: BTreeMap::new(),
        wal_commands: None,
        state_dir: state_dir.clone(),
    };
    for path in [&state_dir, &node_dir.join("run"), &node_dir.join("pg")] {
        std::fs::create_dir_all(path).expect("a directory");
    }
    for path in [node_dir.join("run"), node_dir.join("pg")] {
        chown_to_postgres(&path);
    }
    let credentials = Credentials {
        replication_user: "pgctl_replication".to_owned(),
        replication_password: params.secrets.replication_password.clone(),
        rewind_user: "pgctl_rewind".to_owned(),
        rewind_password: params.secrets.rewind_password.clone(),
        source_tls_options: std::collections::BTreeMap::new(),
    };
    let instance = Instance::open(config, credentials).expect("an instance");
    // The fencer kills the server when its lease, the time-limited permission to be primary, expires.
    let (killer, process_observer) = (instance.killer(), instance.killer());
    let fencer = Fencer::start(ServerControl {
        kill: kill_callback(killer, Rule::Fence),
        is_only_finishing: Box::new(move || process_observer.is_only_finishing()),
    })
    .expect("a thread");
    // Start the lease thread. `promise` is how long a voter supports the primary after a renewal, and 1 is the
    // incarnation (the number of this start of the agent).
    let promise = Settings::default().timing.promise();
    let lease = {
        let fences = Fences {
            fencer: Some(fencer.clone()),
            ..Fences::default()
        };
        agent::lease::start(address, &state_dir, promise, 1, fences).expect("a lease")
    };
    let node = Node::new(
        NodeStartup {
            clock: Clock::start(),
            incarnation: 1,
            connector: Default::default(),
        },
        Arc::new(consensus),
        lease,
        Some((instance.clone(), fencer)),
        Default::default(),
        &state_dir,
    );
    // Start the gRPC service and the background tasks. `follow_state` applies changes of the cluster state, the
    // reporter sends this node's observations to the Raft leader, the coordinator makes the cluster-wide decisions
    // there, and the node loop manages the local server.
    let coordinator = Coordinator::new(node.clone());
    let service = SupervisionServer::new(SupervisionService::new(node.clone(), coordinator.clone()));
    listener.set_nonblocking(true).expect("non-blocking");
    let incoming = TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).expect("a listener"));
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(service)
            .serve_with_incoming(incoming),
    );
    tokio::spawn(follow_state(node.clone(), stop.clone()));
    tokio::spawn(reporter::run(node.clone(), stop.clone()));
    tokio::spawn(coordinator.run(stop.clone()));
    let node_loop_task = tokio::spawn(node_loop::run(node.clone(), stop.clone()));
    (node, instance, node_loop_task)
}

fn chown_to_postgres(path: &Path) {
    let user = nix::unistd::User::from_name("postgres").ok().flatten();
    if let (true, Some(user)) = (nix::unistd::geteuid().is_root(), user) {
        nix::unistd::chown(path, Some(user.uid), Some(user.gid)).expect("chown");
    }
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| listener.local_addr())
        .expect("a free port")
        .port()
}

/// Binds a TCP port whose UDP counterpart is also free.
fn peer_port() -> (TcpListener, SocketAddr) {
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("an address");
        if UdpSocket::bind(address).is_ok() {
            return (listener, address);
        }
    }
}

/// Returns the last directory in `PGCTL_TEST_PG_BINDIRS`, or else the binaries of the newest installed version.
fn bin_dir() -> Option<PathBuf> {
    if let Some(dirs) = std::env::var_os("PGCTL_TEST_PG_BINDIRS") {
        return std::env::split_paths(&dirs).last();
    }
    let mut found: Vec<PathBuf> = std::fs::read_dir("/usr/lib/postgresql")
        .ok()?
        .filter_map(|entry| Some(entry.ok()?.path().join("bin")))
        .filter(|bin| bin.join("postgres").exists())
        .collect();
    found.sort();
    found.pop()
}
