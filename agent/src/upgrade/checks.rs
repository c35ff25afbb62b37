//! The read-only checks of `pgctl upgrade plan`, which find blockers while the server keeps serving.

use super::capacity::{self, Parameters, Scale};
use super::check_queries::{CHECKS, Check, Where, applies};
use super::gate::MAX_TEMPLATE_BYTES;
use super::{programs_of, room};
use agent_core::cluster::{ClusterState, Transfer, UPGRADE_LEVEL};
use agent_core::view::{ClusterView, WatchdogState};
use agent_ports::{SchemaServer, SqlRole, SqlSession};
use agent_postgres::Instance;
use proto::upgrade::{Check as Found, PlanReply};
use std::path::Path;

/// The maximum number of findings reported for one check.
const LINES: usize = 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Warn,
    Block,
}

/// Runs the checks against the local server, and computes the new cluster's parameters.
pub(super) async fn plan(
    server: &Instance,
    state: &ClusterState,
    to: u32,
    bin_dir: Option<&str>,
    transfer: Option<Transfer>,
    copies_files: bool,
    view: &ClusterView,
) -> Result<PlanReply, String> {
    let cluster = open(server, "postgres").await?;
    let mut all = vec![
        versions(server, to, bin_dir).await,
        agents(state),
        watchdog(state, view),
    ];
    let databases = "SELECT datname, pg_database_size(oid) FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY oid";
    let databases = cluster.rows(databases).await.map_err(|error| error.message)?;
    let mut bytes = 0;
    let mut names: Vec<String> = Vec::new();
    for row in databases {
        if let [Some(name), Some(size)] = row.as_slice() {
            bytes += size.parse::<u64>().unwrap_or_default();
            names.push(name.clone());
        }
    }
    if let Ok(programs) = programs_of(bin_dir, to).await {
        all.push(extensions(server, &programs, to, &names).await?);
    }
    let elsewhere = "SELECT coalesce(sum(pg_tablespace_size(oid)), 0) FROM pg_tablespace WHERE pg_tablespace_location(oid) <> ''";
    let elsewhere = ask(cluster.as_ref(), elsewhere).await?;
    let elsewhere: u64 = elsewhere
        .first()
        .and_then(|bytes| bytes.parse().ok())
        .ok_or("could not read the size of the tablespaces")?;
    let in_data_dir = bytes.saturating_sub(elsewhere);
    all.push(told(
        "room",
        "every data node has disk space for both clusters",
        Verdict::Warn,
        room::look(state, view, in_data_dir, transfer),
        "Free disk space, or mount another volume for the new data directory. Copying pauses before a disk is full.",
    ));
    let matters = |check: &&Check| applies(check.id, transfer.is_none(), state.level);
    let mut checks: Vec<(&Check, Vec<String>)> =
        CHECKS.iter().filter(matters).map(|it| (it, Vec::new())).collect();
    let query = |check: &Check| {
        let sql = check.sql.replace("$TO", &to.to_string());
        sql.replace("$MAX_TEMPLATE_BYTES", &MAX_TEMPLATE_BYTES.to_string())
    };
    for (check, lines) in checks.iter_mut().filter(|(it, _)| it.place == Where::Cluster) {
        *lines = ask(cluster.as_ref(), &query(check)).await?;
    }
    let mut scale = Scale {
        databases: names.len() as u64,
        bytes,
        ..Scale::default()
    };
    for name in &names {
        let session = open(server, name).await?;
        for (check, lines) in checks.iter_mut().filter(|(it, _)| it.place == Where::Database) {
            let found = ask(session.as_ref(), &query(check)).await?;
            lines.extend(found.into_iter().map(|line| format!("{name}: {line}")));
        }
        for (most, kinds) in [
            (&mut scale.tables, "IN ('r', 'p')"),
            (&mut scale.relations, "IS NOT NULL"),
        ] {
            let sql = format!("SELECT count(*) FROM pg_class WHERE oid >= 16384 AND relkind {kinds}");
            let count = ask(session.as_ref(), &sql)
                .await?
                .first()
                .and_then(|it| it.parse().ok());
            *most = count
                .ok_or("could not count the tables")
                .map(|count: u64| count.max(*most))?;
        }
    }
    for (check, lines) in checks {
        let verdict = match copies_files && check.id == "subscriptions" {
            // A file copy would include the subscriptions, which would then run in both clusters.
            true => Verdict::Block,
            false => check.verdict,
        };
        all.push(told(check.id, check.title, verdict, lines, check.next));
    }
    let mut reply = PlanReply {
        bytes,
        ..PlanReply::default()
    };
    if transfer.is_none() {
        let parameters = Parameters::read(cluster.as_ref()).await?;
        all.extend(capacity::checks(cluster.as_ref(), &parameters, scale, copies_files).await?);
        reply.parameters = parameters.for_new_servers(scale, to)?.into_iter().collect();
        let like = server.like_this_server(to).await;
        reply.initdb_options = like.map_err(|error| error.to_string())?;
        // Copying rows is the opportunity to get data checksums.
        reply
            .initdb_options
            .retain(|option| !option.ends_with("data-checksums"));
    }
    reply.checks = all;
    Ok(reply)
}

async fn open(server: &Instance, database: &str) -> Result<Box<dyn SqlSession>, String> {
    let session = server
        .open(database, SqlRole::Agent, &["statement_timeout=30000"])
        .await;
    session.map_err(|error| error.message)
}

async fn ask(session: &dyn SqlSession, sql: &str) -> Result<Vec<String>, String> {
    let rows = session.rows(sql).await.map_err(|error| error.message)?;
    Ok(rows
        .into_iter()
        .filter_map(|row| row.into_iter().next()?)
        .collect())
}

pub(super) fn told(id: &str, title: &str, verdict: Verdict, mut found: Vec<String>, next: &str) -> Found {
    let verdict = match verdict {
        _ if found.is_empty() => "pass",
        Verdict::Warn => "warn",
        Verdict::Block => "block",
    };
    if found.len() > LINES {
        let more = found.len() - LINES;
        found.truncate(LINES);
        found.push(format!("and {more} more"));
    }
    Found {
        id: id.to_owned(),
        verdict: verdict.to_owned(),
        title: title.to_owned(),
        next: if found.is_empty() {
            String::new()
        } else {
            next.to_owned()
        },
        found,
        ..Default::default()
    }
}

async fn versions(server: &Instance, to: u32, bin_dir: Option<&str>) -> Found {
    let own = server.version_num() / 10_000;
    let mut found = Vec::new();
    if to <= own {
        found.push(format!(
            "the cluster runs version {own}, and version {to} is not newer"
        ));
    } else if !agent_postgres::SUPPORTED.contains(&to) {
        found.push(format!("this agent does not support PostgreSQL {to}"));
    } else if let Err(why) = programs_of(bin_dir, to).await {
        found.push(why);
    }
    let next = "Install the new version's server packages on every node, or specify the directory of the binaries with --bin-dir.";
    told(
        "new-version",
        "the new PostgreSQL binaries are installed",
        Verdict::Block,
        found,
        next,
    )
}

/// Checks that the new version has the extensions that are in use.
async fn extensions(
    server: &Instance,
    programs: &Path,
    to: u32,
    databases: &[String],
) -> Result<Found, String> {
    let (id, title) = ("extensions", "the new version has the extensions that are in use");
    let there = match server.extensions_of(programs).await {
        Ok(there) => there,
        Err(error) => {
            let next = "Check manually that the extension packages are installed for the new version.";
            return Ok(told(id, title, Verdict::Warn, vec![error.to_string()], next));
        }
    };
    let mut found = Vec::new();
    for database in databases {
        let session = open(server, database).await?;
        let used = ask(
            session.as_ref(),
            "SELECT extname FROM pg_extension ORDER BY extname",
        )
        .await?;
        let missing = used.into_iter().filter(|name| !there.contains(name));
        found.extend(missing.map(|name| format!("{database}: {name}")));
    }
    let next = format!(
        "Install the extension packages for version {to} on every node, or remove unused extensions with DROP EXTENSION."
    );
    Ok(told(id, title, Verdict::Block, found, &next))
}

fn agents(state: &ClusterState) -> Found {
    let found =
        (state.level < UPGRADE_LEVEL).then(|| format!("the cluster is at feature level {}", state.level));
    let next = "Update the agents that `pgctl status` lists as outdated.";
    told(
        "agents",
        "every agent supports major upgrades",
        Verdict::Block,
        found.into_iter().collect(),
        next,
    )
}

pub(super) fn free_places(places: &super::node_file::Places) -> Found {
    let next = "Move these files away, on every node. An aborted upgrade would delete them.";
    told(
        "data-directory",
        "the new data directory is unused",
        Verdict::Block,
        places.foreign_files(),
        next,
    )
}

/// Only one agent can hold a node's watchdog device.
fn watchdog(state: &ClusterState, view: &ClusterView) -> Found {
    let nodes = view.reports.values().filter_map(|(_, report)| {
        let watchdog = report.watchdog.as_ref()?;
        (watchdog.required || watchdog.state != WatchdogState::Absent).then(|| state.name_of(report.node))
    });
    let next = "Between cutover and finish, the new primary is fenced by its lease, its guard and STONITH, but not by \
                the watchdog of these nodes. Keep that period short.";
    told(
        "watchdog",
        "the new cluster has every fencing layer",
        Verdict::Warn,
        nodes.collect(),
        next,
    )
}
