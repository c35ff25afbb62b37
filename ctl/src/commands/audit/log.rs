//! `pgctl audit log`: shows which users sent which requests to the agents.

use crate::commands::Frame;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::session::{Client, Intent};
use crate::wall_time::{lasting, now_ms, utc};
use proto::control::{GetAuditRequest, Visit};
use serde::Serialize;
use std::time::Duration;

const ANSWERS: Duration = Duration::from_secs(5);

/// Show the audit log: requests to the agents, their users and their outcomes
///
/// Each agent records the requests it receives, except read-only ones. This command merges the logs of all agents.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl audit log
  pgctl audit log --since 7d --last 1000 -o json      # one JSON document per line")]
pub struct Args {
    /// Show only records newer than this, such as 30min, 12h or 7d
    #[arg(long, value_name = "TIME", value_parser = lasting)]
    since: Option<Duration>,
    /// Number of most recent records to show
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    last: u32,
}

#[derive(Serialize)]
struct Line<'a> {
    /// The node whose agent received the request.
    node: &'a str,
    #[serde(flatten)]
    visit: Visit,
}

pub async fn run(frame: &Frame, args: &Args) -> Result<(), Failure> {
    let cluster = frame.session.cluster().await?;
    let since = args.since.unwrap_or(Duration::MAX).as_millis();
    let now = u64::try_from(now_ms()).unwrap_or_default();
    let asked = GetAuditRequest {
        since_unix_ms: now.saturating_sub(u64::try_from(since).unwrap_or(u64::MAX)),
        most: args.last,
    };
    let mut lines = Vec::new();
    let mut errors = Vec::new();
    for member in &cluster.members {
        let own = frame.session.only_with(member.peer.clone(), ANSWERS);
        let ask = async |mut client: Client| client.get_audit(asked).await;
        match own.call(Intent::Read, ask).await {
            Ok(audit) => lines.extend(audit.visits.into_iter().map(|visit| Line {
                node: &member.name,
                visit,
            })),
            Err(failure) => errors.push(format!(
                "could not read the audit log of node \"{}\": {}",
                member.name,
                failure.message()
            )),
        }
    }
    if !errors.is_empty() && errors.len() == cluster.members.len() {
        return Err(Failure::refused("audit-unreadable", errors.join("\n  ")));
    }
    lines.sort_by_key(|line| line.visit.at_unix_ms);
    let skipped = lines.len().saturating_sub(args.last as usize);
    for line in lines.iter().skip(skipped) {
        match frame.format {
            Format::Json => output::json_line(line)?,
            Format::Table => output::line(in_words(line))?,
        }
    }
    // Printed last, so that the records do not scroll the warnings away.
    for error in errors {
        eprintln!("warning: the output is incomplete: {}", limits::one_line(&error));
    }
    Ok(())
}

fn in_words(line: &Line<'_>) -> String {
    let Line { node, visit } = line;
    let what = match visit.what.is_empty() {
        true => String::new(),
        false => format!(" {}", visit.what),
    };
    let text = format!(
        "{}  {node}  {} from {}: {}{what}: {}",
        utc(visit.at_unix_ms),
        visit.by,
        visit.from,
        visit.method,
        visit.outcome
    );
    match visit.arguments.as_str() {
        "" => limits::one_line(&text),
        arguments => limits::one_line(&format!("{text}; arguments: {arguments}")),
    }
}
