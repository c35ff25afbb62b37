//! The one assessment of a cluster: whether it accepts writes, which losses it survives, and what is wrong with it.
//!
//! `pgctl status`, `list`, `top`, `topology`, `doctor` and `config check`, `/safety`, `/ui` and the metrics only display
//! its result. It predicts what the coordinator (the part of the Raft leader that decides on failovers) would do, and
//! decides nothing.
//!
//! Invariants:
//!
//! * A favorable answer needs fresh, positive evidence. Without evidence either way, the answer is unknown.
//! * Summaries and consequences contain only names of nodes, sites and keys, because the HTTP port shows them
//!   without authentication. Paths and values belong in [`Problem::cause`] and [`Problem::remedy`].

mod availability;
mod backups;
mod evidence;
pub(crate) mod limits;
mod problems;
pub(crate) mod service;
pub(crate) mod slots;
mod survival;
mod tolerance;

pub use backups::Backups;
pub use evidence::Evidence;
pub use slots::SlotStatus;
pub use tolerance::describe_fault_tolerance;

use agent_core::catalog::{Entry, problem};
use agent_core::cluster::JobKind;
use agent_core::ids::NodeId;
use agent_core::time::WallTime;

/// The result of [`assess`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assessment {
    pub verdict: Verdict,
    /// Whether clients can write. For a standby cluster, whether it is streaming from its source.
    pub available: Answer,
    /// The most severe first.
    pub problems: Vec<Problem>,
    /// The predicted effect of losing each responding node, then each site. Empty unless the cluster is available.
    pub losses: Vec<Loss>,
    pub backups: Backups,
    /// When the last successful test restore ended.
    pub last_drill: Option<WallTime>,
    /// `None` while the primary's slots are unknown.
    pub slots: Option<Vec<SlotStatus>>,
}

/// An answer that may lack evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Yes,
    No,
    Unknown,
}

/// The state of the cluster in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Available, without any problem, and known to survive the loss of any one node.
    Safe,
    /// Available, with a known problem.
    Degraded,
    Unavailable,
    /// Availability is unknown, or nothing is known to be wrong but evidence is missing.
    Unknown,
}

/// How much a problem matters, most severe first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Writes have stopped, or can stop without a further failure.
    Critical,
    Warning,
    /// Evidence is missing.
    Unknown,
}

/// One thing that is wrong, or not known to be right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// A stable kebab-case ID. For a blocked check of a node, this is the ID of that check.
    pub id: String,
    pub severity: Severity,
    /// `None` for a problem of the whole cluster.
    pub node: Option<NodeId>,
    /// One line that names the node. It may be shown without authentication.
    pub summary: String,
    /// The facts, with paths and original errors; may be empty. Only for authenticated callers.
    pub cause: String,
    /// What the operator should do. Only for authenticated callers.
    pub remedy: String,
}

/// The consequence of losing a node or a site, which is the set of nodes that have the same `site` tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// A node's name, or `site NAME`.
    pub lost: String,
    pub outcome: Outcome,
    pub consequence: String,
}

/// Whether writes would continue without an operator, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Survives,
    Unknown,
    /// Writes would depend on a node that has a known problem.
    AtRisk,
    Stops,
}

/// Assesses the cluster.
#[must_use]
pub fn assess(evidence: &Evidence<'_>) -> Assessment {
    let outage = availability::check(evidence).err();
    let available = match outage.as_ref().map(|problem| problem.severity) {
        None => Answer::Yes,
        Some(Severity::Unknown) => Answer::Unknown,
        Some(Severity::Critical | Severity::Warning) => Answer::No,
    };
    let mut problems: Vec<Problem> = outage.into_iter().collect();
    let mut losses = Vec::new();
    if evidence.reaches_majority() {
        problems.extend(problems::find(evidence));
        problems.extend(backups::problems(evidence));
        if available != Answer::No {
            problems.extend(service::problem(evidence));
        }
        if available == Answer::Yes {
            losses = survival::node_losses(evidence);
            // Sites cause no warning. With two of them, losing the one that has the majority is always fatal.
            problems.extend(survival::problems(&losses));
            losses.extend(survival::site_losses(evidence));
        }
    } else {
        // Only this node's own lease can show availability here. Otherwise the outage already names the missing
        // majority.
        if available == Answer::Yes {
            problems.push(availability::no_majority(evidence));
        }
        problems.extend(problems::of_own_node(evidence));
    }
    problems.sort_by_key(|problem| problem.severity);
    let verdict = verdict(available, problems.first().map(|problem| problem.severity));
    let last_drill = evidence.state.jobs.last_done.get(&JobKind::Drill);
    Assessment {
        verdict,
        available,
        problems,
        losses,
        backups: backups::known(evidence),
        last_drill: last_drill.map(|record| record.ended),
        slots: slots::find(evidence),
    }
}

/// `worst` is the severity of the most severe problem, if there is one.
fn verdict(available: Answer, worst: Option<Severity>) -> Verdict {
    match (available, worst) {
        (Answer::No, _) => Verdict::Unavailable,
        (Answer::Unknown, _) | (Answer::Yes, Some(Severity::Unknown)) => Verdict::Unknown,
        (Answer::Yes, Some(Severity::Critical | Severity::Warning)) => Verdict::Degraded,
        (Answer::Yes, None) => Verdict::Safe,
    }
}

impl Assessment {
    /// Returns the summary of each problem that should raise an alarm. An older agent cannot supply the evidence for
    /// "safe", but a rolling upgrade of the agents is no fault.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let has_older_agent = self.problems.iter().any(|it| it.id == problem::OLDER_AGENT.id);
        let expected = [problem::OLDER_AGENT.id, problem::LOSS_IS_UNKNOWN.id];
        let is_expected = |id: &str| has_older_agent && expected.contains(&id);
        let alarming = self.problems.iter().filter(|problem| !is_expected(&problem.id));
        alarming.map(|problem| problem.summary.clone()).collect()
    }
}

impl Problem {
    /// Creates a warning about the whole cluster.
    fn new(entry: &Entry) -> Problem {
        Problem {
            id: entry.id.to_owned(),
            severity: Severity::Warning,
            node: None,
            summary: entry.summary.to_owned(),
            cause: String::new(),
            remedy: entry.hint(""),
        }
    }

    fn with_summary(mut self, summary: impl Into<String>) -> Problem {
        self.summary = summary.into();
        self
    }

    /// Continues the summary.
    fn followed_by(self, text: &str) -> Problem {
        let summary = format!("{}{text}", self.summary);
        self.with_summary(summary)
    }

    fn with_remedy(mut self, remedy: impl Into<String>) -> Problem {
        self.remedy = remedy.into();
        self
    }

    fn with_severity(self, severity: Severity) -> Problem {
        Problem { severity, ..self }
    }

    fn with_cause(mut self, cause: impl Into<String>) -> Problem {
        self.cause = cause.into();
        self
    }
}

impl Answer {
    /// Returns `None` if the answer is unknown.
    #[must_use]
    pub fn known(self) -> Option<bool> {
        (self != Answer::Unknown).then_some(self == Answer::Yes)
    }
}

impl Verdict {
    pub const ALL: [Verdict; 4] = [
        Verdict::Safe,
        Verdict::Degraded,
        Verdict::Unavailable,
        Verdict::Unknown,
    ];

    /// Returns the stable name, for metrics labels and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Safe => "safe",
            Verdict::Degraded => "degraded",
            Verdict::Unavailable => "unavailable",
            Verdict::Unknown => "unknown",
        }
    }
}

impl Severity {
    /// Returns the stable name, for metrics labels and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Unknown => "unknown",
        }
    }
}

impl Outcome {
    /// Returns the stable name, for JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Outcome::Survives => "survives",
            Outcome::Unknown => "unknown",
            Outcome::AtRisk => "at-risk",
            Outcome::Stops => "stops",
        }
    }
}
