//! Runs PgBouncer in front of a proxy, with the settings from `pgctl generate pgbouncer`.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::condition::wait_until;
use crate::host::Host;
use crate::lab::Lab;
use crate::program::Program;
use crate::{DEADLINE, sql};

/// A running PgBouncer, which stops with its host.
pub struct Pgbouncer {
    /// The client address. The user `pgctl` may also open the admin console there.
    pub address: SocketAddr,
    _program: Program,
    host: Host,
}

impl Pgbouncer {
    /// Starts PgBouncer on `port` of `host`, forwarding to `server`. `generated` is the output of `pgctl generate
    /// pgbouncer`.
    pub async fn start(
        lab: &Lab,
        mut host: Host,
        port: u16,
        server: SocketAddr,
        generated: &str,
    ) -> Result<Pgbouncer> {
        host.power_on().await?;
        let user = lab.servers_run_as();
        let dir = host.dir().join("pgbouncer");
        user.make_dir(&dir)?;
        let adapt_line = |line: &str| match line.split('=').next().unwrap_or_default().trim() {
            "*" => format!("* = host={} port={} user=postgres", server.ip(), server.port()),
            "listen_addr" => format!("listen_addr = {}", host.ip()),
            "listen_port" => format!("listen_port = {port}"),
            // Trust all clients, as the lab's servers do.
            "auth_type" => "auth_type = any\nunix_socket_dir =".to_owned(),
            "auth_file" | "auth_user" | "auth_query" => String::new(),
            // Some of the lab's clients have no TLS support. The systemd tests cover these settings.
            key if key.starts_with("client_tls_") => String::new(),
            _ => line.to_owned(),
        };
        let text: Vec<String> = generated.lines().map(adapt_line).collect();
        let file = dir.join("pgbouncer.ini");
        std::fs::write(&file, text.join("\n") + "\n")
            .with_context(|| format!("cannot write {}", file.display()))?;
        let log = dir.join("log");
        let program = PathBuf::from("/usr/sbin/pgbouncer");
        let mut program = host.run(user, &log, &program, &[&file.display().to_string()])?;
        let address = SocketAddr::from((host.ip(), port));
        wait_until("PgBouncer can reach a server", DEADLINE, || {
            let exit_status = program.exit_status();
            let log = log.clone();
            async move {
                if let Some(status) = exit_status? {
                    bail!(
                        "PgBouncer exited ({status}): {}",
                        std::fs::read_to_string(log).unwrap_or_default()
                    );
                }
                sql::query(address, "SELECT 1").await.map(drop)
            }
        })
        .await?;
        Ok(Pgbouncer {
            address,
            _program: program,
            host,
        })
    }

    pub fn log_path(&self) -> PathBuf {
        self.host.dir().join("pgbouncer/log")
    }

    /// Returns the names of the paused databases.
    #[allow(clippy::disallowed_methods, reason = "an independent client")]
    pub async fn paused_databases(&self) -> Result<Vec<String>> {
        let mut config = sql::config(self.address);
        let (console, connection) = config.user("pgctl").dbname("pgbouncer").connect(NoTls).await?;
        tokio::spawn(connection);
        let mut paused = Vec::new();
        for message in console.simple_query("SHOW DATABASES").await? {
            if let SimpleQueryMessage::Row(row) = message
                && row.try_get("paused")? != Some("0")
            {
                paused.extend(row.try_get("name")?.map(str::to_owned));
            }
        }
        Ok(paused)
    }
}
