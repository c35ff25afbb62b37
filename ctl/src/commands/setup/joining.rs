//! The steps of `pgctl join`, which adds this machine to a running cluster.
//!
//! The join token fetches the cluster secret. With that, the command fetches the *cluster record*: the cluster's
//! settings, and the keys of `node.toml` that all nodes share. Each step is skipped if an earlier run has completed it.

use super::node_file::{self, HBA, NodeFile};
use super::{
    FormerData, JoinArgs, NodeOptions, Options, machine, network, new_secret_file, open_session,
    prerequisites, private_file, repositories, service, setup_error, shared, token, wait,
};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::member_fields::MemberFields;
use crate::new_file::NewFile;
use crate::output::{self, Format};
use crate::session::{Client, Intent, Session};
use agent_core::cluster::{ClusterRecord, MemberKind};
use agent_core::view::MemberState;
use proto::control::{AddMemberRequest, Cluster, JoinRequest, Member};
use std::path::Path;

/// Builds the `node.toml` of a node that joins `cluster`, with the files that it names. `record` is the result
/// of [`shared::fetch_record`], whose error is reported only after the ports have been checked.
async fn configure_joining_node(
    options: &Options,
    member: &str,
    session: &Session,
    cluster: &Cluster,
    record: &Result<Option<ClusterRecord>, Failure>,
) -> Result<(NodeFile, Vec<NewFile>), Failure> {
    let mut node = options.node.clone();
    // Clients of a virtual IP expect the same port on every node.
    if let Ok(Some(record)) = record
        && record.config.contains_key("address.primary")
    {
        node.port = node.port.or_else(|| server_port(record));
    }
    let address = machine::address(&node, Some(member))?;
    let mut file = NodeFile::new(&options.config, &node, &cluster.name, address, Some(cluster))?;
    file.check_belongs_to(cluster)?;
    // If a closed port has kept the record from arriving, this check names it.
    network::check_ports(&file, Some((session, cluster))).await?;
    let mut new_files = Vec::new();
    match record.as_ref().map_err(Failure::clone)? {
        Some(record) => {
            // Drop the networks of `--allow` that the cluster already admits.
            let entries = Vec::from_iter(record.state.settings.get(HBA).iter().flat_map(|it| it.lines()));
            node.allow
                .retain(|it| !entries.contains(&node_file::hba_entry(it).as_str()));
            new_files = shared::apply(&mut file, &record.config, &node)?;
        }
        None => eprintln!(
            "warning: the agents are too old to send their configuration; copy the shared keys of node.toml"
        ),
    }
    if node.repository.is_some() && !file.is_witness() && file.get(repositories::KEY).is_none() {
        let mut entries = Vec::new();
        repositories::apply_options(&mut entries, &node)?;
        file.set(repositories::KEY, entries.into());
    }
    Ok((file, new_files))
}

/// Returns the PostgreSQL port of the record's first member.
fn server_port(record: &ClusterRecord) -> Option<u16> {
    let (_, port) = record.members.first()?.server()?;
    Some(port)
}

/// Runs `pgctl join`: fetches the cluster secret, writes the configuration, registers the node and starts the agent.
pub async fn join(globals: &Globals, mut args: JoinArgs) -> Result<(), Failure> {
    args.options.reuse_node_that_has_left(FormerData::Adopt)?;
    let Options { node, config, .. } = &args.options;
    // Parse the argument as an agent's address. `parse` takes and returns a list, which here has one element.
    let member = crate::context::parse([args.member.as_str()])?.concat();
    let existing = NodeFile::existing(config, node, None)?;
    let secret_file = existing
        .as_ref()
        .map_or_else(|| node_file::secret_file(config), NodeFile::secret_file);
    // Fetch the cluster secret unless an earlier run has stored it.
    let mut secret = None;
    if !secret_file.exists() {
        let token = args.token.read()?;
        secret = new_secret_file(config, &fetch_secret(globals, &member, &token, config).await?)?;
    }
    let session = open_session(globals, &member, &secret_file)?;
    let cluster = match session.cluster().await {
        Err(failure) if secret.is_none() => return Err(explain_earlier_secret(failure, &secret_file)),
        answer => answer?,
    };
    check_is_selected(globals, &member, &cluster).await?;
    // Reuse the `node.toml` of an earlier run or build a new one, and check it against the cluster.
    let record = shared::fetch_record(&cluster, &secret_file, globals.timeout).await;
    let (mut file, new_files) = match existing {
        Some(file) => file.check_belongs_to(&cluster).map(|()| (file, Vec::new()))?,
        None => configure_joining_node(&args.options, &member, &session, &cluster, &record).await?,
    };
    check_joining_node(&file, node, &cluster, &record?.unwrap_or_default())?;
    install_with_members(&mut file, &cluster)?;
    // The checks have passed, so keep the new files.
    new_files
        .into_iter()
        .chain(secret)
        .try_for_each(NewFile::finish)?;
    register_and_start(globals, &args.options, &session, &cluster, &file).await
}

/// Makes the configured node a member, starts its agent, and reports the result once the node is ready.
async fn register_and_start(
    globals: &Globals,
    options: &Options,
    session: &Session,
    cluster: &Cluster,
    file: &NodeFile,
) -> Result<(), Failure> {
    let name = file.name()?;
    // Register the node with the cluster, unless an earlier run has done so.
    if cluster.members.iter().all(|member| member.name != name) {
        add_member(session, file).await?;
    }
    let is_started = service::start(options)?;
    if is_started && !options.no_wait {
        let local = session.for_endpoint(file.peer()?.to_owned(), globals.timeout);
        wait::until_ready(session, &local, name, has_joined).await?;
    }
    match globals.output {
        Format::Json => output::json(&serde_json::json!({ "node": name, "started": is_started })),
        Format::Table => output::line(format!(
            "node \"{name}\" is a member of cluster \"{}\"",
            cluster.name
        )),
    }
}

/// If the agent has rejected a secret that was already on this machine, says that it is another cluster's.
fn explain_earlier_secret(failure: Failure, secret_file: &Path) -> Failure {
    match failure {
        Failure::Unreachable { tried } if tried.iter().any(|it| it.is_authentication_error) => {
            let text = format!(
                "this machine is set up for another cluster, with the secret \"{}\"",
                secret_file.display()
            );
            setup_error(text, node_file::UNDO_HINT)
        }
        failure => failure,
    }
}

/// Fails if `--cluster` names another cluster than that of the agent at `member`.
async fn check_is_selected(globals: &Globals, member: &str, cluster: &Cluster) -> Result<(), Failure> {
    if globals.is_typed("cluster")
        && let Some(selected) = globals.selected_cluster().await?
    {
        selected.check(
            &format!("the agent at {member}"),
            &cluster.name,
            Some(&cluster.system_id),
        )?;
    }
    Ok(())
}

/// Checks that the node could run the cluster's server, and use its repositories.
fn check_joining_node(
    file: &NodeFile,
    node: &NodeOptions,
    cluster: &Cluster,
    record: &ClusterRecord,
) -> Result<(), Failure> {
    let state = &record.state;
    prerequisites::check(file, &state.settings)?;
    file.check_allows(node, state.settings.get(HBA))?;
    let expected = repositories::Expected {
        known: &state.repositories,
        system_id: Some(cluster.system_id.clone()).filter(|id| !id.is_empty()),
        may_initialize: false,
    };
    repositories::check(file, node, &expected)?;
    Ok(())
}

/// Writes `node.toml` with the cluster's current members, so that the agent joins them.
fn install_with_members(file: &mut NodeFile, cluster: &Cluster) -> Result<(), Failure> {
    file.list_members(cluster)?;
    file.install()?;
    if file.could_bootstrap_alone()? {
        return Err(setup_error(
            format!(
                "file \"{}\" lists no other node, so the agent would create a second cluster",
                file.path().display()
            ),
            "Add the cluster's nodes to cluster.members, or move the file away.",
        ));
    }
    Ok(())
}

async fn add_member(session: &Session, file: &NodeFile) -> Result<(), Failure> {
    let request = AddMemberRequest {
        request: Session::request_id(),
        name: file.name()?.to_owned(),
        peer: file.peer()?.to_owned(),
        witness: file.is_witness(),
        ..AddMemberRequest::default()
    };
    session
        .call(Intent::Write, async |mut client: Client| {
            client.add_member(request.clone()).await
        })
        .await?;
    Ok(())
}

/// Returns whether `member` votes and, if it is a standby, streams on the primary's timeline. A restored standby streams
/// for a moment on each earlier timeline, and a delayed one reaches the current timeline only after its delay.
fn has_joined(cluster: &Cluster, member: &Member) -> bool {
    let primary = cluster.members.iter().find(|it| it.holder);
    // `holder` marks the primary.
    let need_not_follow =
        member.holder || member.kind() == Some(MemberKind::Witness) || member.tags.contains_key("delay");
    let is_ready = match member.state() {
        Some(MemberState::Streaming) => {
            need_not_follow || primary.is_none_or(|it| it.timeline <= member.timeline)
        }
        Some(MemberState::Running) => need_not_follow,
        _ => false,
    };
    member.voter && is_ready
}

/// Uses the join token as a temporary credential to fetch the cluster secret from the agent at `member`.
async fn fetch_secret(
    globals: &Globals,
    member: &str,
    token: &str,
    config: &Path,
) -> Result<String, Failure> {
    let path = config.with_file_name(format!("invitation-{}", std::process::id()));
    // A session reads its credential from a file. This one is never finished, so it is deleted on return.
    let _invitation = private_file(&path, &token::credential(token)?, 0o600)?;
    let rpc = async |mut client: Client| client.join(JoinRequest {}).await;
    Ok(open_session(globals, member, &path)?
        .call(Intent::Write, rpc)
        .await?
        .secret)
}
