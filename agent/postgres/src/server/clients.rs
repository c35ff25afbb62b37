//! Terminates client sessions on a server that rejects new ones.

use crate::configuration::conf_text::sql_literal;
use crate::configuration::hba::UPGRADE_ROLE;
use crate::processes::proc_table::Process;
use crate::replication::slots::UPGRADE_SLOTS;
use crate::{Instance, PgError};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const DOING: &str = "terminate client sessions";
/// How long the sessions may take to exit.
const WITHIN: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(1);

impl Instance {
    /// Returns whether the running server is confirmed to accept clients. `Some(false)` also means that none remain.
    /// `None` while neither is confirmed.
    #[must_use]
    pub fn lets_clients_in(&self) -> Option<bool> {
        let running = self.process().pid();
        let seen = self.confirmed().filter(|seen| Some(seen.postmaster) == running)?;
        Some(!seen.conf.refuse_clients)
    }

    /// Terminates every client session, and waits until none is left. The postmaster must already reject new ones.
    ///
    /// A client that connected earlier but has not identified itself is subject to the old `pg_hba.conf`, and appears
    /// in no view. It is found among the postmaster's children instead.
    pub(crate) async fn end_clients(&self) -> Result<(), PgError> {
        let begun = Instant::now();
        let postmaster = self.process().pid().and_then(Process::read);
        let early: Vec<Process> = postmaster.map(|process| process.children()).unwrap_or_default();
        let sql = self.ending_clients();
        loop {
            let rows = self.control_rows(DOING, &sql, WITHIN).await?;
            let clients = rows.iter().filter(|row| row.get(1).is_some_and(Option::is_some));
            let clients = clients.count();
            let listed: BTreeSet<i32> = rows
                .iter()
                .filter_map(|row| row.first()?.as_deref()?.parse().ok())
                .collect();
            let unnamed: Vec<&Process> = early
                .iter()
                .filter(|process| !listed.contains(&process.pid) && !process.is_the_servers_own())
                .filter(|process| process.still_alive())
                .collect();
            for process in &unnamed {
                // The process may already have exited.
                let _ = kill(Pid::from_raw(process.pid), Signal::SIGTERM);
            }
            if clients == 0 && unnamed.is_empty() {
                return Ok(());
            }
            if begun.elapsed() >= WITHIN {
                return Err(PgError::Deadline {
                    doing: DOING,
                    after: WITHIN,
                    why: format!("{} sessions are still running", clients + unnamed.len()),
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns a query that lists all server processes and terminates the clients, whose second column is not NULL.
    ///
    /// It also terminates logical replication consumers, which must continue on the other cluster. They write nothing,
    /// so their exit is not awaited.
    fn ending_clients(&self) -> String {
        let credentials = self.credentials();
        let [agent, upgrade, replication, rewind] = [
            self.config().superuser.as_str(),
            UPGRADE_ROLE,
            &credentials.replication_user,
            &credentials.rewind_user,
        ]
        .map(sql_literal);
        format!(
            "SELECT pid, CASE WHEN backend_type = 'client backend' AND pid <> pg_backend_pid() \
             AND NOT (usename IN ({agent}, {upgrade}) AND application_name LIKE 'pgctl-%') \
             AND coalesce(usename, '') NOT IN ({replication}, {rewind}) \
             THEN pg_terminate_backend(pid) END, \
             CASE WHEN pid IN (SELECT active_pid FROM pg_replication_slots \
             WHERE slot_type = 'logical' AND slot_name NOT LIKE '{UPGRADE_SLOTS}%') \
             THEN pg_terminate_backend(pid) END FROM pg_stat_activity"
        )
    }
}
