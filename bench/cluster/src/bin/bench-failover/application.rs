//! Clients that find the primary as an application does: through libpq's host list, or through HAProxy. Their outage
//! includes the time to notice a failure and to reconnect.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use lab::{Backend, Haproxy, History, Lab, Mono, Target, Writer, WriterOptions};

use crate::clients::Clients;
use crate::system::System;

/// Keeps the applications' numbers apart from those of the clients on every server.
const FIRST_CLIENT: u32 = 100;

/// One client for each way of connecting. A single client keeps faster ones from hiding its outage.
pub struct Applications {
    clients: Vec<(&'static str, Writer)>,
    /// These show when the servers accept writes again.
    on_servers: Clients,
    _proxy: Haproxy,
}

impl Applications {
    /// Starts HAProxy and the clients. They have no timeout of their own, and wait up to `deadline` for a statement.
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
        let ways = [
            ("DSN", Target::Dsn(system.dsn(primary).await?)),
            ("HAProxy", Target::One(proxy.read_write)),
        ];
        let clients = (FIRST_CLIENT..).zip(ways).map(|(first_client, (name, target))| {
            let options = WriterOptions {
                clients: 1,
                first_client,
                statement: deadline,
                ..WriterOptions::default()
            };
            (name, Writer::start(target, options))
        });
        Ok(Applications {
            clients: clients.collect(),
            on_servers: Clients::start(system.servers()),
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

    /// Stops the clients, and returns the history of those on the servers, and the name and history of each application.
    pub async fn stop(self) -> Result<(History, Vec<(&'static str, History)>)> {
        let mut histories = Vec::new();
        for (name, client) in self.clients {
            histories.push((name, client.stop().await));
        }
        Ok((self.on_servers.stop().await?, histories))
    }
}

/// Returns the string that `pgctl dsn --tcp-timeout 1250ms` would print for these servers. It lists the primary first.
pub fn dsn_like_pgctl(mut servers: Vec<SocketAddr>, primary: usize) -> String {
    servers[..=primary].rotate_right(1);
    let list = |part: fn(&SocketAddr) -> String| servers.iter().map(part).collect::<Vec<_>>().join(",");
    format!(
        "host={} port={} target_session_attrs=read-write connect_timeout=2 tcp_user_timeout=1250 \
         keepalives_idle=1 keepalives_interval=1",
        list(|server| server.ip().to_string()),
        list(|server| server.port().to_string()),
    )
}
