//! The steps of a major upgrade by logical replication, which run on the old cluster's primary.
//!
//! Each phase has a method that is called repeatedly until it advances the phase:
//!
//! * `build` waits for the new cluster.
//! * `copy` makes the initial copy. With `copies_files`, that is a base backup converted by `pg_upgrade` instead of a
//!   copy of the rows.
//! * `follow` monitors replication from the old cluster to the new one.
//! * `run_switched` monitors the reverse replication while the new cluster serves clients.
//! * `finish` or `abort` ends the upgrade.
//!
//! In these methods, `old` and `new` are the primaries of the two clusters. A `ReplicationLink` replicates one database
//! between them, and has a gap if it may have missed changes.
//!
//! `ReplicationLink::maintain` returns such a gap. It also advances the link's *anchor*, the slot that retains every
//! change that the subscriber could still lose. A *note* is the upgrade's status message in the cluster state.

use super::cutover::extension_updates::{self, UpdateMode};
use super::endpoint::Endpoint;
use super::error::{Gap, UpgradeError};
use super::primary::{Primary, connect, fetch_new_cluster, query_without_timeout};
use super::replication::continuity::lost_commits_since;
use super::replication::health::Flow;
use super::replication::schema::{self, SchemaCopy};
use super::replication::{self, ReplicationLink, ReplicationStatus, SubscriptionStart, slots};
use super::service::set_new_cluster_admission;
use super::{
    Upgrades, cutover::cutover_database, cutover::not_valid_constraints, find_bin_dir, finish::cleanup,
    plan::disk_space,
};
use agent_core::cluster::{
    ClusterState, ProcedureKind, Upgrade, UpgradeCommand, UpgradeHealth, UpgradePhase, UpgradeRequest,
    WorkUnit,
};
use agent_core::ids::Epoch;
use agent_ports::{ProposeError, SchemaServer, SqlRole};
use agent_postgres::{Instance, upgrade_role_sql};
use pg_client::catalog::Database;

/// The context of one step: the local node, and the state that the step is based on.
pub(super) struct UpgradeExecutor<'a> {
    /// The agent's upgrade service. Its `propose` writes a command to the Raft log. The steps pass `None` as the
    /// request ID, because they do not answer an API call.
    pub upgrades: &'a Upgrades,
    pub server: &'a Instance,
    pub state: &'a ClusterState,
    /// The replicated record of the running upgrade. Its `to` is the new major version.
    pub upgrade: &'a Upgrade,
    /// The numbered period of the current primary in which this step runs.
    pub epoch: Epoch,
}

/// What a note changes besides the status message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NoteEffect {
    None,
    DropRequest,
    /// In milliseconds.
    RecordPause(u64),
}

impl UpgradeExecutor<'_> {
    /// Records the upgrade's status message for operators.
    pub(super) async fn set_status(&self, text: &str) {
        self.record_note(text, NoteEffect::None).await;
    }

    /// Discards the operator's pending request, such as a cutover, and records `why` as the status message.
    pub(super) async fn drop_request(&self, why: &str) {
        self.record_note(why, NoteEffect::DropRequest).await;
    }

    /// Records for how many milliseconds clients were paused, and `text` as the status message.
    pub(super) async fn record_pause(&self, pause_ms: u64, text: &str) {
        self.record_note(text, NoteEffect::RecordPause(pause_ms)).await;
    }

    /// Proposes the note, unless it would change nothing.
    async fn record_note(&self, text: &str, effect: NoteEffect) {
        let text = redact::status_message(text);
        // This step may have changed the message since it began.
        let state = self.upgrades.consensus.state();
        let current_status = state
            .upgrade
            .as_ref()
            .and_then(|it| it.note.as_deref())
            .unwrap_or_default();
        if current_status == text && effect == NoteEffect::None {
            return;
        }
        let command = UpgradeCommand::Note {
            id: self.upgrade.id.clone(),
            text: text.clone(),
            request_dropped: effect == NoteEffect::DropRequest,
            pause_ms: match effect {
                NoteEffect::RecordPause(pause_ms) => Some(pause_ms),
                NoteEffect::None | NoteEffect::DropRequest => None,
            },
        };
        if let Err(error) = self.upgrades.propose(None, command).await {
            tracing::info!(%error, text, "could not record the upgrade's status message");
        }
    }

    /// Proposes entering `phase`, based on the cluster state that this step began with.
    pub(super) async fn advance_to(&self, phase: UpgradePhase) -> Result<(), UpgradeError> {
        Ok(self
            .advance_from_sequence(self.state.clients.sequence, phase)
            .await?)
    }

    /// Proposes entering `phase`. `admission_sequence` is the sequence number of the client admission state (accepting
    /// or rejecting) that the caller has seen.
    pub(super) async fn advance_from_sequence(
        &self,
        admission_sequence: u64,
        phase: UpgradePhase,
    ) -> Result<(), ProposeError> {
        let command = UpgradeCommand::Reach {
            id: self.upgrade.id.clone(),
            epoch: self.epoch,
            sequence: admission_sequence,
            phase,
        };
        self.upgrades.propose(None, command).await
    }

    pub(super) fn old_primary(&self) -> Result<Primary, UpgradeError> {
        Primary::of_old_cluster(self.state, self.upgrade)
    }

    pub(super) async fn new_primary(&self) -> Result<Primary, UpgradeError> {
        Primary::of_new_cluster(self.upgrades, self.state, self.upgrade).await
    }

    pub(super) async fn databases(&self, old: &Primary) -> Result<Vec<Database>, UpgradeError> {
        schema::databases(&old.open("postgres").await?).await
    }

    /// Creates the upgrade's database role, and advances to copying once the new cluster's primary accepts a
    /// connection.
    pub(super) async fn build(&self) -> Result<(), UpgradeError> {
        let session = self.local_session().await?;
        let sql = upgrade_role_sql(self.upgrade.password.expose());
        session.rows(&sql).await?;
        if self.upgrade.copies_files {
            self.provide_file_copy().await?;
        }
        let new = self.new_primary().await?;
        new.open("postgres").await?;
        self.advance_to(UpgradePhase::Copying).await
    }

    pub(super) async fn local_session(&self) -> Result<Box<dyn agent_ports::SqlSession>, UpgradeError> {
        Ok(self.server.open("postgres", SqlRole::Agent, &[]).await?)
    }

    /// Copies each database's schema, subscribes the new cluster to its rows, and checks the progress.
    pub(super) async fn copy(&self) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        let system_id = fetch_new_cluster(self.upgrades, self.state, self.upgrade)
            .await?
            .system_id;
        let bin_dir = find_bin_dir(self.upgrade.bin_dir.as_deref(), self.upgrade.to).await?;
        let programs = SchemaCopy {
            server: self.server,
            bin_dir: &bin_dir,
            is_rehearsal: false,
        };
        let databases = self.databases(&old).await?;
        if self.upgrade.copies_files {
            return self.continue_file_copy(&old, &new, &databases).await;
        }
        self.reporting_blockers(
            &old,
            self.subscribe_to_rows(&programs, (&old, &new), &databases, &system_id),
        )
        .await?;
        self.check_copy_progress(&old, &new, &databases).await
    }

    /// Subscribes the new cluster, which already has the files. The copy is complete only once the old cluster's
    /// standbys have the replication slots too, because a failover would otherwise lose them.
    async fn continue_file_copy(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), UpgradeError> {
        self.subscribe_after_file_copy(old, new, databases).await?;
        if !self.awaits_anchor_copies(old).await? {
            return self.check_copy_progress(old, new, databases).await;
        }
        // PostgreSQL's own synchronization keeps a copy only after the original has advanced.
        let (from, to) = (old, new);
        for database in databases {
            ReplicationLink { from, to, database }.maintain().await?;
        }
        self.set_status("waiting for the standbys to copy the replication slots")
            .await;
        Ok(())
    }

    /// Copies each schema, publishes the tables on both clusters, and subscribes. Starts over if a link has a gap.
    async fn subscribe_to_rows(
        &self,
        programs: &SchemaCopy<'_>,
        (old, new): (&Primary, &Primary),
        databases: &[Database],
        system_id: &str,
    ) -> Result<(), UpgradeError> {
        for database in databases {
            let session = old.open(&database.name).await?;
            self.freeze_schema(&session, system_id).await?;
            programs
                .copy_schema(Endpoint::Primary(old), Endpoint::Primary(new), database)
                .await?;
            replication::publish(&session).await?;
            replication::publish(&new.open(&database.name).await?).await?;
            let link = ReplicationLink {
                from: old,
                to: new,
                database,
            };
            link.subscribe(SubscriptionStart::CopyRows).await?;
            if let Some(gap) = link.maintain().await? {
                tracing::warn!("copying the database again: {gap}");
                link.unsubscribe().await?;
                link.subscribe(SubscriptionStart::CopyRows).await?;
            }
        }
        Ok(())
    }

    /// Reports the progress of the initial copy. Calls `complete_copy` once every table is copied.
    async fn check_copy_progress(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), UpgradeError> {
        let (mut tables, mut ready, mut errors) = (0, 0, 0);
        for database in databases {
            let link = ReplicationLink {
                from: old,
                to: new,
                database,
            };
            let copied = link.copy_progress().await?;
            tables += copied.tables;
            ready += copied.ready;
            errors += copied.errors;
        }
        self.upgrades
            .meters
            .update(ProcedureKind::Upgrade, WorkUnit::Tables, ready, Some(tables));
        // While tables remain, only report the progress and the health of replication.
        if ready < tables {
            let replication = if errors > 0 {
                ReplicationStatus::CopyHadErrors
            } else {
                ReplicationStatus::Current
            };
            self.report_health((old, new), replication, Flow::Forward).await?;
            let mut status = format!("{ready} of {tables} tables are copied");
            if let Some(blocker) = replication::transactions::find_blocker(old).await? {
                status = format!("{status}; {blocker}");
            }
            self.set_status(&status).await;
            return Ok(());
        }
        self.complete_copy(old, new, databases).await
    }

    /// Once every table is copied: restores the `NOT VALID` constraints, gathers statistics, and advances to
    /// `Following`.
    async fn complete_copy(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), UpgradeError> {
        for database in databases {
            // First give the subscription its anchor slot (see `replication::continuity`). `follow` handles any gap.
            let (from, to) = (old, new);
            ReplicationLink { from, to, database }.maintain().await?;
            let session = new.open(&database.name).await?;
            not_valid_constraints::restore(&old.open(&database.name).await?, &session).await?;
            query_without_timeout(&session, "ANALYZE").await?;
        }
        self.advance_to(UpgradePhase::Following).await
    }

    /// Monitors replication after the initial copy. Returns to copying if the new cluster has missed changes.
    pub(super) async fn follow(&self) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        let databases = self.databases(&old).await?;
        // If the old cluster has failed over with data loss, drop the slots, which can survive that after a rollback.
        // Every database is then copied again.
        if lost_commits_since(&old, self.upgrade.phase_since) {
            for database in &databases {
                slots::drop_slot(&old.open(&database.name).await?, database).await?;
            }
        }
        if let Some(gap) = cutover_database::ensure_replication(&old, &new, &databases).await? {
            if self.upgrade.copies_files {
                return Err(UpgradeError::GapAfterFileCopy(gap));
            }
            return self.advance_to(UpgradePhase::Copying).await;
        }
        let replication = replication_status(&old, &new, &databases).await?;
        self.report_health((&old, &new), replication, Flow::Forward).await
    }

    fn disk_space_problem(&self) -> Option<String> {
        disk_space::find_low_volume(self.state, &(self.upgrades.reports)())
    }

    /// Pauses before a disk fills up, or after a permanent error.
    pub(super) async fn pause_automatically(&self) -> Result<(), UpgradeError> {
        let pause = UpgradeCommand::Request {
            action: UpgradeRequest::Pause,
        };
        Ok(self.upgrades.propose(None, pause).await?)
    }

    /// Keeps the subscriptions disabled while the upgrade is paused. The old cluster retains the WAL meanwhile.
    pub(super) async fn stay_paused(&self) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        for database in &self.databases(&old).await? {
            replication::pause(&new.open(&database.name).await?).await?;
        }
        let error = self
            .upgrade
            .health
            .as_ref()
            .and_then(|health| health.error.as_ref());
        // Name the cause in the status message. A lack of disk space takes precedence over a replication error.
        let text = match (self.disk_space_problem(), error) {
            (None, Some(error)) => format!(
                "paused while {error}; fix the cause and run `pgctl upgrade resume`, or run `pgctl upgrade abort`"
            ),
            (Some(cause), _) => format!(
                "paused because {cause}; free disk space and run `pgctl upgrade resume`, or run `pgctl upgrade abort`"
            ),
            (None, None) => {
                "paused: the old cluster retains WAL until you run `pgctl upgrade resume`".to_owned()
            }
        };
        self.set_status(&text).await;
        Ok(())
    }

    /// Fails while a rollout, a schema change that pgctl executes, is in progress.
    pub(super) fn require_no_rollout(&self) -> Result<(), UpgradeError> {
        let unfinished_rollout = self
            .state
            .rollouts
            .current
            .as_ref()
            .filter(|rollout| !rollout.phase.has_ended());
        if let Some(rollout) = unfinished_rollout {
            return Err(UpgradeError::RolloutInProgress {
                name: rollout.plan.name.clone(),
            });
        }
        Ok(())
    }

    /// Runs while the new cluster serves clients: keeps replicating back to the old cluster, so that a rollback stays
    /// possible, and handles the operator's `request` to roll back or finish.
    pub(super) async fn run_switched(&self, request: Option<UpgradeRequest>) -> Result<(), UpgradeError> {
        let (old, new) = (self.old_primary()?, self.new_primary().await?);
        // Make sure that the new cluster accepts clients, and that replication runs from it to the old cluster.
        let channel = connect(self.upgrades, &new.agent).await?;
        set_new_cluster_admission(&channel, &new, self.upgrade.new_cluster_admission()).await?;
        self.release_poolers(self.upgrade);
        let databases = self.databases(&old).await?;
        cutover_database::reverse_replication(&new, &old, &databases).await?;
        // A gap does not matter for finishing.
        if request != Some(UpgradeRequest::Finish)
            && let Some(gap) = self.find_reverse_gap(&new, &old, &databases).await?
        {
            return self.report_reverse_gap(gap, request).await;
        }
        match request {
            Some(UpgradeRequest::Rollback) => self.roll_back().await,
            Some(UpgradeRequest::Finish) => self.begin_finish(&new).await,
            // With no request to roll back or finish, only report the health.
            _ => {
                let replication = replication_status(&new, &old, &databases).await?;
                self.report_health((&new, &old), replication, Flow::Reverse).await
            }
        }
    }

    /// Backs up the new cluster, and advances to `Finishing`.
    async fn begin_finish(&self, new: &Primary) -> Result<(), UpgradeError> {
        if !self.back_up_before_finish().await {
            // The request was dropped with a reason, or replaced by another one.
            return Ok(());
        }
        // Hand this cluster's newest state to the new cluster first.
        self.confirm_inheritance(&new.agent).await?;
        self.advance_to(UpgradePhase::Finishing).await
    }

    /// Records that `gap` makes a rollback impossible. Drops the operator's `request` if there is one, and otherwise
    /// fails the step.
    async fn report_reverse_gap(
        &self,
        gap: Gap,
        request: Option<UpgradeRequest>,
    ) -> Result<(), UpgradeError> {
        let health = UpgradeHealth {
            lag_bytes: None,
            error: Some(gap.to_string()),
            can_roll_back: Some(false),
        };
        self.record_health(health).await;
        let error = UpgradeError::RollbackImpossible(gap);
        if request.is_none() {
            return Err(error);
        }
        self.drop_request(&error.to_string()).await;
        Ok(())
    }

    /// Maintains reverse replication. Returns what makes a rollback impossible: a link has a gap, or the new cluster
    /// has lost commits in a failover.
    async fn find_reverse_gap(
        &self,
        new: &Primary,
        old: &Primary,
        databases: &[Database],
    ) -> Result<Option<Gap>, UpgradeError> {
        let (from, to) = (new, old);
        for database in databases {
            let link = ReplicationLink { from, to, database };
            if let Some(gap) = link.maintain().await? {
                return Ok(Some(gap));
            }
            if lost_commits_since(new, self.upgrade.phase_since) {
                return Ok(Some(Gap::PublisherLostCommits(database.name.clone())));
            }
        }
        Ok(None)
    }

    /// Removes the upgrade's objects and role from the old cluster, and records that. The role is dropped last, so its
    /// absence means that the cleanup is already done.
    pub(super) async fn abort(&self) -> Result<(), UpgradeError> {
        if self.upgrade.copies_files {
            self.server.pg_upgrade().drop_copy_slot().await?;
        }
        let session = self.local_session().await?;
        if cleanup::role_exists(session.as_ref()).await? {
            let old = self.old_primary()?;
            let databases = self.databases(&old).await?;
            cleanup::drop_objects(&old, &databases).await?;
            cleanup::drop_role(session.as_ref()).await?;
        }
        let command = UpgradeCommand::CleanedUp {
            id: self.upgrade.id.clone(),
            epoch: self.epoch,
        };
        Ok(self.upgrades.propose(None, command).await?)
    }

    /// Removes the upgrade's objects from both clusters and its role from the old one, and ends the upgrade. After a
    /// file copy, it also updates the new cluster's extensions.
    pub(super) async fn finish(&self) -> Result<(), UpgradeError> {
        let session = self.local_session().await?;
        let mut remarks = Vec::new();
        if cleanup::role_exists(session.as_ref()).await? {
            let (old, new) = (self.old_primary()?, self.new_primary().await?);
            let databases = self.databases(&old).await?;
            cleanup::drop_objects(&old, &databases).await?;
            if self.upgrade.copies_files {
                let failures = extension_updates::update(Endpoint::Primary(&new), UpdateMode::Commit).await?;
                remarks.extend(failures.iter().map(ToString::to_string));
            }
            cleanup::drop_objects(&new, &databases).await?;
            cleanup::drop_role(session.as_ref()).await?;
        }
        self.mark_finished(remarks).await
    }

    /// Hands the old version's backups over to the new cluster's retention, and ends the upgrade.
    pub(super) async fn mark_finished(&self, mut remarks: Vec<String>) -> Result<(), UpgradeError> {
        if let Err(why) = self.record_succession().await {
            remarks.push(format!(
                "scheduled retention will not expire the old version's backups: {why}"
            ));
        }
        self.advance_to(UpgradePhase::Finished).await?;
        if !remarks.is_empty() {
            self.set_status(&remarks.join("; ")).await;
        }
        Ok(())
    }
}

/// Returns `Lagging` if any subscription does not keep up.
async fn replication_status(
    from: &Primary,
    to: &Primary,
    databases: &[Database],
) -> Result<ReplicationStatus, UpgradeError> {
    let mut replication = ReplicationStatus::Current;
    // Handle four databases at a time, because each takes a connection on both primaries. The result for a
    // database is whether it keeps up.
    for batch in databases.chunks(4) {
        let check = |database| async move { ReplicationLink { from, to, database }.keeps_up().await };
        if futures::future::try_join_all(batch.iter().map(check))
            .await?
            .contains(&false)
        {
            replication = ReplicationStatus::Lagging;
        }
    }
    Ok(replication)
}
