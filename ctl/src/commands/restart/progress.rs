//! Follows a rolling restart, which the agents perform, and prints its progress for `pgctl restart`.

use super::POLL_INTERVAL;
use crate::commands::CommandContext;
use crate::failure::Failure;
use crate::output;
use proto::control::{Cluster, RestartOrder};
use std::time::{Duration, Instant};

/// How long no agent may show the restart before its outcome is reported as unknown.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait without progress before printing a notice.
const WAIT_NOTICE_INTERVAL: Duration = Duration::from_secs(15);

/// The state of one restart request, as an agent reports it.
enum Progress {
    /// No agent has responded, or the one that did has not applied the request yet.
    Unknown,
    Running,
    Succeeded,
    Failed(Failure),
}

impl Progress {
    fn of(cluster: &Cluster, request_id: &str) -> Progress {
        // `last_restart` is the outcome of the latest finished restart, and `restart` is the one in progress.
        let ended = cluster
            .last_restart
            .as_ref()
            .filter(|last| last.request == request_id);
        match ended {
            Some(ended) if ended.succeeded => Progress::Succeeded,
            Some(ended) => Progress::Failed(not_restarted(&ended.message)),
            None if active_restart(cluster, request_id).is_some() => Progress::Running,
            None => Progress::Unknown,
        }
    }
}

fn active_restart<'a>(cluster: &'a Cluster, request_id: &str) -> Option<&'a RestartOrder> {
    cluster
        .restart
        .as_ref()
        .filter(|active| active.request == request_id)
}

/// Waits for the restart to finish, and reports each of the `remaining` servers as it comes back.
pub(super) async fn follow(
    ctx: &CommandContext,
    request_id: &str,
    mut remaining: Vec<String>,
) -> Result<(), Failure> {
    let session = &ctx.session;
    let (mut last_progress, mut last_contact) = (Instant::now(), Instant::now());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let cluster = session.cluster().await.unwrap_or_default();
        let has_ended = match Progress::of(&cluster, request_id) {
            Progress::Unknown if last_contact.elapsed() < CONTACT_TIMEOUT => continue,
            Progress::Unknown => return Err(outcome_unknown()),
            Progress::Failed(failure) => return Err(failure),
            Progress::Running => false,
            Progress::Succeeded => true,
        };
        last_contact = Instant::now();
        // `left` lists the nodes that have not restarted yet. It is empty once the restart has ended.
        let left = active_restart(&cluster, request_id)
            .map(|active| active.left.clone())
            .unwrap_or_default();
        for name in remaining.extract_if(.., |name| !left.contains(name)) {
            output::step(ctx.format, format!("{name}: restarted"))?;
            last_progress = Instant::now();
        }
        if has_ended {
            // Give every agent time to report the result, so that the user's next command sees it.
            session.wait_until_visible().await;
            return Ok(());
        }
        if last_progress.elapsed() > WAIT_NOTICE_INTERVAL {
            last_progress = Instant::now();
            print_wait_notice(&cluster, &remaining);
        }
    }
}

fn outcome_unknown() -> Failure {
    Failure::Unknown {
        message: "no agent reports the progress of the restart".to_owned(),
        hint: "The restart may continue. Check \"pgctl procedure list --all\".".to_owned(),
    }
}

fn not_restarted(message: &str) -> Failure {
    Failure::Refused {
        id: "not-restarted".to_owned(),
        message: limits::one_line(message),
        hint: "Fix the cause, and repeat the command. \"pgctl explain\" and \"pgctl events\" show more."
            .to_owned(),
    }
}

/// Shows what the `remaining` nodes are waiting for. A member's `trouble` is its current error.
fn print_wait_notice(cluster: &Cluster, remaining: &[String]) {
    for member in cluster
        .members
        .iter()
        .filter(|it| remaining.contains(&it.name) && !it.trouble.is_empty())
    {
        eprintln!("{}: {}", member.name, limits::one_line(&member.trouble));
    }
    let problems = cluster.safety.iter().flat_map(|safety| &safety.problems);
    for problem in problems.filter(|it| remaining.first() == Some(&it.node) && it.id != "restart-pending") {
        eprintln!("{}: {}", problem.summary, limits::one_line(&problem.cause));
    }
    eprintln!(
        "waiting for {} (see \"pgctl explain\"); the restart continues if this command exits",
        remaining.join(", ")
    );
}
