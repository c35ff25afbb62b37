//! `pgctl version`: shows the version of pgctl and, if they are reachable, of the agents.

use super::CommandContext;
use crate::failure::Failure;
use crate::output::{self, Format, text_or_dash};
use serde::Serialize;
use std::collections::BTreeMap;

/// Show the versions of pgctl and the agents
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl version
  pgctl version --client      # without contacting an agent")]
pub struct Args {
    /// Show only the version of pgctl
    #[arg(long)]
    client: bool,
}

#[derive(Serialize)]
struct Versions {
    pgctl: &'static str,
    agents: BTreeMap<String, String>,
}

pub async fn run(
    ctx: impl Fn() -> Result<CommandContext, Failure>,
    format: Format,
    args: &Args,
) -> Result<(), Failure> {
    let mut versions = Versions {
        pgctl: proto::version::text(),
        agents: BTreeMap::new(),
    };
    let mut agent_error = None;
    if !args.client {
        match ctx()?.session.cluster().await {
            Ok(cluster) => {
                versions.agents = cluster
                    .members
                    .into_iter()
                    .map(|member| (member.name, member.agent_version))
                    .collect();
            }
            Err(failure) => agent_error = Some(failure),
        }
    }
    match format {
        Format::Json => output::json(&versions)?,
        Format::Table => {
            output::line(format!("pgctl {}", versions.pgctl))?;
            for (node, version) in &versions.agents {
                output::line(format!("{node} {}", text_or_dash(version)))?;
            }
        }
    }
    agent_error.map_or(Ok(()), Err)
}
