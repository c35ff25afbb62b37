//! Asks the servers of another site for their role and WAL position.
//!
//! The probe runs `psql` over a replication connection. It therefore logs in exactly as the WAL receiver does, with any
//! authentication method and TLS option, and needs no further `pg_hba.conf` entry.

use super::Instance;
use super::conf_text::write_conninfo;
use super::owned_settings::STANDBY_CLUSTER;
use agent_core::cluster::OtherSite;
use agent_core::handover::{RemoteServer, RemoteState};
use agent_core::pg::{Position, SystemId, TimelineId};
use futures::future::join_all;
use std::process::Stdio;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

impl Instance {
    /// Probes all servers of `site` concurrently.
    pub async fn probe_site(&self, site: &OtherSite) -> Vec<RemoteServer> {
        join_all(site.servers.iter().map(|(host, port)| async move {
            let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((host.as_str(), *port))).await;
            let state = match connected.is_ok_and(|stream| stream.is_ok()) {
                true => self.identify_remote(site, host, *port).await,
                false => RemoteState::Unreachable,
            };
            RemoteServer {
                address: format!("{host}:{port}"),
                state,
            }
        }))
        .await
    }

    async fn identify_remote(&self, site: &OtherSite, host: &str, port: u16) -> RemoteState {
        let port = port.to_string();
        let mut options = vec![
            ("host", host),
            ("port", &port),
            ("user", &site.user),
            ("replication", "true"),
            ("application_name", "pgctl-site-probe"),
            // With this, only recovery makes a transaction read-only. PostgreSQL 13 has no in_hot_standby.
            ("options", "-c default_transaction_read_only=off"),
        ];
        options.extend(
            site.tls
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str())),
        );
        let mut psql = tokio::process::Command::from(self.program_command(&self.binaries().program("psql")));
        psql.args(["-AtXw", "-d", &write_conninfo(&options)])
            .args(["-c", "IDENTIFY_SYSTEM", "-c", "SHOW transaction_read_only"])
            // This command fails on a server that pgctl does not manage.
            .args(["-c", &format!("SHOW {STANDBY_CLUSTER}")])
            .env("PGPASSWORD", &site.password)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let error = match timeout(QUERY_TIMEOUT, psql.output()).await {
            Ok(Ok(output)) => match parse(&String::from_utf8_lossy(&output.stdout)) {
                Some(state) => return state,
                None => String::from_utf8_lossy(&output.stderr)
                    .split_whitespace()
                    .collect::<Vec<_>>()
                    .join(" "),
            },
            Ok(Err(error)) => format!("could not run psql: {error}"),
            Err(_) => format!("no response within {} s", QUERY_TIMEOUT.as_secs()),
        };
        RemoteState::Unknown { error }
    }
}

fn parse(output: &str) -> Option<RemoteState> {
    let mut lines = output.lines();
    let mut identity = lines.next()?.split('|');
    let system_id = SystemId(identity.next()?.parse().ok()?);
    let position = Position {
        timeline: TimelineId(identity.next()?.parse().ok()?),
        lsn: identity.next()?.parse().ok()?,
    };
    match lines.next()? {
        "off" => Some(RemoteState::Primary { system_id }),
        "on" => Some(RemoteState::Standby {
            system_id,
            position,
            may_fail_over: lines.next() == Some("off"),
        }),
        _ => None,
    }
}
