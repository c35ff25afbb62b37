//! Removes client sessions from a server that is configured to reject clients, and reports on those sessions.
//!
//! Changing `pg_hba.conf` only blocks new logins. Before a step such as the cutover of a major upgrade, the existing
//! sessions must be terminated too.
//!
//! A *job* is a task that a scheduler such as `pg_cron` runs in a background worker. It can write, so it is terminated
//! like a client.

use crate::configuration::conf_text::sql_literal;
use crate::configuration::hba::UPGRADE_ROLE;
use crate::configuration::schedulers::{IS_JOB, IS_LAUNCHING, LAUNCHERS};
use crate::processes::proc_table::Process;
use crate::replication::slots::UPGRADE_SLOT_PREFIX;
use crate::sql::schema_server::ROLLOUT_APPLICATION;
use crate::{Clients, PgError};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pg_client::{Row, RowError};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const ACTION: &str = "terminate client sessions";
/// How long the sessions may take to exit.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(1);

/// Whether the server accepted clients under its previous configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PreviousAccess {
    Accepted,
    Rejected,
    Unknown,
}

/// A process in `pg_stat_activity`.
struct ListedProcess {
    pid: i32,
    /// Whether it is a client, a job, or a scheduler that may still start one.
    must_be_awaited: bool,
}

impl ListedProcess {
    fn from_row(row: &Row) -> Result<ListedProcess, RowError> {
        Ok(ListedProcess {
            pid: row.get("pid")?,
            must_be_awaited: row.get("must_be_awaited")?,
        })
    }
}

impl Clients<'_> {
    /// Returns whether the running server is confirmed to accept clients. `Some(false)` also means that none remain.
    /// `None` while neither is confirmed.
    #[must_use]
    pub fn admits_clients(self) -> Option<bool> {
        let running = self.instance.process().pid();
        let confirmed = self
            .instance
            .conf_state()
            .confirmed()
            .filter(|confirmed| Some(confirmed.postmaster) == running)?;
        Some(!confirmed.conf.refuse_clients)
    }

    /// Terminates every client session and job, and waits until none is left. The postmaster must already reject new
    /// ones. If the server accepted clients before, this also waits until its job scheduler can start no more jobs.
    ///
    /// A client that connected earlier but has not yet sent its startup packet is subject to the old `pg_hba.conf`, and
    /// appears in no view. It is found among the postmaster's children instead. That also ends logins of standbys and
    /// agents, so it is not done if the old `pg_hba.conf` is known to reject clients too.
    pub(crate) async fn terminate_clients(self, previous: PreviousAccess) -> Result<(), PgError> {
        let begun = Instant::now();
        let existing_children = match previous {
            PreviousAccess::Accepted | PreviousAccess::Unknown => self.instance.process().children(),
            PreviousAccess::Rejected => Vec::new(),
        };
        let sql = self.terminate_clients_sql(previous);
        loop {
            let rows = self
                .instance
                .control_queries()
                .control_rows(ACTION, &sql, TERMINATION_TIMEOUT)
                .await?;
            let processes = rows.read(ListedProcess::from_row)?;
            let clients = processes.iter().filter(|process| process.must_be_awaited).count();
            let listed: BTreeSet<i32> = processes.iter().map(|process| process.pid).collect();
            let unidentified = terminate_unlisted(&existing_children, &listed);
            if clients == 0 && unidentified == 0 {
                return Ok(());
            }
            if begun.elapsed() >= TERMINATION_TIMEOUT {
                return Err(PgError::SessionsRemain {
                    count: clients + unidentified,
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns a query that selects each [`ListedProcess`] and terminates the clients. The session of a rollout (a
    /// schema change) counts as one, because it runs the user's statements.
    ///
    /// The query also terminates logical replication consumers, which must continue on the other cluster of a major
    /// upgrade. They write nothing, so their exit is not awaited.
    fn terminate_clients_sql(self, previous: PreviousAccess) -> String {
        let ran_jobs = previous == PreviousAccess::Accepted;
        let credentials = self.instance.credentials();
        let [agent, upgrade, replication, rewind] = [
            self.config.superuser.as_str(),
            UPGRADE_ROLE,
            &credentials.replication_user,
            &credentials.rewind_user,
        ]
        .map(sql_literal);
        format!(
            "SELECT pid, CASE WHEN backend_type = 'client backend' AND pid <> pg_backend_pid() \
             AND NOT (usename IN ({agent}, {upgrade}) AND application_name LIKE 'pgctl-%' \
             AND application_name <> '{ROLLOUT_APPLICATION}') \
             AND coalesce(usename, '') NOT IN ({replication}, {rewind}) \
             OR {IS_JOB} THEN pg_terminate_backend(pid) WHEN {ran_jobs} AND {IS_LAUNCHING} THEN true \
             END IS NOT NULL AS must_be_awaited, \
             CASE WHEN pid IN (SELECT active_pid FROM pg_replication_slots \
             WHERE slot_type = 'logical' AND slot_name NOT LIKE '{UPGRADE_SLOT_PREFIX}%') \
             THEN pg_terminate_backend(pid) END AS consumer_terminated FROM pg_stat_activity"
        )
    }
}

impl Clients<'_> {
    /// The process IDs of the backends whose clients connected over TCP.
    #[must_use]
    pub fn tcp_backends(self) -> std::collections::BTreeSet<i32> {
        let postmaster = self.instance.process().postmaster_process();
        let children = postmaster.iter().flat_map(Process::children);
        // The title of such a backend contains "host(port)".
        let over_tcp = |child: &Process| child.title().contains('(') && !child.is_one_of(&["walsender"]);
        children.filter(over_tcp).map(|child| child.pid).collect()
    }
}

/// Sends SIGTERM to those of the postmaster's `children` that may be logins in progress, because they are not `listed`
/// in `pg_stat_activity`. Returns their number.
fn terminate_unlisted(children: &[Process], listed: &BTreeSet<i32>) -> usize {
    let unlisted: Vec<&Process> = children
        .iter()
        .filter(|process| !listed.contains(&process.pid) && !process.is_auxiliary())
        .filter(|process| process.still_alive() && !process.is_one_of(&LAUNCHERS))
        .collect();
    for process in &unlisted {
        // The process may already have exited.
        let _ = kill(Pid::from_raw(process.pid), Signal::SIGTERM);
    }
    unlisted.len()
}
