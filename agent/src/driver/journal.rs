//! Logs each event of the cluster, and each problem as it appears and clears. Also records the last known primary.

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
/// The same for missing evidence.
const UNKNOWN_SETTLING_TIME: Duration = Duration::from_secs(15);

/// Runs until Raft stops.
pub async fn run(node: Arc<Node>, state_dir: PathBuf) {
    tokio::select! {
        () = follow_state(&node, state_dir) => {}
        () = follow_problems(&node) => {}
    }
}

async fn follow_state(node: &Node, state_dir: PathBuf) {
    // An agent replays the log at its start. The events from before were logged by its predecessor, or by other nodes.
    let now_ms = agent_ports::wall_time::stamp().0;
    let uptime_ms: u64 = node.clock.uptime().as_millis().try_into().unwrap_or(0);
    let started = now_ms.saturating_sub(uptime_ms);
    let (mut states, mut next_event) = (node.consensus.watch(), 0);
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
            && recorded
                .as_ref()
                .is_none_or(|old| old.epoch <= current.epoch && *old != current)
            && store_last_primary(path.clone(), current.clone()).await.is_ok()
        {
            recorded = Some(current);
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

async fn store_last_primary(path: PathBuf, primary: LastPrimary) -> std::io::Result<()> {
    run_blocking(move || agent_ports::durable::replace(&path, &serde_json::to_vec(&primary)?)).await
}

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
            let may_remain = is_blind || now.since(sighting.last) < SETTLING_TIME;
            let remains = sighting.last == now || (sighting.logged.is_some() && may_remain);
            if !remains && let Some(problem) = sighting.logged.take() {
                changes.push(Change::Cleared(problem));
            }
            remains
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
