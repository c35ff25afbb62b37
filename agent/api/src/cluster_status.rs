//! Builds the cluster status for `pgctl` from the replicated state and each node's last report.
//!
//! `cluster` fills in the cluster-wide fields, and `StatusInputs::member` those of each node. The other functions
//! convert single values to the protobuf types in `wire`, whose field names are part of the public API.
//!
//! The primary is called the `holder`, because it holds the lease: the time-limited permission to accept writes. An
//! `epoch` is a numbered period with at most one holder.

use super::feature_level::feature_level;
use super::{assessment, milliseconds, restarts, site};
use agent_core::catalog::node_problems;
use agent_core::cluster::{ClusterState, EpochRecord, FailoverRisk, Member, MemberKind, SyncMode};
use agent_core::ids::NodeId;
use agent_core::probe_results::Disk;
use agent_core::reason::Reason;
use agent_core::view::{
    ClusterView, FenceLayer, MemberRole, MemberState, NodeReport, PgObservation, Server, WatchdogReport,
};
use agent_health::{Answer, Assessment, Evidence, assess};
use agent_ports::{Consensus, Overview};
use pg_formats::{Lsn, Position};
use proto::control as wire;
use std::time::Duration;

/// Returns the cluster status according to this agent.
pub(super) fn cluster(consensus: &dyn Consensus, overview: &dyn Overview) -> wire::Cluster {
    let state = consensus.state();
    let view = overview.view();
    let evidence = assessment::evidence(&state, &view, consensus, overview);
    let inputs = StatusInputs {
        state: &state,
        view: &view,
        raft_leader: evidence.raft_leader(consensus.raft_leader()),
        assessment: assess(&evidence),
        evidence,
        overview,
    };
    let name = |node: NodeId| state.name_of(node);
    let (restart, last_restart) = restarts::describe(&state);
    wire::Cluster {
        name: state.name.clone(),
        cluster_id: state.cluster_id.clone(),
        system_id: state.system_id.map(|id| id.to_string()).unwrap_or_default(),
        epoch: state.epoch.0,
        holder: state.holder.map(name).unwrap_or_default(),
        timeline: state.timeline.0,
        writable: inputs.assessment.available == Answer::Yes && !state.is_standby_cluster(),
        raft_leader: inputs.raft_leader.map(name).unwrap_or_default(),
        members: state
            .members
            .iter()
            .map(|(node, member)| inputs.member(*node, member))
            .collect(),
        restore: state
            .restores
            .running
            .as_ref()
            .map_or_else(String::new, |running| {
                format!("{} on {}", running.phase.name(), name(running.node))
            }),
        sync: Some(sync_set(&state)),
        pause: state.pause.as_ref().map(|pause| wire::PauseState {
            reason: pause.reason.clone(),
            since_unix_ms: pause.since.0,
            until_unix_ms: pause.until.map(|until| until.0),
        }),
        switchover: state.switchover.as_ref().map(|running| wire::SwitchoverState {
            request: running.request.0.clone(),
            from: name(running.from),
            to: name(running.to),
            phase: running.phase.name().to_owned(),
            since_unix_ms: running.since.0,
            ..Default::default()
        }),
        last_switchover: state
            .last_switchover
            .as_ref()
            .map(|last| wire::SwitchoverOutcome {
                request: last.request.0.clone(),
                from: name(last.from),
                to: name(last.to),
                succeeded: last.succeeded,
                message: last.message.clone(),
            }),
        // The manual failover that an operator has requested, if any.
        failover_order: state
            .manual_failover
            .as_ref()
            .map(|failover| wire::FailoverOrder {
                request: failover.request.0.clone(),
                to: name(failover.to),
                accept_data_loss: failover.accept_data_loss,
                since_unix_ms: failover.since.0,
            }),
        history: state
            .history
            .iter()
            .map(|record| epoch_record(&state, record))
            .collect(),
        answered_by: name(consensus.node_id()),
        applied_index: consensus.applied_index(),
        // The Raft log index up to which changes are visible on all nodes.
        visible_index: super::visibility::visible_index(consensus, overview),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        planned_switchover: state
            .planned_switchover
            .as_ref()
            .map(|planned| wire::PlannedSwitchover {
                to: planned.to.map(|to| state.name_of(to)).unwrap_or_default(),
                due_unix_ms: planned.due.0,
            }),
        restart,
        last_restart,
        // Describes the replication from another cluster, if this is a standby cluster.
        site: site::describe(&state, &view),
        safety: Some(assessment::describe(&state, &inputs.assessment)),
        // The reason why all clients are rejected, or empty if they are accepted.
        clients_refused: state.clients.refused.clone().unwrap_or_default(),
        // The feature level is the protocol version that all agents understand.
        feature_level: Some(feature_level(&state, &view, consensus, |node| {
            overview.report_age(node)
        })),
    }
}

/// The sources of the status. `state` is replicated through Raft, `view` has each node's last report, and `overview`
/// knows the age of each report.
struct StatusInputs<'a> {
    state: &'a ClusterState,
    view: &'a ClusterView,
    raft_leader: Option<NodeId>,
    evidence: Evidence<'a>,
    assessment: Assessment,
    overview: &'a dyn Overview,
}

impl StatusInputs<'_> {
    fn report(&self, node: NodeId) -> Option<&NodeReport> {
        self.view.reports.get(&node).map(|(_, report)| &**report)
    }

    fn primary_wal_end(&self) -> Option<Lsn> {
        let holder = self.state.holder.filter(|it| !self.evidence.is_silent(*it))?;
        match &self.report(holder)?.pg.as_ref()?.server {
            Server::Primary(primary) => Some(primary.position.lsn),
            _ => None,
        }
    }

    fn member_state(&self, node: NodeId, kind: MemberKind) -> MemberState {
        match self.report(node) {
            None => MemberState::Unknown,
            Some(_) if self.evidence.is_silent(node) => MemberState::Silent,
            Some(report) => MemberState::reported(kind, report),
        }
    }

    /// Builds the status of one member from the replicated state and its last report. Fields that come from the report
    /// stay empty if the node has not reported.
    fn member(&self, node: NodeId, member: &Member) -> wire::Member {
        let mut status = self.member_from_state(node, member);
        let report = self.report(node);
        let pg = report.and_then(|report| report.pg.as_ref());
        let age = self.overview.report_age(node);
        status.role = MemberRole::of(member.kind, pg.map(|pg| &pg.server))
            .name()
            .to_owned();
        status.role_label = self.evidence.role(node).to_owned();
        status.state = self.member_state(node, member.kind).name().to_owned();
        status.warnings = assessment::member_warnings(&self.assessment, node);
        status.report_age_ms = age.map(milliseconds);
        status.settings_applied = self.settings_applied(report, member.kind);
        if let Some(report) = report {
            add_agent(&mut status, report);
            self.add_lease(&mut status, report, age.unwrap_or_default());
        }
        if let Some(pg) = pg {
            add_server(&mut status, pg);
            self.add_replication(&mut status, node, pg);
        }
        status
    }

    /// Returns the fields that need no report from the node.
    fn member_from_state(&self, node: NodeId, member: &Member) -> wire::Member {
        let state = self.state;
        // The reason why this node is not promoted automatically, if there is one.
        let held_back = state.no_failover_reason(node);
        wire::Member {
            id: node.0,
            name: member.name.clone(),
            kind: member.kind.name().to_owned(),
            // The addresses for other agents, for HTTP requests and for PostgreSQL clients.
            peer: member.peer.clone(),
            http: member.http.clone(),
            postgres: member.postgres.clone(),
            tags: state.tags_of(node),
            nofailover: member.kind == MemberKind::Data && held_back.is_some(),
            held_back: held_back.unwrap_or_default().to_owned(),
            maintenance: state.maintenance.contains(&node),
            maintenance_until_unix_ms: state.maintenance_until.get(&node).map(|until| until.0),
            holder: state.holder == Some(node),
            raft_leader: self.raft_leader == Some(node),
            voter: state.voters.all().contains(&node),
            // Commits wait for `k` of the rule's members, so nobody is synchronous if `k` is zero.
            in_sync_set: state
                .sync_rule()
                .is_some_and(|rule| rule.k > 0 && rule.members.contains(&node)),
            // Set if an operator has fenced the node.
            fenced: state.fenced.get(&node).map(|fence| wire::FenceState {
                reason: fence.reason.clone(),
                since_unix_ms: fence.since.0,
            }),
            ..Default::default()
        }
    }

    /// Returns false without a report, and `None` if the agent does not report its progress. Otherwise a witness always
    /// counts as up to date.
    fn settings_applied(&self, report: Option<&NodeReport>, kind: MemberKind) -> Option<bool> {
        let Some(report) = report else {
            return Some(false);
        };
        let is_current = report.progress?.settings_version >= Some(self.state.settings.version);
        Some(is_current || kind == MemberKind::Witness)
    }

    /// Adds the state of the node's own lease (`report.holder`). It is current only if it belongs to this epoch.
    fn add_lease(&self, status: &mut wire::Member, report: &NodeReport, report_age: Duration) {
        if let Some(lease) = report.holder.filter(|lease| lease.epoch == self.state.epoch) {
            status.lease_left_ms = Some(milliseconds(lease.left.saturating_sub(report_age)));
            // Whether the node accepts writes.
            status.gate_open = Some(lease.client_gate_open);
        }
    }

    /// Adds the server's WAL position and, for a standby, its upstream and lag.
    fn add_replication(&self, status: &mut wire::Member, node: NodeId, pg: &PgObservation) {
        status.timeline = pg.position().map(|position| position.timeline.0);
        status.lsn = pg.position().map(|position| position.lsn.to_string());
        let Server::Standby(standby) = &pg.server else {
            return;
        };
        status.replay_lsn = Some(standby.replay.to_string());
        status.replay_age_ms = standby.replay_age_ms;
        if let Some(upstream) = &standby.upstream {
            status.upstream = format!("{}:{}", upstream.host, upstream.port);
        }
        // The lag needs two current positions in the same history.
        let diagnosis = pg.not_streaming.as_ref();
        let has_discarded_wal = self.state.has_abandoned_history(node, standby.position)
            || diagnosis.is_some_and(|it| it.discarded_after().is_some());
        if let Some(primary_wal_end) = self.primary_wal_end()
            && !self.evidence.is_silent(node)
            && !has_discarded_wal
        {
            status.lag_bytes = Some(primary_wal_end.bytes_since(standby.position.lsn));
            status.replay_lag_bytes = Some(primary_wal_end.bytes_since(standby.replay));
        }
    }
}

/// Adds what the node reports about its agent.
fn add_agent(status: &mut wire::Member, report: &NodeReport) {
    status.agent_version = report.agent_version.clone();
    status.uptime_s = report.uptime_s;
    status.applied_index = report.applied;
    status.effective_index = report.progress.map(|progress| progress.effective);
    status.ailments = health_problems(report);
    // Three mechanisms stop a primary whose lease has expired. The watchdog resets the machine, the guard is a
    // separate process that kills the server, and the kernel lease is a packet filter that blocks clients.
    status.watchdog = report.watchdog.as_ref().map(watchdog);
    if let Some(fencing) = &report.fencing {
        status.guard = Some(fence_layer(&fencing.guard));
        status.kernel_lease = Some(fence_layer(&fencing.kernel_lease));
    }
    // Whether the agent accepts unauthenticated clients.
    status.open_port = report.open_port;
    // The longest delay of a lease datagram from any node since the agent started.
    status.longest_silence_ms = report.silences_ms.iter().map(|(_, ms)| *ms).max();
}

/// Adds what the node reports about its server, apart from replication.
fn add_server(status: &mut wire::Member, pg: &PgObservation) {
    status.version_num = pg.version_num;
    status.trouble = pg.last_error.clone().unwrap_or_default();
    status.disks = pg.probes.disks.iter().map(disk).collect();
    // Whether the server presents a certificate from the cluster's CA.
    status.certified = pg.certified;
    status.pending_restart = pg.pending_restart.clone();
    // Settings that an operator has lowered, and that take effect when the primary restarts in place.
    status.lowered = pg.lowered.clone();
    // Cluster-wide PostgreSQL settings for which the node's `node.toml` has another value.
    status.overridden_settings = pg.overridden_settings.clone();
    status.ineffective_settings = pg.ineffective_settings.clone();
}

/// Converts the usage of a volume. The ballast is reserved space that the agent frees when the volume is full.
fn disk(disk: &Disk) -> wire::Disk {
    wire::Disk {
        path: disk.path.clone(),
        data: disk.data,
        wal: disk.wal,
        free_bytes: disk.free_bytes,
        total_bytes: disk.total_bytes,
        ballast_bytes: disk.ballast_bytes,
    }
}

/// Returns the health problems that the node derived from its probes.
fn health_problems(report: &NodeReport) -> Vec<String> {
    // `explain` lists the checks behind the node's current decision. A check that is not `open` has failed, and `found`
    // describes what it observed.
    let is_problem = |reason: &&Reason| !reason.open && node_problems().any(|it| it.id == reason.id);
    report
        .explain
        .iter()
        .filter(is_problem)
        .map(|reason| reason.found.clone())
        .collect()
}

/// Describes synchronous replication. While the set of synchronous standbys is changing, several rules apply at once.
fn sync_set(state: &ClusterState) -> wire::SyncSet {
    let rule = state.sync_rule();
    // `k` is the number of standbys that must have a commit. It is zero in asynchronous or degraded operation.
    let required = rule.map(|rule| rule.k).unwrap_or_default();
    wire::SyncSet {
        mode: state.settings.sync_mode.name().to_owned(),
        required,
        members: rule
            .map(|rule| rule.members.iter().map(|node| state.name_of(*node)).collect())
            .unwrap_or_default(),
        changing: state.has_multiple_sync_rules(),
        degraded: state.settings.sync_mode != SyncMode::Async && required < state.required_standbys(),
        ..Default::default()
    }
}

/// Converts an entry of the cluster's history. Its `steps` are the timed phases that led up to the epoch. This adds the
/// step `promotion`: the time from the start of the epoch (`granted_at`) until the primary accepted writes
/// (`opened_at`).
fn epoch_record(state: &ClusterState, record: &EpochRecord) -> wire::EpochRecord {
    let promotion = record
        .opened_at
        .and_then(|at| Some(("promotion".to_owned(), at.0.checked_sub(record.granted_at.0)?)));
    let steps = record.steps.iter().cloned().chain(promotion);
    wire::EpochRecord {
        steps: steps
            .map(|(name, duration_ms)| wire::EpochStep { name, duration_ms })
            .collect(),
        epoch: record.epoch.0,
        holder: record.holder_name.clone(),
        cause: record.cause.name().to_owned(),
        why: state.explain_grant(record),
        // The checks that permitted the promotion, as text.
        proof: record.proof.clone(),
        timeline: record.timeline.0,
        lsn: record.position.map(|position| position.lsn.to_string()),
        granted_at_unix_ms: record.granted_at.0,
        opened_at_unix_ms: record.opened_at.map(|at| at.0),
        may_have_lost_bytes: record.may_have_lost_bytes,
        // The evidence that this epoch's primary was powered off.
        stonith: record
            .stonith
            .iter()
            .map(|proof| wire::StonithProof {
                node: record.holder_name.clone(),
                by: proof.by.clone(),
                device: proof.device.clone(),
                exit_code: proof.exit_code,
                output: proof.output.clone(),
                began_at_unix_ms: proof.began.0,
                at_unix_ms: proof.at.0,
            })
            .collect(),
        ..Default::default()
    }
}

/// Converts the state of one fencing mechanism: the guard process or the kernel's packet filter.
fn fence_layer(layer: &FenceLayer) -> wire::FenceLayer {
    wire::FenceLayer {
        state: layer.state.name().to_owned(),
        detail: layer.detail.clone(),
        ..Default::default()
    }
}

fn watchdog(report: &WatchdogReport) -> wire::WatchdogState {
    wire::WatchdogState {
        state: report.state.name().to_owned(),
        required: report.required,
        timeout_s: report.timeout_s,
        detail: report.detail.clone(),
        ..Default::default()
    }
}

/// Converts one check of a decision to protobuf. `open` means that it passed, `found` is what it observed, and `next`
/// is a hint.
pub(super) fn gate(reason: Reason) -> wire::Gate {
    wire::Gate {
        id: reason.id,
        open: reason.open,
        found: reason.found,
        next: reason.next,
    }
}

/// Converts a failover risk assessment to protobuf.
pub(super) fn risk(state: &ClusterState, risk: &FailoverRisk) -> wire::FailoverRisk {
    let lsn = |position: Option<Position>| position.map(|position| position.lsn.to_string());
    wire::FailoverRisk {
        to: state.name_of(risk.target),
        lost_slots: risk.lost_slots.clone(),
        target_lsn: lsn(risk.target_position),
        target_timeline: risk.target_position.map(|position| position.timeline.0),
        target_report_age_ms: risk.target_age.map(milliseconds),
        primary_lsn: lsn(risk.primary_position),
        primary_report_age_ms: risk.primary_age.map(milliseconds),
        bytes_at_risk: risk.bytes,
        span_at_risk_ms: risk.loss_window.map(milliseconds),
        acknowledged_is_safe: risk.acknowledged_is_safe,
        target_ready: risk.target_ready,
    }
}
