//! The common setup and final checks of the cluster tests.

use anyhow::{Result, bail, ensure};
use lab::{
    Cluster, ClusterBuilder, DEADLINE, History, Lab, Mono, Target, Writer, WriterOptions, sql, verify,
};
use std::net::SocketAddr;
use std::time::Duration;

/// How long a cluster may take to recover. It is generous to tolerate busy machines.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// A run with fewer acknowledged rows is inconclusive.
const MIN_ROWS: u64 = 100;

/// Returns options for a light load. Fault tests need continuous writes, not high throughput.
fn light_load() -> WriterOptions {
    WriterOptions {
        pace: Duration::from_millis(20),
        ..WriterOptions::default()
    }
}

/// A cluster that is in sync, with clients writing.
pub struct Fixture {
    pub cluster: Cluster,
    pub writer: Writer,
    /// The initial primary.
    pub first_primary: String,
    /// The initial standbys.
    pub standbys: Vec<String>,
}

impl Fixture {
    /// Starts a cluster configured by `configure`, waits until it is in sync, and starts the clients.
    pub async fn start(
        lab: &Lab,
        name: &str,
        configure: impl FnOnce(ClusterBuilder) -> ClusterBuilder,
    ) -> Result<Fixture> {
        Fixture::from_cluster(configure(Cluster::builder(lab, name)).build()?).await
    }

    /// Like [`Fixture::start`], for a cluster that is already built.
    pub async fn from_cluster(mut cluster: Cluster) -> Result<Fixture> {
        cluster.start().await?;
        let first_primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        Writer::prepare(cluster.node(&first_primary).pg_address()?).await?;
        let writer = Writer::start(Target::Hosts(cluster.pg_addresses()), light_load());
        writer.wait_for_acks(50, DEADLINE).await?;
        let standbys = cluster
            .data_nodes()
            .map(|node| node.name().to_owned())
            .filter(|name| *name != first_primary)
            .collect();
        Ok(Fixture {
            cluster,
            writer,
            first_primary,
            standbys,
        })
    }

    /// Waits until a row sent after `at` is acknowledged, and returns the primary's name.
    pub async fn writable_after(&self, at: Mono) -> Result<String> {
        if let Err(error) = self.writer.wait_for_ack_after(at, RECOVERY_TIMEOUT).await {
            let logs = self
                .cluster
                .nodes()
                .iter()
                .map(|node| format!("--- {}\n{}", node.name(), node.log_tail(40)));
            let logs: Vec<String> = logs.collect();
            return Err(error.context(format!(
                "clients could not write again; the agents' logs end with:\n{}",
                logs.join("\n")
            )));
        }
        self.cluster.wait_for_primary(RECOVERY_TIMEOUT).await
    }

    /// Waits until all nodes are in sync, stops the clients, and checks their history.
    pub async fn finish(self) -> Result<History> {
        let primary = self.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        let history = stop_writer(self.writer).await?;
        check_history(&self.cluster, &primary, &history).await?;
        Ok(history)
    }
}

/// Starts a cluster and waits until it is in sync. Returns the primary's name and address.
pub async fn start_in_sync(cluster: &mut Cluster) -> Result<(String, SocketAddr)> {
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let address = cluster.node(&primary).pg_address()?;
    Ok((primary, address))
}

/// Like [`start_in_sync`], and creates a table `goods` with the IDs 1 to 1000.
pub async fn start_with_goods(cluster: &mut Cluster) -> Result<(String, SocketAddr)> {
    let (primary, address) = start_in_sync(cluster).await?;
    let goods = "CREATE TABLE goods AS SELECT g AS id FROM generate_series(1, 1000) g";
    sql::query(address, goods).await?;
    Ok((primary, address))
}

/// Stops the clients once they have written enough rows. A fast machine may finish the rest of a test before that.
pub async fn stop_writer(writer: Writer) -> Result<History> {
    let missing = MIN_ROWS.saturating_sub(writer.acked());
    writer.wait_for_acks(missing, RECOVERY_TIMEOUT).await?;
    Ok(writer.stop().await)
}

/// Checks that no row was lost or duplicated, and that there were never two writers.
pub async fn check_history(cluster: &Cluster, primary: &str, history: &History) -> Result<()> {
    ensure!(
        history.acked() >= MIN_ROWS,
        "only {} rows were written, so the run is inconclusive",
        history.acked()
    );
    let verdict = verify(cluster.node(primary).pg_address()?, history).await?;
    ensure!(
        verdict.is_clean(),
        "rows were lost, duplicated or fabricated: {verdict:?}"
    );
    if let Some((earlier, later)) = history.two_writers() {
        bail!("two servers acknowledged writes concurrently: {earlier:?} and {later:?}");
    }
    Ok(())
}

/// Waits until `query` returns `expected`.
pub async fn wait_for_value(server: SocketAddr, query: &str, expected: &str) -> Result<()> {
    lab::wait_for_rows(query, RECOVERY_TIMEOUT, || async {
        let found = sql::value(server, query).await?;
        ensure!(found == expected, "{found} instead of {expected}");
        Ok(())
    })
    .await
}
