//! Asks the servers of a source cluster for their role and WAL position. The *source cluster* (or *site*) is the one
//! from which this cluster replicates as a read-only standby cluster. The answers show whether promoting this cluster
//! would leave two primaries or lose WAL.
//!
//! The probe logs in as the WAL receiver does, so it needs no further `pg_hba.conf` entry.

use crate::RemoteServers;
use crate::configuration::owned_settings::STANDBY_CLUSTER_PARAMETER;
use crate::replication::walsender::ServerIdentity;
use agent_core::cluster::SourceSite;
use agent_core::site_handover::{RemoteServer, RemoteState};
use futures::future::join_all;
use pg_client::{Error, Target};
use pg_formats::Position;
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

impl RemoteServers<'_> {
    /// Probes all servers of `site` concurrently.
    pub async fn probe_site(self, site: &SourceSite) -> Vec<RemoteServer> {
        join_all(site.servers.iter().map(|(host, port)| async move {
            let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((host.as_str(), *port))).await;
            let state = match connected.map(|stream| stream.map(drop)) {
                Ok(Ok(())) => self.identify_remote(site, host, *port).await,
                Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => RemoteState::Stopped,
                Ok(Err(_)) | Err(_) => RemoteState::Unreachable,
            };
            RemoteServer {
                address: format!("{host}:{port}"),
                state,
            }
        }))
        .await
    }

    async fn identify_remote(self, site: &SourceSite, host: &str, port: u16) -> RemoteState {
        let probe = Box::pin(async {
            let target = self
                .site_target(host, port, &site.user, &site.tls)
                .await
                .map_err(|error| error.to_string())?
                .with("password", site.password.expose())
                .with("replication", "true")
                .with("application_name", "pgctl-site-probe")
                // With this, only recovery makes a transaction read-only. PostgreSQL 13 has no in_hot_standby.
                .with_settings(&["default_transaction_read_only=off"]);
            identify(&target).await.map_err(|error| error.to_string())
        });
        let error = match timeout(QUERY_TIMEOUT, probe).await {
            Ok(Ok(state)) => return state,
            Ok(Err(error)) => error,
            Err(_) => format!("no response within {} s", QUERY_TIMEOUT.as_secs()),
        };
        RemoteState::Unknown { error }
    }
}

async fn identify(target: &Target) -> Result<RemoteState, Error> {
    let mut server = target.connect().await.map_err(|error| error.last)?;
    let row = server.command("IDENTIFY_SYSTEM").await?.one()?;
    let identity = ServerIdentity::from_row(&row)?;
    let is_standby: bool = server.value("SHOW transaction_read_only").await?;
    // A server that pgctl manages can be promoted automatically, unless its own cluster is a standby cluster.
    let may_fail_over = match server
        .value::<String>(&format!("SHOW {STANDBY_CLUSTER_PARAMETER}"))
        .await
    {
        Ok(value) => value == "off",
        // pgctl does not manage this server.
        Err(error) if error.sqlstate() == Some(SqlState::UNDEFINED_OBJECT.code()) => false,
        Err(error) => return Err(error),
    };
    server.close().await;
    let system_id = identity.system_id;
    Ok(match is_standby {
        false => RemoteState::Primary { system_id },
        true => RemoteState::Standby {
            system_id,
            position: Position {
                timeline: identity.timeline,
                lsn: identity.wal_end,
            },
            may_fail_over,
        },
    })
}
