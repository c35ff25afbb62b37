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
use crate::plan::replica_identities;
use crate::plan::side_by_side;
use agent_core::catalog::plan;
use agent_core::cluster::{ClusterState, TransferMode, UPGRADE_LEVEL};
use agent_core::view::ClusterView;
use agent_ports::{SchemaServer, SqlRole, SqlSession};
use agent_postgres::Instance;
use pg_client::catalog::VALID_DATABASE;
use proto::upgrade::{Check as Found, PlanReply, SuggestedStatement};
use std::path::Path;

/// Keeps the reply within gRPC's size limit. The next plan suggests the rest.
const MAX_SUGGESTIONS: usize = 5_000;

/// Runs the checks against the local server, and computes the new cluster's parameters.
///
/// `to_major` is the new version. `transfer` is the mode of `pg_upgrade`, or `None` for logical replication. With
/// `copies_files`, the initial copy is a base backup instead of a copy of the rows. `view` has the latest report of
/// each node's agent.
pub(crate) async fn plan(
    server: &Instance,
    state: &ClusterState,
    to_major: u32,
    bin_dir: Option<&str>,
    transfer: Option<TransferMode>,
    copies_files: bool,
    view: &ClusterView,
) -> Result<PlanReply, UpgradeError> {
    let cluster_session = open(server, "postgres").await?;
    let mut results = vec![
        check_new_version(server, to_major, bin_dir, transfer.is_none()).await,
        check_agents(state),
        check_in_progress(state),
        side_by_side::check_watchdog(state, view),
    ];
    // List the databases with their total size, and check their extensions.
    let databases = format!(
        "SELECT datname, pg_database_size(oid) AS bytes FROM pg_database \
         WHERE datallowconn AND NOT datistemplate AND {VALID_DATABASE} ORDER BY oid"
    );
    let mut bytes = 0;
    let mut database_names: Vec<String> = Vec::new();
    for row in cluster_session.rows(&databases).await? {
        // A database that was dropped meanwhile has no size.
        if let Some(size) = row.get::<Option<u64>>("bytes")? {
            bytes += size;
            database_names.push(row.get("datname")?);
        }
    }
    if let Ok(new_bin_dir) = find_bin_dir(bin_dir, to_major).await {
        results.push(check_extensions(server, &new_bin_dir, &database_names).await?);
    }
    // Check the disk space for the part of the data that is not in a tablespace.
    let tablespaces = "SELECT coalesce(sum(pg_tablespace_size(oid)), 0) FROM pg_tablespace WHERE pg_tablespace_location(oid) <> ''";
    let tablespaces: u64 = cluster_session.rows(tablespaces).await?.value()?;
    let data_dir_bytes = bytes.saturating_sub(tablespaces);
    results.push(check_result(
        plan::ROOM,
        Severity::Warn,
        disk_space::check_space(state, view, data_dir_bytes, transfer),
    ));
    // Run the single-query checks: first those of the cluster, then those of each database.
    let is_applicable = |check: &&Check| applies(check.entry.id, transfer.is_none(), state.level);
    let mut checks: Vec<(&Check, Vec<String>)> = CHECKS
        .iter()
        .filter(is_applicable)
        .map(|it| (it, Vec::new()))
        .collect();
    for (check, findings) in checks
        .iter_mut()
        .filter(|(it, _)| it.scope == CheckScope::Cluster)
    {
        *findings = query_findings(cluster_session.as_ref(), &check.query(to_major)).await?;
    }
    let mut scale = ClusterScale {
        databases: database_names.len() as u64,
        bytes,
        ..ClusterScale::default()
    };
    for name in &database_names {
        let session = open(server, name).await?;
        for (check, findings) in checks
            .iter_mut()
            .filter(|(it, _)| it.scope == CheckScope::Database)
        {
            let found = query_findings(session.as_ref(), &check.query(to_major)).await?;
            findings.extend(found.into_iter().map(|line| format!("{name}: {line}")));
        }
        // Track the largest number of user tables and relations (OIDs from 16384 upward) in any database.
        for (max_count, relkind_condition) in [
            (&mut scale.tables, "IN ('r', 'p')"),
            (&mut scale.relations, "IS NOT NULL"),
        ] {
            let sql =
                format!("SELECT count(*) FROM pg_class WHERE oid >= 16384 AND relkind {relkind_condition}");
            let count: u64 = session.rows(&sql).await?.value()?;
            *max_count = count.max(*max_count);
        }
    }
    // Turn the findings of each query into a result.
    for (check, findings) in checks {
        let severity = match copies_files && check.entry == plan::SUBSCRIPTIONS {
            // A file copy would include the subscriptions, which would then run in both clusters.
            true => Severity::Block,
            false => check.verdict,
        };
        results.push(check_result(check.entry, severity, findings));
    }
    if (transfer.is_some() || copies_files)
        && let Some(blocker) = check_invalid_databases(cluster_session.as_ref()).await?
    {
        results.retain(|result| result.id != blocker.id);
        results.push(blocker);
    }
    results.extend(side_by_side::checks(server, state, to_major, transfer.is_none()).await?);
    let mut reply = PlanReply {
        bytes,
        ..PlanReply::default()
    };
    // With logical replication, also check the capacity for it, and compute the new cluster's parameters and `initdb`
    // options.
    if transfer.is_none() {
        results.push(check_schema_versions(server, &database_names).await?);
        reply.suggested_statements = suggest_identities(server, &database_names, to_major).await?;
        let parameters = Parameters::read(cluster_session.as_ref()).await?;
        results.extend(capacity::checks(cluster_session.as_ref(), &parameters, scale, copies_files).await?);
        reply.parameters = parameters.for_new_servers(scale, to_major)?.into_iter().collect();
        reply.initdb_options = server.pg_upgrade().matching_initdb_options(to_major).await?;
        // Drop the old cluster's checksum option, because copying rows is an opportunity to enable data checksums.
        reply
            .initdb_options
            .retain(|option| !option.ends_with("data-checksums"));
    }
    reply.checks = results;
    Ok(reply)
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
    let hint = "An interrupted DROP DATABASE has left these databases unusable. pg_upgrade fails until they are dropped.";
    Ok((!findings.is_empty()).then(|| Found {
        next: hint.to_owned(),
        ..check_result(plan::CLOSED_DATABASES, Severity::Block, findings)
    }))
}

async fn check_new_version(server: &Instance, to: u32, bin_dir: Option<&str>, replicates: bool) -> Found {
    // `server_version_num` is, for example, 160004 for version 16.4.
    let current_major = server.version_num() / 10_000;
    let mut findings = Vec::new();
    if to <= current_major {
        findings.push(format!(
            "the cluster runs version {current_major}, and version {to} is not newer"
        ));
    } else if !agent_postgres::SUPPORTED_MAJORS.contains(&to) {
        findings.push(format!("this agent does not support PostgreSQL {to}"));
    } else if replicates && to < 15 {
        findings.push(format!(
            "PostgreSQL {to} does not report the errors of a subscription; upgrade to 15 or later"
        ));
    } else if let Err(why) = find_bin_dir(bin_dir, to).await {
        findings.push(why.to_string());
    }
    check_result(plan::NEW_VERSION, Severity::Block, findings)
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
