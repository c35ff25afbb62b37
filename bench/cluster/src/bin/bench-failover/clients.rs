//! The measuring clients of the failover benchmark. Each stays with one server and writes whenever that server is
//! writable, so the result depends neither on client timeouts nor on the CPU time of reconnecting clients.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{History, Mono, Target, Writer, WriterOptions, wait_until};

/// The number of clients per server.
const PER_SERVER: u32 = 2;

pub struct Clients(Vec<Writer>);

impl Clients {
    pub fn start(servers: Vec<SocketAddr>) -> Clients {
        let writers = (0..).zip(servers).map(|(number, server)| {
            let options = WriterOptions {
                clients: PER_SERVER,
                first_client: 1 + number * PER_SERVER,
                awaits_promotion: true,
                ..WriterOptions::default()
            };
            Writer::start(Target::One(server), options)
        });
        Clients(writers.collect())
    }

    /// Returns the time at which `rows` more rows had been acknowledged.
    pub async fn wait_for_acks(&self, rows: u64, deadline: Duration) -> Result<Mono> {
        let acked = || self.0.iter().map(Writer::acked).sum::<u64>();
        let goal = acked() + rows;
        wait_until("more rows are acknowledged", deadline, || async {
            ensure!(acked() >= goal, "{} of {goal}", acked());
            Ok(Mono::now())
        })
        .await
    }

    pub async fn wait_for_another_primary(&self, old: usize, deadline: Duration) -> Result<()> {
        wait_until("another server acknowledges a row", deadline, || async {
            let mut writers = self.0.iter().enumerate();
            ensure!(writers.any(|(node, writer)| node != old && writer.acked() > 0));
            Ok(())
        })
        .await
    }

    /// Stops the clients, and returns their merged history.
    pub async fn stop(self) -> Result<History> {
        merge(futures::future::join_all(self.0.into_iter().map(Writer::stop)).await)
    }
}

/// Merges the acknowledged writes and those with an unknown outcome into one history.
pub fn merge(mut histories: Vec<History>) -> Result<History> {
    let mut all = histories.pop().context("there are no clients")?;
    for history in histories {
        all.acks.extend(history.acks);
        all.unknown.extend(history.unknown);
    }
    all.acks.sort_by_key(|ack| ack.acked);
    Ok(all)
}
