//! Keeps this node from helping to replace a primary that accepts commits without its agent.
//!
//! An operator starts such a server while a majority of the agents is down, so every later majority without that node
//! has an agent which has not heard from it since its own start. Only such an agent looks at the server.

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

#[derive(Default)]
pub(super) struct StandaloneWatch {
    /// It is locked during a probe.
    probes: tokio::sync::Mutex<Probes>,
    /// The last node whose server was found running alone, when, and for how long that counts.
    found: parking_lot::Mutex<Option<(NodeId, MonoTime, Duration)>>,
}

#[derive(Default)]
struct Probes {
    last: Option<MonoTime>,
    first_doubt: Option<MonoTime>,
}

enum Finding {
    Alone,
    Unclear,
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
    let period = match finding {
        Finding::Alone => Some(RETURN_TIME),
        Finding::Unclear if now.since(*probes.first_doubt.get_or_insert(now)) < DOUBT_TIME => {
            Some(PROBE_INTERVAL)
        }
        Finding::Unclear | Finding::NotAlone => None,
    };
    if let Some(period) = period {
        *node.standalone.found.lock() = Some((holder, now, period));
    }
    probes.last = Some(now);
}

async fn examine(state: &ClusterState, holder: NodeId) -> Finding {
    let Some((host, port)) = state.members.get(&holder).and_then(|it| it.server()) else {
        return Finding::NotAlone;
    };
    if !matches!(
        timeout(PROBE_TIMEOUT, tokio::net::TcpStream::connect((host, port))).await,
        Ok(Ok(_))
    ) {
        return Finding::NotAlone;
    }
    match timeout(PROBE_TIMEOUT, commits_alone(state, host, port)).await {
        Ok(Ok(true)) => Finding::Alone,
        Ok(Ok(false)) => Finding::NotAlone,
        Ok(Err(error)) if error.sqlstate() == Some(TOO_MANY_CONNECTIONS) => Finding::Alone,
        Ok(Err(_)) | Err(_) => Finding::Unclear,
    }
}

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
        let (holder, at, period) =
            (*self.standalone.found.lock()).filter(|(holder, ..)| state.holder == Some(*holder))?;
        let report = view.fresh(holder, now, now.since(at));
        let is_back = report.is_some_and(|it| it.pg.as_ref().is_some_and(|pg| pg.position().is_some()));
        let name = state.name_of(holder);
        (!is_back && now.since(at) <= period).then(|| {
            check::PRIMARY_HAS_ITS_AGENT.blocked(
                format!(
                    "node \"{name}\" may be accepting commits without its agent, so no other node is promoted"
                ),
                format!("Start the agent on node \"{name}\", or stop its server."),
            )
        })
    }
}
