//! `pgctl reload`: reloads the PostgreSQL configuration on data nodes.

use super::{CommandContext, select_data_nodes};
use crate::failure::{FailedAttempt, Failure};
use crate::output;
use crate::session::{Client, Intent, Session};
use proto::control::{Member, ReloadServerRequest};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The error ID with which an agent reports that its server was not reloaded.
pub(super) const NOT_RELOADED: &str = "not-reloaded";

/// Reload the PostgreSQL configuration, including changes made outside pgctl
///
/// Use this command after renewing certificates or editing configuration files, including files that they include.
/// Changes made with `pgctl config` take effect without it. For node.toml, use `systemctl reload pgctl-agent`.
///
/// Each node first has PostgreSQL verify its settings, pg_hba.conf, pg_ident.conf and TLS files, and is not reloaded if
/// they are rejected. The command continues with the other nodes, and fails unless all were reloaded.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl reload
  pgctl reload n2")]
pub struct Args {
    /// Nodes to reload (default: all data nodes)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let cluster = ctx.session.cluster().await?;
    let mut failures = Vec::new();
    for member in select_data_nodes(&cluster, &args.nodes)? {
        match verify_and_reload(&ctx.session, member).await {
            Ok(()) => output::step(ctx.format, format!("{}: reloaded", member.name))?,
            Err(failure) => failures.push((member.name.as_str(), failure)),
        }
    }
    match combine(&failures) {
        Some(failure) => Err(failure),
        None => output::changed(ctx.format, true),
    }
}

/// Has PostgreSQL on `member` verify its files, and reloads it unless they are rejected.
pub(super) async fn verify_and_reload(session: &Session, member: &Member) -> Result<(), Failure> {
    let request = ReloadServerRequest {
        request: Session::request_id(),
        name: member.name.clone(),
    };
    let node_session = session.for_endpoint(member.peer.clone(), REQUEST_TIMEOUT);
    let rpc = async |mut client: Client| client.reload_server(request.clone()).await;
    node_session.call(Intent::Write, rpc).await.map(drop)
}

/// Combines the nodes' failures into one that names every node, and has the exit code and error ID of the first.
fn combine(failures: &[(&str, Failure)]) -> Option<Failure> {
    let describe = |(name, failure): &(&str, Failure)| match failure {
        // The agent has named its node.
        Failure::Refused { id, message, .. } if id == NOT_RELOADED => message.clone(),
        other => format!("node \"{name}\": {}", other.message()),
    };
    let message = failures.iter().map(describe).collect::<Vec<_>>().join("; ");
    Some(match failures.first()?.1.clone() {
        Failure::Refused { id, hint, .. } => Failure::Refused {
            hint: match id.as_str() {
                NOT_RELOADED => {
                    "Fix the cause on each of these nodes, and run \"pgctl reload\" again.".to_owned()
                }
                _ => hint,
            },
            id,
            message,
        },
        Failure::Unknown { hint, .. } => Failure::Unknown { message, hint },
        Failure::Unreachable { tried } => Failure::Unreachable {
            tried: vec![FailedAttempt {
                message,
                is_authentication_error: tried.iter().any(|attempt| attempt.is_authentication_error),
            }],
        },
        other => other,
    })
}
