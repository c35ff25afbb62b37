//! The JSON bodies of the HTTP health endpoints. Fields use Patroni's names where Patroni has an equivalent; the others
//! are mostly under the `pgctl` key.
//!
//! The field names are part of the public API, and some are unusual: `holder` is the primary, `epoch` is the number of
//! its term, `gate_open` is whether it accepts writes, `trouble` is the last error, and `found` is the detail of a
//! failed check.

use super::request_context::RequestContext;
use super::{Answer, Evidence, HealthSnapshot, Loss, Outcome, RequestTime, patroni_bodies};
use agent_core::cluster::{ClusterState, Member, MemberKind};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::view::{PgObservation, PrimaryView, Server, StandbyView};
use serde_json::{Map, Value, json};
use std::time::Duration;

/// The prefixes of the event kinds that concern credentials. These endpoints need no authentication, so they do not
/// show even the times of such events.
const PRIVATE_EVENTS: [&str; 3] = ["access-", "invitation-", "passwords-"];
const MAX_EVENTS: usize = 12;

/// Describes this node. `failed_check` is the check that caused a 503, if any.
pub(super) fn node(snapshot: &HealthSnapshot, now: RequestTime, failed_check: Option<&Reason>) -> Value {
    let context = RequestContext { snapshot, now };
    let state = &snapshot.state;
    let mut body = Map::new();
    let pg = snapshot.probe.as_ref().map(|probe| probe.pg.as_ref());
    body.insert(
        "state".to_owned(),
        json!(pg.map_or("unknown", |pg| patroni_state(&pg.server))),
    );
    body.insert("role".to_owned(), json!(role(context.is_witness(), pg)));
    if let Some(pg) = pg {
        describe_server(&mut body, pg);
    }
    if let Some(started) = snapshot.server_started {
        body.insert(
            "postmaster_start_time".to_owned(),
            json!(patroni_bodies::time(started)),
        );
    }
    if let Some(restart) = scheduled_restart(snapshot, snapshot.node) {
        body.insert("scheduled_restart".to_owned(), restart);
    }
    if let Some(pause) = &state.pause {
        body.insert("pause".to_owned(), json!(true));
        body.insert("pause_reason".to_owned(), json!(pause.reason));
    }
    if state.holder.is_none() {
        body.insert("cluster_unlocked".to_owned(), json!(true));
    }
    if context.in_synchronous_set() {
        body.insert("quorum_standby".to_owned(), json!(true));
    }
    let tags = state.tags_of(snapshot.node);
    if !tags.is_empty() {
        body.insert("tags".to_owned(), json!(tags));
    }
    if let Some(id) = state.system_id {
        body.insert("database_system_identifier".to_owned(), json!(id.to_string()));
    }
    body.insert(
        "patroni".to_owned(),
        json!({ "version": patroni_bodies::VERSION, "scope": state.name, "name": snapshot.name }),
    );
    body.insert("pgctl".to_owned(), pgctl_section(&context));
    body.insert(
        "reason".to_owned(),
        failed_check.map_or(
            Value::Null,
            |reason| json!({ "id": reason.id, "found": reason.found }),
        ),
    );
    Value::Object(body)
}

/// Returns the fields under the `pgctl` key. `probe_age_ms` is the age of the last observation of the server, and
/// `loop_age_ms` is the time since the agent's main loop last ran.
fn pgctl_section(context: &RequestContext<'_>) -> Value {
    let snapshot = context.snapshot;
    let state = &snapshot.state;
    let raft_leader = context.evidence().raft_leader(snapshot.raft_leader);
    json!({
        "version": snapshot.agent_version,
        "node": snapshot.node,
        "epoch": state.epoch,
        "holder": state.holder.map(|node| state.name_of(node)),
        "lease_left_ms": context.lease_remaining().map(millis),
        "gate_open": snapshot.client_gate_open,
        "fencing": snapshot.fencing,
        "probe_age_ms": context.probe_age().map(millis),
        "loop_age_ms": millis(context.loop_age()),
        "sync_mode": state.settings.sync_mode,
        "maintenance": state.maintenance.contains(&snapshot.node),
        "raft_leader": raft_leader.map(|node| state.name_of(node)),
    })
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn describe_server(body: &mut Map<String, Value>, pg: &PgObservation) {
    body.insert("server_version".to_owned(), json!(pg.version_num));
    if !pg.pending_restart.is_empty() {
        body.insert("pending_restart".to_owned(), json!(true));
        body.insert("pending_restart_settings".to_owned(), json!(pg.pending_restart));
    }
    if let Some(last_error) = &pg.last_error {
        body.insert("trouble".to_owned(), json!(last_error));
    }
    match &pg.server {
        Server::Primary(primary) => {
            body.insert("timeline".to_owned(), json!(primary.position.timeline));
            body.insert("xlog".to_owned(), json!({ "location": primary.position.lsn.0 }));
            body.insert("replication".to_owned(), replication(primary));
        }
        Server::Standby(standby) => {
            body.insert("timeline".to_owned(), json!(standby.position.timeline));
            body.insert("replication_state".to_owned(), json!(replication_state(standby)));
            body.insert(
                "xlog".to_owned(),
                json!({
                    "received_location": standby.position.lsn.0,
                    "replayed_location": standby.replay.0,
                    "replay_age_ms": standby.replay_age_ms,
                    "paused": standby.replay_paused,
                }),
            );
        }
        Server::NoData
        | Server::Unusable { .. }
        | Server::Down
        | Server::Busy { .. }
        | Server::Starting { .. }
        | Server::Unresponsive { .. } => {}
    }
}

fn replication(primary: &PrimaryView) -> Value {
    let rows = primary.standbys.iter().map(|standby| {
        json!({
            "application_name": standby.application_name,
            "state": if standby.streaming { "streaming" } else { "catchup" },
            "sync_state": standby.sync_state,
            "flush_lag_bytes": primary.position.lsn.bytes_since(standby.flush),
            "replay_lag_bytes": primary.position.lsn.bytes_since(standby.replay),
        })
    });
    Value::Array(rows.collect())
}

fn replication_state(standby: &StandbyView) -> &'static str {
    match &standby.receiver {
        Some(receiver) if receiver.streaming => "streaming",
        _ => "in archive recovery",
    }
}

/// Lists the members in the format of Patroni's `/cluster`.
pub(super) fn cluster(snapshot: &HealthSnapshot, now: RequestTime) -> Value {
    let context = RequestContext { snapshot, now };
    let members: Vec<Value> = snapshot
        .state
        .members
        .iter()
        .map(|(node, member)| member_row(&context, *node, member))
        .collect();
    let state = &snapshot.state;
    let mut body = json!({
        "scope": state.name,
        "members": members,
        "pause": state.pause.is_some(),
        "epoch": state.epoch,
    });
    if let Some(planned) = &state.planned_switchover {
        body["scheduled_switchover"] = json!({
            "at": patroni_bodies::time(planned.due),
            "from": state.holder.map(|node| state.name_of(node)),
            "to": planned.to.map(|node| state.name_of(node)),
        });
    }
    body
}

/// Returns the time of the scheduled restart, if there is one and `node` is among the nodes that are `left` to restart.
fn scheduled_restart(snapshot: &HealthSnapshot, node: NodeId) -> Option<Value> {
    let restart = snapshot
        .state
        .restart
        .as_ref()
        .filter(|restart| restart.left.contains(&node))?;
    Some(json!({ "schedule": patroni_bodies::time(restart.due?) }))
}

/// Returns the safety assessment, the running procedures and the latest public events. Message texts are omitted
/// because they can quote SQL, paths and user names.
pub(super) fn safety(snapshot: &HealthSnapshot, now: RequestTime) -> Value {
    let state = &snapshot.state;
    let evidence = RequestContext { snapshot, now }.evidence();
    let assessment = super::assess(&evidence);
    let problems = assessment.problems.iter();
    let problems =
        problems.map(|it| json!({ "id": it.id, "severity": it.severity.name(), "summary": it.summary }));
    let roles = state.members.iter();
    let roles = roles.map(|(node, member)| (member.name.clone(), json!(evidence.role(*node))));
    let procedures = state.procedures.unfinished();
    let procedures = procedures.map(
        |record| json!({ "id": record.id, "kind": record.key.kind.name(), "started_ms": record.started }),
    );
    json!({
        "node": snapshot.name,
        "at_ms": snapshot.taken,
        "verdict": assessment.verdict.name(),
        "available": assessment.available == Answer::Yes,
        "warnings": assessment.warnings(),
        "problems": problems.collect::<Vec<_>>(),
        "roles": roles.collect::<Map<_, _>>(),
        "silent_s": silent_members(snapshot, now, &evidence),
        "losses": assessment.losses.iter().map(loss_row).collect::<Vec<_>>(),
        "recoverable": assessment.backups.recoverable(),
        "no_backup": assessment.backups == super::Backups::None,
        "backups_as_of_ms": assessment.backups.as_of(),
        "last_drill_ms": assessment.last_drill,
        "procedures": procedures.collect::<Vec<_>>(),
        "events": latest_public_events(state),
    })
}

/// Describes a hypothetical failure, and whether the cluster would survive it.
fn loss_row(loss: &Loss) -> Value {
    json!({
        "lost": loss.lost,
        "survived": loss.outcome == Outcome::Survives,
        "outcome": loss.outcome.name(),
        "consequence": loss.consequence,
    })
}

/// Maps the name of each silent member to the seconds since its last report.
fn silent_members(
    snapshot: &HealthSnapshot,
    now: RequestTime,
    evidence: &Evidence<'_>,
) -> Map<String, Value> {
    let mut silent = Map::new();
    for (node, member) in &snapshot.state.members {
        if evidence.is_silent(*node)
            && let Some((at, _)) = snapshot.view.reports.get(node)
        {
            silent.insert(member.name.clone(), json!(now.mono.since(*at).as_secs()));
        }
    }
    silent
}

fn latest_public_events(state: &ClusterState) -> Vec<Value> {
    let newest_first = state.events.iter().rev();
    newest_first
        .filter(|event| !PRIVATE_EVENTS.iter().any(|it| event.kind.starts_with(it)))
        .take(MAX_EVENTS)
        .map(|event| json!({ "at_ms": event.at, "kind": event.kind }))
        .collect()
}

/// Describes one member for `/cluster`, based on its latest report.
fn member_row(context: &RequestContext<'_>, node: NodeId, member: &Member) -> Value {
    let state = &context.snapshot.state;
    let report = context.snapshot.view.reports.get(&node);
    let age = report.map(|(at, _)| context.now.mono.since(*at));
    let is_fresh = age.is_some_and(|age| age <= context.max_age());
    // Use what the member says about its server only if the report is fresh.
    let pg = report
        .filter(|_| is_fresh)
        .and_then(|(_, report)| report.pg.as_ref());
    let member_state = match pg.map(|pg| &pg.server) {
        _ if member.kind == MemberKind::Witness && is_fresh => "running",
        Some(Server::Standby(standby)) => replication_state(standby),
        Some(server) => patroni_state(server),
        None => "unknown",
    };
    let mut row = Map::new();
    row.insert("name".to_owned(), json!(member.name));
    row.insert("role".to_owned(), json!(member_role(state, node, member)));
    row.insert("state".to_owned(), json!(member_state));
    row.insert(
        "api_url".to_owned(),
        json!(format!("http://{}/patroni", member.http)),
    );
    if member.kind == MemberKind::Data {
        let (host, port) = member.postgres.rsplit_once(':').unwrap_or(("", ""));
        row.insert("host".to_owned(), json!(host));
        row.insert("port".to_owned(), json!(port.parse::<u16>().ok()));
        describe_member_server(&mut row, context, node, pg);
    }
    let tags = state.tags_of(node);
    if !tags.is_empty() {
        row.insert("tags".to_owned(), json!(tags));
    }
    row.insert("report_age_ms".to_owned(), json!(age.map(millis)));
    Value::Object(row)
}

fn member_role(state: &ClusterState, node: NodeId, member: &Member) -> &'static str {
    // `k` is the number of standbys that a commit waits for.
    let in_sync = state
        .sync_rule()
        .is_some_and(|rule| rule.k > 0 && rule.members.contains(&node));
    match member.kind {
        MemberKind::Witness => "witness",
        MemberKind::Data if state.holder == Some(node) => "leader",
        MemberKind::Data if in_sync => "quorum_standby",
        MemberKind::Data => "replica",
    }
}

fn describe_member_server(
    row: &mut Map<String, Value>,
    context: &RequestContext<'_>,
    node: NodeId,
    pg: Option<&PgObservation>,
) {
    let state = &context.snapshot.state;
    let timeline = pg.and_then(PgObservation::position).map(|it| it.timeline);
    row.insert("timeline".to_owned(), json!(timeline));
    if state.holder != Some(node) {
        let lag = pg.and_then(|pg| lag_bytes(context, pg));
        row.insert("lag".to_owned(), lag.map_or(json!("unknown"), |lag| json!(lag)));
    }
    if let Some(Server::Standby(standby)) = pg.map(|pg| &pg.server)
        && let Some(upstream) = &standby.upstream
    {
        let source = member_name_at(state, &upstream.host, upstream.port);
        row.insert("upstream".to_owned(), json!(source));
    }
    if pg.is_some_and(|pg| !pg.pending_restart.is_empty()) {
        row.insert("pending_restart".to_owned(), json!(true));
    }
    if let Some(restart) = scheduled_restart(context.snapshot, node) {
        row.insert("scheduled_restart".to_owned(), restart);
    }
}

fn lag_bytes(context: &RequestContext<'_>, standby: &PgObservation) -> Option<u64> {
    if context.primary_is_silent() {
        return None;
    }
    Some(
        context
            .reported_primary_lsn()?
            .bytes_since(standby.position()?.lsn),
    )
}

/// Returns the name of the member with this replication address.
fn member_name_at(state: &ClusterState, host: &str, port: u16) -> Option<String> {
    let mut nodes = state.members.keys().copied();
    let node = nodes.find(|node| state.replication_address(*node) == Some((host, port)))?;
    Some(state.name_of(node))
}

/// Lists the epochs, oldest first. `granted_at` is when the node was chosen as the primary, and `opened_at` is when it
/// began to accept writes.
pub(super) fn history(snapshot: &HealthSnapshot) -> Value {
    let rows = snapshot.state.history.iter().map(|record| {
        json!({
            "epoch": record.epoch,
            "timeline": record.timeline,
            "lsn": record.position.map(|position| position.lsn.0),
            "reason": record.why,
            "cause": record.cause,
            "granted_at_ms": record.granted_at,
            "opened_at_ms": record.opened_at,
            "new_leader": record.holder_name,
            "may_have_lost_bytes": record.may_have_lost_bytes,
        })
    });
    Value::Array(rows.collect())
}

/// Returns the cluster settings with secrets redacted.
pub(super) fn settings(snapshot: &HealthSnapshot) -> Value {
    let mut settings = serde_json::to_value(&snapshot.state.settings).unwrap_or(Value::Null);
    redact::json(&mut settings);
    settings
}

fn role(witness: bool, pg: Option<&PgObservation>) -> &'static str {
    match pg.map(|pg| &pg.server) {
        _ if witness => "witness",
        Some(Server::Primary(_)) => "primary",
        Some(Server::Standby(_)) => "replica",
        Some(
            Server::NoData
            | Server::Unusable { .. }
            | Server::Down
            | Server::Busy { .. }
            | Server::Starting { .. }
            | Server::Unresponsive { .. },
        )
        | None => "uninitialized",
    }
}

/// Maps a server's state to Patroni's `state` value.
fn patroni_state(server: &Server) -> &'static str {
    match server {
        Server::NoData | Server::Down => "stopped",
        Server::Unusable { .. } => "start failed",
        Server::Busy { .. } if server.runs_initdb() => "initializing new cluster",
        Server::Busy { .. } => "creating replica",
        Server::Starting { .. } => "starting",
        Server::Standby(_) | Server::Primary(_) => "running",
        Server::Unresponsive { .. } => "crashed",
    }
}
