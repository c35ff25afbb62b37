//! Plans an in-place restore of the whole cluster, and handles the requests of `pgctl restore --in-place`.

use super::Archive;
use agent_core::cluster::{ClusterState, Command, RestoreAct, RestorePoint, RestoreTarget};
use agent_core::ids::RequestId;
use agent_core::pg::{SystemId, TimelineId};
use agent_core::units::Size;
use agent_ports::refusal::refuse;
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, OpenOrder, PlannedRestore, ProposeError};
use proto::archive::{RestoreClusterReply, RestoreClusterRequest, RestoreClusterTarget};
use repository::{
    Catalogue, Forecast, Inventory, Line, Placed, Plan, RecoveryOrder, Repository, Tablespace, Target,
    TimelineNote, Wish, backups, chain, first_commit_after, inventory, pace, plan_by_wal, room, show_time,
    show_time_exactly, sizes,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// How long to wait for a restore command to be committed.
const PROPOSAL: Duration = Duration::from_secs(10);
/// The space reserved for replayed WAL, in addition to the backup's files.
const SPARE: u64 = 256 << 20;

impl Archive {
    /// Plans the restore with the first repository that can reach the target.
    pub(super) async fn plan_in_place(
        &self,
        of: SystemId,
        major: Option<u32>,
        target: &Requested,
    ) -> Result<Way, String> {
        let line = Line::new(&self.config.cluster, of);
        let (usable, trouble) = self.doors.usable(&line).await;
        let mut why = trouble.map_or_else(
            || "no repository is available".to_owned(),
            |error| error.to_string(),
        );
        for opened in usable {
            match plan_with(&opened.plain, &line, major, target).await {
                Ok(found) => {
                    let places = found.tablespaces.iter().map(|space| self.placed(space)).collect();
                    return Ok(Way {
                        planned: found.planned,
                        target: found.target,
                        places,
                    });
                }
                Err(error) => why = format!("{}: {error}", opened.plain.name()),
            }
        }
        Err(why)
    }

    pub(super) fn recover_in_place(&self, order: Option<OpenOrder>) -> Result<(), String> {
        self.recovering.set(order)
    }

    /// Maps a tablespace to its location on this node.
    fn placed(&self, space: &Tablespace) -> Placed {
        let location: PathBuf = space.location.components().collect();
        let here = self.config.tablespace_map.get(&location);
        Placed {
            oid: space.oid,
            from: space.location.clone(),
            to: here.cloned().unwrap_or(location),
            bytes: space.bytes,
        }
    }

    /// Checks the free space. The old data is kept alongside the restored data.
    fn check_room(&self, way: &Way) -> Result<(), String> {
        let place = self.config.data_dir.parent().unwrap_or(Path::new("/"));
        let needed = with_a_fifth(way.planned.bytes).saturating_add(SPARE);
        let mut places = way.places.clone();
        places
            .iter_mut()
            .for_each(|place| place.bytes = with_a_fifth(place.bytes));
        for room in room(place, needed, &places)? {
            if room.free_bytes < room.needed_bytes {
                let places: Vec<String> = room
                    .places
                    .iter()
                    .map(|path| path.display().to_string())
                    .collect();
                return Err(format!(
                    "not enough free disk space to restore next to the existing data: {} required on the \
                     volume of {}, {} available",
                    Size(room.needed_bytes),
                    places.join(", "),
                    Size(room.free_bytes)
                ));
            }
        }
        Ok(())
    }
}

/// A target as the operator gave it. The replicated state holds times in milliseconds only.
pub(super) struct Requested {
    pub target: RestoreTarget,
    /// The microseconds to add to a target time.
    pub microseconds: u16,
}

impl Requested {
    fn point(&self) -> Target {
        match &self.target.point {
            RestorePoint::Immediate => Target::Immediate,
            RestorePoint::Time(ms) => {
                Target::Time(ms.saturating_mul(1_000).saturating_add(self.microseconds.into()))
            }
            RestorePoint::Lsn(lsn) => Target::Lsn(*lsn),
            RestorePoint::Xid(xid) => Target::Xid(*xid),
            RestorePoint::Name(name) => Target::Name(name.clone()),
        }
    }
}

/// A plan for reaching the target, with the tablespace locations on this node.
pub(super) struct Way {
    pub planned: PlannedRestore,
    target: RestoreTarget,
    places: Vec<Placed>,
}

/// The plan that one repository yields.
struct Found {
    planned: PlannedRestore,
    /// The target, with the results of the WAL search filled in, so that the search is not repeated while the cluster
    /// is down.
    target: RestoreTarget,
    tablespaces: Vec<Tablespace>,
}

impl Way {
    fn lines(&self) -> Vec<String> {
        let spaces = self.places.iter().map(|place| {
            format!(
                "tablespace {} at {}, {}",
                place.oid,
                place.to.display(),
                Size(place.bytes)
            )
        });
        self.planned.lines.iter().cloned().chain(spaces).collect()
    }
}

fn with_a_fifth(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 5)
}

/// Returns the free space on the volume of `place`.
pub(super) fn free_bytes(place: &Path) -> Result<u64, String> {
    let failed = |error| format!("{}: {error}", place.display());
    let volume = nix::sys::statvfs::statvfs(place).map_err(failed)?;
    #[expect(clippy::useless_conversion, reason = "its width differs between systems")]
    let free = u64::from(volume.blocks_available()).saturating_mul(u64::from(volume.fragment_size()));
    Ok(free)
}

async fn plan_with(
    repository: &Repository,
    line: &Line,
    major: Option<u32>,
    requested: &Requested,
) -> Result<Found, String> {
    let target = &requested.target;
    let entries = backups(repository, line)
        .await
        .map_err(|error| error.to_string())?;
    let there = inventory(repository, line)
        .await
        .map_err(|error| error.to_string())?;
    let point = requested.point();
    let wish = Wish {
        target: &point,
        backup: target.backup.as_deref(),
        timeline: target.timeline,
    };
    let planned = plan_by_wal(repository, line, &entries, &there, &wish, |_| ()).await;
    let planned = planned.map_err(|error| error.to_string())?;
    let chain = chain(&entries, &planned.backup);
    let chain = chain.ok_or_else(|| format!("backup \"{}\" no longer exists", planned.backup))?;
    let (bytes, tablespaces) = sizes(&chain);
    let entry = chain.last().ok_or("restore plan contains no backup")?;
    if let Some(major) = major.filter(|major| *major != entry.server_version / 10_000) {
        return Err(format!(
            "backup \"{}\" is from PostgreSQL {}, but the cluster runs PostgreSQL {major}",
            entry.id,
            entry.server_version / 10_000
        ));
    }
    let order = RecoveryOrder::of(&planned, repository, line, &there);
    // An unreadable drill result must not prevent the restore.
    let pace = pace(repository, line).await.ok().flatten();
    let all = tablespaces.iter().fold(bytes, |sum, space| sum + space.bytes);
    let forecast = Forecast::of(&planned, entry, all, &there, pace.as_ref());
    let mut lines = [describe(&planned, entry, &there), forecast.lines()].concat();
    lines.extend(repository::unreliable(&entries, &entry.id).map(|found| format!("WARNING   {found}")));
    let mut settled = target.clone();
    if matches!(point, Target::Xid(_) | Target::Name(_)) {
        if target.backup.is_none() && planned.target_at.is_none() {
            lines.push(
                "MISSING   the target is not in the WAL archived since the oldest backup; recovery can \
                 reach it only if it was written after the last archived segment"
                    .to_owned(),
            );
        }
        settled.backup = Some(planned.backup.clone());
        if there.newest_timeline() != Some(planned.timeline) || there.has_wal_outside(planned.timeline) {
            settled.timeline = Some(planned.timeline);
        }
    }
    // A step to or from another history must restore the backup again.
    if let Some(TimelineNote::Abandoned { timeline }) = planned.timeline_note {
        settled.timeline = Some(timeline);
    }
    if let (Target::Time(us), 1..) = (&point, requested.microseconds) {
        // Recovery to a time stops before the first later commit, so that position is an equivalent target.
        let until = us - i64::from(target.exclusive);
        let stop = first_commit_after(repository, line, &there, &planned, until).await;
        settled = RestoreTarget {
            point: RestorePoint::Lsn(stop.map_err(|error| error.to_string())?),
            exclusive: true,
            backup: Some(planned.backup.clone()),
            timeline: Some(planned.timeline),
        };
        lines.push(format!(
            "stops     {}, the first commit after {}",
            show(&settled),
            show_time_exactly(until)
        ));
    }
    let planned = PlannedRestore {
        backup: entry.id.clone(),
        bytes,
        order: serde_json::to_string(&order).map_err(|error| error.to_string())?,
        settings: settings(target, &planned, &there),
        lines,
    };
    Ok(Found {
        planned,
        target: settled,
        tablespaces,
    })
}

/// Returns the recovery settings. The server pauses at the target, and only the cluster's promotion takes it further.
fn settings(target: &RestoreTarget, planned: &Plan, there: &Inventory) -> Vec<(String, String)> {
    let inclusive = if target.exclusive { "off" } else { "on" };
    let all = [
        ("recovery_target_inclusive", inclusive.to_owned()),
        ("recovery_target_action", "pause".to_owned()),
        ("hot_standby", "on".to_owned()),
    ];
    planned
        .target_settings(there)
        .into_iter()
        .chain(all)
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

fn describe(planned: &Plan, entry: &Catalogue, there: &Inventory) -> Vec<String> {
    let mut lines = vec![
        format!(
            "backup    {} of {}, ended {}, {}",
            entry.id,
            entry.node,
            show_time(entry.ended_ms),
            Size(entry.bytes)
        ),
        format!("timeline  {}", planned.line(there)),
        format!(
            "WAL       at most {} segments of {}, up to {}",
            planned.segments,
            Size(there.segment_bytes),
            planned.reach
        ),
    ];
    if let Some(ms) = planned.reach_ms {
        lines.push(format!(
            "          archived until {}; later WAL is read from the node's data directory",
            show_time(ms)
        ));
    }
    lines.extend(
        planned
            .timeline_note
            .iter()
            .map(|note| format!("WARNING   {note}")),
    );
    lines.extend(planned.holes.iter().map(|hole| {
        format!(
            "MISSING   {} to {}: recovery cannot continue past this gap",
            hole.first, hole.last
        )
    }));
    lines
}

fn target_of(wire: Option<RestoreClusterTarget>) -> Result<Requested, Status> {
    let wire = wire.ok_or_else(|| Status::invalid_argument("no recovery target specified"))?;
    let odd = || {
        Status::invalid_argument(format!(
            "invalid recovery target {:?} of type {:?}",
            wire.value, wire.kind
        ))
    };
    let mut microseconds = 0;
    let point = match wire.kind.as_str() {
        "immediate" => RestorePoint::Immediate,
        "time" => {
            let (ms, fraction) = wire.value.split_once('.').unwrap_or((wire.value.as_str(), "000"));
            if fraction.len() != 3 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
                return Err(odd());
            }
            microseconds = fraction.parse().map_err(|_| odd())?;
            RestorePoint::Time(ms.parse().map_err(|_| odd())?)
        }
        "lsn" => RestorePoint::Lsn(wire.value.parse().map_err(|_| odd())?),
        "xid" => RestorePoint::Xid(wire.value.parse().map_err(|_| odd())?),
        // The name becomes a setting, and the server accepts at most 63 bytes.
        "name" if (1..64).contains(&wire.value.len()) && !wire.value.contains(['\n', '\0']) => {
            RestorePoint::Name(wire.value.clone())
        }
        _ => return Err(odd()),
    };
    let target = RestoreTarget {
        point,
        exclusive: wire.exclusive,
        backup: (!wire.backup.is_empty()).then(|| wire.backup.clone()),
        timeline: (wire.timeline > 0).then_some(TimelineId(wire.timeline)),
    };
    Ok(Requested { target, microseconds })
}

fn show_requested(requested: &Requested) -> String {
    match requested.point() {
        Target::Time(us) if requested.microseconds > 0 => {
            let before = if requested.target.exclusive {
                "just before "
            } else {
                ""
            };
            format!("{before}{}", show_time_exactly(us))
        }
        _ => show(&requested.target),
    }
}

fn show(target: &RestoreTarget) -> String {
    let before = if target.exclusive { "just before " } else { "" };
    match &target.point {
        RestorePoint::Immediate => "the end of the backup".to_owned(),
        RestorePoint::Time(ms) => format!("{before}{}", show_time(*ms)),
        RestorePoint::Lsn(lsn) => format!("{before}{lsn}"),
        RestorePoint::Xid(xid) => format!("{before}transaction {xid}"),
        RestorePoint::Name(name) => format!("restore point {name}"),
    }
}

/// Returns the state of the running restore, and the outcome of the last one.
fn status(consensus: &dyn Consensus) -> RestoreClusterReply {
    // Read the index first, so that the state is at least as new.
    let applied_index = consensus.applied_index();
    let state = consensus.state();
    let last = state.restores.past.last();
    let last = last.map(|past| format!("{}: {}", show_time(past.at.0.cast_signed()), past.message));
    let mut reply = RestoreClusterReply {
        last: last.unwrap_or_default(),
        applied_index,
        next: "Preview a restore with \"pgctl restore --in-place --preview --to-time ...\".".to_owned(),
        ..RestoreClusterReply::default()
    };
    let Some(running) = &state.restores.running else {
        return reply;
    };
    running.phase.name().clone_into(&mut reply.phase);
    reply.node = state.name_of(running.node);
    reply.target = show(&running.target);
    reply.round = running.round;
    reply.since_unix_ms = running.since.0;
    reply.trouble = running.trouble.clone().unwrap_or_default();
    if let Some(reached) = &running.reached {
        reply.reached_lsn = reached.position.lsn.to_string();
        reply.timeline = reached.position.timeline.0;
        reply.backup.clone_from(&reached.backup);
        reply.last_commit_unix_ms = reached.last_commit().map(|at| at.0);
    }
    reply.next = match (reply.phase.as_str(), reply.trouble.is_empty()) {
        ("inspecting", _) => {
            "Inspect the restored data on that node. Then run \"pgctl restore --commit\", \"pgctl restore \
             --step\" with another target, or \"pgctl restore --abort\"."
        }
        (_, false) => {
            "The step is retried automatically. Fix the reported error, or run \"pgctl restore --step\" \
             with another target, or \"pgctl restore --abort\"."
        }
        _ => "Wait for the restore, or run \"pgctl restore --abort\" to revert it.",
    }
    .to_owned();
    reply
}

/// Executes a restore request from `pgctl`. `preview` and `begin` must be sent to the node that will restore.
pub(super) async fn answer(
    archive: Option<&Arc<Archive>>,
    consensus: &Arc<dyn Consensus>,
    request: RestoreClusterRequest,
) -> Result<RestoreClusterReply, Status> {
    let state = consensus.state();
    let mut lines = Vec::new();
    let act = match request.act.as_str() {
        "status" => return Ok(status(consensus.as_ref())),
        "preview" | "begin" => {
            let target = target_of(request.target)?;
            let way = check(archive, &state, &target, true).await?;
            if request.act == "preview" {
                let name = state.name_of(consensus.node_id());
                return Ok(RestoreClusterReply {
                    node: name,
                    target: show_requested(&target),
                    lines: way.lines(),
                    ..status(consensus.as_ref())
                });
            }
            RestoreAct::Begin {
                node: consensus.node_id(),
                target: way.target,
            }
        }
        "step" => {
            let target = target_of(request.target)?;
            let way = check(archive, &state, &target, false).await?;
            lines = way.lines();
            RestoreAct::Step { target: way.target }
        }
        "commit" => RestoreAct::Commit { round: request.round },
        "abort" => RestoreAct::Abort {
            why: "by an operator".to_owned(),
        },
        other => {
            return Err(Status::invalid_argument(format!(
                "unrecognized restore action {other:?}"
            )));
        }
    };
    if !(1..=100).contains(&request.request.len()) {
        return Err(Status::invalid_argument(
            "request ID must be 1 to 100 characters long",
        ));
    }
    let command = Command::Restore {
        request: Some(RequestId(request.request)),
        act: Box::new(act),
        at: stamp(),
    };
    consensus
        .propose(command, PROPOSAL)
        .await
        .map_err(|error| match error {
            ProposeError::Rejected(rejected) => refuse(
                Code::FailedPrecondition,
                "restore-refused",
                rejected.to_string(),
                "Check \"pgctl restore --status\".",
            ),
            ProposeError::Unknown { .. } => refuse(
                Code::Unknown,
                "outcome-unknown",
                error.to_string(),
                "Check \"pgctl restore --status\".",
            ),
            error => refuse(
                Code::Unavailable,
                "no-raft-leader",
                error.to_string(),
                "Check \"pgctl status\".",
            ),
        })?;
    Ok(RestoreClusterReply {
        lines,
        ..status(consensus.as_ref())
    })
}

/// Checks that the restore is possible before anything is stopped, and returns its plan.
async fn check(
    archive: Option<&Arc<Archive>>,
    state: &ClusterState,
    target: &Requested,
    room: bool,
) -> Result<Way, Status> {
    let cannot = |id, why: String, next| refuse(Code::FailedPrecondition, id, why, next);
    let archive = archive.ok_or_else(|| {
        cannot(
            "no-repository",
            "this node has no repository, or is a witness".to_owned(),
            "Choose another node with --node, or add [[archive.repositories]] to this node's node.toml.",
        )
    })?;
    let system_id = state.system_id.ok_or_else(|| {
        cannot(
            "no-database",
            "the cluster has no database yet".to_owned(),
            "Use \"pgctl restore --into\" instead.",
        )
    })?;
    let way = archive
        .plan_in_place(system_id, None, target)
        .await
        .map_err(|why| {
            cannot(
                "no-plan",
                why,
                "Check \"pgctl backup list\" and \"pgctl wal holes\".",
            )
        })?;
    if room {
        archive.check_room(&way).map_err(|why| {
            cannot(
                "no-room",
                why,
                "Free disk space, or choose another node with --node.",
            )
        })?;
    }
    Ok(way)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire(kind: &str, value: &str) -> Option<RestoreClusterTarget> {
        Some(RestoreClusterTarget {
            kind: kind.to_owned(),
            value: value.to_owned(),
            ..RestoreClusterTarget::default()
        })
    }

    #[test]
    fn targets_are_taken_as_they_are_meant_or_not_at_all() {
        for (kind, value) in [
            ("time", "1"),
            ("time", "1.001"),
            ("lsn", "0/10"),
            ("xid", "7"),
            ("name", "a b"),
            ("immediate", ""),
        ] {
            assert!(target_of(wire(kind, value)).is_ok(), "{kind} {value}");
        }
        for (kind, value) in [
            ("time", "noon"),
            ("time", "1.5"),
            ("lsn", "x"),
            ("xid", "-1"),
            ("name", ""),
            ("name", "a\nb"),
            ("", ""),
        ] {
            assert!(target_of(wire(kind, value)).is_err(), "{kind} {value:?}");
        }
        assert!(target_of(None).is_err());
        let latest = target_of(wire("immediate", "")).expect("a target").target;
        assert_eq!(
            (latest.backup, latest.timeline),
            (None, None),
            "empty fields mean no choice"
        );
    }
}
