//! Prepares a switchover on the primary: checks that it will be quick before any client is paused.
//!
//! Writes stop for as long as the shutdown checkpoint and the target's replay take. The primary rehearses both while it
//! still serves clients, and proceeds only after a rehearsal that was short enough. It then pauses the connection
//! poolers and reports to the coordinator, the part of the Raft leader that directs the switchover.
//!
//! The rehearsal and the pause only shorten or hide the interruption. They are skipped if the server is too unhealthy
//! for them, because the switchover may then be the only way out. The checks before a promotion keep it safe.

use super::actions::proposals::propose_until_committed;
use super::error::TaskError;
use super::node::{ManagedServer, Node, server_of};
use crate::integrations::PauseError;
use agent_core::cluster::{ClusterState, Command, PrimaryCondition, Switchover};
use agent_core::ids::{NodeId, RequestId};
use agent_core::view::{Preparation, SLOT_PREFIX, Server, StandbyConnection};
use agent_decide::cluster::switchover_checks;
use agent_decide::node::Outcome;
use agent_ports::wall_time::stamp as wall;
use agent_postgres::PgError;
use pg_formats::Lsn;
use std::sync::Arc;
use std::time::{Duration, Instant};
use units::{HumanDuration, Size};

const POLL: Duration = Duration::from_millis(20);
/// A rehearsal this short is not worth repeating.
const QUICK_REHEARSAL: Duration = Duration::from_secs(1);
/// The longest acceptable rehearsal is `switchover_deadline_ms` divided by this: five seconds by default.
const REHEARSAL_LIMIT_DIVISOR: u32 = 6;
/// How long a checkpoint may make no progress before the rehearsal is skipped.
const CHECKPOINT_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long clients stay paused if the coordinator does not proceed.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the target may take to copy a physical slot. Both the primary and the target look for new ones every 2 s.
const SLOT_COPY_TIMEOUT: Duration = Duration::from_secs(6);
/// By then, the primary reports each slot that can be copied.
const SLOT_REPORT_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
enum PrepareError {
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error("not ready within {0}: {1}")]
    NotReady(HumanDuration, String),
    #[error(
        "could not pause client connections: {0}; an open transaction delays the pause, so let it end and retry"
    )]
    Pooler(#[from] PauseError),
    #[error("the coordinator did not confirm that the target is ready")]
    NotConfirmed,
}

/// Returns whether to proceed after a rehearsal that lasted `took`. Each rehearsal leaves fewer dirty buffers for the
/// next, until the write rate limits that. So one within `limit` is accepted once it no longer halves the `previous`
/// time.
fn is_short_enough(took: Duration, previous: Option<Duration>, limit: Duration) -> bool {
    took <= QUICK_REHEARSAL || (took <= limit && previous.is_some_and(|previous| took * 2 > previous))
}

/// The preparation of one switchover on the current primary.
struct Preparer<'a> {
    node: &'a Node,
    server: &'a ManagedServer,
    switchover: Switchover,
    /// How long the rehearsals may take in total, counted from the end of the first checkpoint.
    deadline: Duration,
}

/// Prepares the switchover `request`, or ends it and names the obstacle.
pub(super) async fn prepare(node: Arc<Node>, request: RequestId) -> Result<(), TaskError> {
    let server = server_of(&node)?;
    let mut states = node.consensus.watch();
    let state = node.consensus.state();
    let Some(switchover) = state
        .switchover
        .clone()
        .filter(|running| running.request == request)
    else {
        return Ok(());
    };
    let deadline = Duration::from_millis(state.settings.switchover_deadline_ms);
    let preparer = Preparer {
        node: &node,
        server,
        switchover,
        deadline,
    };
    // Rehearse, but stop with `None` if the switchover ends or changes in the meantime.
    let is_current = |current: &Option<Switchover>| current.as_ref() == Some(&preparer.switchover);
    let rehearsed = tokio::select! {
        rehearsed = preparer.rehearse() => Some(rehearsed),
        () = async { drop(states.wait_for(|state| !is_current(&state.switchover)).await) } => None,
    };
    let outcome = match rehearsed {
        Some(Ok(())) => preparer.pause_clients().await,
        Some(failure) => failure,
        None => Ok(()),
    };
    // If the preparation has failed, end the switchover and record the reason.
    let result = match outcome {
        Ok(()) => Ok(()),
        Err(refusal) => {
            let why = format!("{refusal}; the primary is unchanged");
            propose_until_committed(
                &node,
                Command::EndSwitchover {
                    request,
                    why,
                    at: wall(),
                },
            )
            .await
        }
    };
    node.lock_state().primary.preparation = None;
    Ok(result?)
}

impl Preparer<'_> {
    /// Publishes the progress in this node's status report. `checkpointing` is true until the end of the first
    /// checkpoint, while `deadline` does not run yet. `obstacle` says what the switchover is waiting for.
    fn report(&self, checkpointing: bool, obstacle: &str) {
        let preparation = Preparation {
            request: self.switchover.request.clone(),
            checkpointing,
            obstacle: obstacle.to_owned(),
        };
        let before = self.node.lock_state().primary.preparation.replace(preparation);
        if before.is_none_or(|before| before.checkpointing != checkpointing) {
            self.node.report_now.notify_one();
        }
    }

    /// Returns whether the local server runs but fails its clients.
    fn is_failing(&self) -> bool {
        PrimaryCondition::latest(&self.node.consensus.state(), &self.node.reports.view()).is_failing()
    }

    /// Rehearses the switchover if the server allows it, and otherwise only waits for the checks to pass.
    async fn rehearse(&self) -> Result<(), PrepareError> {
        let is_observable = {
            let observed = self.node.observed.borrow();
            observed
                .as_ref()
                .is_some_and(|(_, pg)| matches!(pg.server, Server::Primary(_)))
        };
        let why = if !is_observable && self.is_failing() {
            "the agent has no working session".to_owned()
        } else {
            match self.time_handover().await {
                // A failure of the server skips the rehearsal. Any other result is final.
                Err(PrepareError::Postgres(error)) => error.to_string(),
                result => return result,
            }
        };
        tracing::warn!(why, "skipping the rehearsal of the switchover");
        self.node.lock_state().primary.unrehearsed = Some(self.switchover.request.clone());
        let begun = Instant::now();
        while let Some(obstacle) = self.blocked_check() {
            self.report_obstacle(begun, obstacle)?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Reports what the switchover is waiting for, and fails once the deadline after `begun` has passed.
    fn report_obstacle(&self, begun: Instant, obstacle: String) -> Result<(), PrepareError> {
        self.report(false, &obstacle);
        if begun.elapsed() < self.deadline {
            Ok(())
        } else {
            Err(PrepareError::NotReady(HumanDuration(self.deadline), obstacle))
        }
    }

    /// Times a checkpoint and the target's replay of it, until together they are short enough or the deadline passes.
    async fn time_handover(&self) -> Result<(), PrepareError> {
        let instance = &self.server.instance;
        self.wait_for_slot_copies().await;
        self.report(true, "the primary is performing a checkpoint");
        let mut checkpoint_time = instance
            .checkpoints()
            .timed_checkpoint(CHECKPOINT_STALL_TIMEOUT)
            .await?;
        let begun = Instant::now();
        let limit = self.deadline / REHEARSAL_LIMIT_DIVISOR;
        let mut previous_total = None;
        loop {
            // Measure how long the target needs to replay everything that is flushed now.
            let flush_lsn = instance.checkpoints().current_wal_flush().await?;
            let flushed_at = Instant::now();
            while let Some(obstacle) = self.obstacle(flush_lsn).await {
                self.report_obstacle(begun, obstacle)?;
                tokio::time::sleep(POLL).await;
            }
            let replay_time = flushed_at.elapsed();
            // A restart in place is expected to take as long as its shutdown.
            let in_place = self.switchover.to == self.switchover.from;
            if in_place
                || self.switchover.is_emergency()
                || self.is_failing()
                || is_short_enough(checkpoint_time + replay_time, previous_total, limit)
            {
                return Ok(());
            }
            self.report_obstacle(begun, format!(
                "writes would stop for too long: a checkpoint takes {} and the target's replay takes {} (limit: {}); \
                 reduce the write load or raise switchover_deadline_ms",
                HumanDuration(checkpoint_time),
                HumanDuration(replay_time),
                HumanDuration(limit.max(QUICK_REHEARSAL))
            ))?;
            previous_total = Some(checkpoint_time + replay_time);
            checkpoint_time = instance
                .checkpoints()
                .timed_checkpoint(CHECKPOINT_STALL_TIMEOUT)
                .await?;
        }
    }

    /// Gives the target time to copy the physical slots of external receivers, which it lacks if a slot is new or its
    /// own server has just started. The checks that follow see only the slots that have been reported.
    async fn wait_for_slot_copies(&self) {
        let Switchover { from, to, .. } = self.switchover;
        if from == to || self.switchover.is_emergency() {
            return;
        }
        let primary = self.server.instance.observer().observe().await;
        // The slots that the target still lacks. Those of pgctl's standbys, and logical slots, are not awaited here.
        let mut slots = primary.slot_names.unwrap_or_default();
        slots.retain(|name| !name.starts_with(SLOT_PREFIX) && !primary.consumer_slots.contains_key(name));
        let begun = Instant::now();
        while !slots.is_empty() && begun.elapsed() < SLOT_COPY_TIMEOUT && !self.is_failing() {
            self.report(true, "the target is copying replication slots");
            let reports = self.node.reports.view();
            let observation_of = |node| reports.reports.get(&node)?.1.pg.as_ref();
            let copies = observation_of(to).and_then(|pg| pg.slot_names.as_ref());
            slots.retain(|name| copies.is_none_or(|copies| !copies.contains(name)));
            // A slot that the primary does not report cannot be copied.
            let reported = observation_of(from).and_then(|pg| pg.external_slots.as_ref());
            if let Some(reported) = reported.filter(|_| begun.elapsed() > SLOT_REPORT_DELAY) {
                slots.retain(|name| reported.contains_key(name));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the detail and remedy of the first switchover check that does not pass, if any.
    fn blocked_check(&self) -> Option<String> {
        let (state, reports) = (self.node.consensus.state(), self.node.reports.view());
        // A check is `open` if it has passed. `found` is its detail message.
        let checks = switchover_checks(&state, &reports, self.node.clock.now(), &self.switchover);
        let check = checks.into_iter().find(|check| !check.open)?;
        Some(format!("{} ({})", check.found, check.next.trim_end_matches('.')))
    }

    /// Returns the reason why the target could not take over at `flush_lsn` immediately, if any.
    async fn obstacle(&self, flush_lsn: Lsn) -> Option<String> {
        let Switchover { from, to, .. } = self.switchover;
        let blocked = self.blocked_check();
        // A restart in place has no target that must catch up.
        if blocked.is_some() || from == to {
            return blocked;
        }
        let (state, reports) = (self.node.consensus.state(), self.node.reports.view());
        let name = state.name_of(to);
        let target_observation = reports
            .reports
            .get(&to)
            .and_then(|(_, report)| report.pg.as_ref());
        let Server::Primary(primary) = self.server.instance.observer().observe().await.server else {
            let has_replayed = target_observation.is_some_and(
                |pg| matches!(&pg.server, Server::Standby(standby) if standby.replay >= flush_lsn),
            );
            return (!has_replayed && !self.is_failing()).then(|| "the primary is not responding".to_owned());
        };
        // The target must stream from this server, and have replayed up to `flush_lsn`. A WAL sender serves the target
        // if its application name parses as one of that node's.
        let senders = primary.standbys.iter().filter(|sender| {
            state
                .parse_application_name(to, &sender.application_name)
                .is_some()
        });
        let Some(replayed) = senders.map(|sender| sender.replay).max() else {
            // Next to a failing primary, the checks above decide whether the target must stream.
            return (!self.is_failing())
                .then(|| format!("node \"{name}\" is not streaming from the primary"));
        };
        let hint = match target_observation.map(|pg| &pg.server) {
            Some(Server::Standby(standby)) if standby.replay_paused => {
                "replay is paused, so run pg_wal_replay_resume() there"
            }
            _ => "check its disk, long queries and recovery_min_apply_delay",
        };
        let unreplayed_size = Size(primary.position.lsn.bytes_since(replayed));
        if replayed < flush_lsn {
            return Some(format!(
                "node \"{name}\" has {unreplayed_size} of WAL left to replay; {hint}"
            ));
        }
        self.missing_sync_standbys(&state, &primary.standbys, flush_lsn)
    }

    /// Describes a lack of synchronous standbys that have replayed up to `flush_lsn`. After the switchover, this node
    /// replaces the target as a standby. So the new primary's first commit needs as many ready standbys as the current
    /// synchronous rule does.
    fn missing_sync_standbys(
        &self,
        state: &ClusterState,
        senders: &[StandbyConnection],
        flush_lsn: Lsn,
    ) -> Option<String> {
        // The rule requires confirmations from `k` of its members.
        let rule = state.sync_rule().filter(|_| !self.is_failing())?;
        let is_ready = |member: &&NodeId| {
            senders.iter().any(|sender| {
                sender.replay >= flush_lsn
                    && state
                        .parse_application_name(**member, &sender.application_name)
                        .is_some()
            })
        };
        let ready = rule.members.iter().filter(is_ready).count();
        (ready < rule.k as usize).then(|| {
            format!(
                "only {ready} of the {} required synchronous standbys have replayed their WAL",
                rule.k
            )
        })
    }

    /// Pauses the poolers, reports readiness, and waits for the coordinator.
    async fn pause_clients(&self) -> Result<(), PrepareError> {
        // This guard keeps the poolers paused until the cluster state records the reason for the pause.
        let paused = match self.node.poolers.get() {
            Some(poolers) => Some(poolers.pause(self.server.instance.clients().tcp_backends()).await),
            None => None,
        };
        let _pause_guard = match paused.transpose() {
            // A pause waits for the running transactions, which may never end on such a server.
            Err(error) if self.is_failing() => {
                tracing::warn!(%error, "could not pause client connections; continuing because the primary is failing");
                None
            }
            paused => paused?,
        };
        self.report(false, "waiting for the coordinator");
        // This tells the coordinator, through the next status report, that the primary is ready.
        self.node
            .record(Outcome::Prepared(Some(self.switchover.request.clone())));
        self.node.report_now.notify_one();
        let mut states = self.node.consensus.watch();
        let proceeded = states.wait_for(|state| state.switchover.as_ref() != Some(&self.switchover));
        if tokio::time::timeout(PAUSE_TIMEOUT, proceeded).await.is_err() {
            self.node.record(Outcome::Prepared(None));
            return Err(PrepareError::NotConfirmed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_rehearsal_until_quick_or_stable() {
        let proceeds = |took, previous: Option<u64>| {
            is_short_enough(
                Duration::from_secs(took),
                previous.map(Duration::from_secs),
                Duration::from_secs(5),
            )
        };
        // The arguments are the seconds of this rehearsal and of the previous one. The limit is five seconds.
        assert!(proceeds(1, None));
        assert!(!proceeds(4, None));
        assert!(!proceeds(4, Some(60)));
        assert!(proceeds(4, Some(5)));
        assert!(!proceeds(6, Some(6)));
    }
}
