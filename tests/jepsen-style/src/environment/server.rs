//! A plain PostgreSQL server that no pgctl agent manages, on its own simulated host in the test lab.
//!
//! A fault injection run uses one as the logical subscriber, and one as the target of the final restore.

use anyhow::{Context, Result};
use lab::{DEADLINE, Host, Lab, sql, wait_until};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// A server on its own host. Dropping it powers the host off.
pub struct Server {
    lab: Lab,
    host: Host,
    bin_dir: PathBuf,
    pub address: SocketAddr,
}

impl Server {
    /// Powers on a host that has no data directory yet.
    pub async fn new(lab: &Lab, name: &str, bin_dir: &Path) -> Result<Server> {
        let mut host = lab.host(name)?;
        host.power_on().await?;
        Ok(Server {
            lab: lab.clone(),
            address: SocketAddr::from((host.ip(), lab.port_for(5432)?)),
            bin_dir: bin_dir.to_owned(),
            host,
        })
    }

    pub fn data_dir(&self) -> String {
        self.host.dir().join("data").display().to_string()
    }

    pub fn log_path(&self) -> PathBuf {
        self.lab.dir().join(format!("{}.log", self.host.name()))
    }

    /// Creates a data directory whose server trusts every connection.
    pub fn initdb(&self) -> Result<()> {
        let data = self.data_dir();
        let options = [
            "-D",
            &data,
            "-U",
            "postgres",
            "-A",
            "trust",
            "-N",
            "--locale=C.UTF-8",
        ];
        self.host
            .output(self.lab.servers_run_as(), &self.bin_dir.join("initdb"), &options)?;
        Ok(fs::write(
            Path::new(&data).join("pg_hba.conf"),
            "host all all all trust\n",
        )?)
    }

    /// Starts the server with these `name=value` settings, and waits until it accepts connections.
    pub async fn start(&self, settings: &[&str]) -> Result<()> {
        let (data, ip, port) = (
            self.data_dir(),
            self.address.ip().to_string(),
            self.address.port().to_string(),
        );
        let mut options = vec!["-D", &data, "-h", &ip, "-p", &port];
        for setting in ["unix_socket_directories=", "logging_collector=off"]
            .iter()
            .chain(settings)
        {
            options.extend(["-c", setting]);
        }
        let postgres = self.bin_dir.join("postgres");
        self.host
            .run(self.lab.servers_run_as(), &self.log_path(), &postgres, &options)?;
        let what = "the server accepts connections";
        let started = wait_until(what, DEADLINE, || sql::value(self.address, "SELECT 1")).await;
        started.map(drop).with_context(|| self.log_tail())
    }

    /// Returns the last six lines of the server log, joined into one line.
    pub fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.log_path()).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(6)..].join(" | ")
    }
}
