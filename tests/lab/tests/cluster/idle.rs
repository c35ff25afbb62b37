//! Tests what the agents of an idle cluster cost. The number of probe rounds serves as the clock.

use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, sql, wait_until};
use std::fs;
use std::time::Duration;

/// The commit probe runs this statement once per round, on every server.
const ROUNDS: &str =
    "SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query = 'SELECT pg_is_in_recovery()'";
const LOGINS: &str = "SELECT sum(sessions) FROM pg_stat_database";
const STATUS_PLANS: &str = "SELECT sum(plans) FROM pg_stat_statements WHERE query LIKE '%WITH me AS%'";
const STATUS_CALLS: &str = "SELECT sum(calls) FROM pg_stat_statements WHERE query LIKE '%WITH me AS%'";
const POSITION_CALLS: &str = "SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query LIKE 'SELECT concat_ws(%, pg_conf_load_time(), pid%'";

/// Returns the number of probe rounds, logins, plans and calls of the status query, and queries of the positions so far.
async fn counters(node: &Node) -> Result<Vec<u64>> {
    let query = format!(
        "SELECT concat_ws(' ', ({ROUNDS}), ({LOGINS}), ({STATUS_PLANS}), ({STATUS_CALLS}), ({POSITION_CALLS}))"
    );
    let text = sql::value(node.pg_address()?, &query).await?;
    text.split(' ').map(|count| Ok(count.parse()?)).collect()
}

/// Returns how often the agent's lease thread has woken up.
fn lease_wakeups(node: &Node) -> Result<u64> {
    let pid = node.agent_pid().context("the agent is not running")?;
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let status = threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
        .find(|status| status.starts_with("Name:\tlease\n"))
        .context("the agent has no lease thread")?;
    let count = status
        .lines()
        .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    Ok(count
        .context("the kernel reports no context switches")?
        .trim()
        .parse()?)
}

async fn ensure_quiet(node: &Node, is_primary: bool) -> Result<()> {
    let (before, wakeups_before) = (counters(node).await?, lease_wakeups(node)?);
    // Polling would itself be activity.
    tokio::time::sleep(Duration::from_secs(20)).await;
    let after = counters(node).await?;
    let [rounds, logins, plans, complete, brief] = [0, 1, 2, 3, 4].map(|at| after[at] - before[at]);
    ensure!(
        logins > 1 && logins * 2 <= rounds && plans * 2 <= rounds,
        "{logins} logins and {plans} plans of the status query in {rounds} probe rounds"
    );
    ensure!(
        complete < brief && complete * 2 > rounds,
        "{complete} status queries and {brief} queries of the positions in {rounds} probe rounds"
    );
    let wakeups = lease_wakeups(node)? - wakeups_before;
    ensure!(
        is_primary || wakeups <= rounds * 10,
        "a standby's lease thread woke up {wakeups} times in {rounds} probe rounds"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_agents_rarely_log_in_or_plan() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "idle")
        .parameter("shared_preload_libraries", "pg_stat_statements")
        .parameter("pg_stat_statements.track_planning", "on")
        .build()?;
    let (primary, _) = start_in_sync(&mut cluster).await?;
    cluster
        .node(&primary)
        .sql("CREATE EXTENSION pg_stat_statements")
        .await?;
    wait_until("every server is quiet", RECOVERY_TIMEOUT, || async {
        let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| ensure_quiet(cluster.node(name), name == primary));
        tokio::try_join!(n1, n2, n3).map(drop)
    })
    .await
}
