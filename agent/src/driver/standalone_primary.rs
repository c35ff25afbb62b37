//! Keeps this node from helping to replace a primary that accepts commits without its agent (`pgctl standalone`).
//!
//! An operator starts such a server while a majority of the agents is down, so every later majority without that node
//! has an agent which has not heard from it since its own start. Only such an agent probes the server.
//!
//! While the server is suspected of running *alone*, this node refuses to *pledge*: to commit to the failover that
//! would replace the primary (the lease `holder`).

use super::node::Node;
use crate::server_config::credentials;
use agent_core::catalog::check;
use agent_core::cluster::ClusterState;
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::time::MonoTime;
use agent_postgres::{DEFAULT_DATABASE, STANDALONE_PARAMETER};
use pg_client::Target;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// How long the server's agent gets to stop it, and to report its position.
const RETURN_TIME: Duration = Duration::from_secs(20);
/// How long a server that accepts connections, but does not show its role, is assumed to be running alone.
const DOUBT_TIME: Duration = Duration::from_secs(30);
const TOO_MANY_CONNECTIONS: &str = "53300";

/// What the probes of the primary's server have found.
#[derive(Default)]
pub(super) struct StandaloneWatch {
    /// It is locked during a probe.
    probes: tokio::sync::Mutex<Probes>,
    suspicion: parking_lot::Mutex<Option<Suspicion>>,
}

/// The last sign that a node's server is running alone.
#[derive(Clone, Copy)]
struct Suspicion {
    node: NodeId,
    since: MonoTime,
    lasts: Duration,
}

#[derive(Default)]
struct Probes {
    last: Option<MonoTime>,
    /// The node whose latest probes have all been unclear, and the time of the first of them.
    doubt: Option<(NodeId, MonoTime)>,
}

impl Probes {
    /// Records a finding, and returns for how long it keeps this node from pledging.
    fn record(&mut self, holder: NodeId, finding: Finding, now: MonoTime) -> Option<Duration> {
        self.last = Some(now);
        let earlier_doubt = self.doubt.take().filter(|(node, _)| *node == holder);
        match finding {
            Finding::Alone => Some(RETURN_TIME),
            Finding::NotAlone => None,
            Finding::Unclear => {
                let (_, since) = self.doubt.insert(earlier_doubt.unwrap_or((holder, now)));
                (now.since(*since) < DOUBT_TIME).then_some(PROBE_INTERVAL)
            }
        }
    }
}

/// The result of one probe.
enum Finding {
    /// The server commits without its agent, or has no free connection to show otherwise.
    Alone,
    /// The server accepts TCP connections, but the query fails.
    Unclear,
    /// The server is unreachable, or does not commit on its own.
    NotAlone,
}

/// Returns why this node must not pledge now.
pub(super) async fn obstacle(node: &Arc<Node>) -> Option<Reason> {
    let state = node.consensus.state();
    let holder = state.holder.filter(|holder| *holder != node.id())?;
    let (view, now) = (node.reports.view(), node.clock.now());
    if view.fresh(holder, now, node.clock.uptime()).is_none() {
        let node = node.clone();
        // The result must be kept even if the request that waits for it is canceled.
        let _ = tokio::spawn(async move { probe(&node, &state, holder).await }).await;
    }
    node.standalone_primary()
}

async fn probe(node: &Node, state: &ClusterState, holder: NodeId) {
    let mut probes = node.standalone.probes.lock().await;
    if probes
        .last
        .is_some_and(|at| node.clock.now().since(at) < PROBE_INTERVAL)
    {
        return;
    }
    let (finding, now) = (examine(state, holder).await, node.clock.now());
    if let Some(lasts) = probes.record(holder, finding, now) {
        *node.standalone.suspicion.lock() = Some(Suspicion {
            node: holder,
            since: now,
            lasts,
        });
    }
}

async fn examine(state: &ClusterState, holder: NodeId) -> Finding {
    let Some((host, port)) = state.members.get(&holder).and_then(|it| it.server()) else {
        return Finding::NotAlone;
    };
    let connecting = tokio::net::TcpStream::connect((host, port));
    let is_reachable = matches!(timeout(PROBE_TIMEOUT, connecting).await, Ok(Ok(_)));
    if !is_reachable {
        return Finding::NotAlone;
    }
    match timeout(PROBE_TIMEOUT, commits_alone(state, host, port)).await {
        Ok(Ok(true)) => Finding::Alone,
        Ok(Ok(false)) => Finding::NotAlone,
        Ok(Err(error)) if error.sqlstate() == Some(TOO_MANY_CONNECTIONS) => Finding::Alone,
        Ok(Err(_)) | Err(_) => Finding::Unclear,
    }
}

/// Returns whether the server is a primary that was started standalone, or that no longer waits for its standbys.
async fn commits_alone(state: &ClusterState, host: &str, port: u16) -> Result<bool, pg_client::Error> {
    let credentials = credentials(state);
    let target = Target::tcp(host, port, &credentials.rewind_user)
        .with("password", credentials.rewind_password.expose())
        .with("require_auth", "!password,!md5")
        .with("dbname", DEFAULT_DATABASE)
        .with("application_name", "pgctl-observer");
    let mut connection = Box::pin(target.connect()).await.map_err(|error| error.last)?;
    let should_wait = state.sync_rule().is_some_and(|rule| rule.k > 0);
    let sql = format!(
        "SELECT NOT pg_catalog.pg_is_in_recovery() \
         AND (pg_catalog.current_setting('{STANDALONE_PARAMETER}', true) = 'on' \
         OR {should_wait} AND pg_catalog.current_setting('synchronous_standby_names') = '')"
    );
    let rows = connection.command(&sql).await?;
    connection.close().await;
    // The result can be NULL if the parameter is not set.
    Ok(rows.optional_value::<bool>()? == Some(true))
}

impl Node {
    /// Returns the blocked check while the primary runs without its agent, or that agent is taking it back.
    pub(crate) fn standalone_primary(&self) -> Option<Reason> {
        let (state, view, now) = (self.consensus.state(), self.reports.view(), self.clock.now());
        let suspicion = (*self.standalone.suspicion.lock()).filter(|it| state.holder == Some(it.node))?;
        let age = now.since(suspicion.since);
        // Only a report from after the probe shows that the agent is back.
        let report = view.fresh(suspicion.node, now, age);
        let is_back = report.is_some_and(|it| it.pg.as_ref().is_some_and(|pg| pg.position().is_some()));
        let name = state.name_of(suspicion.node);
        (!is_back && age <= suspicion.lasts).then(|| {
            check::PRIMARY_HAS_ITS_AGENT.blocked(
                format!(
                    "node \"{name}\" may be accepting commits without its agent, so no other node is promoted"
                ),
                format!("Start the agent on node \"{name}\", or stop its server."),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_doubt_gets_the_whole_time() {
        let mut probes = Probes::default();
        for (seconds, node, finding, is_blocked) in [
            (0, 1, Finding::Unclear, true),
            (29, 1, Finding::Unclear, true),
            (31, 1, Finding::Unclear, false),
            (34, 2, Finding::Unclear, true),
            (70, 2, Finding::Alone, true),
            (73, 2, Finding::Unclear, true),
            (110, 2, Finding::NotAlone, false),
            (113, 2, Finding::Unclear, true),
        ] {
            let lasts = probes.record(NodeId(node), finding, MonoTime(seconds * 1000));
            assert_eq!(lasts.is_some(), is_blocked, "at {seconds} s");
        }
    }
}
