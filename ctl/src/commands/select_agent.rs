//! Selects the node that runs a backup, a dump or a restore drill (a test restore), and connects to its agent.

use super::effect;
use super::wal::status::fetch_archive_status;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::member_fields::MemberFields;
use crate::request_error::RequestError;
use crate::session::Session;
use agent_core::backup_node::Candidate;
use agent_core::cluster::parse_delay_ms;
use agent_core::ids::NodeId;
use agent_core::view::{MemberRole, MemberState};
use proto::archive::archive_client::ArchiveClient;
use proto::control::{Cluster, Member};
use tonic::transport::Channel;

/// Selects the node whose agent executes the command.
#[derive(Debug, clap::Args)]
pub struct NodeSelection {
    /// Node to run the operation on (default: the archiving standby with the least lag, or else the primary)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

/// The selected member, with a connection to its agent.
pub struct SelectedAgent {
    pub member: Member,
    pub client: ArchiveClient<Channel>,
    /// Whether the cluster is paused, and therefore starts no queued jobs.
    pub is_paused: bool,
}

impl NodeSelection {
    pub fn named(node: &str) -> NodeSelection {
        NodeSelection {
            node: Some(node.to_owned()),
        }
    }

    /// Selects a node and connects to its agent.
    ///
    /// # Errors
    /// Fails if the node does not exist, no node is suitable, or the agent is unreachable.
    pub async fn connect(&self, globals: &Globals) -> Result<SelectedAgent, Failure> {
        let session = globals.session()?;
        self.connect_in(&session, &session.cluster().await?).await
    }

    /// Like `connect`, with a session and the cluster that it has reported.
    pub async fn connect_in(&self, session: &Session, cluster: &Cluster) -> Result<SelectedAgent, Failure> {
        let member = match &self.node {
            Some(name) => member_by_name(cluster, name)?,
            None => best_member(session, cluster).await?,
        };
        let unreachable = |error: RequestError| Failure::Unreachable {
            tried: vec![error.at_member(member)],
        };
        let channel = session.connect(&member.peer).await.map_err(unreachable)?;
        Ok(SelectedAgent {
            member: member.clone(),
            client: ArchiveClient::new(channel),
            is_paused: cluster.pause.is_some(),
        })
    }
}

impl SelectedAgent {
    /// Converts a gRPC error into a failure, for jobs that do not continue without this command.
    pub fn failed(&self, status: &tonic::Status) -> Failure {
        Failure::from_agent_status(status)
            .unwrap_or_else(|| Failure::local(format!("{}: {}", self.member.name, status.message())))
    }

    /// Returns the failure for a stream that ended without a result.
    pub fn stream_closed(&self) -> Failure {
        Failure::local(format!(
            "agent on node \"{}\" closed the stream without a result",
            self.member.name
        ))
    }
}

/// Finds a member by name, or returns a usage error.
pub fn member_by_name<'a>(cluster: &'a Cluster, name: &str) -> Result<&'a Member, Failure> {
    let found = cluster.members.iter().find(|member| member.name == name);
    found.ok_or_else(|| {
        Failure::usage(format!(
            "node \"{name}\" is not a member of the cluster; see \"pgctl list\""
        ))
    })
}

/// Why a node cannot take a backup. The message follows the node's name.
#[derive(Debug, thiserror::Error)]
pub enum Unsuitable {
    #[error("has no repository")]
    NoRepository,
    #[error("is not archiving WAL; see \"pgctl wal status\"")]
    NotArchiving,
    #[error("cannot use a repository; see \"pgctl wal status\"")]
    RepositoryError,
    #[error("does not respond")]
    Unreachable,
}

/// Asks the agent of `member` whether it has a repository, and whether its server archives WAL.
pub async fn check_archiving(session: &Session, member: &Member) -> Result<(), Unsuitable> {
    match fetch_archive_status(session, &member.peer).await {
        Ok(status) if status.archiving == Some(false) => Err(Unsuitable::NotArchiving),
        Ok(status) if status.repositories.iter().any(|it| !it.trouble.is_empty()) => {
            Err(Unsuitable::RepositoryError)
        }
        Ok(_) => Ok(()),
        Err(RequestError::Status(status)) if status.code() == tonic::Code::FailedPrecondition => {
            Err(Unsuitable::NoRepository)
        }
        Err(_) => Err(Unsuitable::Unreachable),
    }
}

/// Returns the first of [`candidates`] that archives. If none does, prefers one with a repository, which suffices for a
/// dump or a drill. Otherwise the selected agent explains the refusal.
async fn best_member<'a>(session: &Session, cluster: &'a Cluster) -> Result<&'a Member, Failure> {
    let candidates = candidates(cluster);
    let (mut skipped, mut with_repository) = (Vec::new(), None);
    for member in candidates.iter().copied() {
        match check_archiving(session, member).await {
            Ok(()) => {
                skipped.iter().for_each(|text: &String| effect::warn(text));
                return Ok(member);
            }
            Err(why) => {
                if matches!(why, Unsuitable::NotArchiving | Unsuitable::RepositoryError) {
                    with_repository = with_repository.or(Some(member));
                }
                skipped.push(format!("node \"{}\" {why}", member.name));
            }
        }
    }
    with_repository.or(candidates.first().copied()).ok_or_else(|| {
        Failure::refused(
            "no-server",
            "no streaming standby or primary is available; see \"pgctl list\"",
        )
    })
}

/// Returns whether the member replays WAL with a delay, so that a backup or a dump of it has old data.
fn is_delayed(member: &Member) -> bool {
    let delay = member.tags.get("delay");
    delay
        .and_then(|delay| parse_delay_ms(delay))
        .is_some_and(|ms| ms > 0)
}

/// Returns the streaming standbys without a delay by ascending replay lag, followed by the primary.
fn candidates(cluster: &Cluster) -> Vec<&Member> {
    let mut members: Vec<&Member> = cluster
        .members
        .iter()
        .filter(|member| {
            member.role() == Some(MemberRole::Standby)
                && member.state() == Some(MemberState::Streaming)
                && !member.maintenance
        })
        .filter(|member| !is_delayed(member))
        .collect();
    members.sort_by_key(|member| Candidate::new(NodeId(member.id), member.replay_lag_bytes).rank());
    // A former primary may still report that role, so also require `holder`: the node holds the lease to be primary.
    members.extend(
        cluster
            .members
            .iter()
            .find(|member| member.holder && member.role() == Some(MemberRole::Primary)),
    );
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_primary_and_a_delayed_standby_are_not_chosen() {
        // Both members report the primary role, but only member 2 holds the lease.
        let primary = |id, holder| Member {
            id,
            holder,
            role: "primary".to_owned(),
            ..Member::default()
        };
        let mut cluster = Cluster {
            members: vec![primary(1, false), primary(2, true)],
            ..Cluster::default()
        };
        assert_eq!(candidates(&cluster), [&cluster.members[1]]);
        cluster.members[0].role = "standby".to_owned();
        cluster.members[0].state = "streaming".to_owned();
        assert_eq!(candidates(&cluster).len(), 2);
        cluster.members[0]
            .tags
            .insert("delay".to_owned(), "1h".to_owned());
        cluster.members.pop();
        assert!(candidates(&cluster).is_empty());
    }
}
