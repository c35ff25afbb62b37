//! `pgctl unfence`: undoes `pgctl fence`, so that the node can run PostgreSQL and be promoted again.

use super::CommandContext;
use super::effect::{self, Effect, Evidence};
use super::pause::report;
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::session::{Client, Intent, Session};
use agent_core::view::MemberState;
use proto::control::UnfenceNodeRequest;

/// Return a manually fenced node to service
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl unfence n2")]
pub struct Args {
    /// Node to unfence
    #[arg(value_name = "NODE")]
    node: String,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let request = UnfenceNodeRequest {
        request: Session::request_id(),
        name: args.node.clone(),
    };
    let rpc = async |mut client: Client| client.unfence_node(request.clone()).await;
    let change = ctx.session.call(Intent::Write, rpc).await?;
    effect::confirm(&ctx.session, |node| {
        match change.changed && node.member.name == args.node {
            true => server_started(node),
            false => Effect::Observed,
        }
    })
    .await?;
    let message = format!("{} is unfenced", args.node);
    report(ctx, &change, &message, "the node is not fenced")
}

/// Judges whether the agent has put the unfenced node's server back to work.
fn server_started(node: Evidence<'_>) -> Effect {
    let state = node.member.state.as_str();
    match (node.agent(), node.member.state()) {
        (Effect::Observed, Some(MemberState::Down | MemberState::NoData)) if node.cluster.pause.is_some() => {
            Effect::Deferred("starts PostgreSQL after \"pgctl resume\"".to_owned())
        }
        (Effect::Observed, Some(MemberState::Down | MemberState::NoData)) if !node.cluster.writable => {
            Effect::Deferred("has not started PostgreSQL, and may need a primary first".to_owned())
        }
        (Effect::Observed, Some(MemberState::Busy)) => {
            Effect::InProgress("starts PostgreSQL after its rewind or copy; see \"pgctl list\"".to_owned())
        }
        (Effect::Observed, Some(MemberState::Starting)) if node.member.trouble.is_empty() => {
            Effect::InProgress("is still starting PostgreSQL; see \"pgctl list\"".to_owned())
        }
        (Effect::Observed, _) if !effect::is_running(node.member) => {
            Effect::Pending(format!("is not running PostgreSQL (state: {state})"))
        }
        (effect, _) => effect,
    }
}
