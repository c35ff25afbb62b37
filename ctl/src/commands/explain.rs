//! `pgctl explain`: shows each check behind the cluster's decisions, its result, and how to unblock it. The checks come
//! from each node and from the coordinator, the part of the Raft leader that makes cluster-wide decisions.
//!
//! In the gRPC messages, whose names are released, a check is a `Gate`. `open` means that it passed, `found` is the
//! detail and `next` is the hint.

use super::CommandContext;
use crate::failure::Failure;
use crate::output::{self, Format, text_or_dash};
use crate::screen::Screen;
use crate::session::Intent;
use crate::wall_time::format_duration;
use proto::control::{ExplainRequest, Explanation, Gate, NodeExplanation};

/// The report age after which a node counts as not reporting. Nodes normally report several times per second.
const STALE_REPORT_MS: u64 = 5_000;

/// Explain the cluster's decisions: each check, its result and how to unblock it
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl explain
  pgctl explain --blocked     # only blocked checks
  pgctl explain --node n2     # only the checks of n2
  pgctl explain -o json | jq '.cluster[] | select(.open | not)'")]
pub struct Args {
    /// Show only blocked checks
    #[arg(long, alias = "shut")]
    blocked: bool,
    /// Show only this node's checks, without the coordinator's
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let rpc = async |mut client: crate::session::Client| client.explain(ExplainRequest {}).await;
    let mut explanation = ctx.session.call(Intent::Read, rpc).await?;
    if args.blocked {
        keep_blocked_checks(&mut explanation);
    }
    if let Some(name) = &args.node {
        keep_node(&mut explanation, name)?;
    }
    if ctx.format == Format::Json {
        return output::json(&explanation);
    }
    if args.node.is_none() {
        print_coordinator(&explanation)?;
    }
    explanation.nodes.iter().try_for_each(print_node)
}

fn keep_blocked_checks(explanation: &mut Explanation) {
    explanation.cluster.retain(|gate| !gate.open);
    for node in &mut explanation.nodes {
        node.gates.retain(|gate| !gate.open);
    }
}

fn keep_node(explanation: &mut Explanation, name: &str) -> Result<(), Failure> {
    explanation.cluster.clear();
    explanation.nodes.retain(|node| node.node == name);
    if explanation.nodes.is_empty() {
        return Err(Failure::Refused {
            id: "not-a-member".to_owned(),
            message: format!("node {name:?} is not a member of the cluster"),
            hint: "Choose a node from \"pgctl list\".".to_owned(),
        });
    }
    Ok(())
}

fn print_coordinator(explanation: &Explanation) -> Result<(), Failure> {
    let reason = &explanation.cluster_unreachable;
    if !reason.is_empty() {
        return output::lines(
            &Screen::current().paragraph(&format!("Could not reach the coordinator: {reason}")),
        );
    }
    output::line("The coordinator, on the Raft leader:")?;
    print_checks(&explanation.cluster)
}

fn print_node(node: &NodeExplanation) -> Result<(), Failure> {
    let age = node.report_age_ms.map_or_else(
        || "no report received".to_owned(),
        |age| format!("{} ago", format_duration(age)),
    );
    output::line(format!("\n{} ({age}):", node.node))?;
    let is_reporting = node.report_age_ms.is_some_and(|age| age <= STALE_REPORT_MS);
    if is_reporting {
        return print_checks(&node.gates);
    }
    let hint = "This node is not reporting. Check its machine, the network and its agent (systemctl status \
                pgctl-agent).";
    output::lines(&Screen::current().labeled("  ", hint))?;
    if node.gates.is_empty() {
        return Ok(());
    }
    output::line("  Its last report, which is outdated:")?;
    print_checks(&node.gates)
}

fn print_checks(checks: &[Gate]) -> Result<(), Failure> {
    if checks.is_empty() {
        return output::line("  no blocked checks");
    }
    let mark = |check: &Gate| if check.open { "passed" } else { "BLOCKED" };
    let row = |check: &Gate| {
        vec![
            mark(check).to_owned(),
            check.id.clone(),
            check.found.clone(),
            text_or_dash(&check.next),
        ]
    };
    let screen = Screen::current();
    let table = output::format_table(&["STATUS", "ID", "DETAIL", "HINT"], checks.iter().map(row));
    if screen.fits(&table) {
        return output::line(table);
    }
    checks.iter().try_for_each(|check| {
        let label = format!("  {:<9}", mark(check));
        output::lines(&screen.labeled(&label, &format!("{}: {}", check.id, check.found)))?;
        match check.next.as_str() {
            "" => Ok(()),
            hint => output::lines(&screen.labeled("    hint   ", hint)),
        }
    })
}
