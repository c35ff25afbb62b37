//! Lists what the system catalogs require of a machine: the libraries of C functions and logical replication slots, the
//! libraries that are set for roles and databases, and the locales of databases and collations. Also finds the
//! collations whose version on this machine is not the one that the catalogs record.
//!
//! Most of these are recorded per database. A *scan* therefore *visits* (logs in to) one database in each round of
//! checks, or several while some have never been visited. It skips a database whose *change marker*, a value that is
//! cheap to query, is the same as at its last visit. A library or locale that is missing on this machine is omitted,
//! because a successor need not offer what the primary never had.

use super::libraries::{Library, Loader};
use super::{RECHECK_INTERVAL, locales, wait_for};
use crate::{Instance, PgError};
use agent_core::readiness::{Problem, Verdict};
use pg_client::catalog::VALID_DATABASE;
use pg_client::{RowError, Rows};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The pause between two scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// For how long a round goes on to further databases while some have never been visited.
const FIRST_VISITS_TIME: Duration = Duration::from_millis(500);
const SQL_TIMEOUT: Duration = Duration::from_secs(2);
/// The first major version that has its statistics in shared memory. Before it, reading them waits for the statistics
/// collector, which could block the control session for seconds.
const SHARED_STATISTICS_VERSION: u32 = 15;
/// The expressions for a database's change marker: its number of inserted rows, which includes those of its system
/// catalogs, or else a number that changes every 30 s.
const INSERTED_ROWS: &str = "pg_stat_get_db_tuples_inserted(oid)";
const HALF_MINUTES: &str = "extract(epoch FROM now())::bigint / 30";
/// Selects a library or a locale in each row. Objects that `initdb` has not created have an OID of at least 16384. The
/// lock timeout ends a wait that the client has abandoned.
const REQUIREMENTS_SQL: &str = "SET lock_timeout = '1s'; \
    SELECT probin AS library, NULL::text AS locale, NULL::text AS refresh_command \
    FROM pg_proc WHERE oid >= 16384 AND probin IS NOT NULL \
    UNION SELECT plugin::text, NULL, NULL FROM pg_get_replication_slots() WHERE plugin IS NOT NULL \
    UNION SELECT NULL, unnest(ARRAY[datcollate, datctype])::text, NULL FROM pg_database WHERE datname = current_database() \
    UNION SELECT NULL, unnest(ARRAY[collcollate, collctype])::text, NULL FROM pg_collation WHERE collprovider = 'c' \
    AND oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass)";

/// Selects the command that records the current version, for each collation in use that has another one.
/// Nothing depends on a built-in collation such as `unicode`, so the indexes are read too.
const CHANGED_COLLATIONS_SQL: &str = " UNION SELECT NULL, NULL, format('ALTER COLLATION %s REFRESH VERSION', oid::regcollation) \
    FROM (SELECT oid, collversion FROM pg_collation WHERE collprovider <> 'd' \
    AND oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass \
    UNION SELECT unnest(indcollation::oid[]) FROM pg_index) OFFSET 0) used \
    WHERE collversion <> pg_collation_actual_version(oid)";
/// The first major version that records the version of a database's default collation.
const DEFAULT_COLLATION_VERSION: u32 = 15;
const CHANGED_DEFAULT_COLLATION_SQL: &str = " UNION SELECT NULL, NULL, \
    format('ALTER DATABASE %I REFRESH COLLATION VERSION', datname) FROM pg_database \
    WHERE CASE WHEN datname = current_database() THEN datcollversion <> pg_database_collation_actual_version(oid) END";

const ROLE_SETTINGS_SQL: &str = "SELECT DISTINCT setting FROM pg_db_role_setting, unnest(setconfig) setting \
    WHERE setting ~ '^(session|local)_preload_libraries=' ORDER BY 1";

/// Returns the libraries without which some role could not log in to some database.
pub(super) fn role_libraries(instance: &Instance, runtime: &Handle) -> Result<Vec<Library>, Problem> {
    let action = "read the settings of roles";
    let settings = control_query(instance, runtime, action, ROLE_SETTINGS_SQL, |rows| {
        rows.values::<String>()
    })?;
    let lists = settings.iter().filter_map(|setting| setting.split_once('='));
    Ok(lists
        .flat_map(|(parameter, list)| Library::listed(parameter, list))
        .collect())
}

/// Runs `sql` on the control session, and converts its result with `read`.
pub(super) fn control_query<T>(
    instance: &Instance,
    runtime: &Handle,
    action: &'static str,
    sql: &str,
    read: impl FnOnce(Rows) -> Result<T, RowError>,
) -> Result<T, Problem> {
    let (instance, sql) = (instance.clone(), sql.to_owned());
    let rows = wait_for(runtime, async move {
        let queries = instance.control_queries();
        queries.control_rows(action, &sql, SQL_TIMEOUT).await
    })?;
    let rows = rows.map_err(|error| Problem::unknown(error.to_string()))?;
    read(rows).map_err(|error| Problem::unknown(format!("could not {action}: {error}")))
}

/// What the catalogs of one database require.
#[derive(Default)]
struct Requirements {
    libraries: Vec<String>,
    locales: Vec<String>,
    /// The commands that would record the new versions of collations.
    refreshes: Vec<String>,
}

impl Requirements {
    fn from_rows(rows: &Rows) -> Result<Requirements, RowError> {
        let mut found = Requirements::default();
        for row in rows {
            found.libraries.extend(row.get::<Option<String>>("library")?);
            found.locales.extend(row.get::<Option<String>>("locale")?);
            found
                .refreshes
                .extend(row.get::<Option<String>>("refresh_command")?);
        }
        Ok(found)
    }
}

/// What a scan has found in one database.
struct Visit {
    /// The database's change marker at that time. `None` forces another visit.
    marker: Option<String>,
    at: Instant,
    libraries: BTreeSet<String>,
    locales: BTreeSet<String>,
    /// The commands that would record the new versions of collations.
    refreshes: Vec<String>,
}

impl Visit {
    /// Returns whether the database must be visited again, now that its change marker is `marker`.
    fn is_outdated(&self, marker: &str) -> bool {
        self.marker.as_deref() != Some(marker)
            || !self.refreshes.is_empty()
            || self.at.elapsed() >= RECHECK_INTERVAL
    }
}

/// A database that the current scan has yet to visit.
struct PendingDatabase {
    name: String,
    marker: String,
}

/// A scan starts over when this changes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct ScannedServer {
    postmaster: Option<i32>,
    is_primary: bool,
}

/// The progress and the findings of the periodic scan.
#[derive(Default)]
pub(super) struct CatalogScan {
    pending: Vec<PendingDatabase>,
    /// The databases in the latest listing. `None` before the first one.
    databases: Option<BTreeSet<String>>,
    /// The error of each visit that has failed since that listing, by database.
    errors: BTreeMap<String, String>,
    /// The last successful visit of each database.
    visits: BTreeMap<String, Visit>,
    last_step: Option<Instant>,
    server: ScannedServer,
}

impl CatalogScan {
    pub(super) fn libraries(&self) -> Vec<String> {
        self.collect(|visit| &visit.libraries)
    }

    pub(super) fn locales(&self) -> Vec<String> {
        self.collect(|visit| &visit.locales)
    }

    /// Checks that this machine sorts text as the one on which the indexes were built.
    pub(super) fn check_collation_versions(&self) -> Verdict {
        let Some((database, visit)) = self.visits.iter().find(|(_, it)| !it.refreshes.is_empty()) else {
            return self.require_all_visited();
        };
        Err(Problem::failed(
            format!(
                "a collation of database \"{database}\" has another version on this machine, so its indexes can return \
                 wrong rows here"
            ),
            format!(
                "Use the same versions of the C library and ICU on all nodes. Once the primary has the new ones, run \
                 \"REINDEX DATABASE\" in that database, then \"{}\", and then \"pgctl reload\".",
                visit.refreshes.join("; ")
            ),
        ))
    }

    /// Fails with an unknown result until every database has been visited.
    fn require_all_visited(&self) -> Verdict {
        let Some(databases) = &self.databases else {
            return Err(Problem::unknown("the databases have not been listed yet"));
        };
        let Some(name) = databases.iter().find(|name| !self.visits.contains_key(*name)) else {
            return Ok(());
        };
        let why = self
            .errors
            .get(name)
            .map_or("its turn has not come yet", String::as_str);
        Err(Problem::unknown(format!(
            "database \"{name}\" has not been queried: {why}"
        )))
    }

    fn collect(&self, names: fn(&Visit) -> &BTreeSet<String>) -> Vec<String> {
        let all: BTreeSet<&String> = self.visits.values().flat_map(names).collect();
        all.into_iter().cloned().collect()
    }

    /// Makes the next scan begin without a pause, and visit every database.
    pub(super) fn restart(&mut self) {
        self.last_step = None;
        for visit in self.visits.values_mut() {
            visit.marker = None;
        }
    }

    /// Takes the next step, if one is due. A database that cannot be queried keeps its last result.
    pub(super) fn advance(
        &mut self,
        runtime: &Handle,
        loader: &Loader,
        preloaded: &[String],
        is_primary: bool,
    ) {
        let server = ScannedServer {
            postmaster: loader.instance.process().pid(),
            is_primary,
        };
        if std::mem::replace(&mut self.server, server) != server {
            self.restart();
        }
        if self.pending.is_empty() {
            if self.last_step.is_some_and(|at| at.elapsed() < SCAN_INTERVAL) {
                return;
            }
            self.list_databases(&loader.instance, runtime);
        }
        let begun = *self.last_step.insert(Instant::now());
        while let Some(database) = self.pending.pop() {
            self.visit(runtime, loader, preloaded, database);
            let is_new = |database: &PendingDatabase| !self.visits.contains_key(&database.name);
            if !self.pending.iter().any(is_new) || begun.elapsed() > FIRST_VISITS_TIME {
                break;
            }
        }
    }

    /// Queries `database`, and stores those of its requirements that this machine meets.
    fn visit(&mut self, runtime: &Handle, loader: &Loader, preloaded: &[String], database: PendingDatabase) {
        let query = requirements(loader.instance.clone(), database.name.clone());
        let required = match wait_for(runtime, query) {
            Ok(Ok(required)) => required,
            Ok(Err(error)) => {
                self.errors.insert(database.name, error.to_string());
                return;
            }
            Err(_) => return,
        };
        let (known_libraries, known_locales) = (self.libraries(), self.locales());
        let has_library = |name: &String| {
            let library = Library::in_use(preloaded, std::slice::from_ref(name));
            known_libraries.contains(name) || is_not_missing(loader.check(&library))
        };
        let has_locale = |name: &String| {
            known_locales.contains(name) || is_not_missing(locales::check(&loader.instance, name))
        };
        let visit = Visit {
            marker: Some(database.marker),
            at: Instant::now(),
            libraries: required.libraries.into_iter().filter(has_library).collect(),
            locales: required.locales.into_iter().filter(has_locale).collect(),
            refreshes: required.refreshes,
        };
        self.visits.insert(database.name, visit);
    }

    /// Begins a scan: lists the databases, and queues those that need a visit.
    fn list_databases(&mut self, instance: &Instance, runtime: &Handle) {
        let marker = self.change_marker_sql(instance.major());
        let sql = format!(
            "SELECT datname, {marker} AS marker FROM pg_database \
             WHERE datallowconn AND NOT datistemplate AND {VALID_DATABASE}"
        );
        let read =
            |rows: Rows| rows.read(|row| Ok((row.get::<String>("datname")?, row.get::<String>("marker")?)));
        let Ok(markers) = control_query(instance, runtime, "list the databases", &sql, read) else {
            return;
        };
        let databases: BTreeMap<String, String> = markers.into_iter().collect();
        self.visits.retain(|name, _| databases.contains_key(name));
        self.databases = Some(databases.keys().cloned().collect());
        self.errors.clear();
        let is_due = |database: &PendingDatabase| {
            let visit = self.visits.get(&database.name);
            visit.is_none_or(|visit| visit.is_outdated(&database.marker))
        };
        let listed = databases
            .into_iter()
            .map(|(name, marker)| PendingDatabase { name, marker });
        self.pending = listed.filter(is_due).collect();
    }

    /// Returns the SQL expression for the change marker of a row of `pg_database`.
    fn change_marker_sql(&self, major: u32) -> &'static str {
        if self.server.is_primary {
            return if major >= SHARED_STATISTICS_VERSION {
                INSERTED_ROWS
            } else {
                HALF_MINUTES
            };
        }
        // A standby is scanned only for its collations, which rarely change while it runs.
        if major >= DEFAULT_COLLATION_VERSION {
            "coalesce(datcollversion, '0')"
        } else {
            "0"
        }
    }
}

fn is_not_missing(verdict: Result<(), Problem>) -> bool {
    !matches!(verdict, Err(Problem::Failed { .. }))
}

async fn requirements(instance: Instance, database: String) -> Result<Requirements, PgError> {
    let session = instance
        .sessions()
        .agent_session(&database, &[], SQL_TIMEOUT)
        .await?;
    let mut sql = format!("{REQUIREMENTS_SQL}{CHANGED_COLLATIONS_SQL}");
    if instance.major() >= DEFAULT_COLLATION_VERSION {
        sql += CHANGED_DEFAULT_COLLATION_SQL;
    }
    let rows = session
        .rows("list the libraries and locales in use", &sql, SQL_TIMEOUT)
        .await?;
    Ok(Requirements::from_rows(&rows)?)
}
