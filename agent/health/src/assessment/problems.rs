//! Finds the current problems of each node and of the whole cluster.
//!
//! Every check that a node reports as blocked is a problem unless it is listed in [`HARMLESS_CHECKS`], so that a new
//! check, or one of a newer agent, cannot go unnoticed.

use super::evidence::describe_server;
use super::{Answer, Evidence, OLDER_AGENT, Problem, Severity};
use agent_core::cluster::{JobKind, JobOutcome, MemberKind, ProcedureKind, ProcedureState, SyncMode};
use agent_core::outage_risks::FAILING_ARCHIVER_DELAY;
use agent_core::readiness::{Check, Readiness};
use agent_core::reason::Reason;
use agent_core::shared_config::differences;
use agent_core::view::{FenceLayerState, NodeReport, Server, WatchdogState};
use std::time::Duration;

/// Checks that block during normal operation, or whose condition is reported from other evidence.
const HARMLESS_CHECKS: [&str; 5] = [
    "server-free",
    "synchronous-set-settled",
    "watchdog-armed",
    "copy-spares-the-primary",
    "not-fenced-by-hand",
];

/// The description of each blocked check that is a problem of its own, to follow the node's name. Any other check is
/// given as the cause if the node is not streaming.
const CHECK_SUMMARIES: [(&str, &str); 19] = [
    (
        "server-works",
        "is slow to answer its agent, or rejects its logins",
    ),
    ("disk-takes-writes", "has a disk that is not completing writes"),
    ("disk-has-room", "has a full data or WAL volume"),
    ("connections-are-free", "has no free connections"),
    ("server-stays-up", "has a server that crashes repeatedly"),
    ("settings-take-effect", "has settings that are not in effect"),
    ("poolers-respond", "cannot control a connection pooler"),
    ("virtual-ip-works", "cannot manage the virtual IP"),
    (
        "ports-are-forwarded",
        "cannot forward its ports to the upgraded cluster",
    ),
    (
        "passwords-applied",
        "cannot set the passwords of the agents' roles",
    ),
    ("hooks-succeed", "has a hook that failed"),
    (
        "commits-reach-another-site",
        "commits without a copy at another site",
    ),
    ("logical-slots-are-kept", "lacks replication slots of the primary"),
    ("certificates-last", "has a certificate that expires soon"),
    (
        "subscriptions-are-safe",
        "has a subscription that can lose rows in a failover",
    ),
    ("risks-are-known", "cannot be checked for outage risks"),
    ("wal-is-archived", "is not archiving its WAL"),
    (
        "wraparound-is-distant",
        "is approaching transaction ID wraparound",
    ),
    (
        "consumers-keep-up",
        "has a replication slot that is far behind or lost",
    ),
];

/// WAL that has waited longer than this to be archived causes a warning.
const ARCHIVE_DELAY_MS: u64 = 300_000;
/// The same limit, once any attempt to archive has failed.
const FAILING_ARCHIVE_DELAY_MS: u64 = 60_000;

/// Returns the problems of each node, then those of the whole cluster.
pub(super) fn find(evidence: &Evidence<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for node in evidence.state.members.keys() {
        let Some(report) = evidence.report(*node) else {
            let remedy = "Start its agent, or check its network.";
            problems.push(evidence.problem(*node, "not-responding", "is not responding", remedy));
            continue;
        };
        let mut node = NodeProblems {
            evidence,
            report,
            found: Vec::new(),
        };
        node.contact();
        node.manual_fence();
        node.blocked_checks();
        node.takeover_checks();
        node.standby();
        node.fencing();
        node.archiving();
        problems.append(&mut node.found);
        problems.extend(super::limits::of_node(evidence, report));
    }
    problems.extend(differing_configuration(evidence));
    problems.extend(failing_majority(evidence));
    problems.extend(reduced_protection(evidence));
    problems.extend(procedures(evidence));
    problems.extend(super::limits::upgrade(evidence));
    problems.extend(backups(evidence));
    problems.extend(differing_data(evidence));
    problems
}

/// Collects the problems of one responding node.
struct NodeProblems<'a> {
    evidence: &'a Evidence<'a>,
    report: &'a NodeReport,
    found: Vec<Problem>,
}

impl NodeProblems<'_> {
    /// Adds a warning, or adds the cause to an earlier one with the same summary.
    fn add(&mut self, id: &str, predicate: &str, cause: &str, remedy: &str) {
        let problem = self.evidence.problem(self.report.node, id, predicate, remedy);
        match self.found.iter_mut().find(|it| it.summary == problem.summary) {
            Some(earlier) if earlier.cause.contains(cause) => {}
            Some(earlier) => earlier.cause = format!("{}; {cause}", earlier.cause),
            None => self.found.push(problem.with_cause(cause)),
        }
    }

    fn add_unknown(&mut self, id: &str, predicate: &str, cause: &str, remedy: &str) {
        let problem = self.evidence.problem(self.report.node, id, predicate, remedy);
        self.found
            .push(problem.with_cause(cause).with_severity(Severity::Unknown));
    }

    fn has_server(&self) -> bool {
        let member = self.evidence.state.members.get(&self.report.node);
        member.is_some_and(|member| member.kind == MemberKind::Data)
    }

    fn should_stream(&self) -> bool {
        let (state, node) = (self.evidence.state, self.report.node);
        let is_primary = state.holder == Some(node) && !state.is_standby_cluster();
        self.has_server() && !is_primary && !state.fenced.contains_key(&node)
    }

    /// Reports missing messages between the agents.
    fn contact(&mut self) {
        if self.evidence.misses_renewals(self.report.node) {
            let remedy = "Allow UDP traffic between all nodes on the port of \"peer.listen\".";
            self.add(
                "no-renewals",
                "receives no lease renewals from the primary",
                "",
                remedy,
            );
        }
        if self.evidence.is_late(self.report.node) {
            let remedy = "If this persists, check its agent and its network.";
            self.add_unknown("report-late", "has not reported for several seconds", "", remedy);
        }
    }

    /// Reports that an operator has fenced the node. Maintenance mode is a problem only if it makes a loss fatal.
    fn manual_fence(&mut self) {
        let (state, node) = (self.evidence.state, self.report.node);
        let name = state.name_of(node);
        if let Some(fence) = state.fenced.get(&node) {
            let remedy = format!("Run \"pgctl unfence {name}\".");
            self.add("fenced", "is fenced", &fence.reason, &remedy);
        }
    }

    /// Reports the node's blocked checks, and a standby that is not streaming.
    fn blocked_checks(&mut self) {
        let report = self.report;
        // One slow observation of a loaded server is harmless. The probes show whether it lasts.
        let answers_probes = report.pg.as_ref().is_some_and(|pg| pg.probes.none_late());
        let is_harmless =
            |id: &str| HARMLESS_CHECKS.contains(&id) || (id == "server-answers" && answers_probes);
        // The agent also lists its failed takeover checks here. Those are reported from their results.
        let is_takeover_check = |reason: &Reason| {
            let mut failures = report.readiness.iter().flat_map(Readiness::failures);
            failures.any(|(_, cause, _)| cause == reason.found)
        };
        let mut others = Vec::new();
        for reason in report
            .explain
            .iter()
            .filter(|it| !it.open && !is_harmless(&it.id) && !is_takeover_check(it))
        {
            match CHECK_SUMMARIES.iter().find(|(id, _)| *id == reason.id) {
                Some((id, predicate)) => self.add(id, predicate, &reason.found, &reason.next),
                None => others.push(reason),
            }
        }
        match self.should_stream().then(|| self.evidence.streams(report.node)) {
            Some(Answer::No) => return self.not_streaming(&others),
            Some(Answer::Unknown) => {
                let remedy = "If this persists, check the load and the agent's log on that node.";
                self.add_unknown("not-observed", "has not observed its server recently", "", remedy);
            }
            Some(Answer::Yes) | None => {}
        }
        for reason in others {
            let predicate = "reports a blocked check in \"pgctl explain\"";
            self.add(&reason.id, predicate, &reason.found, &reason.next);
        }
    }

    fn not_streaming(&mut self, blocked: &[&Reason]) {
        let pg = self.report.pg.as_ref();
        let mut causes =
            Vec::from_iter(pg.map(|pg| format!("PostgreSQL is {}", describe_server(&pg.server))));
        causes.extend(blocked.iter().map(|reason| reason.found.clone()));
        causes.extend(pg.and_then(|pg| pg.diverged.clone()));
        causes.extend(pg.and_then(|pg| pg.last_error.clone()));
        causes.dedup();
        let remedy = blocked.first().map_or("Run \"pgctl explain\".", |it| &it.next);
        self.add("not-streaming", "is not streaming", &causes.join("; "), remedy);
    }

    fn takeover_checks(&mut self) {
        let report = self.report;
        let Some(readiness) = &report.readiness else {
            let cause = format!("its agent has version {}", report.agent_version);
            let predicate = "does not report takeover checks";
            return self.add_unknown(OLDER_AGENT, predicate, &cause, "Upgrade its agent.");
        };
        for (check, cause, remedy) in readiness.failures() {
            let id = format!("takeover-{}", check.name());
            self.add(&id, check.failure_summary(), cause, remedy);
        }
        let unknowns: Vec<String> = readiness
            .unknowns()
            .map(|(check, why)| format!("{}: {why}", check.name()))
            .collect();
        if !unknowns.is_empty() {
            let predicate = "has takeover checks without a result";
            let remedy = "If this persists, check the agent's log on that node.";
            self.add_unknown("takeover-unknown", predicate, &unknowns.join("; "), remedy);
        }
    }

    /// Reports a running standby whose replay is paused, or that would take over with outdated settings.
    fn standby(&mut self) {
        let (evidence, report) = (self.evidence, self.report);
        let Some(pg) = report.pg.as_ref().filter(|_| self.should_stream()) else {
            return;
        };
        let Server::Standby(standby) = &pg.server else {
            return;
        };
        if standby.replay_paused && evidence.passes(report.node, Check::Replay) != Answer::No {
            let remedy = "Run \"SELECT pg_wal_replay_resume()\" on that node.";
            self.add("replay-paused", "has paused WAL replay", "", remedy);
        }
        // Compare only servers that have applied the same settings, and not during a rolling restart.
        let settings_version = |report: &NodeReport| report.progress.and_then(|it| it.settings_version);
        let primary = evidence
            .holder_report()
            .filter(|primary| settings_version(primary) == settings_version(report))
            .and_then(|primary| primary.pg.as_ref())
            .filter(|primary| matches!(primary.server, Server::Primary(_)));
        let Some(primary) = primary.filter(|_| evidence.state.restart.is_none()) else {
            return;
        };
        let mut pending = pg.pending_restart.clone();
        pending.retain(|setting| !primary.pending_restart.contains(setting));
        if !pending.is_empty() {
            let predicate = "needs a restart for changes that are not pending on the primary";
            let remedy = "Run \"pgctl restart --pending\".";
            self.add("restart-pending", predicate, &pending.join(", "), remedy);
        }
    }

    /// Reports the fencing mechanisms without which the node cannot be primary. The others are optional.
    fn fencing(&mut self) {
        let report = self.report;
        let guard = report.fencing.as_ref().map(|fencing| &fencing.guard);
        if let Some(guard) = guard.filter(|guard| guard.state == FenceLayerState::Missing) {
            let remedy = "The agent starts the guard automatically. If this persists, check its log.";
            self.add("guard-missing", "has no guard process", &guard.detail, remedy);
        }
        let watchdog = report.watchdog.as_ref();
        if let Some(watchdog) = watchdog.filter(|it| it.required && it.state == WatchdogState::Absent) {
            let remedy = "Provide the device, or change \"fencing.watchdog\" in node.toml.";
            self.add(
                "watchdog-missing",
                "lacks its required watchdog",
                &watchdog.detail,
                remedy,
            );
        }
    }

    fn archiving(&mut self) {
        let (evidence, report) = (self.evidence, self.report);
        let Some(archive) = &report.archive else {
            let mut reports = evidence.reports.keys().filter_map(|node| evidence.report(*node));
            if report.pg.is_some() && reports.any(|other| other.archive.is_some()) {
                let remedy = "Add the cluster's repository to its node.toml, and restart its agent.";
                self.add("no-repository", "has no backup repository", "", remedy);
            }
            return;
        };
        let status = "Run \"pgctl wal status\" on that node.";
        if archive.lacks_key {
            let predicate = "cannot archive without the repository's current encryption key";
            let remedy = format!("Set \"key_file\" in its node.toml. {status}");
            self.add("repository-key-missing", predicate, "", &remedy);
        } else if !archive.repository_errors.is_empty() {
            let predicate = "cannot use the cluster's shared backup repository";
            let remedy = format!("Check that every data node reaches the same repository. {status}");
            self.add(
                "repository-unusable",
                predicate,
                &archive.repository_errors.join("; "),
                &remedy,
            );
        } else if let Some(error) = &archive.record_error {
            let predicate = "could not store the cluster's configuration in a repository";
            self.add("configuration-not-stored", predicate, error, status);
        }
        let cause = format!("files waiting: {}", archive.ready);
        let waited = Duration::from_millis(archive.oldest_ready_ms.unwrap_or_default());
        if let Some(error) = archive
            .archiving_error
            .as_ref()
            .filter(|_| waited > FAILING_ARCHIVER_DELAY)
        {
            self.add(
                "archiving-late",
                "is not archiving its WAL",
                &format!("{error}; {cause}"),
                status,
            );
        } else if archive.oldest_ready_ms > Some(ARCHIVE_DELAY_MS) {
            let predicate = "has not archived its WAL for over 5 minutes";
            self.add("archiving-late", predicate, &cause, status);
        } else if archive.failed > 0 && archive.oldest_ready_ms > Some(FAILING_ARCHIVE_DELAY_MS) {
            let predicate = "has had archiving errors, and WAL has waited for over a minute";
            self.add("archiving-late", predicate, &cause, status);
        }
    }
}

/// Reports the shared keys of `node.toml` in which nodes differ.
fn differing_configuration(evidence: &Evidence<'_>) -> Vec<Problem> {
    let members = evidence.state.members.keys();
    let reported = members.filter_map(|node| Some((*node, evidence.report(*node)?.config.as_deref()?)));
    let remedy = "Make these keys of node.toml, and the files that they name, equal on both nodes, and run \"sudo \
                  systemctl reload pgctl-agent\". A parameter can also come from ALTER SYSTEM: reset it there, and \
                  use \"pgctl config set\". List an intended difference in \"node.overrides\".";
    differences(evidence.state, &reported.collect())
        .into_iter()
        .map(|((node, other), keys)| {
            let (other, keys) = (evidence.state.name_of(other), Vec::from_iter(keys).join(", "));
            evidence.problem(
                node,
                "configuration-differs",
                &format!("differs from {other} in {keys}"),
                remedy,
            )
        })
        .collect()
}

/// Reports this node's failing state volume, which may be the reason why the agents have no Raft leader.
pub(super) fn own_state_volume(evidence: &Evidence<'_>) -> Option<Problem> {
    let readiness = evidence.report(evidence.me)?.readiness.as_ref()?;
    let (check, cause, remedy) = readiness.failures().find(|it| it.0 == Check::StateVolume)?;
    let id = format!("takeover-{}", check.name());
    let problem = evidence.problem(evidence.me, &id, check.failure_summary(), remedy);
    Some(problem.with_cause(cause))
}

/// Reports that the current majority depends on failing state volumes. Those agents cannot record a change of the
/// cluster, and might not start again.
fn failing_majority(evidence: &Evidence<'_>) -> Option<Problem> {
    let responding = evidence.responding();
    let mut failing = responding.clone();
    failing.retain(|node| evidence.passes(*node, Check::StateVolume) == Answer::No);
    let is_at_risk = !failing.is_empty() && !evidence.state.voters.is_majority(&(&responding - &failing));
    is_at_risk.then(|| {
        let names = evidence.names(failing);
        let summary = format!("the majority of the agents depends on the failing state volume of {names}");
        let remedy = "Fix these volumes now. Failover and changes to the cluster need a majority.";
        Problem::new("majority-at-risk", summary, remedy).with_severity(Severity::Critical)
    })
}

/// Reports that failover or synchronous replication is not working as configured.
fn reduced_protection(evidence: &Evidence<'_>) -> Vec<Problem> {
    let state = evidence.state;
    let mut problems = Vec::new();
    if let Some(pause) = &state.pause {
        let problem = Problem::new("paused", "automatic failover is paused", "Run \"pgctl resume\".");
        problems.push(problem.with_cause(&pause.reason));
    }
    let is_synchronous = state.settings.sync_mode != SyncMode::Async && !state.is_standby_cluster();
    if is_synchronous
        && state
            .sync_rule()
            .is_some_and(|rule| rule.k < state.required_standbys())
    {
        problems.push(Problem::new(
            "sync-degraded",
            "commits wait for fewer standbys than configured",
            "Bring a standby back, or add one.",
        ));
    }
    problems
}

/// Reports the procedures that have stopped until an operator acts.
fn procedures(evidence: &Evidence<'_>) -> Vec<Problem> {
    let state = evidence.state;
    let stopped = state.procedures.unfinished().filter_map(|record| {
        let status = state.procedure_status(record);
        // An upgrade normally waits for the operator before and after its cutover.
        let is_expected = record.key.kind == ProcedureKind::Upgrade && record.error.is_none();
        let cause = record.error.as_ref().map_or(&status.detail, |it| &it.message);
        let summary = format!(
            "procedure {} ({}) needs an operator",
            record.id,
            record.key.kind.name()
        );
        let remedy = format!("Run \"pgctl procedure show {}\".", record.id);
        (status.state == ProcedureState::NeedsOperator && !is_expected)
            .then(|| Problem::new("needs-operator", summary, remedy).with_cause(cause))
    });
    stopped.collect()
}

fn backups(evidence: &Evidence<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(archive) = evidence
        .holder_report()
        .and_then(|report| report.archive.as_ref())
    {
        if archive.missing_segments > Some(0) {
            let remedy = "Run \"pgctl wal holes\".";
            problems.push(Problem::new("archive-gaps", "the WAL archive has gaps", remedy));
        }
        // `missing_segments` is `None` until the archive has been checked.
        if archive.missing_segments.is_some() && archive.recoverable.is_none() {
            let remedy = "Run \"pgctl backup create\".";
            problems.push(Problem::new(
                "no-backup",
                "there is no complete, reliable backup",
                remedy,
            ));
        }
        if let Some(cause) = archive
            .unreliable_backup
            .as_ref()
            .filter(|_| archive.missing_segments.is_some())
        {
            let remedy = "Run \"pgctl backup create\" on a node whose data is intact.";
            problems.push(
                Problem::new("backup-unreliable", "the newest backup is unreliable", remedy)
                    .with_cause(cause),
            );
        }
        if archive.withholds_secrets {
            let summary =
                "the repositories lack the new cluster secret, because the old one gave access to their keys";
            let remedy = "Remove the old secret on all nodes. Then replace each repository key with \"pgctl repo rekey\".";
            problems.push(Problem::new("repository-key-outdated", summary, remedy));
        }
        for (node, member) in &evidence.state.members {
            let name = &member.name;
            let remedy = format!(
                "Mount any missing volume. Otherwise make an intact node the primary, and run \"pgctl reinit {name}\". \
                 Then run \"pgctl backup create --node {name}\"."
            );
            let problem = |cause| {
                evidence
                    .problem(
                        *node,
                        "data-damaged",
                        "had damaged data at its last backup",
                        &remedy,
                    )
                    .with_cause(cause)
            };
            problems.extend(archive.damaged_nodes.get(name).map(problem));
        }
    }
    for (kind, id, job) in [
        (JobKind::Backup, "backup-failed", "backup"),
        (JobKind::Dump, "dump-failed", "dump"),
        (JobKind::Expire, "expiration-failed", "expiration"),
        (JobKind::Drill, "drill-failed", "restore drill"),
        (JobKind::Verify, "verification-failed", "backup verification"),
    ] {
        let last = evidence.state.jobs.records.iter().rfind(|it| it.kind == kind);
        if last.is_some_and(|record| matches!(record.outcome, JobOutcome::Failed | JobOutcome::Alarm)) {
            let summary = format!("the last scheduled {job} failed");
            problems.push(Problem::new(id, summary, "Run \"pgctl backup schedule show\"."));
        }
    }
    problems
}

/// Reports the backups and standbys that differ from the primary. Only the cause names tables.
fn differing_data(evidence: &Evidence<'_>) -> Vec<Problem> {
    let records = evidence.state.comparisons().map(|(_, record)| record);
    let differing = records.filter(|record| !record.differences.is_empty());
    let problems = differing.map(|record| {
        let problem = match record.standby {
            Some(node) => {
                let name = evidence.state.name_of(node);
                let remedy = format!(
                    "Find out which node is right. If the primary is, run \"pgctl reinit {name}\", then \
                     \"pgctl backup drill --standby {name}\"."
                );
                evidence.problem(
                    node,
                    "standby-differs",
                    "has data that differs from the primary",
                    &remedy,
                )
            }
            None => Problem::new(
                "backup-differs",
                "a restored backup differs from the primary",
                "Take a full backup on the primary with \"pgctl backup create --node\", then run \"pgctl \
                 backup drill\". Check each standby with \"pgctl backup drill --standby\".",
            ),
        };
        let texts: Vec<&str> = record.differences.iter().map(|it| it.text.as_str()).collect();
        problem.with_cause(texts.join("; "))
    });
    problems.collect()
}
