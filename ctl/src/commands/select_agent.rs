//! Selects the node that runs a backup, a dump or a restore drill (a test restore), and connects to its agent.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::request_error::RequestError;
use proto::archive::archive_client::ArchiveClient;
use proto::control::{Cluster, Member};
use tonic::transport::Channel;

/// Selects the node whose agent executes the command.
#[derive(Debug, clap::Args)]
pub struct NodeSelection {
    /// Node to run the operation on (default: the standby with the least lag, or the primary if there is none)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

/// The selected member, with a connection to its agent.
pub struct SelectedAgent {
    pub member: Member,
    pub client: ArchiveClient<Channel>,
}

impl NodeSelection {
    /// Selects a node and connects to its agent.
    ///
    /// # Errors
    /// Fails if the node does not exist, no node is suitable, or the agent is unreachable.
    pub async fn connect(&self, globals: &Globals) -> Result<SelectedAgent, Failure> {
        let session = globals.session()?;
        let cluster = session.cluster().await?;
        let member = match &self.node {
            Some(name) => member_by_name(&cluster, name)?,
            None => best_member(&cluster)?,
        };
        let unreachable = |error: RequestError| Failure::Unreachable {
            tried: vec![error.at_member(member)],
        };
        let channel = session.connect(&member.peer).await.map_err(unreachable)?;
        Ok(SelectedAgent {
            member: member.clone(),
            client: ArchiveClient::new(channel),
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

/// Returns the streaming standby with the least replay lag, or else the primary.
fn best_member(cluster: &Cluster) -> Result<&Member, Failure> {
    let standbys = cluster
        .members
        .iter()
        .filter(|member| member.role == "standby" && member.state == "streaming" && !member.maintenance);
    let standby = standbys.min_by_key(|member| (member.replay_lag_bytes.unwrap_or(u64::MAX), member.id));
    // A former primary may still report that role, so also require `holder`: the node holds the lease to be primary.
    let primary = cluster
        .members
        .iter()
        .find(|member| member.holder && member.role == "primary");
    standby.or(primary).ok_or_else(|| {
        Failure::refused(
            "no-server",
            "no streaming standby or primary is available; see \"pgctl list\"",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_primary_is_not_chosen() {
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
        assert_eq!(best_member(&cluster).map(|member| member.id), Ok(2));
        cluster.members.pop();
        assert!(best_member(&cluster).is_err());
    }
}
