//! The baseline of the failover benchmark, PostgreSQL without a manager: a scripted change of primary among three
//! servers, with no failure detection, consensus or fencing. This is the lower bound for any manager.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use lab::{DEADLINE, Host, Lab, Mono, Program, processes, sql, wait_until};
use nix::sys::signal::Signal;
use tokio_postgres::Client;
use tokio_postgres::types::PgLsn;

use crate::system::{Setup, System, servers_in_sync};

const POLL: Duration = Duration::from_millis(1);

/// Three plain PostgreSQL servers, each on a simulated host of the `Lab`. A `node` is an index into `hosts` and
/// `servers`.
pub struct Bare {
    lab: Lab,
    setup: Setup,
    hosts: Vec<Host>,
    primary: usize,
    /// Each node's `postgres` process, if it was started.
    servers: Vec<Option<Program>>,
}

impl Bare {
    pub fn new(lab: &Lab, setup: &Setup) -> Result<Bare> {
        let hosts = (1..=setup.data_nodes).map(|i| lab.host(&format!("b{i}")));
        Ok(Bare {
            lab: lab.clone(),
            setup: setup.clone(),
            primary: 0,
            hosts: hosts.collect::<Result<_>>()?,
            servers: (0..setup.data_nodes).map(|_| None).collect(),
        })
    }

    fn data_dir(&self, node: usize) -> PathBuf {
        self.hosts[node].dir().join("data")
    }

    fn address(&self, node: usize) -> SocketAddr {
        (self.hosts[node].ip(), 5432).into()
    }

    fn log(&self, node: usize) -> PathBuf {
        self.lab.dir().join(format!("b{}.log", node + 1))
    }

    fn conninfo(&self, primary: usize) -> String {
        format!("host={} user=postgres", self.hosts[primary].ip())
    }

    /// Runs a PostgreSQL program on the node's data directory.
    fn run_utility(&self, node: usize, name: &str, args: &[&str]) -> Result<()> {
        let data = format!("--pgdata={}", self.data_dir(node).display());
        let args = [&[data.as_str()], args].concat();
        let program = self.setup.postgres.join(name);
        self.hosts[node]
            .output(self.lab.servers_run_as(), &program, &args)
            .map(drop)
    }

    /// Turns TLS on with a self-signed certificate. Clients and standbys prefer TLS by default.
    fn enable_tls(&self, node: usize) -> Result<()> {
        let file = |name: &str| self.data_dir(node).join(name).display().to_string();
        let (key, certificate) = (file("server.key"), file("server.crt"));
        let request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=bench";
        let args: Vec<&str> = request
            .split(' ')
            .chain(["-keyout", &key, "-out", &certificate])
            .collect();
        self.hosts[node].output(self.lab.servers_run_as(), Path::new("openssl"), &args)?;
        append(&self.data_dir(node).join("postgresql.conf"), "ssl = on\n")
    }

    async fn start_server(&mut self, node: usize) -> Result<()> {
        let data = self.data_dir(node).display().to_string();
        let (program, log) = (self.setup.postgres.join("postgres"), self.log(node));
        let server = self.hosts[node].run(self.lab.servers_run_as(), &log, &program, &["-D", &data])?;
        self.servers[node] = Some(server);
        wait_until("the server starts", DEADLINE, || {
            sql::value(self.address(node), "SELECT 1")
        })
        .await?;
        // Like a manager, keep a slot for each other node on every server, so that a successor has them too.
        for other in self
            .hosts
            .iter()
            .filter(|other| other.name() != self.hosts[node].name())
        {
            let create = format!("SELECT pg_create_physical_replication_slot('{}')", other.name());
            sql::query(self.address(node), &create).await?;
        }
        Ok(())
    }

    /// Replaces a node with a new standby.
    async fn reinitialize_standby(&mut self, node: usize, primary: usize) -> Result<()> {
        self.hosts[node].power_off()?;
        if self.data_dir(node).exists() {
            fs::remove_dir_all(self.data_dir(node))?;
        }
        self.hosts[node].power_on().await?;
        let (slot, source) = (self.hosts[node].name(), self.conninfo(primary));
        self.run_utility(
            node,
            "pg_basebackup",
            &["-R", "-c", "fast", "-S", slot, "-d", &source],
        )?;
        self.start_server(node).await
    }

    /// Sends `signal` to the node's postmaster. Returns the monotonic time just before it was sent.
    fn signal(&self, node: usize, signal: Signal) -> Result<Mono> {
        let pid = self.hosts[node].postmaster_pid(&self.data_dir(node));
        let at = Mono::now();
        processes::signal(pid.context("the server is not running")?, signal)?;
        Ok(at)
    }

    /// Opens a session to each standby of `primary`, so that a change of primary needs no login.
    async fn connect_to_standbys(&self, primary: usize) -> Result<[(usize, Client); 2]> {
        let (a, b) = ((primary + 1) % 3, (primary + 2) % 3);
        Ok([
            (a, sql::connect(self.address(a)).await?),
            (b, sql::connect(self.address(b)).await?),
        ])
    }

    /// Promotes the standby with the most WAL, lets the other one follow it, and waits for its first commit.
    async fn replace_primary(&mut self, mut standbys: [(usize, Client); 2]) -> Result<()> {
        let received = async |(_, session): &(usize, Client)| {
            let row = session.query_one("SELECT pg_last_wal_receive_lsn()", &[]).await?;
            row.try_get::<_, PgLsn>(0)
        };
        let (first, second) = tokio::try_join!(received(&standbys[0]), received(&standbys[1]))?;
        if first < second {
            standbys.reverse();
        }
        let [(new, new_session), (other, other_session)] = standbys;
        let set = format!("ALTER SYSTEM SET primary_conninfo = '{}'", self.conninfo(new));
        tokio::try_join!(
            new_session.batch_execute("SELECT pg_promote(false)"),
            other_session.batch_execute(&set)
        )?;
        // A standby that connects during the promotion can wait for wal_retrieve_retry_interval.
        while self.data_dir(new).join("standby.signal").exists() {
            tokio::time::sleep(POLL).await;
        }
        self.signal(other, Signal::SIGHUP)?;
        while new_session
            .query_one("SELECT pg_is_in_recovery()", &[])
            .await?
            .get::<_, bool>(0)
        {
            tokio::time::sleep(POLL).await;
        }
        new_session
            .batch_execute("SELECT pg_logical_emit_message(true, 'bench', '')")
            .await?;
        self.primary = new;
        Ok(())
    }
}

fn append(file: &Path, text: &str) -> Result<()> {
    Ok(fs::write(file, fs::read_to_string(file)? + text)?)
}

impl System for Bare {
    fn host(&self, node: usize) -> &Host {
        &self.hosts[node]
    }

    async fn start(&mut self) -> Result<()> {
        self.hosts[0].power_on().await?;
        self.run_utility(
            0,
            "initdb",
            &["-U", "postgres", "--data-checksums", "--locale=C.UTF-8"],
        )?;
        let settings = format!(
            "listen_addresses = '*'\nunix_socket_directories = ''\nshared_buffers = {}\nmax_connections = 50\n\
             max_wal_size = {}\nwal_keep_size = 128MB\nwal_level = {}\nwal_retrieve_retry_interval = 100ms\n\
             synchronous_standby_names = 'ANY 1 (*)'\nrestart_after_crash = off\n",
            self.setup.shared_buffers, self.setup.max_wal_size, self.setup.wal_level
        );
        append(&self.data_dir(0).join("postgresql.conf"), &settings)?;
        append(
            &self.data_dir(0).join("pg_hba.conf"),
            "host all all all trust\nhost replication all all trust\n",
        )?;
        if self.setup.tls {
            self.enable_tls(0)?;
        }
        self.start_server(0).await?;
        for node in 1..self.hosts.len() {
            self.reinitialize_standby(node, 0).await?;
        }
        Ok(())
    }

    /// Returns the primary's index, or an error unless both standbys stream from it synchronously.
    async fn in_sync(&self) -> Result<usize> {
        servers_in_sync(&self.servers()).await
    }

    fn servers(&self) -> Vec<SocketAddr> {
        (0..self.hosts.len()).map(|node| self.address(node)).collect()
    }

    /// Without a manager, there are no HTTP health endpoints.
    fn health(&self) -> Vec<SocketAddr> {
        Vec::new()
    }

    fn power_off(&mut self, _node: usize) -> Result<Mono> {
        bail!("PostgreSQL without a manager does not detect a power loss")
    }

    async fn power_on(&mut self, _node: usize) -> Result<()> {
        bail!("PostgreSQL without a manager does not detect a power loss")
    }

    async fn kill_postmaster(&mut self, node: usize) -> Result<Mono> {
        let standbys = self.connect_to_standbys(node).await?;
        let killed = self.signal(node, Signal::SIGKILL)?;
        // Backends outlive the postmaster, and must not commit after the positions are compared.
        for process in self.hosts[node].processes() {
            if process.name.starts_with("postgres") {
                // It may have exited already.
                let _ = processes::signal(process.pid, Signal::SIGKILL);
            }
        }
        self.replace_primary(standbys).await?;
        Ok(killed)
    }

    fn signal_agent(&self, _node: usize, _signal: Signal) -> Result<Mono> {
        bail!("PostgreSQL without a manager has no agent")
    }

    async fn switchover(&mut self, node: usize) -> Result<()> {
        let standbys = self.connect_to_standbys(node).await?;
        sql::query(self.address(node), "CHECKPOINT").await?;
        // `SIGINT` requests a fast shutdown.
        self.signal(node, Signal::SIGINT)?;
        let mut server = self.servers[node].take().context("the server is not running")?;
        while server.exit_status()?.is_none() {
            tokio::time::sleep(POLL).await;
        }
        self.replace_primary(standbys).await
    }

    async fn rejoin(&mut self, node: usize) -> Result<()> {
        self.reinitialize_standby(node, self.primary).await
    }

    fn agent_pids(&self, _node: usize) -> Vec<i32> {
        Vec::new()
    }

    /// There is no consensus store, such as etcd.
    fn store_pids(&self) -> Vec<i32> {
        Vec::new()
    }

    fn server_logs(&self, node: usize) -> Vec<PathBuf> {
        vec![self.log(node)]
    }

    fn logs(&self) -> String {
        (0..self.hosts.len())
            .map(|node| crate::patroni::tail(&self.log(node)))
            .collect()
    }
}
