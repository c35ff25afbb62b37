//! `pgctl failover`: promotes a standby manually.

use super::CommandContext;
use super::switchover::{finish, print_stage};
use crate::failure::Failure;
use crate::output::{self, Format, bytes, or_dash};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::session::{Intent, Session};
use crate::wall_time::format_duration;
use proto::control::{FailoverRequest, FailoverRisk, PreviewFailoverRequest};

/// Promote a standby manually, after showing the possible data loss
///
/// Use this command when the primary has failed and automatic failover is blocked (see `pgctl explain`). If the primary
/// is healthy, use `pgctl switchover`, which shuts it down cleanly. A target that is behind first fetches the
/// missing WAL from another node.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl failover --to n3 --dry-run             # only show the possible data loss
  pgctl failover --to n3                       # refused if acknowledged commits may be lost
  pgctl failover --to n3 --accept-data-loss    # shows the amount and prompts")]
pub struct Args {
    /// Node to promote
    #[arg(long, value_name = "NODE")]
    to: String,
    /// Promote the node even if acknowledged commits may be lost. If they may be, all logical slots are dropped
    #[arg(long)]
    accept_data_loss: bool,
    /// Promote the node even if it lacks logical replication slots that another node has
    #[arg(long)]
    lose_slots: bool,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let preview_request = PreviewFailoverRequest { to: args.to.clone() };
    let rpc =
        async |mut client: crate::session::Client| client.preview_failover(preview_request.clone()).await;
    let (risk, preflight) = tokio::join!(
        ctx.session.call(Intent::Read, rpc),
        Preflight::of_agents(&ctx.session)
    );
    let risk = risk?;
    let preflight = with_changes(preflight, &risk, args.accept_data_loss);
    if args.consent.dry_run {
        preflight.print();
        return match ctx.format {
            Format::Json => output::json(&risk),
            Format::Table => describe(&risk, args.accept_data_loss)
                .iter()
                .try_for_each(output::one_line),
        };
    }
    for line in describe(&risk, args.accept_data_loss) {
        eprintln!("{}", limits::one_line(&line));
    }
    if !risk.acknowledged_is_safe && !args.accept_data_loss {
        return Err(data_loss_not_accepted(&risk.to));
    }
    // Warn about the contents of unlogged tables, which are not replicated.
    output::warn_unlogged("the failover");
    let question = format!("Promote {}?", risk.to);
    preflight.pass(ctx.format, args.consent, &question, Unattended::Refuse)?;
    let request = FailoverRequest {
        request: Session::request_id(),
        to: args.to.clone(),
        accept_data_loss: args.accept_data_loss,
        lose_slots: args.lose_slots,
    };
    let outcome = ctx
        .session
        .follow(
            async |mut client| client.failover(request.clone()).await,
            print_stage,
        )
        .await?;
    finish(ctx, &outcome)
}

/// Adds the promotion and its losses to the changes that the user confirms.
fn with_changes(preflight: Preflight, risk: &FailoverRisk, accept_data_loss: bool) -> Preflight {
    let slots = risk
        .lost_slots
        .iter()
        .map(|name| format!("logical replication slot {name}"));
    preflight
        .change("promote", format!("node {}", risk.to))
        .changes("discard", discarded_commits(risk, accept_data_loss))
        .changes("drop", slots)
}

/// A safe estimate may rely on WAL that the target has yet to fetch. With an accepted loss, it is promoted even if that
/// fails.
fn discarded_commits(risk: &FailoverRisk, accept_data_loss: bool) -> Option<String> {
    match risk.acknowledged_is_safe {
        false => Some(format!("the commits that node {} lacks", risk.to)),
        true => accept_data_loss.then(|| format!("any commits that node {} fails to fetch", risk.to)),
    }
}

fn data_loss_not_accepted(target: &str) -> Failure {
    Failure::Refused {
        id: "data-loss-not-accepted".to_owned(),
        message: format!("cannot promote node \"{target}\": it may lack acknowledged commits"),
        hint:
            "Bring back the nodes listed by \"pgctl explain\", or repeat the command with --accept-data-loss."
                .to_owned(),
    }
}

/// Describes the WAL positions of the target and the primary, and how much data the failover may lose.
/// `acknowledged_is_safe` means that no acknowledged commit would be lost.
fn describe(risk: &FailoverRisk, accept_data_loss: bool) -> Vec<String> {
    let age = |ms: Option<u64>| {
        ms.map_or_else(
            || "no report received".to_owned(),
            |ms| format!("last report {} ago", format_duration(ms)),
        )
    };
    let mut lines = vec![
        format!(
            "{}: at {}, {}",
            risk.to,
            or_dash(risk.target_lsn.as_deref()),
            age(risk.target_report_age_ms)
        ),
        match (&risk.primary_lsn, risk.primary_report_age_ms) {
            (Some(lsn), Some(ms)) => format!("primary: at {lsn} at least, {}", age(Some(ms))),
            _ => "primary: end of WAL unknown".to_owned(),
        },
    ];
    lines.push(if risk.acknowledged_is_safe && accept_data_loss {
        format!(
            "at risk: no acknowledged commits, unless node {} fails to fetch them",
            risk.to
        )
    } else if risk.acknowledged_is_safe {
        "at risk: no acknowledged commits".to_owned()
    } else {
        format!(
            "at risk: {} of WAL, {}",
            risk.bytes_at_risk
                .map_or_else(|| "an unknown amount".to_owned(), bytes),
            risk.span_at_risk_ms.map_or_else(
                || "commits of an unknown period".to_owned(),
                |ms| format!("commits of at most the last {}", format_duration(ms))
            ),
        )
    });
    if !risk.target_ready {
        lines.push(format!(
            "node \"{}\" cannot be promoted until it is a running standby",
            risk.to
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_accepted_loss_is_confirmed_even_if_the_estimate_is_safe() {
        let safe = FailoverRisk {
            to: "n3".to_owned(),
            acknowledged_is_safe: true,
            ..FailoverRisk::default()
        };
        assert!(describe(&safe, true)[2].ends_with("unless node n3 fails to fetch them"));
        assert_eq!(discarded_commits(&safe, false), None);
        assert_eq!(
            discarded_commits(&safe, true).as_deref(),
            Some("any commits that node n3 fails to fetch")
        );
    }

    #[test]
    fn describes_risk_in_bytes_and_seconds() {
        let risk = FailoverRisk {
            to: "n3".to_owned(),
            bytes_at_risk: Some(4096),
            span_at_risk_ms: Some(2_500),
            target_ready: true,
            ..FailoverRisk::default()
        };
        assert_eq!(
            describe(&risk, false)[2],
            "at risk: 4.0 kB of WAL, commits of at most the last 2.5 s"
        );
        let unknown = FailoverRisk {
            bytes_at_risk: None,
            span_at_risk_ms: None,
            ..risk.clone()
        };
        assert!(describe(&unknown, false)[2].contains("an unknown amount"));
        let safe = FailoverRisk {
            acknowledged_is_safe: true,
            ..risk
        };
        assert_eq!(describe(&safe, false)[2], "at risk: no acknowledged commits");
    }
}
