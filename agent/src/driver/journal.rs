//! Writes two things to the agent's log: each *event* that the replicated cluster state records, and each *problem*
//! that the assessment of the nodes' reports finds, as it appears and clears.
//!
//! Also keeps a file that names the last known primary, which `pgctl standalone` reads when no agent is running.

use super::node::{Node, run_blocking};
use agent_core::catalog::problem::NO_MAJORITY;
use agent_core::cluster::LastPrimary;
use agent_core::ids::NodeId;
use agent_core::time::MonoTime;
use agent_health::{Evidence, Problem, Severity, assess};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);
/// How long a problem must last or be gone, so that the steps of a switchover or a start are not reported as problems.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// How long a problem of unknown severity, which only means that evidence is missing, must last.
const UNKNOWN_SETTLING_TIME: Duration = Duration::from_secs(15);

/// Runs until Raft stops.
pub async fn run(node: Arc<Node>, state_dir: PathBuf) {
    tokio::select! {
        () = follow_state(&node, state_dir) => {}
        () = follow_problems(&node) => {}
    }
}

/// Returns the wall-clock time at which this agent started, in milliseconds.
fn agent_start_ms(node: &Node) -> u64 {
    let now_ms = agent_ports::wall_time::stamp().0;
    let uptime_ms: u64 = node.clock.uptime().as_millis().try_into().unwrap_or(0);
    now_ms.saturating_sub(uptime_ms)
}

/// Logs the new events of each cluster state, and keeps the file with the last primary up to date.
async fn follow_state(node: &Node, state_dir: PathBuf) {
    // An agent replays the log at its start. The events from before were logged by its predecessor, or by other nodes.
    let started = agent_start_ms(node);
    let mut states = node.consensus.watch();
    let mut next_event = 0;
    let path = state_dir.join(LastPrimary::FILE);
    let read = |bytes: Vec<u8>| serde_json::from_slice::<LastPrimary>(&bytes).ok();
    let mut recorded = limits::read(&path).ok().and_then(read);
    loop {
        let state = states.borrow_and_update().clone();
        for event in state
            .events
            .iter()
            .filter(|it| it.number >= next_event && it.at.0 >= started)
        {
            tracing::info!(event = event.kind, "{}", event.text);
        }
        next_event = state.next_event;
        // A failure is retried with the next change. `pgctl standalone` shows the epoch that it has found.
        if let Some(current) = LastPrimary::of(&state)
            && recorded.as_ref().is_none_or(|old| supersedes(&current, old))
            && store_last_primary(path.clone(), current.clone()).await.is_ok()
        {
            recorded = Some(current);
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Returns whether `new` should replace `old`. While the log is replayed, it can be from an earlier epoch (the numbered
/// period of one primary).
fn supersedes(new: &LastPrimary, old: &LastPrimary) -> bool {
    old.epoch <= new.epoch && old != new
}

async fn store_last_primary(path: PathBuf, primary: LastPrimary) -> std::io::Result<()> {
    run_blocking(move || agent_ports::durable::replace(&path, &serde_json::to_vec(&primary)?)).await
}

/// Assesses the cluster periodically, unless it has no database yet or is leaving pgctl, and logs the changes.
async fn follow_problems(node: &Node) {
    let mut log = ProblemLog::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (state, view, now) = (node.consensus.state(), node.reports.view(), node.clock.now());
        if state.departure.is_some() || state.system_id.is_none() {
            continue;
        }
        let report = |id| {
            view.reports
                .get(&id)
                .map(|(at, report)| (now.since(*at), &**report))
        };
        for change in log.update(assess(&Evidence::new(&state, node.id(), report)).problems, now) {
            match change {
                Change::Appeared(it) => tracing::warn!(
                    problem = it.id,
                    cause = it.cause,
                    hint = it.remedy,
                    "{}",
                    it.summary
                ),
                Change::Cleared(it) => tracing::info!(problem = it.id, "no longer a problem: {}", it.summary),
            }
        }
    }
}

#[derive(Debug, PartialEq)]
enum Change {
    Appeared(Problem),
    Cleared(Problem),
}

/// When a problem was first and last seen.
struct Sighting {
    first: MonoTime,
    last: MonoTime,
    /// The problem as it was logged, once it has lasted long enough.
    logged: Option<Problem>,
}

/// The current problems, by ID and node.
#[derive(Default)]
struct ProblemLog(BTreeMap<(String, Option<NodeId>), Sighting>);

impl ProblemLog {
    /// Records the problems that exist `now`, and returns the changes to log.
    fn update(&mut self, problems: Vec<Problem>, now: MonoTime) -> Vec<Change> {
        // An agent without a majority cannot tell whether the other problems have ended.
        let is_blind = problems.iter().any(|it| it.id == NO_MAJORITY.id);
        let mut changes = Vec::new();
        for problem in problems {
            let new = Sighting {
                first: now,
                last: now,
                logged: None,
            };
            let sighting = self.0.entry((problem.id.clone(), problem.node)).or_insert(new);
            sighting.last = now;
            let settling = match problem.severity {
                Severity::Unknown => UNKNOWN_SETTLING_TIME,
                _ => SETTLING_TIME,
            };
            if sighting.logged.is_none() && now.since(sighting.first) >= settling {
                sighting.logged = Some(problem.clone());
                changes.push(Change::Appeared(problem));
            }
        }
        self.0.retain(|_, sighting| {
            let is_present = sighting.last == now;
            let may_still_exist = is_blind || now.since(sighting.last) < SETTLING_TIME;
            if is_present || (sighting.logged.is_some() && may_still_exist) {
                return true;
            }
            // A problem that was never logged is forgotten silently.
            changes.extend(sighting.logged.take().map(Change::Cleared));
            false
        });
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(id: &str) -> Problem {
        Problem {
            id: id.to_owned(),
            severity: Severity::Warning,
            node: None,
            summary: String::new(),
            cause: String::new(),
            remedy: String::new(),
        }
    }

    #[test]
    fn a_lasting_problem_is_logged_once_and_clears_only_on_evidence() {
        let mut log = ProblemLog::default();
        let mut at = |seconds: u64, ids: &[&str]| {
            log.update(
                ids.iter().map(|id| problem(id)).collect(),
                MonoTime(seconds * 1000),
            )
        };
        assert_eq!(at(0, &["brief", "lasting"]), []);
        assert_eq!(at(4, &["lasting"]), [Change::Appeared(problem("lasting"))]);
        assert_eq!(at(6, &[]), []);
        assert_eq!(at(8, &["lasting"]), []);
        assert_eq!(at(12, &[NO_MAJORITY.id]), []);
        assert_eq!(at(14, &[]), [Change::Cleared(problem("lasting"))]);
    }
}
