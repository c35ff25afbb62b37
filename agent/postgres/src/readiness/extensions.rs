//! Lists the libraries that the system catalogs name: those of the primary's C functions and logical replication slots,
//! and those that are set for roles and databases.
//!
//! Functions are recorded per database, so a scan logs in to one database in each round. A library that the primary
//! cannot load itself is not required of its successor.

use super::libraries::{Library, Loader};
use super::wait_for;
use crate::{Instance, PgError};
use agent_core::readiness::Problem;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The pause between two scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
const SQL_TIMEOUT: Duration = Duration::from_secs(2);
const DATABASES_SQL: &str =
    "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2";
/// Objects that `initdb` has not created have an OID of at least 16384. The lock timeout ends a wait that the client
/// has abandoned.
const LIBRARIES_SQL: &str = "SET lock_timeout = '1s'; \
    SELECT probin FROM pg_proc WHERE oid >= 16384 AND probin IS NOT NULL \
    UNION SELECT plugin::text FROM pg_get_replication_slots() WHERE plugin IS NOT NULL";

const ROLE_SETTINGS_SQL: &str = "SELECT DISTINCT setting FROM pg_db_role_setting, unnest(setconfig) setting \
    WHERE setting ~ '^(session|local)_preload_libraries=' ORDER BY 1";

/// Returns the libraries without which some role could not log in to some database.
pub(super) fn role_libraries(instance: &Instance, runtime: &Handle) -> Result<Vec<Library>, Problem> {
    let instance = instance.clone();
    let settings = wait_for(runtime, async move {
        let queries = instance.control_queries();
        queries
            .control_values("read the settings of roles", ROLE_SETTINGS_SQL, SQL_TIMEOUT)
            .await
    })?;
    let settings = settings.map_err(|error| Problem::unknown(error.to_string()))?;
    let lists = settings.iter().filter_map(|setting| setting.split_once('='));
    Ok(lists
        .flat_map(|(parameter, list)| Library::listed(parameter, list))
        .collect())
}

#[derive(Default)]
pub(super) struct ExtensionScan {
    /// The databases that the current scan has yet to visit.
    pending: Vec<String>,
    /// The libraries of the current scan, and of the last one.
    found: BTreeSet<String>,
    previous: BTreeSet<String>,
    last_step: Option<Instant>,
}

impl ExtensionScan {
    pub(super) fn libraries(&self) -> Vec<String> {
        self.found.union(&self.previous).cloned().collect()
    }

    /// Begins the next scan without a pause.
    pub(super) fn restart(&mut self) {
        self.last_step = None;
    }

    /// Takes the next step, if one is due. A database that cannot be queried is skipped until the next scan.
    pub(super) fn advance(&mut self, runtime: &Handle, loader: &Loader, preloaded: &[String]) {
        let query = |database, sql| {
            let values = wait_for(runtime, values(loader.instance.clone(), database, sql));
            values.ok().and_then(Result::ok)
        };
        if self.pending.is_empty() {
            if self.last_step.is_some_and(|at| at.elapsed() < SCAN_INTERVAL) {
                return;
            }
            self.pending = query(loader.instance.sessions().database(), DATABASES_SQL).unwrap_or_default();
        }
        self.last_step = Some(Instant::now());
        let Some(database) = self.pending.pop() else {
            return;
        };
        for name in query(database, LIBRARIES_SQL).unwrap_or_default() {
            let is_known = self.previous.contains(&name) || self.found.contains(&name);
            if is_known
                || loader
                    .check(&Library::in_use(preloaded, std::slice::from_ref(&name)))
                    .is_ok()
            {
                self.found.insert(name);
            }
        }
        if self.pending.is_empty() {
            self.previous = std::mem::take(&mut self.found);
        }
    }
}

async fn values(instance: Instance, database: String, sql: &'static str) -> Result<Vec<String>, PgError> {
    let session = instance
        .sessions()
        .agent_session(&database, &[], SQL_TIMEOUT)
        .await?;
    let rows = session
        .rows("list the libraries in use", sql, SQL_TIMEOUT)
        .await?;
    Ok(rows.into_iter().flatten().flatten().collect())
}
