//! `pgctl restart`: servers are restarted one after the other, the primary last and by way of a switchover.

use super::{Frame, with_servers};
use crate::failure::Failure;
use crate::output::{self, confirm};
use crate::session::{Client, Intent, Session};
use crate::wall_time::{to_come, utc};
use proto::control::{Cluster, Member, RestartOrder, RestartServersRequest};
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_millis(500);
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);
/// The age of a report excludes its time in transit, so the report can be this much older.
const REPORT_TRANSIT: Duration = Duration::from_millis(500);
/// After so long without news somebody may want to know why.
const QUIET: Duration = Duration::from_secs(15);

/// Perform a rolling restart of PostgreSQL
///
/// Standbys restart first, one at a time. Each waits until the previous one is streaming and commits can proceed
/// without it. The primary restarts last, after a switchover, and returns as a standby. The restart continues if this
/// command exits.
///
/// Some parameters, such as max_connections, must not be lower on a standby than on the primary. If one was lowered,
/// the primary restarts first, without a switchover. Writes are then unavailable for a second or two.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl restart --pending    # nodes for which `pgctl list` shows a pending restart
  pgctl restart n2 n3
  pgctl restart --pending --at '2027-01-10 02:00+01'
  pgctl restart --cancel")]
pub struct Args {
    /// Nodes to restart (default: all data nodes)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Restart only nodes that need it to apply a setting or a PostgreSQL minor update
    #[arg(long)]
    pending: bool,
    /// Restart the primary first, without a switchover; writes are unavailable for a second or two
    #[arg(long)]
    in_place: bool,
    /// Schedule the restart (date, time and time zone); it is canceled if it cannot start within ten minutes
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// Cancel a scheduled restart, or the remainder of a running one
    #[arg(long, conflicts_with_all = ["nodes", "pending", "in_place", "at"])]
    cancel: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

pub async fn run(frame: &Frame, args: &Args) -> Result<(), Failure> {
    if args.cancel {
        return cancel(frame).await;
    }
    let due = to_come("--at", args.at.as_deref())?;
    let (cluster, unknown) = with_current_settings(frame, args).await?;
    let plan = Plan::of(&cluster, args)?;
    let changed = !plan.names.is_empty();
    if changed {
        restart(frame, args, plan, due).await?;
    } else if unknown.is_empty() {
        reject_overridden_settings(&cluster)?;
        output::step(frame.format, "no restart is pending")?;
    }
    if unknown.is_empty() {
        return output::changed(frame.format, changed);
    }
    Err(Failure::Refused {
        id: "settings-not-applied".to_owned(),
        message: format!(
            "could not determine whether a restart is pending on {}: no report confirms the current settings",
            unknown.join(", ")
        ),
        next: "Check these nodes with \"pgctl explain\", then repeat the command.".to_owned(),
    })
}

/// Having nothing to restart is not a success if a cluster setting cannot take effect on any server.
fn reject_overridden_settings(cluster: &Cluster) -> Result<(), Failure> {
    let members = with_servers(cluster, &[])?;
    let mut names = members.iter().flat_map(|member| &member.overridden_settings);
    match names.find(|name| {
        members
            .iter()
            .all(|member| member.overridden_settings.contains(name))
    }) {
        None => Ok(()),
        Some(name) => Err(Failure::Refused {
            id: "setting-overridden".to_owned(),
            message: format!(
                "cannot apply setting \"postgres.{name}\": node.toml overrides it on every node"
            ),
            next: format!(
                "Remove it from [postgres.parameters] and restart the agents, or run \"pgctl config unset postgres.{name}\"."
            ),
        }),
    }
}

/// Reads the cluster's status. For `--pending`, waits for the selected nodes to apply the current settings, and also
/// returns the names of those that did not.
async fn with_current_settings(frame: &Frame, args: &Args) -> Result<(Cluster, Vec<String>), Failure> {
    let begun = Instant::now();
    loop {
        let waited = begun.elapsed();
        let cluster = match loaded_cluster(&frame.session).await {
            Err(Failure::Refused { id, .. }) if id == "unavailable" && waited < SETTINGS_TIMEOUT => {
                tokio::time::sleep(LOOK).await;
                continue;
            }
            answer => answer?,
        };
        let unknown: Vec<String> = with_servers(&cluster, &args.nodes)?
            .into_iter()
            .filter(|member| args.pending && !has_current_report(member, waited))
            .filter(|member| !member.maintenance && member.fenced.is_none())
            .map(|member| member.name.clone())
            .collect();
        if unknown.is_empty() || waited >= SETTINGS_TIMEOUT {
            return Ok((cluster, unknown));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// An agent that has just started lists no members until it has applied its Raft log.
async fn loaded_cluster(session: &Session) -> Result<Cluster, Failure> {
    let cluster = session.cluster().await?;
    if cluster.members.is_empty() {
        return Err(Failure::refused("unavailable", "this agent is starting up"));
    }
    Ok(cluster)
}

/// Whether `pending_restart` is reliable for a command that started `waited` ago. An earlier report may come from an
/// agent that has since restarted with another `node.toml`.
fn has_current_report(member: &Member, waited: Duration) -> bool {
    let age = member.report_age_ms.map(Duration::from_millis);
    let recent = age.is_some_and(|age| age + REPORT_TRANSIT < waited);
    member.settings_applied.is_none_or(|applied| applied && recent)
}

async fn restart(frame: &Frame, args: &Args, plan: Plan, due: Option<i64>) -> Result<(), Failure> {
    if plan.primary.is_some() {
        output::warn_unlogged("the restart");
    }
    confirm(&plan.question(due), args.yes)?;
    let request = RestartServersRequest {
        request: Session::request_id(),
        nodes: plan.names.clone(),
        due_unix_ms: due.map_or(0, i64::unsigned_abs),
        in_place: plan.in_place,
        cancel: false,
    };
    order(frame, &request).await?;
    match due {
        Some(due) => output::step(
            frame.format,
            format!(
                "restart scheduled for {}; cancel it with \"pgctl restart --cancel\"",
                utc(due.unsigned_abs())
            ),
        ),
        None => follow(frame, &request.request, plan.names).await,
    }
}

async fn order(frame: &Frame, request: &RestartServersRequest) -> Result<bool, Failure> {
    let asked = async |mut client: Client| client.restart_servers(request.clone()).await;
    Ok(frame.session.call(Intent::Write, asked).await?.changed)
}

async fn cancel(frame: &Frame) -> Result<(), Failure> {
    let request = RestartServersRequest {
        request: Session::request_id(),
        cancel: true,
        ..RestartServersRequest::default()
    };
    let was = order(frame, &request).await?;
    output::step(
        frame.format,
        if was {
            "restart canceled; a server that is already restarting will finish doing so"
        } else {
            "no restart is scheduled or in progress"
        },
    )?;
    output::changed(frame.format, was)
}

/// Who is restarted, and how.
struct Plan {
    /// In their order.
    names: Vec<String>,
    primary: Option<String>,
    in_place: bool,
    /// What takes effect only in this way.
    lowered: Vec<String>,
}

impl Plan {
    fn of(cluster: &Cluster, args: &Args) -> Result<Plan, Failure> {
        let all = with_servers(cluster, &[])?;
        let mut chosen = with_servers(cluster, &args.nodes)?;
        chosen.retain(|member| !args.pending || !member.pending_restart.is_empty());
        let primary = chosen.iter().find(|member| member.holder).copied();
        let lowered = primary.map(|member| member.lowered.clone()).unwrap_or_default();
        if args.nodes.is_empty() && !lowered.is_empty() {
            // Standbys follow: for them it waits for a restart once the primary has it.
            chosen = all.clone();
        }
        let in_place = primary.is_some() && (args.in_place || !lowered.is_empty() || all.len() == 1);
        chosen.sort_by_key(|member| member.holder != in_place);
        let name = |member: &Member| member.name.clone();
        Ok(Plan {
            names: chosen.into_iter().map(name).collect(),
            primary: primary.map(name),
            in_place,
            lowered,
        })
    }

    fn question(&self, due: Option<i64>) -> String {
        let when = due.map(|due| format!(" at {}", utc(due.unsigned_abs())));
        let price = match (&self.primary, self.in_place) {
            (Some(primary), true) if self.lowered.is_empty() => {
                format!(" {primary} stays the primary, and writes are unavailable while it restarts.")
            }
            (Some(primary), true) => format!(
                " {} is lowered on the primary first: {primary} stays the primary, and writes are unavailable while it restarts.",
                self.lowered.join(", ")
            ),
            (Some(primary), false) => format!(" Another node takes over from {primary}."),
            (None, _) => String::new(),
        };
        format!(
            "Restart {}, in this order{}?{price}",
            self.names.join(", "),
            when.unwrap_or_default()
        )
    }
}

/// Tells of each server that is back, and of the end.
async fn follow(frame: &Frame, request: &str, mut left: Vec<String>) -> Result<(), Failure> {
    let session = &frame.session;
    let mut news = Instant::now();
    loop {
        tokio::time::sleep(LOOK).await;
        let Ok(cluster) = session.cluster().await else {
            continue;
        };
        let ended = cluster.last_restart.filter(|last| last.request == request);
        let order = cluster.restart.filter(|order| order.request == request);
        if order.is_none() && ended.is_none() {
            // The agent that was asked has not heard of it yet.
            continue;
        }
        let waiting = order.map(|order| order.left).unwrap_or_default();
        let succeeded = ended.as_ref().is_none_or(|ended| ended.succeeded);
        let back = left.extract_if(.., |name| succeeded && !waiting.contains(name));
        for name in back {
            output::step(frame.format, format!("{name}: restarted"))?;
            news = Instant::now();
        }
        match ended {
            Some(ended) if ended.succeeded => {
                session.wait_until_visible().await;
                return Ok(());
            }
            Some(ended) => {
                return Err(Failure::Refused {
                    id: "not-restarted".to_owned(),
                    message: ended.message,
                    next: "Run \"pgctl explain\" and \"pgctl events\". Check \"pgctl config diff\" for settings that prevent the server from starting."
                        .to_owned(),
                });
            }
            None => {}
        }
        if news.elapsed() > QUIET {
            news = Instant::now();
            eprintln!(
                "waiting for {} (see \"pgctl explain\"); the restart continues if this command exits",
                left.join(", ")
            );
        }
    }
}

/// An order in a few words.
pub fn restarts(order: &RestartOrder) -> String {
    let left = order.left.join(", ");
    match (order.turn.as_str(), order.due_unix_ms) {
        ("", due) if due > 0 => format!("{left}, {}", utc(due)),
        ("", _) => format!("{left}: waiting until commits can proceed without the next node"),
        (turn, _) => format!("{left}; now restarting {turn}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args() -> Args {
        Args {
            nodes: Vec::new(),
            pending: true,
            in_place: false,
            at: None,
            cancel: false,
            yes: true,
        }
    }

    fn member(name: &str, pending: &[&str], lowered: &[&str]) -> Member {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Member {
            name: name.to_owned(),
            kind: "data".to_owned(),
            holder: name == "n1",
            pending_restart: texts(pending),
            lowered: texts(lowered),
            ..Member::default()
        }
    }

    fn planned(members: [Member; 3]) -> (String, bool) {
        let cluster = Cluster {
            members: members.into(),
            ..Cluster::default()
        };
        let plan = Plan::of(&cluster, &args()).expect("a plan");
        (plan.names.join(" "), plan.in_place)
    }

    #[test]
    fn a_report_from_before_the_command_does_not_count() {
        let current = |applied, report_age_ms| {
            let member = Member {
                settings_applied: Some(applied),
                report_age_ms,
                ..Member::default()
            };
            has_current_report(&member, Duration::from_secs(1))
        };
        assert!(current(true, Some(100)));
        assert!(!current(true, Some(1_100)));
        assert!(!current(true, None));
        assert!(!current(false, Some(100)));
    }

    #[test]
    fn the_primary_comes_last_unless_something_was_lowered() {
        let raised = ["n1", "n2", "n3"].map(|name| member(name, &["shared_buffers"], &[]));
        assert_eq!(planned(raised), ("n2 n3 n1".to_owned(), false));
        let lowered = ["max_connections"];
        let primary = member("n1", &lowered, &lowered);
        let rest = [primary, member("n2", &[], &[]), member("n3", &[], &[])];
        assert_eq!(planned(rest), ("n1 n2 n3".to_owned(), true));
        let nothing = ["n1", "n2", "n3"].map(|name| member(name, &[], &[]));
        assert_eq!(planned(nothing), (String::new(), false));
    }
}
