//! Clients that find the primary as an application does: through libpq's host list, or through HAProxy. Their outage
//! includes the time to notice a failure and to reconnect.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use lab::{Backend, Haproxy, History, Lab, Mono, Target, Writer, WriterOptions};

use crate::system::System;

/// The options that `docs/clients.md` recommends for an application without a timeout of its own.
const TCP_TIMEOUTS: &str = "tcp_user_timeout=1200 keepalives_idle=1 keepalives_interval=1";

/// One client for each way of connecting. A single client keeps faster ones from hiding its outage.
pub struct Applications {
    clients: Vec<(&'static str, Writer)>,
    _proxy: Haproxy,
}

impl Applications {
    /// Starts HAProxy and the clients. Clients "without a timeout" wait up to `deadline` for a statement.
    pub async fn start<S: System>(
        system: &S,
        primary: usize,
        lab: &Lab,
        deadline: Duration,
    ) -> Result<Applications> {
        let nodes = system.servers().into_iter().zip(system.health()).zip(1..);
        let backends = nodes.map(|((postgres, http), number)| Backend {
            name: format!("n{number}"),
            postgres,
            http,
        });
        let proxy = Haproxy::start(lab, &backends.collect::<Vec<_>>()).await?;
        let dsn = system.dsn(primary).await?;
        let own_timeout = WriterOptions::default().statement;
        let ways = [
            ("DSN", Target::Dsn(dsn.clone()), own_timeout),
            ("HAProxy", Target::One(proxy.read_write), own_timeout),
            (
                "DSN, TCP timeouts only",
                Target::Dsn(format!("{dsn} {TCP_TIMEOUTS}")),
                deadline,
            ),
            ("HAProxy, no timeout", Target::One(proxy.read_write), deadline),
        ];
        let clients = (1..).zip(ways).map(|(first_client, (name, target, statement))| {
            let options = WriterOptions {
                clients: 1,
                first_client,
                statement,
                ..WriterOptions::default()
            };
            (name, Writer::start(target, options))
        });
        Ok(Applications {
            clients: clients.collect(),
            _proxy: proxy,
        })
    }

    /// Waits until every client has written `rows` more rows, and returns the time.
    pub async fn wait_for_acks(&self, rows: u64, deadline: Duration) -> Result<Mono> {
        let waits = self
            .clients
            .iter()
            .map(|(_, client)| client.wait_for_acks(rows, deadline));
        futures::future::try_join_all(waits).await?;
        Ok(Mono::now())
    }

    /// Stops the clients, and returns the name and the history of each.
    pub async fn stop(self) -> Vec<(&'static str, History)> {
        let mut histories = Vec::new();
        for (name, client) in self.clients {
            histories.push((name, client.stop().await));
        }
        histories
    }
}

/// Returns the string that `pgctl dsn` would print for these servers. It lists the primary first.
pub fn dsn_like_pgctl(mut servers: Vec<SocketAddr>, primary: usize) -> String {
    servers[..=primary].rotate_right(1);
    let list = |part: fn(&SocketAddr) -> String| servers.iter().map(part).collect::<Vec<_>>().join(",");
    format!(
        "host={} port={} target_session_attrs=read-write connect_timeout=2",
        list(|server| server.ip().to_string()),
        list(|server| server.port().to_string()),
    )
}
