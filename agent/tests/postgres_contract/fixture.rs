//! Real PostgreSQL servers for the contract tests. Each has its own directory, port and cgroup, and is removed when the
//! test ends.
//!
//! As in production, every server is started as a standby, and a primary results from a promotion.

use agent_core::view::{PgObservation, PrimaryView, Server, StandbyView, Upstream};
use agent_postgres::{Credentials, Instance, InstanceConfig, ServerConf};
use pg_formats::{Position, TimelineId};
use std::future::Future;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Longer than any wait on a busy machine. Only a failing test reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// The directory of one test with one PostgreSQL version.
pub struct Fixture {
    dir: tempfile::TempDir,
    pub bin_dir: PathBuf,
}

/// A managed server. Dropping it kills all of its processes.
pub struct Node {
    pub pg: Instance,
    pub config: InstanceConfig,
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(failed) = self.pg.killer().kill(TIMEOUT) {
            println!("left running: {failed}");
        }
    }
}

pub fn bin_dirs() -> Vec<PathBuf> {
    let dirs: Vec<PathBuf> = match std::env::var_os("PGCTL_TEST_PG_BINDIRS") {
        Some(list) => std::env::split_paths(&list)
            .filter(|dir| dir.join("postgres").exists())
            .collect(),
        None => std::fs::read_dir("/usr/lib/postgresql")
            .into_iter()
            .flatten()
            .flatten()
            .map(|version| version.path().join("bin"))
            .filter(|dir| dir.join("postgres").exists())
            .collect(),
    };
    assert!(
        !dirs.is_empty(),
        "no PostgreSQL binaries: install a server or set PGCTL_TEST_PG_BINDIRS"
    );
    dirs
}

/// Runs `test` once for each PostgreSQL version, each time in a new directory.
pub fn on_each_version<F: Future<Output = ()>>(test: impl Fn(Fixture) -> F) {
    for bin_dir in bin_dirs() {
        println!("--- {}", bin_dir.display());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(test(Fixture::new(bin_dir)));
    }
}

pub fn credentials() -> Credentials {
    Credentials {
        replication_user: "pgctl_replication".to_owned(),
        replication_password: "it's a \\ se:cret".into(),
        rewind_user: "pgctl_rewind".to_owned(),
        rewind_password: "another 'one'".into(),
        source_tls_options: std::collections::BTreeMap::new(),
    }
}

impl Fixture {
    pub fn new(bin_dir: PathBuf) -> Fixture {
        let dir = tempfile::Builder::new().prefix("pgctl-pg-").tempdir().unwrap();
        make_world_readable(dir.path());
        Fixture { dir, bin_dir }
    }

    pub fn config(&self, name: &str) -> InstanceConfig {
        let node_dir = self.dir.path().join(name);
        for dir in [&node_dir, &node_dir.join("state")] {
            std::fs::create_dir_all(dir).unwrap();
            make_world_readable(dir);
        }
        let user_exists = |name: &str| nix::unistd::User::from_name(name).ok().flatten().is_some();
        let parameters = [
            ("shared_buffers", "16MB"),
            ("max_connections", "40"),
            ("work_mem", "1MB"),
        ];
        InstanceConfig {
            node_name: name.to_owned(),
            cluster_name: "contract".to_owned(),
            data_dir: node_dir.join("data"),
            bin_dir: Some(self.bin_dir.clone()),
            socket_dir: node_dir.join("run"),
            listen_addresses: "127.0.0.1".to_owned(),
            port: free_port(),
            // PostgreSQL refuses to run as root, so use `nobody` if there is no `postgres` account.
            os_user: (nix::unistd::Uid::effective().is_root() && !user_exists("postgres"))
                .then(|| "nobody".to_owned()),
            parameters: parameters
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            hba: Vec::new(),
            superuser: "postgres".to_owned(),
            rollout_role: None,
            wal_dir: None,
            environment_file: None,
            initdb_options: Vec::new(),
            tablespace_map: std::collections::BTreeMap::new(),
            wal_commands: None,
            state_dir: node_dir.join("state"),
        }
    }

    pub fn node(&self, name: &str) -> Node {
        Node::open(self.config(name))
    }

    /// Starts a primary on timeline `timeline`, with the agent's roles and a table `t (id int)`.
    pub async fn primary(&self, name: &str, timeline: u32) -> Node {
        Fixture::create_primary(self.node(name), timeline).await
    }

    /// Like [`Fixture::primary`], for a node with its own configuration.
    pub async fn create_primary(node: Node, timeline: u32) -> Node {
        node.pg.data_directory().initdb().await.unwrap();
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        node.pg
            .promotion()
            .promote(TimelineId(timeline), None, TIMEOUT)
            .await
            .unwrap();
        node.pg.roles().ensure_roles().await.unwrap();
        node.pg
            .sessions()
            .run_sql("CREATE TABLE public.t (id int)")
            .await
            .unwrap();
        node
    }

    /// Starts a standby that is copied from `primary` and streams from it.
    pub async fn standby_of(&self, primary: &Node, name: &str) -> Node {
        let node = self.node(name);
        node.pg
            .data_copy()
            .base_backup(&primary.upstream("copy"), |_, _| {})
            .await
            .unwrap();
        node.pg
            .lifecycle()
            .start(&conf(Some(primary.upstream(name))))
            .await
            .unwrap();
        node.until_streaming().await;
        node
    }
}

impl Node {
    pub fn open(config: InstanceConfig) -> Node {
        Node {
            pg: Instance::open(config.clone(), credentials()).unwrap(),
            config,
        }
    }

    /// Returns this node as the upstream of a standby that connects with `application_name`. The connection needs no
    /// verified TLS certificate (`certified`), and the upstream is not in another cluster (`outside`).
    pub fn upstream(&self, application_name: &str) -> Upstream {
        Upstream {
            host: "127.0.0.1".to_owned(),
            port: self.config.port,
            application_name: application_name.to_owned(),
            certified: false,
            outside: false,
        }
    }

    /// See [`first_value`].
    pub async fn value(&self, sql: &str) -> String {
        first_value(&self.pg, sql).await
    }

    /// Polls the server until `condition` holds. `what` describes it in the message after a timeout.
    pub async fn until(&self, what: &str, condition: impl Fn(&PgObservation) -> bool) -> PgObservation {
        let started = Instant::now();
        loop {
            let observation = self.pg.observer().observe().await;
            if condition(&observation) {
                return observation;
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "timed out waiting for {what}: {observation:#?}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub async fn until_standby(&self, condition: impl Fn(&StandbyView) -> bool) -> StandbyView {
        let observation = self
            .until(
                "a standby that meets the condition",
                |observation| matches!(&observation.server, Server::Standby(s) if condition(s)),
            )
            .await;
        let Server::Standby(standby) = observation.server else {
            unreachable!("just matched")
        };
        standby
    }

    pub async fn until_streaming(&self) -> StandbyView {
        self.until_standby(|standby| {
            standby
                .receiver
                .as_ref()
                .is_some_and(|receiver| receiver.streaming)
        })
        .await
    }

    pub async fn until_primary(&self, condition: impl Fn(&PrimaryView) -> bool) -> PrimaryView {
        let observation = self
            .until(
                "a primary that meets the condition",
                |observation| matches!(&observation.server, Server::Primary(p) if condition(p)),
            )
            .await;
        let Server::Primary(primary) = observation.server else {
            unreachable!("just matched")
        };
        primary
    }

    pub async fn until_down(&self) {
        self.until("down", |observation| observation.server == Server::Down)
            .await;
    }

    /// Waits until this standby has replayed up to `position`.
    pub async fn until_replayed(&self, position: Position) {
        self.until_standby(|standby| standby.replay >= position.lsn).await;
    }
}

/// Runs a query and returns the text of the first column of its first row, which is empty for NULL.
pub async fn first_value(pg: &Instance, sql: &str) -> String {
    let rows = pg.sessions().run_sql(sql).await.unwrap();
    let row = rows.iter().next().expect("the query should return a row");
    let (_, text) = row.cells().next().expect("the query should return a column");
    text.unwrap_or_default().to_owned()
}

/// Returns a minimal server configuration that streams from `upstream`, if any.
pub fn conf(upstream: Option<Upstream>) -> ServerConf {
    ServerConf {
        upstream,
        other_upstreams: Vec::new(),
        source_may_be_standby: false,
        upstream_password: None,
        slot: None,
        synchronous_standby_names: String::new(),
        synchronous_slots: Vec::new(),
        slot_budget_bytes: 512 << 20,
        restart_after_crash: false,
        refuse_clients: false,
        login_block: None,
        standby_cluster: false,
        apply_delay_ms: 0,
        settings: Default::default(),
        recovery: None,
        lowers_limits: false,
        resumes_from: None,
        socket_only: false,
    }
}

pub fn make_world_readable(dir: &Path) {
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755)).unwrap();
}

fn free_port() -> u16 {
    TcpListener::bind(("127.0.0.1", 0))
        .unwrap()
        .local_addr()
        .unwrap()
        .port()
}
