//! `pgctl fence`: fences a node manually, which stops its server and prevents its promotion. Also tests fence devices,
//! with which agents power off a failed primary's machine (STONITH).
//!
//! Fencing the primary causes a failover, so `warn_unlogged` first warns that unlogged tables will be emptied. `report`
//! prints its first message if the request changed something, and otherwise its second.

use super::CommandContext;
use super::pause::report;
use crate::failure::Failure;
use crate::output::{self, Format, confirm, text_or_dash};
use crate::session::{Client, Intent, Session};
use crate::wall_time::format_duration;
use agent_core::api_states::Power;
use clap::Subcommand;
use proto::control::{
    ConfirmOffRequest, FenceNodeRequest, FenceTest, FenceTestResult, GetSettingsRequest, TestFenceRequest,
};
use std::time::Duration;

/// The agent replies only after the server has stopped, and waits up to a minute for that.
const FENCE_TIMEOUT: Duration = Duration::from_secs(75);

/// Stop PostgreSQL on a node and prevent its restart and promotion until `pgctl unfence`
///
/// The command succeeds once the node reports that PostgreSQL has stopped. If it does not, the exit code is 1, and the
/// node stays fenced.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Examples:
  pgctl fence n2 --reason 'memory errors'
  pgctl unfence n2
  pgctl fence n1 --yes-fence-primary      # n1 is the primary: this is a failover
  pgctl fence test n2                     # test the fence device of n2 from each agent
  pgctl fence test n2 --off               # power off the machine of n2
  pgctl fence confirm n1                  # confirm that the failed primary n1 is off"
)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// Node to fence
    #[arg(required = true, value_name = "NODE")]
    node: Option<String>,
    /// Reason, shown by list, status and explain
    #[arg(long, default_value = "")]
    reason: String,
    /// Fence the node even if it is the primary, which causes a failover
    #[arg(long)]
    yes_fence_primary: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Query a node's power state through the fence devices of all other agents
    ///
    /// Any agent may have to power off the machine, so each one tests its own configuration. No machine is powered off
    /// without --off. The exit code is 1 if an agent cannot reach the device.
    #[command(after_help = "\
Examples:
  pgctl fence test n2
  pgctl fence test n2 -o json | jq '.results[] | select(.error != \"\")'
  pgctl fence test n2 --off")]
    Test {
        /// Node whose fence device to test
        #[arg(value_name = "NODE")]
        node: String,
        /// Power off the machine after the test
        #[arg(long)]
        off: bool,
        /// Power off the machine even if the node is the primary
        #[arg(long, requires = "off")]
        yes_fence_primary: bool,
        /// Do not prompt for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
    /// Confirm manually that the machine of a failed primary is powered off
    ///
    /// With stonith = required, failover waits until a fence device reports that the old primary is off. Use this
    /// command if the device is broken and you have verified that the machine is off. If it is still running, commits
    /// may be lost.
    #[command(after_help = "Examples:\n  pgctl fence confirm n1")]
    Confirm {
        /// Node whose machine is powered off
        #[arg(value_name = "NODE")]
        node: String,
        /// Do not prompt for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        None => fence(ctx, args).await,
        Some(Verb::Test {
            node,
            off,
            yes_fence_primary,
            yes,
        }) => {
            if *off {
                if *yes_fence_primary {
                    output::warn_unlogged("the primary is fenced");
                }
                confirm(&format!("Power off the machine of {node}?"), *yes)?;
            }
            let request = TestFenceRequest {
                name: node.clone(),
                off: *off,
                even_primary: *yes_fence_primary,
            };
            test(ctx, request).await
        }
        Some(Verb::Confirm { node, yes }) => confirm_off(ctx, node, *yes).await,
    }
}

async fn confirm_off(ctx: &CommandContext, node: &str, yes: bool) -> Result<(), Failure> {
    let question =
        format!("Have you verified that the machine of {node} is off? If it is not, commits may be lost.");
    confirm(&question, yes)?;
    let request = ConfirmOffRequest {
        request: Session::request_id(),
        name: node.to_owned(),
    };
    let rpc = async |mut client: Client| client.confirm_off(request.clone()).await;
    let change = ctx.session.call(Intent::Write, rpc).await?;
    let message =
        format!("recorded that {node} is off; \"pgctl explain\" shows whether failover is still blocked");
    report(
        ctx,
        &change,
        &message,
        "the node is already recorded as powered off",
    )
}

async fn fence(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let Some(node) = &args.node else {
        return Err(Failure::usage("no node specified; usage: pgctl fence NODE"));
    };
    let question = if args.yes_fence_primary {
        format!("Kill PostgreSQL on {node} immediately, and fail over if it is the primary?")
    } else {
        format!("Stop PostgreSQL on {node} and keep it stopped?")
    };
    if args.yes_fence_primary {
        output::warn_unlogged("the primary is fenced");
    }
    confirm(&question, args.yes)?;
    let request = FenceNodeRequest {
        request: Session::request_id(),
        name: node.clone(),
        reason: args.reason.clone(),
        even_primary: args.yes_fence_primary,
    };
    let rpc = async |mut client: Client| client.fence_node(request.clone()).await;
    let session = ctx.session.clone().with_min_timeout(FENCE_TIMEOUT);
    let change = session.call(Intent::Write, rpc).await?;
    let message =
        format!("{node} is fenced: it cannot run PostgreSQL or be promoted until \"pgctl unfence {node}\"");
    report(ctx, &change, &message, "the node is already fenced")
}

async fn test(ctx: &CommandContext, request: TestFenceRequest) -> Result<(), Failure> {
    let mut session = ctx.session.clone();
    if request.off {
        session = session.with_min_timeout(power_off_timeout(&ctx.session).await?);
    }
    let intent = if request.off { Intent::Write } else { Intent::Read };
    let rpc = async |mut client: Client| client.test_fence(request.clone()).await;
    // `results` holds each agent's query of the power state, where `by` names the agent. `turned_off` is the result of
    // the attempt to power off the machine, if there was one.
    let test = session.call(intent, rpc).await?;
    match ctx.format {
        Format::Json => output::json(&test)?,
        Format::Table => output::table(
            &["AGENT", "RESULT", "DEVICE", "DURATION", "DETAIL"],
            test.results.iter().chain(&test.turned_off).map(row),
        )?,
    }
    check_test_results(&test, request.off)
}

/// Returns how long the agents may take to power off a machine, plus time for the status queries that precede it.
async fn power_off_timeout(session: &Session) -> Result<Duration, Failure> {
    let rpc = async |mut client: Client| client.get_settings(GetSettingsRequest {}).await;
    let settings = session.call(Intent::Read, rpc).await?.settings;
    let deadline_ms = settings
        .iter()
        .find(|setting| setting.key == "stonith_deadline_ms")
        .and_then(|setting| setting.value.parse().ok())
        .unwrap_or(60_000);
    Ok(Duration::from_millis(deadline_ms) + Duration::from_secs(10))
}

fn row(result: &FenceTestResult) -> Vec<String> {
    let detail = if result.error.is_empty() {
        &result.output
    } else {
        &result.error
    };
    vec![
        result.by.clone(),
        if result.power.is_empty() {
            "NO ANSWER".to_owned()
        } else {
            result.power.clone()
        },
        text_or_dash(&result.device),
        format_duration(result.elapsed_ms),
        text_or_dash(detail),
    ]
}

/// Fails if an agent could not query the device or, if `off` is set, if the machine was not confirmed as powered off.
fn check_test_results(test: &FenceTest, off: bool) -> Result<(), Failure> {
    let node = &test.node;
    let refuse = |id: &str, message: String, hint: &str| {
        Err(Failure::Refused {
            id: id.to_owned(),
            message,
            hint: hint.to_owned(),
        })
    };
    let confirms_off = |result: &FenceTestResult| {
        result.error.is_empty() && Power::from_name(&result.power) == Some(Power::Off)
    };
    if off && !test.turned_off.as_ref().is_some_and(confirms_off) {
        return refuse(
            "not-turned-off",
            format!("could not power off the machine of node \"{node}\""),
            "See the details above. No other action was taken.",
        );
    }
    let failed_agents: Vec<&str> = test
        .results
        .iter()
        .filter(|result| !result.error.is_empty())
        .map(|result| result.by.as_str())
        .collect();
    if failed_agents.is_empty() {
        return Ok(());
    }
    refuse(
        "device-not-reached",
        format!(
            "{} could not query the fence device of node \"{node}\"",
            failed_agents.join(", ")
        ),
        "Check that these nodes have the same fencing.devices entry as the others and can reach the device.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result of the agent on node `by`, which saw the power state `power` or failed with `error`.
    fn test_result(by: &str, power: &str, error: &str) -> FenceTestResult {
        FenceTestResult {
            by: by.to_owned(),
            power: power.to_owned(),
            error: error.to_owned(),
            ..FenceTestResult::default()
        }
    }

    #[test]
    fn fails_if_any_agent_cannot_reach_device() {
        let mut test = FenceTest {
            node: "n2".to_owned(),
            results: vec![test_result("n1", "on", ""), test_result("n3", "on", "")],
            turned_off: None,
        };
        assert_eq!(check_test_results(&test, false), Ok(()));
        test.results[1] = test_result("n3", "", "no route");
        let failure = check_test_results(&test, false)
            .expect_err("the test should fail because n3 cannot reach the device");
        assert_eq!(failure.code(), 1);
        assert!(
            format!("{failure:?}").contains("n3 could not query"),
            "{failure:?}"
        );
    }

    #[test]
    fn fails_if_power_off_is_not_confirmed() {
        let mut test = FenceTest {
            node: "n2".to_owned(),
            results: vec![test_result("n1", "on", "")],
            turned_off: None,
        };
        assert!(
            check_test_results(&test, true).is_err(),
            "no power-off was attempted"
        );
        for (result, is_off) in [
            (test_result("n1", "on", ""), false),
            (test_result("n1", "", "no answer"), false),
            (test_result("n1", "off", ""), true),
        ] {
            test.turned_off = Some(result);
            assert_eq!(check_test_results(&test, true).is_ok(), is_off, "{test:?}");
        }
    }
}
