//! The read-only checks of `pgctl upgrade plan`, which find blockers of a major upgrade while the server keeps serving.
//!
//! `Check` is the definition of a check that consists of one query, and `Found` is the result of any check. Check IDs,
//! such as `room` (disk space), are part of the public API.

use crate::error::UpgradeError;
use crate::find_bin_dir;
use crate::plan::capacity::{self, ClusterScale, Parameters};
use crate::plan::check_queries::{CHECKS, Check, CheckScope, applies};
use crate::plan::disk_space;
use crate::plan::findings::{Severity, check_result};
use crate::plan::method::Method;
use crate::plan::replica_identities;
use crate::plan::side_by_side;
use agent_core::catalog::plan;
use agent_core::cluster::{ClusterState, TransferMode, UPGRADE_LEVEL};
use agent_core::view::ClusterView;
use agent_ports::{SchemaServer, SqlRole, SqlSession};
use agent_postgres::Instance;
use pg_client::catalog::{NAME_IS_NOT_UTF8, VALID_DATABASE, is_garbled};
use proto::upgrade::{Check as Found, PlanReply, SuggestedStatement};
use std::path::Path;

/// Keeps the reply within gRPC's size limit. The next plan suggests the rest.
const MAX_SUGGESTIONS: usize = 5_000;

/// Plans an upgrade of the local server's cluster.
pub(crate) struct Planner<'a> {
    pub server: &'a Instance,
    pub state: &'a ClusterState,
    /// The latest report of each node's agent.
    pub view: &'a ClusterView,
    /// The new major version.
    pub to: u32,
    pub bin_dir: Option<&'a str>,
    pub method: Method,
    /// The mode of `pg_upgrade` in the offline method.
    pub transfer: Option<TransferMode>,
}

/// The databases that applications can use.
#[derive(Default)]
struct Databases {
    names: Vec<String>,
    /// Their total size.
    bytes: u64,
}

impl Databases {
    async fn read(session: &dyn SqlSession) -> Result<Databases, UpgradeError> {
        let sql = format!(
            "SELECT datname, pg_database_size(oid) AS bytes FROM pg_database \
             WHERE datallowconn AND NOT datistemplate AND {VALID_DATABASE} ORDER BY oid"
        );
        let mut databases = Databases::default();
        for row in session.rows(&sql).await? {
            // A database that was dropped meanwhile has no size.
            if let Some(bytes) = row.get::<Option<u64>>("bytes")? {
                databases.bytes += bytes;
                databases.names.push(row.get("datname")?);
            }
        }
        Ok(databases)
    }

    /// Returns a blocking result if no login can name a database.
    fn check_names(&self) -> Option<Found> {
        let garbled = self.names.iter().filter(|name| is_garbled(name));
        let findings = Vec::from_iter(garbled.map(|name| format!("{name}: {NAME_IS_NOT_UTF8}")));
        (!findings.is_empty()).then(|| Found {
            next: "Rename each one.".to_owned(),
            ..check_result(plan::CLOSED_DATABASES, Severity::Block, findings)
        })
    }
}

impl Planner<'_> {
    /// Runs the checks, and computes the new cluster's parameters.
    pub async fn plan(&self) -> Result<PlanReply, UpgradeError> {
        let (server, state) = (self.server, self.state);
        let session = open(server, "postgres").await?;
        let session: &dyn SqlSession = session.as_ref();
        let mut checks = vec![
            self.check_new_version().await,
            check_agents(state),
            check_in_progress(state),
            side_by_side::check_watchdog(state, self.view),
        ];
        let databases = Databases::read(session).await?;
        // The other checks connect to every database.
        if let Some(blocker) = databases.check_names() {
            checks.push(blocker);
            return Ok(PlanReply {
                checks,
                bytes: databases.bytes,
                ..PlanReply::default()
            });
        }
        if let Ok(new_bin_dir) = find_bin_dir(self.bin_dir, self.to).await {
            checks.push(check_extensions(server, &new_bin_dir, &databases.names).await?);
        }
        checks.push(self.check_disk_space(session, databases.bytes).await?);
        checks.extend(self.run_check_queries(session, &databases.names).await?);
        if self.method.runs_pg_upgrade()
            && let Some(blocker) = check_invalid_databases(session).await?
        {
            // A check appears once, so this replaces its warnings.
            checks.retain(|check| check.id != blocker.id);
            checks.push(blocker);
        }
        checks.extend(side_by_side::checks(server, state, self.to, self.method).await?);
        let mut reply = PlanReply {
            checks,
            bytes: databases.bytes,
            ..PlanReply::default()
        };
        if self.method.replicates() {
            self.plan_replication(session, &databases, &mut reply).await?;
        }
        Ok(reply)
    }

    async fn check_new_version(&self) -> Found {
        let to = self.to;
        // `server_version_num` is, for example, 160004 for version 16.4.
        let current_major = self.server.version_num() / 10_000;
        let mut findings = Vec::new();
        if to <= current_major {
            findings.push(format!(
                "the cluster runs version {current_major}, and version {to} is not newer"
            ));
        } else if !agent_postgres::SUPPORTED_MAJORS.contains(&to) {
            findings.push(format!("this agent does not support PostgreSQL {to}"));
        } else if self.method.replicates() && to < 15 {
            findings.push(format!(
                "PostgreSQL {to} does not report the errors of a subscription; upgrade to 15 or later"
            ));
        } else if let Err(why) = find_bin_dir(self.bin_dir, to).await {
            findings.push(why.to_string());
        }
        check_result(plan::NEW_VERSION, Severity::Block, findings)
    }

    /// Checks the disk space for the part of the databases' `bytes` that is not in a tablespace.
    async fn check_disk_space(&self, session: &dyn SqlSession, bytes: u64) -> Result<Found, UpgradeError> {
        let sql = "SELECT coalesce(sum(pg_tablespace_size(oid)), 0) FROM pg_tablespace \
                   WHERE pg_tablespace_location(oid) <> ''";
        let tablespace_bytes: u64 = session.rows(sql).await?.value()?;
        let data_dir_bytes = bytes.saturating_sub(tablespace_bytes);
        let findings = disk_space::check_space(self.state, self.view, data_dir_bytes, self.transfer);
        Ok(check_result(plan::ROOM, Severity::Warn, findings))
    }

    /// Runs the checks that are a single query: first those of the cluster, then those of each database.
    async fn run_check_queries(
        &self,
        cluster_session: &dyn SqlSession,
        databases: &[String],
    ) -> Result<Vec<Found>, UpgradeError> {
        let mut checks: Vec<(&Check, Vec<String>)> = CHECKS
            .iter()
            .filter(|check| applies(check.entry.id, self.method, self.state.level))
            .map(|check| (check, Vec::new()))
            .collect();
        for (check, findings) in &mut checks {
            if check.scope == CheckScope::Cluster {
                *findings = query_findings(cluster_session, &check.query(self.to)).await?;
            }
        }
        for database in databases {
            let session = open(self.server, database).await?;
            for (check, findings) in &mut checks {
                if check.scope == CheckScope::Database {
                    let found = query_findings(session.as_ref(), &check.query(self.to)).await?;
                    findings.extend(found.into_iter().map(|line| format!("{database}: {line}")));
                }
            }
        }
        let results = checks
            .into_iter()
            .map(|(check, findings)| check_result(check.entry, check.severity(self.method), findings));
        Ok(results.collect())
    }

    /// Adds what only logical replication needs to `reply`: more checks, the suggested replica identities, and the new
    /// cluster's parameters and `initdb` options.
    async fn plan_replication(
        &self,
        session: &dyn SqlSession,
        databases: &Databases,
        reply: &mut PlanReply,
    ) -> Result<(), UpgradeError> {
        let server = self.server;
        reply
            .checks
            .push(check_schema_versions(server, &databases.names).await?);
        reply.suggested_statements = suggest_identities(server, &databases.names, self.to).await?;
        let scale = measure_scale(server, databases).await?;
        let parameters = Parameters::read(session).await?;
        reply
            .checks
            .extend(capacity::checks(session, &parameters, scale, self.method).await?);
        reply.parameters = parameters.for_new_servers(scale, self.to)?.into_iter().collect();
        reply.initdb_options = server.pg_upgrade().matching_initdb_options(self.to).await?;
        // Drop the old cluster's checksum option, because copying rows is an opportunity to enable data checksums.
        reply
            .initdb_options
            .retain(|option| !option.ends_with("data-checksums"));
        Ok(())
    }
}

async fn measure_scale(server: &Instance, databases: &Databases) -> Result<ClusterScale, UpgradeError> {
    let mut scale = ClusterScale {
        databases: databases.names.len() as u64,
        bytes: databases.bytes,
        ..ClusterScale::default()
    };
    // OIDs from 16384 upward belong to user objects.
    let sql = "SELECT count(*) FILTER (WHERE relkind IN ('r', 'p')) AS tables, count(*) AS relations \
               FROM pg_class WHERE oid >= 16384";
    for database in &databases.names {
        let session = open(server, database).await?;
        let counts = session.rows(sql).await?.one()?;
        scale.tables = scale.tables.max(counts.get::<u64>("tables")?);
        scale.relations = scale.relations.max(counts.get::<u64>("relations")?);
    }
    Ok(scale)
}

/// Opens a session in `database`, with a statement timeout of 30 seconds.
async fn open(server: &Instance, database: &str) -> Result<Box<dyn SqlSession>, UpgradeError> {
    let settings = ["statement_timeout=30000"];
    Ok(server.open(database, SqlRole::Agent, &settings).await?)
}

/// Runs a query whose rows are findings. One about an object that was dropped meanwhile is NULL, and is left out.
async fn query_findings(session: &dyn SqlSession, sql: &str) -> Result<Vec<String>, UpgradeError> {
    let findings = session.rows(sql).await?.values::<Option<String>>()?;
    Ok(findings.into_iter().flatten().collect())
}

/// Returns a blocking result if an interrupted `DROP DATABASE` has left a database invalid. `pg_upgrade` then refuses
/// the whole cluster.
async fn check_invalid_databases(session: &dyn SqlSession) -> Result<Option<Found>, UpgradeError> {
    let sql = format!(
        "SELECT format('%s: is invalid; run \"DROP DATABASE %1$I\"', datname) FROM pg_database \
         WHERE NOT ({VALID_DATABASE}) ORDER BY oid"
    );
    let findings = query_findings(session, &sql).await?;
    let hint =
        "pg_upgrade fails while an interrupted DROP DATABASE has left a database invalid. Drop each one.";
    Ok((!findings.is_empty()).then(|| Found {
        next: hint.to_owned(),
        ..check_result(plan::CLOSED_DATABASES, Severity::Block, findings)
    }))
}

/// Checks that the new version has the extensions that are in use.
async fn check_extensions(
    server: &Instance,
    new_bin_dir: &Path,
    databases: &[String],
) -> Result<Found, UpgradeError> {
    let available = match server.pg_upgrade().installed_extensions(new_bin_dir).await {
        Ok(available) => available,
        Err(error) => {
            let hint = "Check manually that the extension packages are installed for the new version.";
            return Ok(Found {
                next: hint.to_string(),
                ..check_result(plan::EXTENSIONS, Severity::Warn, vec![error.to_string()])
            });
        }
    };
    let mut findings = Vec::new();
    for database in databases {
        let session = open(server, database).await?;
        let sql = "SELECT extname FROM pg_extension ORDER BY extname";
        let used = session.rows(sql).await?.values::<String>()?;
        let missing = used.into_iter().filter(|name| !available.contains(name));
        findings.extend(missing.map(|name| format!("{database}: {name}")));
    }
    Ok(check_result(plan::EXTENSIONS, Severity::Block, findings))
}

/// Checks that no version of `pgctl ddl expand` is open. Its triggers would also fire for replicated rows.
async fn check_schema_versions(server: &Instance, databases: &[String]) -> Result<Found, UpgradeError> {
    let mut findings = Vec::new();
    for database in databases {
        let session = open(server, database).await?;
        let has_ledger = "SELECT to_regclass('pgctl.versions') IS NOT NULL";
        if session.rows(has_ledger).await?.value::<bool>()? {
            let sql = "SELECT version, state FROM pgctl.versions WHERE state <> 'contracted'";
            for row in session.rows(sql).await? {
                let (version, state): (String, String) = (row.get("version")?, row.get("state")?);
                let (name, word) = (pg_quote::shell_word(database), pg_quote::shell_word(&version));
                findings.push(format!(
                    "{database}: version {version} is {state}; run \"pgctl ddl contract --database {name} --version {word}\""
                ));
            }
        }
    }
    Ok(check_result(plan::SCHEMA_VERSIONS, Severity::Block, findings))
}

async fn suggest_identities(
    server: &Instance,
    databases: &[String],
    to: u32,
) -> Result<Vec<SuggestedStatement>, UpgradeError> {
    let query = replica_identities::SUGGESTIONS.replace("$TO", &to.to_string());
    let mut statements = Vec::new();
    for database in databases {
        let session = open(server, database).await?;
        for sql in session.rows(&query).await?.values::<String>()? {
            let database = database.clone();
            statements.push(SuggestedStatement { database, sql });
        }
    }
    statements.truncate(MAX_SUGGESTIONS);
    Ok(statements)
}

/// Only warns, because `start` has its own error for this.
fn check_in_progress(state: &ClusterState) -> Found {
    let upgrade = state.upgrade.iter();
    check_result(
        plan::IN_PROGRESS,
        Severity::Warn,
        upgrade
            .map(|it| format!("the upgrade to {} is {}", it.to, it.phase.name()))
            .collect(),
    )
}

/// Checks that the feature level, the protocol version that all agents understand, supports major upgrades.
fn check_agents(state: &ClusterState) -> Found {
    let finding =
        (state.level < UPGRADE_LEVEL).then(|| format!("the cluster is at feature level {}", state.level));
    check_result(plan::AGENTS, Severity::Block, finding.into_iter().collect())
}
