//! `pgctl ddl janitor`: finds and repairs leftovers of earlier schema changes, such as invalid indexes. An agent does
//! the work. Each leftover's `repair` is the SQL that fixes it, or empty if it needs manual review.

use super::agents::{self, call_rollout};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::session::{Intent, Session};
use proto::rollout::{JanitorReply, JanitorRequest};

/// Find leftovers of schema changes, such as invalid indexes
///
/// Also reports interrupted reindexing, pending partition detaches and unvalidated constraints. With --repair,
/// pgctl removes or completes the leftovers that need no manual review. Repairs run on the primary and require
/// `rollout.role` in node.toml.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl janitor --database app
  pgctl ddl janitor --database app --repair --yes")]
pub struct Args {
    /// Database to inspect
    #[arg(long, short = 'd', value_name = "NAME", default_value = "postgres")]
    database: String,
    /// Repair the leftovers that need no manual review
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let session = agents::session_without_timeout(globals)?;
    let found = call_janitor(&session, &args.database, false).await?;
    if !args.repair || found.leftovers.iter().all(|leftover| leftover.repair.is_empty()) {
        return show(globals.output, &found);
    }
    let cluster = session.cluster().await?;
    let repairs = found
        .leftovers
        .iter()
        .filter(|leftover| !leftover.repair.is_empty());
    Preflight::of_cluster(&cluster)
        .database(&args.database)
        .changes("run", repairs.map(|leftover| format!("{};", leftover.repair)))
        .pass(
            globals.output,
            args.consent,
            "Run these statements?",
            Unattended::Refuse,
        )?;
    // The confirmation can take any time.
    let cluster = session.cluster().await?;
    // The primary is the member that holds the lease (`holder`).
    let primary = cluster.members.iter().find(|member| member.holder);
    let primary = primary
        .ok_or_else(|| Failure::refused("no-primary", "the cluster has no primary; see `pgctl explain`"))?;
    // Validating a constraint may take hours.
    let primary = session.for_endpoint(primary.peer.clone(), std::time::Duration::from_secs(24 * 3600));
    let repaired = call_janitor(&primary, &args.database, true).await?;
    show(globals.output, &repaired)
}

async fn call_janitor(session: &Session, database: &str, repair: bool) -> Result<JanitorReply, Failure> {
    let request = JanitorRequest {
        database: database.to_owned(),
        repair,
    };
    let intent = if repair { Intent::Write } else { Intent::Read };
    call_rollout(session, intent, async |mut client| {
        client.janitor(request.clone()).await
    })
    .await
}

fn show(format: Format, reply: &JanitorReply) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(reply);
    }
    if reply.leftovers.is_empty() {
        return output::line(format!("no leftovers found (checked on {})", reply.node));
    }
    let rows = reply.leftovers.iter().map(|leftover| {
        let action = if leftover.outcome.is_empty() {
            &leftover.repair
        } else {
            &leftover.outcome
        };
        vec![
            leftover.kind.clone(),
            leftover.object.clone(),
            leftover.detail.clone(),
            if action.is_empty() {
                "review manually".to_owned()
            } else {
                action.clone()
            },
        ]
    });
    output::table(&["kind", "object", "detail", "repair"], rows)
}
