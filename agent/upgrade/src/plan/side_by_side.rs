//! Finds what is unsafe while the old and the new cluster of a major upgrade run side by side: jobs that the cluster
//! without clients would run, and connections of a server to itself that would reach the other one.
//!
//! The agent stops the jobs of that cluster with settings. `pg_cron` before 1.6 has no such setting, and is
//! *unstoppable*: its jobs can only be kept from connecting, by an nf_tables rule that matches the server's control
//! group. The *login block* keeps superusers from logging in to that cluster.
//!
//! `pgctl upgrade plan` reports the findings. The cutover, which switches clients to the new cluster, checks again, and
//! reports them as differences that the operator must accept.

use crate::cutover::reconcile::Difference;
use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::new_cluster::cron_jobs::HAS_JOBS_SQL;
use crate::plan::findings::{Severity, check_result};
use crate::plan::method::Method;
use crate::primary::Primary;
use agent_core::catalog::plan;
use agent_core::cluster::{ClusterState, UPGRADE_OPTIONS_LEVEL};
use agent_core::view::{ClusterView, WatchdogState};
use agent_fencing::kernel_lease::Redirects;
use agent_ports::{SchemaServer, SqlRole, SqlSession};
use agent_postgres::Instance;
use pg_client::catalog::{DATABASES, ordinary_databases};
use pg_client::{Row, RowError};
use proto::upgrade::Check;

/// The first major version that no `pg_cron` before 1.6 supports.
const STOPPABLE_CRON_VERSION: u32 = 16;
/// Returns a row if the server has loaded a `pg_cron` before 1.6. Its jobs can only be kept from logging in.
const UNSTOPPABLE_CRON: &str = "SELECT 1 FROM pg_settings WHERE name = 'cron.database_name' \
    AND NOT EXISTS (SELECT FROM pg_settings WHERE name = 'cron.launch_active_jobs')";

// Each of the following queries returns the columns of a `Finding`.

/// Background workers that are not known, and values that would override those with which the agent stops jobs.
const UNCONTROLLED_WORKERS: &str = "SELECT DISTINCT 'background-worker:' || backend_type AS name, \
    'would run on both clusters' AS detail \
    FROM pg_stat_activity WHERE datid IS NOT NULL AND client_port IS NULL AND application_name !~ '^pg_partman' \
    AND backend_type !~* '^(client backend|walsender|autovacuum|parallel worker|logical replication|slotsync|\
      datachecksum|repack|autoprewarm|pg_cron|pg_partman|pg_wait_sampling|pg_failover_slots)' \
    UNION SELECT 'job:' || name, 'is set with ALTER SYSTEM; reset it, and use \"pgctl config set\"' FROM pg_file_settings \
    WHERE lower(name) IN ('cron.launch_active_jobs', 'pg_partman_bgw.dbname') AND sourcefile LIKE '%/postgresql.auto.conf'";

/// Preloaded libraries, except those that are known to run no jobs or that the agent stops. A worker that has no
/// database connection, or runs only occasionally, appears in no view.
const UNKNOWN_LIBRARIES: &str = r#"SELECT 'background-worker:' || library AS name,
      'is preloaded, and may run jobs on both clusters' AS detail
    FROM unnest(string_to_array(current_setting('shared_preload_libraries'), ',')) entry,
      regexp_replace(btrim(entry, ' "'), '^.*/|(-[0-9.]+)?(\.so)?$', '', 'g') library
    WHERE library NOT IN ('', 'auth_delay', 'auto_explain', 'basebackup_to_shell', 'decoderbufs', 'hypopg',
      'passwordcheck', 'pg_cron', 'pg_failover_slots', 'pg_hint_plan', 'pg_partman_bgw', 'pg_prewarm', 'pg_qualstats',
      'pg_stat_kcache', 'pg_stat_monitor', 'pg_stat_statements', 'pg_wait_sampling', 'pgaudit', 'plpgsql',
      'plpgsql_check', 'plugin_debugger', 'postgis', 'sepgsql', 'set_user', 'vector', 'wal2json')"#;

/// With a `pg_cron` before 1.6: the reasons why a server would not reject its own jobs.
const UNREJECTED_JOBS: &str = "SELECT 'job:' || name AS name, \
    'needs pg_cron 1.6 or later; update it, or turn this off' AS detail \
    FROM pg_settings WHERE name = 'cron.use_background_workers' AND setting = 'on' \
    UNION ALL SELECT 'job:control-group', 'is missing for a server with pg_cron before 1.6; update pg_cron, or let \
    the agent restart the server in a control group' WHERE pg_read_file('/proc/self/cgroup') !~ '(?n)^0::.*/pgctl/[^/]+$'";

/// With a `pg_cron` before 1.6: the jobs that may connect to anything but their own server's TCP port. `$SINGLE` is
/// whether the cluster has one data node, whose address is then local after every failover.
const NONLOCAL_JOBS: &str = "SELECT 'job:' || jobid AS name, \
    format('connects to %L, port %s; update pg_cron to 1.6 or later, or \
    use localhost and the server''s port in cron.job', nodename, nodeport) AS detail FROM cron.job \
    WHERE active AND NOT (nodeport = current_setting('port')::int AND (nodename IN ('localhost', '127.0.0.1', '::1') \
      OR $SINGLE AND nodename = current_setting('listen_addresses')))";

/// Foreign servers that name this server's Unix socket, which cannot be redirected. Also code that calls `dblink`,
/// unless it names a TCP host or a foreign server, or asks the server for its port.
const SOCKET_CONNECTIONS: &str = r"SELECT format('self-connection:%s:%s', current_database(), name) AS name,
      'may use the old server''s Unix socket until finish; connect over TCP' AS detail FROM (
    SELECT srvname::text FROM pg_foreign_server s JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw
    WHERE fdwvalidator::regproc::text ~ '(postgres|postgresql|dblink)_fdw_validator'
      AND NOT EXISTS (SELECT FROM unnest(srvoptions) o WHERE o ~ '^host(addr)?=[^/@]+$')
      AND coalesce((SELECT substr(o, 6) FROM unnest(srvoptions) o WHERE o ~ '^port=.'), '5432') = current_setting('port')
    UNION SELECT name FROM (
      SELECT p.oid::regproc::text, pg_get_functiondef(p.oid) FROM pg_proc p JOIN pg_language l ON l.oid = prolang
        WHERE p.oid >= 16384 AND lanname NOT IN ('c', 'internal')
      UNION ALL SELECT ev_class::regclass::text, pg_get_ruledef(oid) FROM pg_rewrite WHERE oid >= 16384 $JOBS
    ) code (name, source) WHERE EXISTS (SELECT FROM pg_extension WHERE extname = 'dblink')
      AND source ~* '\mdblink(_exec|_connect|_connect_u)?\s*\('
      AND source !~* 'host(addr)?\s*=\s*[[:alnum:]:]|://([^/]*@)?[[:alnum:]][^/@]*/|current_setting\s*\(''port'''
      AND NOT EXISTS (SELECT FROM pg_foreign_server WHERE strpos(source, quote_literal(srvname)) > 0)
    ) found (name)";
const JOB_COMMANDS: &str = "UNION ALL SELECT 'job-' || jobid, command FROM cron.job";
const DBLINK: &str = "SELECT current_database() AS name, 'has the extension dblink' AS detail \
    FROM pg_extension WHERE extname = 'dblink'";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    /// As `--accept` takes it.
    name: String,
    /// Continues a sentence that begins with the name.
    detail: String,
}

impl Finding {
    fn from_row(row: &Row) -> Result<Finding, RowError> {
        Ok(Finding {
            name: row.get("name")?,
            detail: row.get("detail")?,
        })
    }
}

#[derive(Default)]
struct Findings {
    /// What would run on both clusters.
    jobs: Vec<Finding>,
    libraries: Vec<Finding>,
    /// The settings that would disable the login block.
    overrides: Vec<Finding>,
    connections: Vec<Finding>,
    /// The databases in which clients can send connection strings, which no check can see.
    dblink: Vec<Finding>,
}

async fn find(session: &dyn SqlSession, sql: &str) -> Result<Vec<Finding>, UpgradeError> {
    Ok(session.rows(sql).await?.read(Finding::from_row)?)
}

async fn has_rows(session: &dyn SqlSession, sql: &str) -> Result<bool, UpgradeError> {
    Ok(!session.rows(sql).await?.is_empty())
}

/// Returns the findings that depend on one server's configuration and processes.
async fn inspect_server(session: &dyn SqlSession) -> Result<Vec<Finding>, UpgradeError> {
    let mut found = find(session, UNCONTROLLED_WORKERS).await?;
    if has_rows(session, UNSTOPPABLE_CRON).await? {
        found.extend(find(session, UNREJECTED_JOBS).await?);
    }
    Ok(found)
}

fn outdated_cron(why: &str) -> Finding {
    Finding {
        name: "job:pg_cron".to_owned(),
        detail: format!("must be version 1.6 or later {why}"),
    }
}

/// Returns a finding if an upgrade to version `to` cannot work around an unstoppable `pg_cron` on the old cluster.
async fn check_unstoppable_cron(to: u32) -> Result<Option<Finding>, UpgradeError> {
    if to < STOPPABLE_CRON_VERSION {
        return Ok(Some(outdated_cron("for both PostgreSQL versions")));
    }
    let can_block_jobs = tokio::task::spawn_blocking(Redirects::can_match_control_groups).await?;
    Ok((!can_block_jobs).then(|| outdated_cron("where nf_tables cannot match control groups")))
}

/// Inspects the local server and each of its databases. `to` is the new major version.
async fn inspect(server: &Instance, state: &ClusterState, to: u32) -> Result<Findings, UpgradeError> {
    const SETTINGS: &[&str] = &["statement_timeout=30000", "standard_conforming_strings=on"];
    let session = server.open("postgres", SqlRole::Agent, SETTINGS).await?;
    let mut found = Findings {
        jobs: inspect_server(session.as_ref()).await?,
        libraries: find(session.as_ref(), UNKNOWN_LIBRARIES).await?,
        overrides: find(session.as_ref(), super::login_block::OVERRIDES).await?,
        ..Findings::default()
    };
    let is_unstoppable = has_rows(session.as_ref(), UNSTOPPABLE_CRON).await?;
    if is_unstoppable {
        found.jobs.extend(check_unstoppable_cron(to).await?);
    }
    let is_single = state.data_members().count() == 1;
    let databases = ordinary_databases(&session.rows(DATABASES).await?)?;
    for database in databases {
        let session = server.open(&database.name, SqlRole::Agent, SETTINGS).await?;
        let has_jobs = has_rows(session.as_ref(), HAS_JOBS_SQL).await?;
        if has_jobs && is_unstoppable {
            let sql = NONLOCAL_JOBS.replace("$SINGLE", &is_single.to_string());
            found.jobs.extend(find(session.as_ref(), &sql).await?);
        }
        let sql = SOCKET_CONNECTIONS.replace("$JOBS", if has_jobs { JOB_COMMANDS } else { "" });
        found.dblink.extend(find(session.as_ref(), DBLINK).await?);
        found.connections.extend(find(session.as_ref(), &sql).await?);
    }
    Ok(found)
}

/// Returns the checks for `plan`. With the offline method, only one cluster runs at a time.
pub(super) async fn checks(
    server: &Instance,
    state: &ClusterState,
    to: u32,
    method: Method,
) -> Result<Vec<Check>, UpgradeError> {
    let found = inspect(server, state, to).await?;
    let lines = |all: Vec<Finding>| {
        all.iter()
            .map(|Finding { name, detail }| format!("\"{name}\" {detail}"))
            .collect()
    };
    let mut checks = vec![check_result(
        plan::SELF_CONNECTIONS,
        Severity::Warn,
        lines(found.connections),
    )];
    checks.push(check_result(plan::DBLINK, Severity::Warn, lines(found.dblink)));
    if method.replicates() {
        checks.push(check_result(plan::JOBS, Severity::Block, lines(found.jobs)));
        checks.push(check_result(
            plan::LOGIN_BLOCK,
            Severity::Block,
            lines(found.overrides),
        ));
        checks.push(check_result(
            plan::PRELOADED_LIBRARIES,
            Severity::Warn,
            lines(found.libraries),
        ));
    }
    Ok(checks)
}

impl UpgradeExecutor<'_> {
    /// Repeats the checks before a cutover. They now include the old standbys, which a failover could promote.
    pub(crate) async fn side_by_side_differences(
        &self,
        old: &Primary,
        new: &Primary,
    ) -> Result<Vec<Difference>, UpgradeError> {
        // While some agents are too old for `--accept`, the operator could not accept the findings.
        if self.state.level < UPGRADE_OPTIONS_LEVEL {
            return Ok(Vec::new());
        }
        let found = inspect(self.server, self.state, self.upgrade.to).await?;
        let mut found = [found.jobs, found.libraries, found.connections].concat();
        for standby in old.standbys() {
            // A standby that is down does not prevent a cutover.
            if let Ok(session) = standby.open("postgres").await {
                found.extend(inspect_server(&session).await?);
            }
        }
        let new = new.open("postgres").await?;
        found.extend(find(&new, UNCONTROLLED_WORKERS).await?);
        if has_rows(&new, UNSTOPPABLE_CRON).await? {
            found.push(outdated_cron("on the new cluster"));
        }
        found.sort();
        found.dedup();
        Ok(found
            .into_iter()
            .map(|Finding { name, detail }| Difference::new(name, detail))
            .collect())
    }
}

/// Warns about nodes whose configured watchdog cannot be used, and so cannot be passed to the new cluster.
pub(super) fn check_watchdog(state: &ClusterState, view: &ClusterView) -> Check {
    let nodes = view.reports.values().filter_map(|(_, report)| {
        let watchdog = report.watchdog.as_ref()?;
        (watchdog.state == WatchdogState::Absent)
            .then(|| format!("{}: {}", state.name_of(report.node), watchdog.detail))
    });
    check_result(plan::WATCHDOG, Severity::Warn, nodes.collect())
}
