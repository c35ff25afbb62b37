//! Probes the primary from this node as a client would. If [`Observer`] concludes that the primary cannot serve, this
//! node *withholds* the lease: it stops renewing the primary's permission to accept writes, which leads to a failover.
//!
//! Four loops run concurrently, and share the `Observer`:
//!
//! * `probe_primary` queries the primary, and sometimes logs in again or commits.
//! * `probe_control` queries a standby, as in a control experiment: if that fails too, this node may be at fault.
//! * `probe_link` measures the round trip to the primary.
//! * `decide` evaluates the results together with the other nodes' reports.
//!
//! The control and the link are probed only while the `Observer` has *doubts* about the primary. See "A primary that
//! cannot serve" in `docs/safety.md`.
//!
//! A probe of the primary has no timeout, because it would leave its backend behind. TCP's own timeout ends it if the
//! network fails.

use super::node::Node;
use crate::server_config::credentials;
use agent_core::cluster::ClusterState;
use agent_core::ids::NodeId;
use agent_core::service::CommitProgress;
use agent_core::view::{ClusterView, NodeReport};
use agent_decide::observer::{
    CONNECT_RETRANSMISSION, Observer, Probe, Response, control, is_established, relevant_reports, subject,
};
use agent_postgres::DEFAULT_DATABASE;
use parking_lot::Mutex;
use pg_client::settings::Group;
use pg_client::tls::Tls;
use pg_client::{Connection, Error, Row, RowError, Target};
use pg_formats::TimelineId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch::{self, error::RecvError};
use tokio::time::{Instant, sleep_until, timeout};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The server logs each rejection.
const REJECTED_INTERVAL: Duration = Duration::from_secs(5);
/// A primary accepts clients only after a reload. An earlier login would delay that reload, and then be rejected.
const ADMISSION_DELAY: Duration = Duration::from_millis(250);
const CONTROL_TIMEOUT: Duration = Duration::from_secs(3);
const PROGRESS_SQL: &str = ", pg_snapshot_xmax(pg_current_snapshot()) AS next_xid, \
    pg_current_wal_flush_lsn() AS flush_lsn, \
    (extract(epoch FROM current_setting('wal_writer_delay')::interval) * 1000)::int AS wal_writer_delay_ms, \
    pg_conf_load_time() AS conf_load_time";
/// Each query and its result exceed a jumbo frame, because a path may drop only large packets.
const PADDING_BYTES: usize = 9_216;
/// A transaction with an ID writes a commit record, and needs no privilege. The next probe sees whether it was flushed.
const COMMIT_SQL: &str = ", pg_current_xact_id() AS xid";
const TOO_MANY_CONNECTIONS: &str = "53300";
/// Also reported for a file that the server may not access, or that is on a read-only file system.
const INSUFFICIENT_PRIVILEGE: &str = "42501";
/// Where the files are that a login and a commit need. A message names them in every language.
const DATA_SUBDIRECTORIES: [&str; 5] = ["global/", "base/", "pg_tblspc/", "pg_wal/", "pg_xact/"];
/// The SQLSTATE classes for insufficient resources, system errors and internal errors.
const SERVER_FAULT_CLASSES: [&str; 3] = ["53", "58", "XX"];
const SESSION_SETTINGS: [&str; 4] = [
    // A login trigger that writes would otherwise make a slow standby look like a fault of the primary.
    "synchronous_commit=local",
    // The server ends the session if this node disappears.
    "tcp_keepalives_idle=10",
    "tcp_keepalives_interval=5",
    "tcp_user_timeout=15000",
];

/// Runs until shutdown.
pub async fn run(node: Arc<Node>, mut stop: watch::Receiver<bool>) {
    let mut states = node.consensus.watch();
    let mut refused_clients = false;
    loop {
        let state = states.borrow_and_update().clone();
        // The primary that this node must measure, if any. The measurement starts over when that changes.
        let measured = current_subject(&node, &state);
        // If the cluster has rejected clients until now, the primary has yet to reload its configuration.
        let awaits_reload = refused_clients;
        refused_clients = state.clients.refused.is_some();
        let measure = async {
            let Some((primary, timeline)) = measured else {
                return std::future::pending().await;
            };
            if awaits_reload {
                tokio::time::sleep(ADMISSION_DELAY).await;
            }
            let observer = Mutex::new(Observer::new(timeline));
            tokio::join!(
                probe_primary(&node, &observer, primary),
                probe_control(&node, &observer),
                probe_link(&node, &observer, primary),
                decide(&node, &observer)
            );
        };
        let subject_changes = async {
            loop {
                let state = states.borrow_and_update().clone();
                if current_subject(&node, &state) != measured {
                    return Ok::<(), RecvError>(());
                }
                tokio::select! {
                    changed = states.changed() => changed?,
                    () = node.rounds.wait(), if !is_established(&state) => {}
                }
            }
        };
        tokio::select! {
            () = measure => {}
            changed = subject_changes => if changed.is_err() { return },
            _ = stop.wait_for(|stop| *stop) => return,
        }
        node.lease.withhold(None);
        node.lock_state().service = None;
    }
}

fn current_subject(node: &Node, state: &ClusterState) -> Option<(NodeId, TimelineId)> {
    subject(state, node.id(), &node.reports.view(), node.clock.now())
}

/// Calls `work` with the recent reports, including those that nodes without a Raft leader have sent to this one.
fn with_reports<T>(node: &Node, work: impl FnOnce(&[&NodeReport]) -> T) -> T {
    let state = node.consensus.state();
    let mut view = ClusterView::clone(&node.reports.view());
    let now = node.clock.now();
    for (sender, (at, report)) in &node.lock_state().stranded_reports.reports {
        if view.reports.get(sender).is_none_or(|(known_at, _)| known_at < at) {
            view.reports.insert(*sender, (*at, report.clone()));
        }
    }
    work(&relevant_reports(&state, &view, now))
}

/// In each round, has the `Observer` judge the primary. Withholds the lease accordingly, and stores the judgment
/// (`service`) for this node's status report.
async fn decide(node: &Node, observer: &Mutex<Observer>) {
    loop {
        let state = node.consensus.state();
        // A voter is bound while its last renewal keeps it from supporting a new primary.
        let is_bound = !node.lease.bound_for(state.epoch.next(), None).is_zero();
        let service = with_reports(node, |reports| {
            observer.lock().tick(&state, reports, is_bound, node.clock.now())
        });
        node.lease
            .withhold(service.withholds_lease.then_some(state.epoch));
        let previous = node
            .lock_state()
            .service
            .replace(service.clone())
            .unwrap_or_default();
        if service.withholds_lease && !previous.withholds_lease {
            let (error, overdue_ms) = (&service.probe.why, service.overdue_ms);
            tracing::warn!(
                error,
                overdue_ms,
                "not renewing the lease: a majority cannot commit on the primary"
            );
        }
        if (service.has_doubts, service.withholds_lease) != (previous.has_doubts, previous.withholds_lease) {
            node.report_now.notify_one();
        }
        node.rounds.wait().await;
    }
}

async fn probe_primary(node: &Node, observer: &Mutex<Observer>, primary: NodeId) {
    let mut session = ProbeSession::default();
    loop {
        let started = Instant::now();
        let probe = observer
            .lock()
            .begin(session.connection.is_some(), node.clock.now());
        let response = match session.query(node, primary, probe).await {
            Ok(response) => response,
            // An operator may have ended only this session, so try again with a new one.
            Err(_) if !probe.logs_in => continue,
            Err(error) if affects_all_clients(&error) => Response::Failed(error.to_string()),
            Err(error) => Response::Rejected(error.to_string()),
        };
        let interval = match response {
            Response::Rejected(_) => REJECTED_INTERVAL,
            _ => PROBE_INTERVAL,
        };
        observer.lock().end(response, node.clock.now());
        sleep_until(started + interval).await;
    }
}

/// The session on the primary, which is kept from one probe to the next.
#[derive(Default)]
struct ProbeSession {
    connection: Option<Connection>,
    /// When the primary last loaded its configuration, according to the previous probe.
    conf_load_time: Option<String>,
}

impl ProbeSession {
    /// Runs one probe. After an error, the next one must log in again.
    async fn query(&mut self, node: &Node, primary: NodeId, probe: Probe) -> Result<Response, Error> {
        if probe.logs_in
            && let Some(old) = self.connection.take()
        {
            old.close().await;
        }
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => log_in(node, primary).await?,
        };
        let sent = node.clock.now();
        let columns = [PROGRESS_SQL, if probe.commits { COMMIT_SQL } else { "" }].concat();
        let row = padded_query(&mut connection, &columns).await?;
        let response = read_response(&row, node.clock.now().0.saturating_sub(sent.0))?;
        let load_time = Some(row.get::<String>("conf_load_time")?);
        let has_reloaded = self.conf_load_time != load_time;
        self.conf_load_time = load_time;
        if has_reloaded && !probe.logs_in {
            // Make the next probe test whether logins still work.
            connection.close().await;
        } else {
            self.connection = Some(connection);
        }
        Ok(response)
    }
}

/// While there are doubts, tests whether this node can query a standby.
async fn probe_control(node: &Node, observer: &Mutex<Observer>) {
    loop {
        if !observer.lock().has_doubts(node.clock.now()) {
            node.rounds.wait().await;
            continue;
        }
        let started = Instant::now();
        observer.lock().begin_control(node.clock.now());
        let state = node.consensus.state();
        let standby = with_reports(node, |reports| control(&state, node.id(), reports));
        if let Some(standby) = standby
            && responds(node, standby).await
        {
            observer.lock().control_answered(node.clock.now());
        }
        sleep_until(started + PROBE_INTERVAL).await;
    }
}

/// Measures the round trip to the primary while there are doubts. The server logs no connection that sends nothing.
async fn probe_link(node: &Node, observer: &Mutex<Observer>, primary: NodeId) {
    loop {
        if !observer.lock().has_doubts(node.clock.now()) {
            node.rounds.wait().await;
            continue;
        }
        let (state, next) = (node.consensus.state(), Instant::now() + PROBE_INTERVAL);
        let connect = async {
            let address = tokio::net::lookup_host(state.members.get(&primary)?.server()?)
                .await
                .ok()?;
            let (addresses, started) = (Vec::from_iter(address), node.clock.now());
            let connecting = tokio::net::TcpStream::connect(&addresses[..]);
            timeout(CONNECT_RETRANSMISSION, connecting)
                .await
                .ok()?
                .ok()
                .map(|_| started)
        };
        if let Some(started) = connect.await {
            observer.lock().connected(started, node.clock.now());
        }
        sleep_until(next).await;
    }
}

/// Returns whether the server of `member` answers in time. A rejection that concerns only this login is an answer too.
async fn responds(node: &Node, member: NodeId) -> bool {
    match timeout(CONTROL_TIMEOUT, query_once(node, member)).await {
        Ok(Ok(())) => true,
        Ok(Err(error)) => !affects_all_clients(&error),
        Err(_) => false,
    }
}

async fn query_once(node: &Node, member: NodeId) -> Result<(), Error> {
    let mut connection = log_in(node, member).await?;
    padded_query(&mut connection, "").await?;
    connection.close().await;
    Ok(())
}

/// Selects the padding and then `columns`, each of which follows a comma.
async fn padded_query(connection: &mut Connection, columns: &str) -> Result<Row, Error> {
    let sql = format!(
        "SELECT repeat(' ', {PADDING_BYTES}) AS padding{columns}{:PADDING_BYTES$}",
        ""
    );
    Ok(connection.command(&sql).await?.one()?)
}

/// Logs in at the address that `member` advertises to clients. Its certificate is verified if the cluster issued it.
async fn log_in(node: &Node, member: NodeId) -> Result<Connection, Error> {
    let (state, view) = (node.consensus.state(), node.reports.view());
    let report = view.reports.get(&member).map(|(_, report)| report);
    let pg = report.and_then(|report| report.pg.as_ref());
    let address = state.members.get(&member).and_then(|member| member.server());
    let (Some((host, port)), Some(pg)) = (address, pg) else {
        return Err(Error::Authentication(
            "the server has not been reported yet".to_owned(),
        ));
    };
    let database = report.and_then(|report| report.profile.as_ref()?.database.as_deref());
    let credentials = credentials(&state);
    let mut target = Target::tcp(host, port, &credentials.rewind_user)
        .with("password", credentials.rewind_password.expose())
        .with("require_auth", "!password,!md5")
        .with("dbname", database.unwrap_or(DEFAULT_DATABASE))
        .with("application_name", "pgctl-observer")
        .with("keepalives_idle", "2")
        .with("keepalives_interval", "1")
        .with("tcp_user_timeout", "5000")
        .with_settings(&SESSION_SETTINGS)
        .keeping(pg.version_num / 10_000, &[Group::ReadOnly, Group::Privileged]);
    // A server that does not answer its agent reports no certificate. It probably has the same kind as the others.
    let is_any_certified = view
        .reports
        .values()
        .any(|(_, report)| report.pg.as_ref().is_some_and(|it| it.certified == Some(true)));
    let is_certified = pg.certified.unwrap_or(is_any_certified);
    if let Some(secret) = node.connector.trust.credentials.as_ref().filter(|_| is_certified) {
        let tls = Tls::verifying(&secret.server_ca_pem()).map_err(|error| Error::Tls(error.to_string()))?;
        target = target.with_tls(tls);
    }
    Box::pin(target.connect()).await.map_err(|error| error.last)
}

/// Reads the result of `PROGRESS_SQL`, which took `query_ms`.
fn read_response(row: &Row, query_ms: u64) -> Result<Response, RowError> {
    Ok(Response::Answered {
        progress: CommitProgress {
            xmax: row.get("next_xid")?,
            wal: row.get("flush_lsn")?,
        },
        query_ms,
        wal_writer_delay: Duration::from_millis(row.get("wal_writer_delay_ms")?),
    })
}

/// Returns whether any client would get this error: the network failed, or the server lacks resources or files, or has
/// an internal error. Exhausted connections (53300) and a full lock table are load.
fn affects_all_clients(error: &Error) -> bool {
    match error {
        Error::Server(error)
            if error.sqlstate == TOO_MANY_CONNECTIONS || error.details.contains("locks_per_transaction") =>
        {
            false
        }
        Error::Server(error) if error.sqlstate == INSUFFICIENT_PRIVILEGE => {
            DATA_SUBDIRECTORIES.iter().any(|it| error.message.contains(it))
        }
        Error::Server(error) => SERVER_FAULT_CLASSES
            .iter()
            .any(|class| error.sqlstate.starts_with(class)),
        Error::Unreachable(_) | Error::Io(_) | Error::HandshakeAborted(_) | Error::Row(_) => true,
        Error::Tls(_) | Error::Authentication(_) | Error::WrongRole(_) => false,
    }
}
