//! Corrects the ports of `pg_cron` jobs during and after a major upgrade.
//!
//! Each job stores the port of the server on which it was scheduled, and connects to it. That port may now belong to
//! the other cluster, or to no server. The new servers start next to the old ones, on other ports. The *old port* can
//! be *forwarded* to the cluster that serves clients. With `--replace`, each new server finally *moves* to the old
//! port.
//!
//! | Job connects through | Old port is forwarded | Correct port |
//! |---|---|---|
//! | TCP | yes | The old port |
//! | TCP | no | The server's own |
//! | Unix socket | either | The server's own |
//!
//! `switch` corrects the jobs when clients move. On the new cluster, `maintain_job_ports` then keeps them correct.

mod switch;

pub(crate) use switch::CronJobs;

use super::node_file::NodeFile;
use crate::error::UpgradeError;
use agent_core::cluster::ClusterState;
use agent_ports::{Consensus, SchemaServer, SqlRole, SqlSession, durable};
use agent_postgres::{Instance, sql_literal};
use pg_client::catalog::VALID_DATABASE;
use std::sync::Arc;
use std::time::Duration;

/// The file, in the new agent's state directory, with the ports of the old and the new server. It exists until no job
/// can have the wrong one anymore.
const PORTS_FILE: &str = "upgrade_ports.json";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether `pg_cron` has been loaded since.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Returns a row in the database whose jobs `pg_cron` runs.
pub(crate) const HAS_JOBS_SQL: &str = "SELECT 1 FROM pg_extension WHERE extname = 'pg_cron'";
/// A condition on `cron.job` for the jobs that connect over a Unix socket.
const USES_SOCKET: &str = "nodename !~ '^[^/@]'";

/// The ports of this node's old and new server while they run side by side.
#[derive(Clone, Copy)]
struct ServerPorts {
    old: u16,
    new: u16,
}

/// The ports that jobs must have on one server. A job that uses the Unix socket always needs the server's own.
struct JobPorts {
    /// A job with any other port is meant for an unrelated server.
    known: ServerPorts,
    /// Whether the old port leads to the cluster that serves clients. Jobs then keep it for TCP, so that they are also
    /// correct on the other cluster, and after the new servers have moved to that port.
    is_forwarded: bool,
}

impl JobPorts {
    /// Corrects the jobs that connect to a node of this cluster. Returns whether all were correct already.
    async fn apply(&self, session: &dyn SqlSession, state: &ClusterState) -> Result<bool, UpgradeError> {
        if session.rows(HAS_JOBS_SQL).await?.is_empty() {
            return Ok(true);
        }
        let ServerPorts { old, new } = self.known;
        let is_forwarded = self.is_forwarded;
        let hosts = state.data_members().filter_map(|(_, member)| member.server());
        let hosts: String = hosts
            .map(|(host, _)| format!(", {}", sql_literal(host)))
            .collect();
        let port = format!(
            "CASE WHEN {is_forwarded} AND NOT {USES_SOCKET} THEN {old} ELSE current_setting('port')::int END"
        );
        let is_wrong = format!(
            "nodeport IN ({old}, {new}) AND nodeport <> {port} AND ({USES_SOCKET} \
             OR nodename IN (current_setting('cron.host', true), 'localhost', '127.0.0.1', '::1'{hosts}))"
        );
        // A standby cannot correct the jobs. It only reports that some are wrong.
        let find = format!("SELECT pg_is_in_recovery() FROM cron.job WHERE {is_wrong} LIMIT 1");
        let Some(is_standby) = session.rows(&find).await?.optional_value::<bool>()? else {
            // No job has a wrong port.
            return Ok(true);
        };
        if !is_standby {
            session
                .rows(&format!("UPDATE cron.job SET nodeport = {port} WHERE {is_wrong}"))
                .await?;
        }
        Ok(false)
    }
}

/// When the ports of the jobs must be checked again.
enum NextCheck {
    After(Duration),
    Never,
}

/// On the new cluster: corrects the ports of jobs until every server has its final port. Returns at once otherwise.
pub async fn maintain_job_ports(file: NodeFile, server: Instance, consensus: Arc<dyn Consensus>) {
    loop {
        let delay = match check_job_ports(&file, &server, &consensus.state()).await {
            Ok(NextCheck::Never) => return,
            Ok(NextCheck::After(delay)) => delay,
            Err(why) => {
                tracing::warn!(why = why.to_string(), "could not check the ports of pg_cron jobs");
                CHECK_INTERVAL
            }
        };
        tokio::time::sleep(delay).await;
    }
}

/// Corrects the jobs on this node's server, and removes `PORTS_FILE` once no job can have a wrong port again.
async fn check_job_ports(
    file: &NodeFile,
    server: &Instance,
    state: &ClusterState,
) -> Result<NextCheck, UpgradeError> {
    let node_file = file.clone();
    let Some(known) = tokio::task::spawn_blocking(move || known_ports(&node_file)).await?? else {
        return Ok(NextCheck::Never);
    };
    let rejects_clients = state.clients.refused.is_some();
    if rejects_clients || server.postmaster().borrow().is_none() {
        return Ok(NextCheck::After(CHECK_INTERVAL));
    }
    let runs_next_to_old_agent = file.predecessor.is_some();
    let ports = JobPorts {
        known,
        is_forwarded: runs_next_to_old_agent
            && state.predecessor.as_ref().is_some_and(|it| it.forwards_ports),
    };
    let job_database = find_job_database(server).await?;
    if let Some(database) = &job_database {
        let session = open(server, database).await?;
        let were_correct = ports.apply(session.as_ref(), state).await?;
        if !were_correct {
            return Ok(NextCheck::After(CHECK_INTERVAL));
        }
    }
    if runs_next_to_old_agent || awaits_move_of_other_server(file, state, known.new) {
        let delay = if job_database.is_some() {
            CHECK_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        return Ok(NextCheck::After(delay));
    }
    // Every server has its final port, and every job is correct.
    tokio::fs::remove_file(file.config.node.state_dir.join(PORTS_FILE)).await?;
    Ok(NextCheck::Never)
}

/// Returns the database whose jobs `pg_cron` runs, if it is loaded.
async fn find_job_database(server: &Instance) -> Result<Option<String>, UpgradeError> {
    let sql = format!(
        "SELECT setting FROM pg_settings JOIN pg_database ON datname = setting \
         WHERE name = 'cron.database_name' AND {VALID_DATABASE}"
    );
    let session = open(server, "postgres").await?;
    let rows = session.rows(&sql).await?;
    Ok(rows.optional_value::<String>()?)
}

async fn open(server: &Instance, database: &str) -> Result<Box<dyn SqlSession>, UpgradeError> {
    let settings = ["statement_timeout=5000"];
    Ok(server.open(database, SqlRole::Agent, &settings).await?)
}

/// Whether this node's server has moved from `new_port` to the old port, but another server has not yet. Without
/// `--replace`, the servers keep their ports.
fn awaits_move_of_other_server(file: &NodeFile, state: &ClusterState, new_port: u16) -> bool {
    let postgres = file.config.postgres.as_ref();
    let keeps_port = postgres.is_some_and(|it| it.listen.port() == new_port);
    let mut servers = state.data_members().filter_map(|(_, member)| member.server());
    !keeps_port && servers.any(|(_, port)| port == new_port)
}

/// Reads the ports from `PORTS_FILE`. An agent that runs next to the old one creates that file.
fn known_ports(file: &NodeFile) -> Result<Option<ServerPorts>, UpgradeError> {
    let config = &file.config;
    let path = config.node.state_dir.join(PORTS_FILE);
    if path.try_exists()? {
        let [old, new]: [u16; 2] = serde_json::from_slice(&limits::read(&path)?)?;
        return Ok(Some(ServerPorts { old, new }));
    }
    let (Some(_), Some(postgres), Some(offset)) = (
        &file.predecessor,
        &config.postgres,
        config.cluster.forward_port_offsets.first(),
    ) else {
        return Ok(None);
    };
    let new = postgres.listen.port();
    let old = new.saturating_sub(*offset);
    durable::replace(&path, &serde_json::to_vec(&[old, new])?)?;
    Ok(Some(ServerPorts { old, new }))
}
