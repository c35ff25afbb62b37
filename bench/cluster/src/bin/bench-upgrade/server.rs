//! Plain PostgreSQL servers for the baselines, on a loopback port.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use lab::{Host, Lab};

pub struct Server<'a> {
    lab: &'a Lab,
    host: &'a Host,
    pub bin_dir: &'a Path,
    pub data_dir: PathBuf,
    pub address: SocketAddr,
}

impl<'a> Server<'a> {
    /// Reserves a port, and the directory `name` on `host`.
    pub fn new(lab: &'a Lab, host: &'a Host, bin_dir: &'a Path, name: &str) -> Result<Server<'a>> {
        let data_dir = host.dir().join(name);
        lab.servers_run_as().make_dir(&data_dir)?;
        Ok(Server {
            lab,
            host,
            bin_dir,
            data_dir,
            address: ([127, 0, 0, 1], lab.port_for(5432)?).into(),
        })
    }

    /// Creates the data directory with the agent's options.
    pub fn initdb(&self) -> Result<()> {
        let options = "--username=postgres --data-checksums --encoding=UTF8 --locale=C.UTF-8 --auth=trust";
        self.run("initdb", &Vec::from_iter(options.split(' ')))
    }

    /// Makes this server a standby of `primary`, which it connects to as `user`.
    pub fn copy_from(&self, primary: &Server<'_>, user: &str) -> Result<()> {
        let source = format!(
            "host=127.0.0.1 port={} user={user} application_name=standby",
            primary.address.port()
        );
        self.run(
            "pg_basebackup",
            &["--write-recovery-conf", "--checkpoint=fast", "--dbname", &source],
        )?;
        self.host
            .output(
                self.lab.servers_run_as(),
                Path::new("chmod"),
                &["700", &self.path("")],
            )
            .map(drop)
    }

    pub fn start(&self) -> Result<()> {
        let options = format!("-p {} -h 127.0.0.1 -k ''", self.address.port());
        self.run(
            "pg_ctl",
            &[
                "start",
                "--wait",
                "--silent",
                "--log",
                &self.path("log"),
                "--options",
                &options,
            ],
        )
    }

    pub fn stop(&self, mode: &str) -> Result<()> {
        self.run("pg_ctl", &["stop", "--wait", "--silent", "--mode", mode])
    }

    /// Returns the path of a file in the data directory.
    pub fn path(&self, name: &str) -> String {
        self.data_dir.join(name).display().to_string()
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<()> {
        let data_dir = format!("--pgdata={}", self.data_dir.display());
        let arguments = [&[data_dir.as_str()], arguments].concat();
        self.host
            .output(self.lab.servers_run_as(), &self.bin_dir.join(program), &arguments)
            .map(drop)
    }
}
