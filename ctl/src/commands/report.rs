//! `pgctl report`: writes a support bundle with the information of all reachable nodes.
//!
//! The agents redact everything before they send it. A part that cannot be collected is named in the bundle and in a
//! warning.

mod bundle;

use super::events::events;
use super::{CommandContext, config, procedure, status};
use crate::failure::Failure;
use crate::new_file::NewFile;
use crate::output::{self, Format};
use crate::screen::Screen;
use crate::session::{Client, Intent, Session};
use crate::wall_time::{now_ms, utc};
use bundle::Bundle;
use proto::archive::{StatusRequest, archive_client::ArchiveClient};
use proto::control::diagnostics_client::DiagnosticsClient;
use proto::control::{
    Cluster, ExplainRequest, GetAuditRequest, GetDiagnosticsRequest, GetPastSettingsRequest, NodeDiagnostics,
};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

const AUDIT_RECORDS: u32 = 500;

/// Write a support bundle from all reachable nodes, without secrets
///
/// The bundle has versions, configuration, state, history, explanations and recent logs. It contains host names,
/// addresses and object names, so read it before you share it. Configuration and logs require the admin role.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl report
  pgctl report --file /tmp/incident.tar.gz")]
pub struct Args {
    /// Output file, which must not exist [default: pgctl-report-TIME.tar.gz]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Serialize)]
struct Written<'a> {
    file: String,
    /// The nodes that have responded.
    nodes: &'a BTreeSet<String>,
    /// The parts that could not be collected, with the reasons.
    missing: &'a [String],
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let now = now_ms();
    let time = units::utc(now / 1_000).strftime("%Y%m%dT%H%M%SZ");
    let name = format!("pgctl-report-{time}");
    let path = args.file.clone().unwrap_or(format!("{name}.tar.gz").into());
    let mut file = NewFile::create(&path, 0o600)?;

    let mut bundle = Bundle::default();
    let cluster = super::safety::cluster(&ctx.session).await;
    let nodes = add_nodes(&mut bundle, &ctx.session, cluster.as_ref().ok()).await;
    match cluster {
        Ok(cluster) => add_cluster(&mut bundle, ctx, &cluster).await,
        Err(failure) if nodes.is_empty() => return Err(failure),
        Err(failure) => bundle.lacks("the cluster's state", &failure.message()),
    }
    let created = utc(now.unsigned_abs());
    let archive = bundle.pack(&name, &created, now.unsigned_abs() / 1_000);
    archive
        .and_then(|archive| file.write(&archive))
        .map_err(|error| Failure::local(format!("could not write file \"{}\": {error}", path.display())))?;
    file.finish()?;

    for part in bundle.missing() {
        eprintln!("warning: the report lacks {}", limits::one_line(part));
    }
    let file = path.display().to_string();
    if ctx.format == Format::Json {
        let (nodes, missing) = (&nodes, bundle.missing());
        return output::json(&Written { file, nodes, missing });
    }
    let nodes = Vec::from_iter(nodes).join(", ");
    output::line(format!("wrote \"{file}\" with the nodes {nodes}"))
}

/// Adds the replicated state, which is the same on every node.
async fn add_cluster(bundle: &mut Bundle, ctx: &CommandContext, cluster: &Cluster) {
    let session = &ctx.session;
    let running = procedure::running(session).await;
    let lines = status::lines(cluster, &running, Screen::default());
    bundle.add("status.txt", lines.join("\n"));
    bundle.add_json("history.json", Ok(&cluster.history));
    bundle.add_json("events.json", events(ctx, 0).await);
    bundle.add_json("procedures.json", procedure::list(session, true).await);
    bundle.add_json("settings.json", config::read(ctx).await);
    let history = async |mut client: Client| client.get_past_settings(GetPastSettingsRequest {}).await;
    bundle.add_json("settings-history.json", session.call(Intent::Read, history).await);
}

/// Adds each node that responds, and returns their names. It tries the given endpoints and then the members' own
/// addresses, because either kind may be unreachable from here.
async fn add_nodes(bundle: &mut Bundle, session: &Session, cluster: Option<&Cluster>) -> BTreeSet<String> {
    let members = cluster.iter().flat_map(|cluster| &cluster.members);
    let member_at: BTreeMap<&str, &str> = members.map(|it| (it.peer.as_str(), it.name.as_str())).collect();
    let mut endpoints = session.endpoints().to_vec();
    let others = member_at.keys().map(|peer| (*peer).to_owned());
    endpoints.extend(others.filter(|peer| !session.endpoints().contains(peer)));

    let mut added: BTreeSet<String> = BTreeSet::new();
    // By node name, or by address if the name is unknown.
    let mut failures: BTreeMap<&str, Failure> = BTreeMap::new();
    for endpoint in &endpoints {
        let member_name = member_at.get(endpoint.as_str()).copied();
        if member_name.is_some_and(|name| added.contains(name)) {
            continue;
        }
        match Box::pin(add_node(bundle, &session.only(endpoint), &added)).await {
            Ok(name) => {
                added.insert(name);
            }
            Err(failure) => {
                failures.insert(member_name.unwrap_or(endpoint.as_str()), failure);
            }
        }
    }
    for (node, failure) in failures.iter().filter(|(node, _)| !added.contains(**node)) {
        bundle.lacks(&format!("node \"{node}\""), &failure.message());
    }
    added
}

/// Adds the node of the one agent in `agent`, unless it is already `added`. Returns its name.
async fn add_node(bundle: &mut Bundle, agent: &Session, added: &BTreeSet<String>) -> Result<String, Failure> {
    let request = async |channel| {
        let mut client = DiagnosticsClient::new(channel);
        client.get_diagnostics(GetDiagnosticsRequest {}).await
    };
    // An older agent has no diagnostics, and an agent that has not joined yet has no cluster state.
    let (diagnostics, view) = tokio::join!(agent.call_with_channel(Intent::Read, request), agent.cluster());
    let name = match (&diagnostics, &view) {
        (Ok(diagnostics), _) => diagnostics.node.clone(),
        (Err(_), Ok(view)) => view.answered_by.clone(),
        (Err(_), Err(failure)) => return Err(failure.clone()),
    };
    if added.contains(&name) {
        return Ok(name);
    }
    let path = |file: &str| format!("nodes/{name}/{file}");
    match diagnostics {
        Ok(diagnostics) => add_diagnostics(bundle, diagnostics, path),
        Err(failure) => bundle.lacks(
            &format!("the configuration and logs of node \"{name}\""),
            &format!("{}; run \"pgctl logs\" on that node", failure.message()),
        ),
    }
    let has_state = view.is_ok();
    bundle.add_json(&path("cluster.json"), view);
    if has_state {
        add_member_state(bundle, agent, path).await;
    }
    Ok(name)
}

/// Adds what only an agent that has joined the cluster can report. `path` returns a file's path in the bundle.
async fn add_member_state(bundle: &mut Bundle, agent: &Session, path: impl Fn(&str) -> String) {
    let explain = async |mut client: Client| client.explain(ExplainRequest {}).await;
    bundle.add_json(&path("explain.json"), agent.call(Intent::Read, explain).await);
    let request = GetAuditRequest {
        since_unix_ms: 0,
        most: AUDIT_RECORDS,
    };
    let audit = async |mut client: Client| client.get_audit(request).await;
    bundle.add_json(&path("audit.json"), agent.call(Intent::Read, audit).await);
    let archive = async |channel| ArchiveClient::new(channel).status(StatusRequest {}).await;
    match agent.call_with_channel(Intent::Read, archive).await {
        Err(Failure::Refused { id, .. }) if id == "no-repository" => {}
        status => bundle.add_json(&path("archive.json"), status),
    }
}

fn add_diagnostics(bundle: &mut Bundle, node: NodeDiagnostics, path: impl Fn(&str) -> String) {
    bundle.add(&path("versions.txt"), node.versions);
    bundle.add(&path("node.toml"), node.configuration);
    bundle.add(&path("agent.log"), node.agent_log);
    if let Some(log) = node.server_log {
        bundle.add(&path("postgresql.log"), log);
    }
    for error in &node.errors {
        bundle.lacks(&format!("a part of node \"{}\"", node.node), error);
    }
}
