//! A plain PostgreSQL server without an agent, for tests.

#![allow(dead_code, reason = "each test binary uses its own part")]

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result};
use lab::{DEADLINE, Host, Lab, Program, binaries, sql, wait_until};

/// A server without an agent, on a host of its own.
pub struct PlainServer {
    lab: Lab,
    pub host: Host,
    bin_dir: PathBuf,
    pub address: SocketAddr,
    pub server: Option<Program>,
}

impl PlainServer {
    /// Powers on a host called `name`, without creating a data directory.
    pub async fn without_data(lab: &Lab, name: &str, bin_dir: PathBuf) -> Result<PlainServer> {
        let mut host = lab.host(name)?;
        let address = SocketAddr::new(IpAddr::V4(host.ip()), lab.port_for(5432)?);
        host.power_on().await?;
        Ok(PlainServer {
            lab: lab.clone(),
            host,
            bin_dir,
            address,
            server: None,
        })
    }

    /// Initializes and starts a server on a host called `name`.
    pub async fn new(lab: &Lab, name: &str) -> Result<PlainServer> {
        let mut plain = PlainServer::without_data(lab, name, binaries::newest_postgres()?).await?;
        let dir = plain.data_dir().display().to_string();
        plain.run(
            "initdb",
            &[
                "-D",
                &dir,
                "-U",
                "postgres",
                "-A",
                "trust",
                "-N",
                "--locale=C.UTF-8",
            ],
        )?;
        std::fs::write(plain.data_dir().join("pg_hba.conf"), "host all all all trust\n")?;
        plain.start().await?;
        Ok(plain)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.host.dir().join("data")
    }

    /// Runs a PostgreSQL binary on the host.
    pub fn run(&self, program: &str, args: &[&str]) -> Result<String> {
        self.host
            .output(self.lab.servers_run_as(), &self.bin_dir.join(program), args)
    }

    /// Starts the server, powering its host on if necessary, and waits until it accepts connections.
    pub async fn start(&mut self) -> Result<()> {
        self.host.power_on().await?;
        let dir = self.data_dir().display().to_string();
        let (ip, port) = (self.address.ip().to_string(), self.address.port().to_string());
        let args = [
            "-D",
            &dir,
            "-c",
            "unix_socket_directories=",
            "-h",
            &ip,
            "-p",
            &port,
        ];
        let log = self.lab.dir().join(format!("{}.log", self.host.name()));
        let postgres = self.bin_dir.join("postgres");
        self.server = Some(self.host.run(self.lab.servers_run_as(), &log, &postgres, &args)?);
        let ready = wait_until("the server answers", DEADLINE, || {
            sql::value(self.address, "SELECT 1")
        })
        .await;
        ready
            .map(drop)
            .with_context(|| std::fs::read_to_string(log).unwrap_or_default())
    }
}
