//! `pgctl explain`: shows each check behind the cluster's decisions, its result, and how to unblock it.

use super::Frame;
use crate::failure::Failure;
use crate::output::{self, Format, text_or_dash};
use crate::session::Intent;
use crate::wall_time::span;
use proto::control::{ExplainRequest, Gate};

/// The report age after which a node counts as not reporting. Nodes normally report several times per second.
const SILENT_MS: u64 = 5_000;

/// Explain the cluster's decisions: each check, its result and how to unblock it
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl explain
  pgctl explain --shut        # only blocked checks
  pgctl explain --node n2     # only the checks of n2
  pgctl explain -o json | jq '.cluster[] | select(.open | not)'")]
pub struct Args {
    /// Show only blocked checks
    #[arg(long)]
    shut: bool,
    /// Show only this node's checks, without the coordinator's
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

pub async fn run(frame: &Frame, args: &Args) -> Result<(), Failure> {
    let ask = async |mut client: crate::session::Client| client.explain(ExplainRequest {}).await;
    let mut told = frame.session.call(Intent::Read, ask).await?;
    if args.shut {
        told.cluster.retain(|gate| !gate.open);
        told.nodes
            .iter_mut()
            .for_each(|node| node.gates.retain(|gate| !gate.open));
    }
    if let Some(name) = &args.node {
        told.cluster.clear();
        told.nodes.retain(|node| node.node == *name);
        if told.nodes.is_empty() {
            return Err(Failure::Refused {
                id: "not-a-member".to_owned(),
                message: format!("node {name:?} is not a member of the cluster"),
                next: "Choose a node from \"pgctl list\".".to_owned(),
            });
        }
    }
    if frame.format == Format::Json {
        return output::json(&told);
    }
    if args.node.is_some() {
        // `--node` omits the coordinator's checks.
    } else if told.cluster_unreachable.is_empty() {
        output::line("The coordinator, on the Raft leader:")?;
        gates(&told.cluster)?;
    } else {
        output::line(format!(
            "Could not reach the coordinator: {}",
            told.cluster_unreachable
        ))?;
    }
    for node in &told.nodes {
        let age = node.report_age_ms.map_or_else(
            || "no report received".to_owned(),
            |age| format!("{} ago", span(age)),
        );
        output::line(format!("\n{} ({age}):", node.node))?;
        let silent = node.report_age_ms.is_none_or(|age| age > SILENT_MS);
        if silent {
            output::line(
                "  This node is not reporting. Check its machine, the network and its agent (systemctl status pgctl-agent).",
            )?;
        }
        if !silent || !node.gates.is_empty() {
            gates(&node.gates)?;
        }
    }
    Ok(())
}

fn gates(gates: &[Gate]) -> Result<(), Failure> {
    if gates.is_empty() {
        return output::line("  no blocked checks");
    }
    let row = |gate: &Gate| {
        let mark = if gate.open { "passed" } else { "BLOCKED" };
        vec![
            mark.to_owned(),
            gate.id.clone(),
            gate.found.clone(),
            text_or_dash(&gate.next),
        ]
    };
    output::table(&["STATUS", "ID", "DETAIL", "HINT"], gates.iter().map(row))
}
